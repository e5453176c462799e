//! Plain validated data: what a VM, a host and their records are.
//!
//! Values of these types are always valid: their fields are private, or every value of the fields is allowed. External
//! data goes through a constructor that reports all problems at once ([`ValidationError`]). serde uses the same constructors.
//!
//! This crate must never do I/O, read a clock, draw random numbers or depend on another crate of the workspace: callers
//! create ids and times and pass them in.

#![forbid(unsafe_code)]

mod access;
mod address;
mod backups;
mod conversions;
mod cpu_features;
mod devices;
mod environments;
mod file_names;
mod guests;
mod host;
mod ids;
mod images;
mod invalid;
mod migration;
mod name;
mod networks;
mod operations;
mod ownership;
mod pools;
mod ports;
mod reason;
mod reference;
mod replicas;
mod repository_faults;
mod snapshots;
mod spec;
mod state;
mod status;
mod storage;
mod text;
mod timings;
mod versions;
mod vlan;
mod vms;

pub use access::Role;
pub use address::{Address, GROUP_SOCKET_NAME, SYSTEM_RUN_DIR, local_socket_name};
pub use backups::{
    Backup, BackupManifest, BackupPlan, BackupTarget, CalendarPeriods, MaintenanceFailure, RehearsalResult, Repository,
    Retention, TargetOutage, TargetWatch,
};
pub use cpu_features::CpuFeatureSet;
pub use devices::{
    Attachment, DISKS_BY_ID, Device, DeviceBus, DeviceReport, HardwareId, HostDevice, HostDisk, MAX_DEVICES_PER_BUS,
    VmDevice, whole_disk_id,
};
pub use environments::{CompletedScript, Environment, EnvironmentObject};
pub use file_names::{FileKind, FileName, is_file_of_vm, is_tag, staging_tag};
pub use guests::ReportedGuestInfo;
pub use host::{
    Closing, CpuCapabilities, Departure, DeparturePolicy, Heartbeat, HeartbeatFields, HostCapacity, HostInfo, HostMode,
    HostRecord, PoolInfo, Session, SessionState, Usage,
};
pub use ids::{
    AttemptId, BootId, ClusterId, Epoch, Generation, HostId, Incarnation, InstanceNonce, OperationId, PoolId,
    ReplicaEpoch, VmId, VmNumber,
};
pub use images::{Image, ImageDigest, ImageName};
pub use invalid::{FieldViolation, ValidationError, Validator};
pub use migration::{Migration, MigrationReceiver, MigrationSide};
pub use name::{HostName, LabelKey, LabelValue, PoolName, RequestId, ShortName, TokenId, UserName, VmName};
pub use networks::{Lan, Network, NetworkAddress, NetworkKind, PrivateNetwork, StandIn, is_unmanaged_bridge};
pub use operations::{
    Decision, DiskTask, DrillCheck, DrillStep, Finding, GuestPatch, HostBoot, HostPower, HostUpgrade, Operation,
    OperationError, OperationKind, OperationState, OperationStep, PatchPhase, PatchProgress, Plug, PowerCut, Progress,
    ReadinessProbe, RebootPolicy, RepositoryTask, Requester, SettingsRestore, SiteAction, Task, UpgradePhase,
    UpgradeProgress, Verdict, VmArrival, WorkAction, WorkItem, Workflow, WorkflowKind,
};
pub use ownership::{Author, Claim, Inventory, Owner, SiteTransfer, TransferState};
pub use pools::PoolCapabilities;
pub use ports::{HostPort, PortPurpose, PortReport, REPLICA_PORTS, VXLAN_PORT, WIREGUARD_PORT};
pub use reason::{Code, Reason};
pub use reference::VmRef;
pub use replicas::{PoolStamps, Replica, ReplicaMigration, ReplicaRecord, ReplicaState};
pub use repository_faults::{RepositoryFault, RepositoryFaults};
pub use snapshots::{
    BackupFailure, BackupState, BootTestedBackup, Consistency, DiskCopy, DiskMove, DiskMovePhase, LastBackup,
    LiveRestore, ReplacedDisks, RestorePoints, ResyncProgress, ScrubReport, Snapshot, SnapshotLineage,
};
pub use spec::{
    Affinity, AgentPolicy, AllowedPorts, BackingImage, BridgeName, Cdrom, CloudInit, Cpu, CpuFlag, CpuModel,
    Dependency, DependencyCondition, DirectBoot, Disk, DiskAio, DiskBus, DiskCache, DiskDiscard, DiskFormat,
    DiskLocation, DiskSerial, Display, ExposedPort, Firmware, GuestOs, GuestWatchdog, HaPolicy, InterfaceName,
    MacAddress, MachineFamily, MachineType, MachineVersion, Nic, NicModel, NicNetwork, PasswordHash, PortRanges,
    ReadyCondition, RestartPolicy, SshKey, StaticIp, VmDefaults, VmSpec, VmSpecFields, Volume,
};
pub use state::{PauseCause, QemuRunState, VmState};
pub use status::{
    AgentHealth, Condition, FirmwarePart, ObservedState, QemuExit, QemuProcess, VmStatus, VmStatusFields,
};
pub use storage::{is_plain_name, parse_nfs_export};
pub use timings::{Timings, TimingsFields};
pub use versions::{FeatureLevel, Software};
pub use vlan::VlanId;
pub use vms::{DesiredPower, Placement, Temporary, VmRecord, VmRecordFields};
