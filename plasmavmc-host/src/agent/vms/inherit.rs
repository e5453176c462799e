//! Takes over the VMs that run on this host when the host agent starts, and watches those that cannot be taken over.
//!
//! Running VMs are taken over first, so that consoles and events are missed for as short a time as possible. Then the
//! view catches up with everything that was committed before now, because the previous server process may have written
//! it. Only then are decisions made.

use std::time::Duration;

use chainfire::kv::Consistency;
use plasmavmc_core::reconcile::Doing;
use plasmavmc_kvm::adopt;
use plasmavmc_kvm::adopt::Inheritance;
use plasmavmc_store::chain::chain;
use plasmavmc_store::{Key, failpoint, row};
use plasmavmc_types::{AttemptId, ObservedState, VmId};

use super::Vms;
use super::entry::{Holding, size_of};
use super::guest::GuestSeen;
use super::observe::ended_unseen;
use super::ready::Ready;
use super::work::News;

const TRY_AGAIN: Duration = Duration::from_millis(500);
const CATCH_UP_WITHIN: Duration = Duration::from_secs(10);

impl Vms {
    pub(super) async fn take_over_and_catch_up(&mut self) {
        let kvm = self.parts.provisioner.kvm.clone();
        let mut complained = false;
        let inheritance = loop {
            match failpoint::INHERIT.around(adopt::inherit(&kvm)).await {
                Ok(inheritance) => break inheritance,
                Err(error) if !complained => {
                    complained = true;
                    tracing::warn!(error = %chain(&error), "cannot list the running VMs of this host yet; not starting any VMs");
                }
                Err(_) => {}
            }
            tokio::time::sleep(TRY_AGAIN).await;
        };
        let found = (
            inheritance.machines.len(),
            inheritance.ended.len(),
            inheritance.left_alone.len(),
        );
        tracing::info!(
            running = found.0,
            ended = found.1,
            left_alone = found.2,
            "adopted existing VMs"
        );
        self.catch_up().await;
        self.take(inheritance);
    }

    /// Waits until the view shows everything that was committed before now.
    async fn catch_up(&self) {
        let key = row(&Key::Session(self.parts.host));
        loop {
            match self.parts.kv.get(key.clone(), Consistency::Linearizable).await {
                Ok(answer) => match self.parts.cache.reached(answer.revision, CATCH_UP_WITHIN).await {
                    Ok(()) => return,
                    Err(error) => tracing::warn!(%error, "this server has not caught up with the store"),
                },
                Err(error) => tracing::debug!(%error, "the store is not responding yet"),
            }
            tokio::time::sleep(TRY_AGAIN).await;
        }
    }

    pub(super) fn take(&mut self, inheritance: Inheritance) {
        for machine in inheritance.machines {
            let key = machine.key();
            let guest = self.guest_told_before(key.vm, key.attempt);
            let held_back = self.is_held_back(key.vm, key.attempt);
            self.hold(key.vm, machine, guest, held_back);
            self.recall_ready(key.vm, key.attempt);
            self.size_from_view(key.vm);
        }
        for ended in inheritance.ended {
            let (vm, attempt) = (ended.key.vm, ended.key.attempt);
            tracing::info!(%vm, %attempt, exit = ?ended.exit, "VM exited while the server was down");
            self.entries.entry(vm).or_default().holding = Some(Holding {
                machine: None,
                seen: ended_unseen(attempt, ended.exit, &ended.last_words),
                process: None,
                guest: GuestSeen::default(),
                ready: Ready::default(),
                held_back: false,
                watching: None,
                asking: None,
            });
        }
        for (vm, why) in inheritance.left_alone {
            tracing::warn!(%vm, why, "cannot adopt the VM; leaving it unmanaged");
            self.entries.entry(vm).or_default().left_alone = Some(why);
        }
        let strangers = inheritance.strangers.iter();
        let told =
            strangers.map(|path| format!("unexpected entry {} among the VM runtime directories", path.display()));
        self.strangers.extend(told);
        self.mark_all();
    }

    /// What the previous server process or the previous host stored about the guest, if it has kept running.
    pub(super) fn guest_told_before(&self, vm: VmId, attempt: AttemptId) -> GuestSeen {
        self.parts.cache.read(|view| {
            let status = view.vms.get(&vm).and_then(|vm| vm.status.as_ref());
            let same = status.filter(|status| status.value.attempt == attempt);
            same.map_or_else(GuestSeen::default, |status| GuestSeen {
                agent: status.value.agent,
                facts: status.value.guest.clone(),
            })
        })
    }

    /// Whether a guest that has not executed yet stays paused: because of its stored status, or because its start was
    /// meant to leave it paused.
    fn is_held_back(&self, vm: VmId, attempt: AttemptId) -> bool {
        self.parts.cache.read(|view| {
            let Some(vm) = view.vms.get(&vm) else { return false };
            let status = vm.status.as_ref().map(|status| &status.value);
            match status
                .filter(|status| status.attempt == attempt)
                .map(|status| &status.state)
            {
                Some(ObservedState::Paused { .. }) => true,
                Some(ObservedState::Starting) => vm
                    .record
                    .as_ref()
                    .is_some_and(|record| record.value.spec().start_paused),
                _ => false,
            }
        })
    }

    fn size_from_view(&mut self, vm: VmId) {
        let size = self.parts.cache.read(|view| {
            let record = view.vms.get(&vm).and_then(|vm| vm.record.as_ref());
            record.map(|record| size_of(record.value.spec()))
        });
        self.entries.entry(vm).or_default().size = size.unwrap_or_default();
    }

    /// Checks the VMs that could not be taken over: they may be gone by now, or ready to be taken over.
    pub(super) fn look_at_left_alone(&mut self) {
        let left: Vec<VmId> = self
            .entries
            .iter()
            .filter(|(_, entry)| entry.left_alone.is_some())
            .map(|(vm, _)| *vm)
            .collect();
        for vm in left {
            let is_busy = self.entries.get(&vm).is_some_and(|entry| entry.under_way.is_some());
            if is_busy {
                continue;
            }
            self.look_again(vm, Duration::ZERO);
        }
    }

    /// Checks after a while whether the VM is gone, or can be taken over. Nothing else is done with the VM meanwhile.
    pub(super) fn look_again(&mut self, vm: VmId, after: Duration) {
        let number = self.begin(vm, Doing::Clear);
        let kvm = self.parts.provisioner.kvm.clone();
        self.spawn(async move {
            tokio::time::sleep(after).await;
            let found = match adopt::inherit_one(&kvm, vm).await {
                Ok(found) => found,
                Err(error) => Inheritance {
                    left_alone: [(vm, chain(&error))].into(),
                    ..Inheritance::default()
                },
            };
            News::LookedAgain { vm, number, found }
        });
    }
}
