//! The decision logic of the cluster, and nothing else.
//!
//! ```text
//!   view        what is stored, as one value: the input of everything here
//!   stored      everything that is stored, declared once: keys, values, their bytes (types: values)
//!   transaction what it compares and what it writes; the output
//!   lifecycle   what may be asked of a VM in which state
//!   operations  long work: who runs it, what comes next, how it ends
//!   visible     what a client is shown of VMs and hosts; explain says why
//!   placement   which host a VM fits on, and why not on the others
//!   addresses   which addresses a VM has in private networks
//!   exposed     which port of the hosts leads to which VM
//!   scope       which VMs a caller sees, and how much a limited user may have
//!   conditions  what a host notes about a VM, for the next run of its server
//!   boot        what a VM waits for before it starts
//!   ready       how a host learns that a VM is ready for those that depend on it
//!   opened      what QEMU opens for a VM, and which hosts can open the same
//!   replicas    which host has which bytes of replicated disks
//!   volumes     which VM has a volume, and which volumes no VM has any more
//!   environments  in which order VMs are created, what an environment gives up, and which scripts are due
//!   originals   which disks can be copied, and which VMs wait for the end of that
//!   devices     which changes apply to a running VM at once, and which wait for its next start
//!   ha          whether a VM is leased: frozen without contact, and started elsewhere
//!   liveness    which silent hosts are fenced, and on which evidence
//!   uptimes      how long other member processes have run: distinguishes a cold start from a loss of hosts
//!   session     how a host stays in contact: its session, its heartbeats and its lease
//!   terms       the lease and the fencing time in a heartbeat, so that the timings can change
//!   restart     what happens after a crash
//!   room        how much room pools keep free
//!   plan        what the controller does
//!   reconcile   what a host does
//!   events      changes as texts for people
//!   audit       who did what
//! ```
//!
//! Must never: do I/O, read a clock, draw random numbers, start a thread, iterate in hash order, or know
//! of gRPC, Raft or QEMU. `now` is an argument. The daemon and the simulator call the same functions, and
//! the same input gives the same decision on every host. `cargo xtask tidy` checks it.

#![forbid(unsafe_code)]

pub mod addresses;
pub mod admission;
pub mod alerts;
pub mod audit;
pub mod backups;
pub mod boot;
pub mod code;
pub mod conditions;
pub mod devices;
pub mod environments;
pub mod events;
pub mod explain;
pub mod exposed;
pub mod ha;
pub mod lifecycle;
pub mod liveness;
pub mod logins;
pub mod migration;
pub mod opened;
pub mod operations;
pub mod originals;
pub mod placement;
pub mod plan;
pub mod problem;
pub mod protection;
pub mod ready;
pub mod reconcile;
pub mod rekey;
pub mod replicas;
pub mod restart;
pub mod restored;
pub mod room;
pub mod scope;
pub mod session;
pub mod snapshots;
pub mod stored;
pub mod subnets;
pub mod terms;
pub mod transaction;
pub mod unknown;
pub mod uptimes;
mod values;
pub mod view;
pub mod visible;
pub mod volumes;

#[cfg(test)]
mod samples;
