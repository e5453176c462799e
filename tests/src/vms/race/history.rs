//! Checks whether one cluster could have given all the answers that clients got about shared VMs.
//!
//! Every call has a start and an end, and took effect between the two. So for each VM it is known when it certainly
//! existed (from the end of its creation call to the start of the first deletion call), and when it may have existed
//! (from the start of its creation call to the first proof that it was gone). An answer that contradicts this is a
//! violation.

use std::collections::{BTreeMap, BTreeSet};

/// One call and its answer.
#[derive(Debug, Clone)]
pub struct CallRecord {
    pub call_ns: u64,
    pub return_ns: u64,
    pub ask: VmRequest,
    pub answer: VmResponse,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum VmRequest {
    Create { name: String, vmid: u32 },
    GetName { name: String },
    GetId { id: String },
    Update { id: String, generation: u64, priority: u32 },
    Delete { id: String },
    Power { id: String },
    List,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum VmResponse {
    Vm(ObservedVm),
    Vms(Vec<ObservedVm>),
    Done,
    NotFound,
    Exists,
    Refused(String),
}

/// What an answer showed of a VM.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ObservedVm {
    pub id: String,
    pub name: String,
    pub vmid: u32,
    pub generation: u64,
    pub priority: u32,
    pub power_on: bool,
    pub deleting: bool,
}

/// Bounds of a VM's existence.
#[derive(Debug, Clone)]
struct VmLifespan {
    name: String,
    vmid: u32,
    asked_ns: u64,
    created_ns: u64,
    /// The start of the first call that would delete it.
    ending_ns: u64,
    /// The time of the first proof that it was gone.
    gone_ns: u64,
}

impl VmLifespan {
    fn certainly_throughout(&self, event: &CallRecord) -> bool {
        self.created_ns < event.call_ns && event.return_ns < self.ending_ns
    }

    fn possibly_during(&self, event: &CallRecord) -> bool {
        self.asked_ns <= event.return_ns && event.call_ns <= self.gone_ns
    }
}

/// Returns every answer that contradicts the others.
pub fn find_violations(events: &[CallRecord]) -> Vec<String> {
    let (existences, mut violations) = vm_lifespans(events);
    let judge = HistoryChecker {
        vm_lifespans: existences,
    };
    violations.extend(events.iter().filter_map(|event| judge.check_lifespan(event)));
    violations.extend(check_generation_specs(events));
    violations.extend(check_monotonic_reads(events));
    violations.extend(check_cas_updates(events));
    violations
}

fn vm_lifespans(events: &[CallRecord]) -> (BTreeMap<String, VmLifespan>, Vec<String>) {
    let mut found: BTreeMap<String, VmLifespan> = BTreeMap::new();
    let mut violations = Vec::new();
    for event in events {
        let (VmRequest::Create { name, .. }, VmResponse::Vm(seen)) = (&event.ask, &event.answer) else {
            continue;
        };
        let existence = VmLifespan {
            name: name.clone(),
            vmid: seen.vmid,
            asked_ns: event.call_ns,
            created_ns: event.return_ns,
            ending_ns: u64::MAX,
            gone_ns: u64::MAX,
        };
        if found.insert(seen.id.clone(), existence).is_some() {
            violations.push(format!("two creations were answered with {}", seen.id));
        }
    }
    for event in events {
        let (VmRequest::Delete { id }
        | VmRequest::GetId { id }
        | VmRequest::Update { id, .. }
        | VmRequest::Power { id }) = &event.ask
        else {
            continue;
        };
        let Some(existence) = found.get_mut(id) else { continue };
        let is_delete = matches!(event.ask, VmRequest::Delete { .. });
        if is_delete {
            existence.ending_ns = existence.ending_ns.min(event.call_ns);
        }
        if event.answer == VmResponse::NotFound || (is_delete && event.answer == VmResponse::Done) {
            existence.gone_ns = existence.gone_ns.min(event.return_ns);
        }
    }
    (found, violations)
}

struct HistoryChecker {
    vm_lifespans: BTreeMap<String, VmLifespan>,
}

impl HistoryChecker {
    /// Whether an answer agrees with the VM's existence.
    fn check_lifespan(&self, event: &CallRecord) -> Option<String> {
        let problem = match (&event.ask, &event.answer) {
            (VmRequest::Create { name, vmid }, VmResponse::Vm(seen)) => {
                self.check_no_conflict(event, name, *vmid, &seen.id)
            }
            (VmRequest::Create { name, vmid }, VmResponse::Exists) => self.check_conflict_exists(event, name, *vmid),
            (VmRequest::GetName { name }, VmResponse::NotFound) => {
                let there = self
                    .vm_lifespans
                    .values()
                    .find(|vm| vm.name == *name && vm.certainly_throughout(event));
                there.map(|vm| format!("it was there all the time: {vm:?}"))
            }
            (
                VmRequest::GetId { id }
                | VmRequest::Update { id, .. }
                | VmRequest::Delete { id }
                | VmRequest::Power { id },
                VmResponse::NotFound,
            ) => {
                let there = self.vm_lifespans.get(id).filter(|vm| vm.certainly_throughout(event));
                there.map(|vm| format!("it was there all the time: {vm:?}"))
            }
            (_, VmResponse::Vm(seen)) => self.check_not_deleted(event, seen),
            (_, VmResponse::Vms(listed)) => self.check_listing(event, listed),
            _ => None,
        };
        problem.map(|problem| format!("{event:?}: {problem}"))
    }

