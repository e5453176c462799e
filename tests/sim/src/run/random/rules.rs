//! What users ask of their VMs beyond "run anywhere", and replicas that go bad.
//!
//! It has its own random numbers, so that the other events of a seed stay the same.

use plasmavmc_types::OperationKind;

use super::{FAULTS_FROM_MS, HEAL_AT_MS};
use crate::rng::Rng;
use crate::setup::{DiskSetup, SimSetup};
use crate::world::external::ExternalEvent;
use crate::world::replicas::StorageFault;

pub(super) fn add(setup: &mut SimSetup, events: &mut Vec<(u64, ExternalEvent)>) {
    let mut rng = Rng::new(setup.seed ^ 0x2b1e);
    if rng.percent_chance(30) {
        return;
    }
    let hosts = setup.hosts.iter().filter(|host| !host.witness).count();
    let some_hosts = |rng: &mut Rng| {
        let first = rng.index(hosts);
        Vec::from_iter((first..=first + rng.index(2)).map(|site| site % hosts))
    };
    let some_time = |rng: &mut Rng| rng.in_range((FAULTS_FROM_MS, HEAL_AT_MS - 1));
    for (number, vm) in (1..).zip(&mut setup.vms) {
        if rng.percent_chance(20) {
            let names = some_hosts(&mut rng)
                .into_iter()
                .map(|site| setup.hosts[site].name.clone());
            vm.only_on = names.collect();
        }
        match rng.below(10) {
            0..=4 if number > 1 => vm.apart_from.push(rng.in_range((1, number - 1))),
            5 if number > 1 => vm.together_with.push(rng.in_range((1, number - 1))),
            _ => {}
        }
        if rng.percent_chance(25) {
            events.push((some_time(&mut rng), ExternalEvent::Pin(number, some_hosts(&mut rng))));
        }
        let last_wish = match rng.below(10) {
            0 | 1 => OperationKind::Stop { force: true },
            2 => OperationKind::Stop { force: false },
            3 => OperationKind::Pause,
            _ => continue,
        };
        events.push((some_time(&mut rng), ExternalEvent::Operation(number, last_wish)));
    }
    if setup.vms.iter().any(|vm| vm.disks == DiskSetup::Replicated) && rng.percent_chance(25) {
        let fault = [StorageFault::DamageHeaders, StorageFault::DamageTables][rng.index(2)];
        events.push((some_time(&mut rng), ExternalEvent::Storage(rng.index(hosts), fault)));
    }
}
