//! Carries out the steps of live migrations, at their source and at their destination.

use std::sync::Arc;
use std::time::Duration;

use plasmavmc_core::reconcile::{Doing, Here, Sending};
use plasmavmc_disks::replicas::Keepers;
use plasmavmc_kvm::machine::{Machine, Progress, launch};
use plasmavmc_store::chain::chain;
use plasmavmc_store::failpoint;
use plasmavmc_types::{AttemptId, Incarnation, OperationId, VmId};
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::time::sleep;

use super::entry::size_of;
use super::work::News;
use super::{Vms, work};
use crate::agent::migration::{Link, MigrationError};
use crate::agent::prepare::{Provisioner, Start, StartError};

/// Each report is a write to the store.
const REPORT_EVERY: Duration = Duration::from_secs(1);

impl Vms {
    fn link(&self, vm: VmId, here: &Here) -> Option<Link> {
        Some(Link {
            cache: self.parts.cache.clone(),
            tls: Arc::clone(&self.parts.tls),
            rights: self.parts.rights.clone(),
            vm,
            migration: here.vms.get(&vm)?.stored.migration.as_ref()?.value.clone(),
        })
    }

    pub(super) fn receive(&mut self, vm: VmId, attempt: AttemptId, leased: Option<Incarnation>, here: &Here) {
        let stored = here.vms.get(&vm).map(|vm| &vm.stored);
        let stored = stored.and_then(|stored| stored.record.as_ref().zip(stored.status.as_ref()));
        let (Some(link), Some((record, status))) = (self.link(vm, here), stored) else {
            return;
        };
        let start = Start {
            id: vm,
            attempt,
            leased,
            generation: record.value.generation(),
            spec: record.value.spec().clone(),
            made: status.value.volumes.clone(),
        };
        let number = self.begin(vm, Doing::Launch);
        let entry = self.entries.entry(vm).or_default();
        (entry.launch_failed, entry.unchanged, entry.volumes) = (None, None, None);
        entry.receives = Some(attempt);
        (entry.size, entry.starts_paused) = (size_of(&start.spec), false);
        let (provisioner, room) = (Arc::clone(&self.parts.provisioner), Arc::clone(&self.launches));
        let keepers = self.parts.keepers.clone();
        self.spawn(async move {
            let launched = launch_receiver(&provisioner, &keepers, &room, &link, start.clone());
            let result = match failpoint::RECEIVE.around(launched).await {
                Ok(machine) => Ok(machine),
                Err(error) => Err(work::failed(&provisioner, &start, error).await),
            };
            News::Launched { vm, number, result }
        });
    }

    pub(super) fn send(&mut self, vm: VmId, attempt: AttemptId, here: &Here) {
        let (Some(link), Some(machine)) = (self.link(vm, here), self.machine_of(vm, attempt)) else {
            return;
        };
        let (number, news) = (self.begin(vm, Doing::Send), self.teller());
        let operation = link.migration.operation;
        self.spawn(async move {
            let (progress, seen) = watch::channel(Progress::default());
            let sent = tokio::select! {
                sent = failpoint::SEND.around(link.send(&machine, progress)) => sent,
                never = report(vm, operation, seen, news) => match never {},
            };
            let sending = sent.map_or_else(|error| Sending::Failed(chain(&error)), |()| Sending::Sent);
            News::Sending {
                vm,
                ends: Some(number),
                sending: (operation, sending),
            }
        });
    }

    pub(super) fn note_sending(&mut self, vm: VmId, ends: Option<u64>, sending: (OperationId, Sending)) {
        self.dirty.insert(vm);
        if ends.is_none_or(|number| self.ended(vm, number)) {
            self.entries.entry(vm).or_default().sending = Some(sending);
        }
    }

    pub(super) fn arrive(&mut self, vm: VmId, attempt: AttemptId) {
        let guest = self.guest_told_before(vm, attempt);
        self.note_guest(vm, attempt, guest);
        self.recall_ready(vm, attempt);
        let entry = self.entries.entry(vm).or_default();
        entry.lease_unsure = entry.holding.as_ref().is_some_and(|holding| holding.seen.leased);
        let keepers = self.parts.keepers.clone();
        self.act_on(vm, attempt, Doing::Cont, async move |machine| {
            let arrived = async {
                keepers.before_arrival(vm).await?;
                Ok::<_, StartError>(machine.arrive().await?)
            };
            failpoint::ARRIVE.around(arrived).await.map_err(|error| chain(&error))
        });
    }
}

pub(super) async fn stay(machine: Machine) -> Result<(), String> {
    machine.stay().await.map_err(|error| chain(&error))
}

/// Starts a QEMU like that of the source, and checks that the guest can go on in it.
async fn launch_receiver(
    provisioner: &Provisioner,
    keepers: &Keepers,
    room: &Semaphore,
    link: &Link,
    mut start: Start,
) -> Result<Machine, StartError> {
    let source = link.description().await?;
    start.spec = source.spec.clone();
    let _turn = provisioner.turns.take(start.id).await;
    let planned = provisioner.plan_incoming(&start, source.incoming.clone());
    let (_room, mut plan) = work::in_turn(provisioner, room, &start, planned).await?;
    plan.placed.copies |= link.migration.copies_disks;
    let machine = launch(&provisioner.kvm, plan).await?;
    let checked = async {
        if let Some(why) = source.obstacle_in(&machine.describe().await?) {
            return Err(MigrationError::Unfit(why).into());
        }
        Ok(keepers.before_receiving(start.id, &start.spec).await?)
    };
    if let Err(error) = checked.await {
        machine.kill().await?;
        return Err(error);
    }
    Ok(machine)
}

/// Tells the loop how far the memory is.
async fn report(
    vm: VmId,
    operation: OperationId,
    progress: watch::Receiver<Progress>,
    news: mpsc::Sender<News>,
) -> std::convert::Infallible {
    loop {
        sleep(REPORT_EVERY).await;
        let now = *progress.borrow();
        let mut text = format!(
            "transferring memory: {} MiB sent, at most {} MiB left, {} MiB/s",
            now.sent_mb, now.left_mb, now.rate_mb
        );
        if now.passes > 1 {
            text = format!("{text}; expected downtime {} ms", now.expected_pause_ms);
        }
        let sending = (operation, Sending::UnderWay(text));
        // The next report replaces one for which the loop has no time.
        let _ = news.try_send(News::Sending {
            vm,
            ends: None,
            sending,
        });
    }
}
