//! Plain validated data: what a VM, a host and their records are.
//!
//! Values of these types are always valid: their fields are private, or every value of the fields is allowed. External
//! data goes through a constructor that reports all problems at once ([`Invalid`]). serde uses the same constructors.
//!
//! This crate must never do I/O, read a clock, draw random numbers or depend on another crate of the workspace: callers
//! create ids and times and pass them in.

#![forbid(unsafe_code)]

mod access;
mod address;
mod backups;
mod environments;
mod guests;
mod host;
mod ids;
mod images;
mod invalid;
mod migration;
mod name;
mod networks;
mod operations;
mod reference;
mod replicas;
mod snapshots;
mod spec;
mod state;
mod status;
mod text;
mod timings;
mod vlan;
mod vms;

pub use access::Role;
pub use address::{Address, local_socket_name};
pub use backups::{Backup, BackupPlan, BackupTarget, Keep, Repository, Saved};
pub use environments::{DoneScript, Environment, EnvironmentObject};
pub use guests::GuestFacts;
pub use host::{
    Capacity, Departure, Heartbeat, HeartbeatFields, HeartbeatSequence, HostFacts, HostMode, HostRecord, Leaving,
    PoolPlace, Processor, Session, SessionState, Usage,
};
pub use ids::{
    AttemptId, BootId, CopiesEpoch, Epoch, Generation, HostId, Incarnation, InstanceNonce, OperationId, PoolId, VmId,
    VmNumber,
};
pub use images::{Image, ImageDigest, ImageName};
pub use invalid::{Checks, Invalid, Problem};
pub use migration::{Migration, MigrationSide, Receiver};
pub use name::{HostName, LabelKey, LabelValue, PoolName, RequestId, ShortName, TokenId, UserName, VmName};
pub use networks::{Lan, Network, NetworkAddress, NetworkKind, Private, is_made_by_people};
pub use operations::{
    Decision, DiskWork, GuestPatch, HostUpgrade, Operation, OperationError, OperationKind, OperationState,
    OperationStep, PatchPhase, PatchProgress, Probe, Progress, RebootPolicy, RepositoryWork, Requester, Task,
    UpgradePhase, UpgradeProgress, WorkAction, WorkItem, Workflow, WorkflowKind,
};
pub use reference::VmRef;
pub use replicas::{Copies, CopiesMove, Copy, CopyState, PoolStamps};
pub use snapshots::{
    BackupFailure, BackupState, BootedBackup, Consistency, LastBackup, ReplacedDisks, RestorePoints, Snapshot,
};
pub use spec::{
    Affinity, AgentPolicy, AllowedPorts, BackingImage, BridgeName, CardName, Cdrom, CloudInit, Cpu, CpuModel,
    Dependency, DependencyReached, DirectBoot, Disk, DiskAio, DiskBus, DiskCache, DiskDiscard, DiskFormat,
    DiskLocation, DiskSerial, Display, ExposedPort, Firmware, GuestWatchdog, HaPolicy, MacAddress, MachineFamily,
    MachineType, Nic, NicModel, NicNetwork, PasswordHash, ReadyWhen, RestartPolicy, SshKey, VmDefaults, VmSpec,
    VmSpecFields, Volume,
};
pub use state::{ParseVmStateError, PauseCause, QemuRunState, VmState};
pub use status::{AgentHealth, Condition, Exit, ObservedState, QemuProcess, VmStatus, VmStatusFields};
pub use timings::{Timings, TimingsFields};
pub use vlan::VlanId;
pub use vms::{Placement, PowerWanted, VmRecord, VmRecordParts};
