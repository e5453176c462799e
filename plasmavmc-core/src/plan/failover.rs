//! Starts the leased VMs of a fenced host on other hosts.
//!
//! ```text
//!   claimed as leased, host fenced, wanted on --a host fits--> placed there, incarnation + 1
//!                                             --none fits----> waits, visibly, until one does
//!   claimed as leased, host fenced, wanted off --------------> incarnation + 1, so that it is killed, never thawed
//! ```
//! VMs start in boot order, with a limit for each host and for the whole cluster: a host that gets fifty VMs at once
//! starts none of them soon.
//!
//! Must never: move a VM that was not claimed as leased, or that its owner wants to stay (ha = off); move a VM because
//! of a fence that was not read from the store.

use std::collections::BTreeMap;

use plasmavmc_types::{
    HaPolicy, HostId, ObservedState, Operation, OperationKind, OperationState, Session, VmId, VmRecord,
};

use super::place::{Choice, Going, Search};
use super::{ControlKind, Planning, is_wanted_on};
use crate::stored::{Entry, Key};
use crate::transaction::{OPERATIONS_AT_ONCE, Transaction};
use crate::view::{ClusterView, Stored, VmView};
use crate::vms::boot;
use crate::vms::visible::{is_fenced, runs_nowhere};

/// How many VMs one host may be starting at a time because of a failover.
pub const STARTS_PER_HOST: usize = 16;
/// The same for the whole cluster.
pub const STARTS_IN_ALL: usize = 64;

impl<'a> Planning<'a> {
    pub(super) fn fail_over(&mut self) {
        if !self.view.hosts.keys().any(|host| is_fenced(self.view, *host)) {
            return;
        }
        let mut starting = self.starting_by_host();
        let mut in_all: usize = starting.values().sum();
        for (id, vm, record) in self.in_boot_order(|vm, _| may_be_reassigned(self.view, vm)) {
            if !is_wanted_on(&record.value) {
                self.disown(id, vm, record);
                continue;
            }
            if record.value.spec().ha == HaPolicy::Off {
                let text = "its host was fenced and HA is disabled (ha = off): waiting for the host to \
                     return"
                    .to_owned();
                self.note_waiting(id, vm, text, Vec::new());
                continue;
            }
            if let Some(text) = boot::waits_for(self.view, id, self.now_ms) {
                self.note_waiting(id, vm, text, Vec::new());
                continue;
            }
            if in_all >= STARTS_IN_ALL {
                continue;
            }
            let is_free = |host: HostId| starting.get(&host).is_none_or(|count| *count < STARTS_PER_HOST);
            match self.search(id, is_free) {
                Search::Found(choice) => {
                    let host = choice.host;
                    if self.move_from_fenced(vm, record, choice) {
                        *starting.entry(host).or_default() += 1;
                        in_all += 1;
                    }
                }
                Search::NotYet => {}
                Search::Nowhere { why, facts } => {
                    self.note_waiting(id, vm, format!("its host was fenced; {why}"), facts);
                }
            }
        }
    }

    /// How many VMs each host still has to start.
    fn starting_by_host(&self) -> BTreeMap<HostId, usize> {
        let mut starting = BTreeMap::new();
        for vm in self.view.vms.values() {
            let Some(placement) = &vm.placement else { continue };
            let is_over = |vm: &VmView| vm.record.as_ref().is_none_or(|record| !is_wanted_on(&record.value));
            let has_begun = match vm.current_status() {
                None => true,
                Some(status) => status.value.state == ObservedState::Starting && status.value.conditions.is_empty(),
            };
            if has_begun && !is_over(vm) && !is_fenced(self.view, placement.value.host) {
                *starting.entry(placement.value.host).or_default() += 1;
            }
        }
        starting
    }

    fn move_from_fenced(&mut self, vm: &VmView, record: &Stored<VmRecord>, choice: Choice) -> bool {
        let Some(from) = &vm.placement else { return false };
        let placement = from
            .value
            .next_in(self.view.settings().recovery.generation, choice.host);
        let left = from.value.host;
        let (name, left_name) = (&choice.name, self.view.host_name(left));
        let text = format!("failover to {name}: host {left_name} was fenced");
        let session = self.session_of(left);
        let going = Going {
            kind: ControlKind::Failover,
            vm,
            record,
            choice,
            text,
        };
        self.go(going, placement, |change| {
            change.expect_seen(Key::Session(left), session)
        })
    }

    /// A VM that is wanted off is not started anywhere, and must not be thawed either. A higher incarnation on the same
    /// host is the proof on which that host kills it.
    fn disown(&mut self, id: VmId, vm: &'a VmView, record: &Stored<VmRecord>) {
        let Some(from) = &vm.placement else { return };
        let Some(placement) = from
            .value
            .next_in(self.view.settings().recovery.generation, from.value.host)
        else {
            return;
        };
        let name = self.view.host_name(from.value.host);
        let text = format!(
            "host {name} was fenced and the desired state is stopped: the VM will be killed \
             there, not resumed"
        );
        let mut change = Transaction::new()
            .expect(Key::VmRecord(id), record.revision)
            .expect_seen(Key::Placement(id), vm.placement.as_ref())
            .expect_seen(Key::Status(id), vm.status.as_ref())
            .put(Entry::Placement(id, placement));
        let session = self.session_of(from.value.host);
        change = change.expect_seen(Key::Session(from.value.host), session);
        change = self.end_stops(change, id, &name);
        let mut decision = self.decision(ControlKind::Failover, id, Some(from.value.host), text);
        decision.evidence = self.facts_of_vm(vm);
        decision.evidence.push(self.facts_of_host(from.value.host));
        self.act(ControlKind::Failover, Some(id), change.because(decision));
    }

    /// The host's session. The transaction compares it, so that it fails if the host has come back since; that host
    /// then decides itself.
    fn session_of(&self, host: HostId) -> Option<&'a Stored<Session>> {
        self.view.hosts.get(&host)?.session.as_ref()
    }

    fn end_stops(&mut self, change: Transaction, vm: VmId, host: &str) -> Transaction {
        let open = self.open.get(&vm).cloned().unwrap_or_default();
        let is_stop = |operation: &&&Stored<Operation>| {
            matches!(operation.value.action(), Some(OperationKind::Stop { .. }))
                && !self.touched.contains(&operation.value.id)
        };
        let stops: Vec<_> = open.iter().filter(is_stop).take(OPERATIONS_AT_ONCE).copied().collect();
        stops.into_iter().fold(change, |change, operation| {
            let step = format!("host {host} was fenced: the VM is not running and will not be resumed");
            self.touched.insert(operation.value.id);
            change.replace_operation(
                operation,
                operation.value.moved(OperationState::Done, step, self.now_ms),
            )
        })
    }
}

/// Whether the VM was claimed as leased and its host has been fenced since, so that it may be started elsewhere.
pub(super) fn may_be_reassigned(view: &ClusterView, vm: &VmView) -> bool {
    let Some(placement) = &vm.placement else { return false };
    vm.is_leased() && !runs_nowhere(vm) && is_fenced(view, placement.value.host)
}