    fn check_no_conflict(&self, event: &CallRecord, name: &str, vmid: u32, id: &str) -> Option<String> {
        let others = self.vm_lifespans.iter().filter(|(other, _)| *other != id);
        let clashes =
            |vm: &VmLifespan| (vm.name == name || (vmid != 0 && vm.vmid == vmid)) && vm.certainly_throughout(event);
        let mut clashing = others.filter(|(_, vm)| clashes(vm));
        clashing
            .next()
            .map(|(other, vm)| format!("{other} had its name or number all the time: {vm:?}"))
    }

    fn check_conflict_exists(&self, event: &CallRecord, name: &str, vmid: u32) -> Option<String> {
        let holds = |vm: &VmLifespan| (vm.name == name || (vmid != 0 && vm.vmid == vmid)) && vm.possibly_during(event);
        let nobody = !self.vm_lifespans.values().any(holds);
        nobody.then(|| "nobody had that name or number".to_owned())
    }

    fn check_not_deleted(&self, event: &CallRecord, seen: &ObservedVm) -> Option<String> {
        let existence = self.vm_lifespans.get(&seen.id)?;
        (event.call_ns > existence.gone_ns).then(|| format!("it was gone before: {existence:?}"))
    }

    fn check_listing(&self, event: &CallRecord, listed: &[ObservedVm]) -> Option<String> {
        let ids: BTreeSet<&String> = listed.iter().map(|seen| &seen.id).collect();
        if ids.len() != listed.len() {
            return Some("one VM is listed twice".to_owned());
        }
        let missing = self
            .vm_lifespans
            .iter()
            .find(|(id, vm)| vm.certainly_throughout(event) && !ids.contains(id));
        if let Some((id, vm)) = missing {
            return Some(format!("{id} is missing, which was there all the time: {vm:?}"));
        }
        let names: BTreeSet<&String> = listed.iter().map(|seen| &seen.name).collect();
        if names.len() != listed.len() {
            return Some("two VMs with one name are listed".to_owned());
        }
        listed.iter().find_map(|seen| self.check_not_deleted(event, seen))
    }
}

fn observed_vms(event: &CallRecord) -> Vec<&ObservedVm> {
    match &event.answer {
        VmResponse::Vm(seen) => vec![seen],
        VmResponse::Vms(listed) => listed.iter().collect(),
        _ => Vec::new(),
    }
}

/// One generation of a VM always has the same specification.
fn check_generation_specs(events: &[CallRecord]) -> Vec<String> {
    let mut known: BTreeMap<(&str, u64), &ObservedVm> = BTreeMap::new();
    let mut violations = Vec::new();
    for event in events {
        for seen in observed_vms(event) {
            let first = *known.entry((&seen.id, seen.generation)).or_insert(seen);
            if first != seen {
                violations.push(format!("one generation, two contents: {first:?} and {seen:?}"));
            }
        }
    }
    violations
}

/// A call must not return an older state than an answer that came before the call started.
fn check_monotonic_reads(events: &[CallRecord]) -> Vec<String> {
    let mut by_vm: BTreeMap<&str, Vec<(u64, u64, u64)>> = BTreeMap::new();
    for event in events {
        for seen in observed_vms(event) {
            let told = (event.call_ns, event.return_ns, seen.generation);
            by_vm.entry(&seen.id).or_default().push(told);
        }
    }
    let mut violations = Vec::new();
    for (id, told) in by_vm {
        let mut by_call = told.clone();
        by_call.sort_unstable();
        let mut by_return = told;
        by_return.sort_unstable_by_key(|(_, returned, _)| *returned);
        let mut answered = by_return.iter().peekable();
        let mut newest = 0;
        for (call, _, generation) in by_call {
            while let Some((_, _, before)) = answered.next_if(|(_, returned, _)| *returned < call) {
                newest = newest.max(*before);
            }
            if generation < newest {
                violations.push(format!("{id}: generation {generation} was shown after {newest}"));
            }
        }
    }
    violations
}

/// Only one update based on a generation can succeed, and it creates the next generation.
fn check_cas_updates(events: &[CallRecord]) -> Vec<String> {
    let mut made: BTreeSet<(&str, u64)> = BTreeSet::new();
    let mut violations = Vec::new();
    for event in events {
        let (
            VmRequest::Update {
                id,
                generation,
                priority,
            },
            VmResponse::Vm(seen),
        ) = (&event.ask, &event.answer)
        else {
            continue;
        };
        let is_next = *generation == 0 || seen.generation == generation + 1 || seen.generation == *generation;
        if !is_next || seen.priority != *priority {
            violations.push(format!("{event:?}: it was answered with something else"));
        }
        // An update without a difference keeps the generation.
        if seen.generation != *generation && *generation != 0 && !made.insert((id, seen.generation)) {
            violations.push(format!("{id}: two updates made generation {}", seen.generation));
        }
    }
    violations
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(call_ns: u64, return_ns: u64, ask: VmRequest, answer: VmResponse) -> CallRecord {
        CallRecord {
            call_ns,
            return_ns,
            ask,
            answer,
        }
    }

    fn seen(id: &str, generation: u64, priority: u32) -> ObservedVm {
        ObservedVm {
            id: id.to_owned(),
            name: "n".to_owned(),
            vmid: 7,
            generation,
            priority,
            power_on: false,
            deleting: false,
        }
    }

    fn create(call_ns: u64, return_ns: u64, id: &str) -> CallRecord {
        let ask = VmRequest::Create {
            name: "n".to_owned(),
            vmid: 0,
        };
        event(call_ns, return_ns, ask, VmResponse::Vm(seen(id, 1, 0)))
    }

    fn get(call_ns: u64, return_ns: u64, answer: VmResponse) -> CallRecord {
        event(call_ns, return_ns, VmRequest::GetId { id: "a".to_owned() }, answer)
    }

    fn delete(call_ns: u64, return_ns: u64) -> CallRecord {
        event(
            call_ns,
            return_ns,
            VmRequest::Delete { id: "a".to_owned() },
            VmResponse::Done,
        )
    }

    fn update(call_ns: u64, return_ns: u64, of: u64, made: u64) -> CallRecord {
        let ask = VmRequest::Update {
            id: "a".to_owned(),
            generation: of,
            priority: 9,
        };
        event(call_ns, return_ns, ask, VmResponse::Vm(seen("a", made, 9)))
    }

    fn check(events: &[CallRecord], violations: usize) {
        assert_eq!(
            find_violations(events).len(),
            violations,
            "{events:?}: {:?}",
            find_violations(events)
        );
    }

    #[test]
    fn a_vm_is_there_from_its_creation_to_its_deletion() {
        check(
            &[
                create(0, 1, "a"),
                get(2, 3, VmResponse::Vm(seen("a", 1, 0))),
                delete(4, 5),
            ],
            0,
        );
        check(&[create(0, 1, "a"), get(2, 3, VmResponse::NotFound)], 1);
        // During a creation or deletion, both answers are valid.
        check(&[create(0, 5, "a"), get(2, 3, VmResponse::NotFound)], 0);
        check(&[create(0, 1, "a"), get(2, 5, VmResponse::NotFound), delete(4, 9)], 0);
        check(
            &[
                create(0, 1, "a"),
                delete(2, 3),
                get(4, 5, VmResponse::Vm(seen("a", 1, 0))),
            ],
            1,
        );
    }

    #[test]
    fn two_vms_never_have_one_name() {
        check(&[create(0, 1, "a"), create(2, 3, "b")], 1);
        check(&[create(0, 1, "a"), delete(2, 4), create(3, 5, "b")], 0);
        let ask = VmRequest::Create {
            name: "n".to_owned(),
            vmid: 0,
        };
        let exists = |call, end| event(call, end, ask.clone(), VmResponse::Exists);
        check(&[create(0, 1, "a"), exists(2, 3)], 0);
        check(&[exists(2, 3)], 1);
        check(&[create(0, 1, "a"), delete(2, 3), exists(4, 5)], 1);
    }

    #[test]
    fn a_list_has_everything_once() {
        let list = |vms| event(2, 3, VmRequest::List, VmResponse::Vms(vms));
        check(&[create(0, 1, "a"), list(vec![seen("a", 1, 0)])], 0);
        check(&[create(0, 1, "a"), list(vec![])], 1);
        check(&[create(0, 1, "a"), list(vec![seen("a", 1, 0), seen("a", 1, 0)])], 1);
    }

    #[test]
    fn a_generation_is_made_once_shown_alike_and_never_after_a_later_one() {
        check(&[create(0, 1, "a"), update(2, 3, 1, 2), update(4, 5, 2, 3)], 0);
        check(&[create(0, 1, "a"), update(2, 5, 1, 2), update(3, 6, 1, 2)], 1);
        check(&[create(0, 1, "a"), update(2, 3, 1, 3)], 1);
        check(
            &[
                create(0, 1, "a"),
                update(2, 3, 1, 2),
                get(4, 5, VmResponse::Vm(seen("a", 1, 0))),
            ],
            1,
        );
        check(
            &[
                create(0, 1, "a"),
                update(2, 3, 1, 2),
                get(4, 5, VmResponse::Vm(seen("a", 2, 1))),
            ],
            1,
        );
    }
}
