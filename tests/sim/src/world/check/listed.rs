//! Compares the list of problems with the true state, once nothing more heals by itself.

use plasmavmc_core::health::{self, Goal, Kind, Probes, Subject};
use plasmavmc_core::replicas::ReplicaSet;
use plasmavmc_core::view::VmView;
use plasmavmc_types::{ObservedState, PauseCause, VmId};

use crate::world::World;
use crate::world::host::SimRunState;

impl World {
    /// What a VM lacks that only a person can give it.
    fn missed_goal(&self, id: VmId, vm: &VmView) -> Option<Goal> {
        let qemus = self.sites.iter().filter_map(|site| site.live_qemu(id));
        let run = qemus.map(|qemu| qemu.run).next();
        let has_failed = vm
            .current_status()
            .is_some_and(|status| matches!(status.value.state, ObservedState::Failed { .. }));
        let is_halted = run == Some(SimRunState::Paused(PauseCause::IoError));
        if vm.is_desired_on() && (is_halted || has_failed || run.is_none() && self.is_stranded(id)) {
            return Some(Goal::Power);
        }
        let set = ReplicaSet::for_vm(self.store.latest_view(), id).filter(|set| !set.is_deleted())?;
        let hosts = self.sites.iter().filter(|site| !site.is_clone);
        let copies = hosts.filter(|site| set.is_in_sync(site.host) && self.has_current_disks(id, site));
        (copies.count() < 2).then_some(Goal::Protected)
    }

    /// The VMs that need a person and are not listed as that, and those that are listed as down without being so.
    pub(super) fn unlisted_problems(&self) -> Vec<String> {
        let Some(leader) = self.store.leader else {
            return vec!["nobody leads".to_owned()];
        };
        let (view, ages) = (self.store.latest_view(), self.heartbeat_ages(leader));
        let problems = health::problems(
            view,
            &ages,
            self.voter_count(),
            &Probes::default(),
            self.wall_ms(leader),
        );
        let mut wrong = Vec::new();
        for (id, vm) in &view.vms {
            let listed = Vec::from_iter(problems.values().filter(|it| it.subject == Subject::Vm(*id)));
            let missed = self.missed_goal(*id, vm);
            let is_listed = |goal| listed.iter().any(|it| it.goal == goal && it.kind == Kind::NeedsPerson);
            let is_listed_as_down = listed.iter().any(|it| it.goal == Goal::Power);
            if missed.is_some_and(|goal| !is_listed(goal)) || is_listed_as_down && missed != Some(Goal::Power) {
                wrong.push(format!(
                    "{} misses {missed:?}, and the list has {listed:?}",
                    self.vm_name(*id)
                ));
            }
        }
        wrong
    }
}
