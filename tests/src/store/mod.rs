//! Real members, random clients and faults together, checked by what the clients saw.
//!
//! A run is a series of phases. In each phase, clients use only the keys of that phase while a nemesis injects faults.
//! Then all faults are repaired, the members must agree, and the phase's history is checked. A run that did not include
//! every kind of fault proves nothing and fails.
//!
//! [`kv`] covers faults of hosts and networks, [`corrupt`] damaged files, [`follower`] absences that clients must not
//! notice, [`adopt`] owners of VMs that die, [`debian`] what needs a whole distribution in a guest, [`patch`] updates
//! of guests.

mod clients;
pub mod corrupt;
mod damage;
mod faults;
pub mod follower;
pub mod kv;
mod nemesis;
mod phase;
mod watchers;
mod writes;

pub use faults::{Fault, PlantedBug};
