//! Which VM leaves a host next, while it is drained or about to be shut down, and why the others stay.
//!
//! Each VM gets one try for each request of the operator, for as long as the failed operation is kept. So a migration that
//! cannot work does not load the hosts all the time. A VM that only lacks a destination leaves as soon as there is one.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use plasmavmc_types::{HostId, HostMode, OperationState, VmId};

use super::{Chooser, Planned, given_up, living};
use crate::placement::{Loads, Roll};
use crate::view::{ClusterView, Heard, HostView};

/// How many VMs leave a host at a time, unless the operator says otherwise.
pub const AT_A_TIME: u8 = 2;

/// What becomes of a VM that runs on the host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Fate {
    /// With the step of its operation.
    Migrates(String),
    Waits,
    /// With a sentence that says why.
    Stays(String),
}

/// The VMs of one host.
#[derive(Debug, Default)]
pub(crate) struct Drain<'a> {
    pub migrating: Vec<VmId>,
    /// In the order in which they leave.
    pub waiting: Vec<Planned<'a>>,
    staying: Vec<(VmId, String)>,
}

/// How many VMs leave this host at a time now.
pub(crate) fn at_a_time(host: &HostView, now_ms: u64) -> u8 {
    match (host.departure(), &host.record) {
        (Some(departure), _) if now_ms < departure.migrate_until_ms => AT_A_TIME,
        (None, Some(record)) if record.value.mode() != HostMode::Active => record.value.migrations(),
        _ => 0,
    }
}

/// Empty unless running VMs are to leave this host.
pub fn fates(view: &ClusterView, heard: &Heard, host: HostId, now_ms: u64) -> Vec<(VmId, Fate)> {
    if view.hosts.get(&host).is_none_or(|host| at_a_time(host, now_ms) == 0) {
        return Vec::new();
    }
    let (roll, loads) = (Roll::of(view, heard), Loads::of(view));
    let drain = Chooser::new(view, heard, &roll, &loads).drain(host);
    let step = |vm| {
        view.migration_of(vm)
            .map(|it| it.value.step.clone())
            .unwrap_or_default()
    };
    let migrating = drain.migrating.into_iter().map(|vm| (vm, Fate::Migrates(step(vm))));
    let waiting = drain.waiting.iter().map(|it| (it.record.id(), Fate::Waits));
    let staying = drain.staying.into_iter().map(|(vm, why)| (vm, Fate::Stays(why)));
    migrating.chain(waiting).chain(staying).collect()
}

impl<'a> Chooser<'a> {
    pub fn drain(&self, host: HostId) -> Drain<'a> {
        let view = self.view;
        let known = view.hosts.get(&host);
        let departs = known.is_some_and(|host| host.departure().is_some());
        let asked_at = known.and_then(|host| host.record.as_ref()).map_or(0, |it| it.revision);
        let tried = given_up(view).filter(|operation| operation.revision > asked_at);
        let tried: BTreeMap<_, _> = tried.filter_map(|it| Some((it.value.vm()?, &it.value.state))).collect();
        let mut drain = Drain::default();
        for (vm, record, _) in living(view).filter(|(.., on)| *on == host) {
            let (id, name) = (record.id(), &record.spec().name);
            let why = match (&vm.migration, tried.get(&id)) {
                (Some(_), _) => {
                    drain.migrating.push(id);
                    continue;
                }
                (None, Some(OperationState::Failed(error))) => error.message.clone(),
                (None, Some(_)) => format!("the migration of VM {name} was cancelled"),
                (None, None) => match self.plan(vm, record, None) {
                    Ok(planned) if departs && planned.sends_disks(view) => {
                        format!(
                            "VM {name} is not migrated: a host shutdown does not wait for disks \
                             to be copied"
                        )
                    }
                    Ok(planned) => {
                        drain.waiting.push(planned);
                        continue;
                    }
                    Err(rejection) => rejection.message,
                },
            };
            drain.staying.push((id, why));
        }
        // A copy of disks can take hours, and must not hold up the VMs that need seconds.
        let order = |it: &Planned<'_>| (it.sends_disks(view), Reverse(it.record.spec().priority));
        drain.waiting.sort_by_cached_key(order);
        drain
    }
}
