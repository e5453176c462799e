//! Adopts the VMs that run on this host when the host agent starts, and watches those that cannot be adopted.
//!
//! Running VMs are taken over first, so that consoles and events are missed for as short a time as possible. Then the
//! view catches up with everything that was committed before now, because the previous server process may have written
//! it. Only then are decisions made.

use std::time::Duration;

use chainfire::kv::Consistency;
use plasmavmc_core::reconcile::MachineActivity;
use plasmavmc_kvm::adopt;
use plasmavmc_kvm::adopt::AdoptionReport;
use plasmavmc_store::chain::error_chain;
use plasmavmc_store::{Key, failpoint, kv_key};
use plasmavmc_types::{AttemptId, ObservedState, VmId};

use super::entry::{TrackedMachine, resource_usage};
use super::guest::ObservedGuest;
use super::observe::observe_exited;
use super::ready::ReadinessState;
use super::work::ActionResult;
use super::{VmManager, VmManagerDeps};

const RETRY_INTERVAL: Duration = Duration::from_millis(500);
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);

impl VmManager {
    pub(super) async fn adopt_and_catch_up(&mut self) {
        let kvm = self.deps.provisioner.kvm.clone();
        let mut logged = false;
        let report = loop {
            match failpoint::INHERIT.wrap(adopt::adopt_all(&kvm)).await {
                Ok(report) => break report,
                Err(error) if !logged => {
                    logged = true;
                    tracing::warn!(error = %error_chain(&error), "cannot list the running VMs of this host yet; not starting any VMs");
                }
                Err(_) => {}
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        };
        tracing::info!(
            running = report.machines.len(),
            ended = report.exited.len(),
            left_alone = report.skipped.len(),
            "adopted existing VMs"
        );
        self.load_shutdown_requests().await;
        self.wait_for_fresh_view().await;
        self.register_adopted(report);
    }

    /// Waits until the view shows everything that was committed before now.
    async fn wait_for_fresh_view(&self) {
        let VmManagerDeps { host, kv, cache, .. } = &self.deps;
        let key = kv_key(&Key::Session(*host));
        loop {
            match kv.get(key.clone(), Consistency::Linearizable).await {
                Ok(answer) => match cache.wait_for_revision(answer.revision, CATCH_UP_TIMEOUT).await {
                    Ok(()) => return,
                    Err(error) => tracing::warn!(%error, "this server has not caught up with the store"),
                },
                Err(error) => tracing::debug!(%error, "the store is not responding yet"),
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    pub(super) fn register_adopted(&mut self, report: AdoptionReport) {
        for machine in report.machines {
            let key = machine.key();
            let guest = self.stored_guest_status(key.vm, key.attempt);
            let starts_paused = self.should_stay_paused(key.vm, key.attempt);
            self.track_machine(key.vm, machine, guest, starts_paused);
            self.restore_readiness(key.vm, key.attempt);
            self.load_resource_usage(key.vm);
        }
        for ended in report.exited {
            let (vm, attempt) = (ended.key.vm, ended.key.attempt);
            tracing::info!(%vm, %attempt, exit = ?ended.exit, "VM exited while the server was down");
            self.entries.entry(vm).or_default().tracked = Some(TrackedMachine {
                machine: None,
                state: observe_exited(attempt, ended.exit, &ended.log_tail),
                process: None,
                guest: ObservedGuest::default(),
                ready: ReadinessState::default(),
                silence: None,
                halted_at: None,
                starts_paused: false,
                _state_watcher: None,
                agent_probe: None,
            });
        }
        for (vm, why) in report.skipped {
            tracing::warn!(%vm, why, "cannot adopt the VM; leaving it unmanaged");
            self.entries.entry(vm).or_default().adoption_failed = Some(why);
        }
        let strangers = report.unknown_entries.iter();
        let warnings =
            strangers.map(|path| format!("unexpected entry {} among the VM runtime directories", path.display()));
        self.adoption_warnings.extend(warnings);
        self.mark_all_dirty();
    }

    /// What the previous server process or the previous host stored about the guest, if it has kept running.
    pub(super) fn stored_guest_status(&self, vm: VmId, attempt: AttemptId) -> ObservedGuest {
        self.deps.cache.read(|view| {
            let status = view.vms.get(&vm).and_then(|vm| vm.status.as_ref());
            let same = status.filter(|status| status.value.attempt == attempt);
            same.map_or_else(ObservedGuest::default, |status| ObservedGuest {
                agent: status.value.agent,
                facts: status.value.guest.clone(),
            })
        })
    }

    /// Whether a guest that has not executed yet stays paused: because of its stored status, or because its start was
    /// meant to leave it paused.
    fn should_stay_paused(&self, vm: VmId, attempt: AttemptId) -> bool {
        self.deps.cache.read(|view| {
            let Some(vm) = view.vms.get(&vm) else { return false };
            let status = vm.status.as_ref().filter(|status| status.value.attempt == attempt);
            match (status.map(|status| &status.value.state), &vm.record) {
                (Some(ObservedState::Paused { .. }), _) => true,
                (Some(ObservedState::Starting), Some(record)) => record.value.spec().start_paused,
                _ => false,
            }
        })
    }

    fn load_resource_usage(&mut self, vm: VmId) {
        let size = self
            .deps
            .cache
            .read(|view| Some(resource_usage(view.vm_record(vm)?.spec())));
        self.entries.entry(vm).or_default().size = size.unwrap_or_default();
    }

    /// Rechecks the VMs that could not be adopted: they may have exited or become adoptable.
    pub(super) fn retry_adoptions(&mut self) {
        for vm in self.vms_where(|entry| entry.adoption_failed.is_some() && entry.in_progress.is_none()) {
            self.retry_adoption(vm, Duration::ZERO);
        }
    }

    /// Checks after a delay whether the VM has exited or can be adopted. No other action runs on the VM meanwhile.
    pub(super) fn retry_adoption(&mut self, vm: VmId, after: Duration) {
        let kvm = self.deps.provisioner.kvm.clone();
        self.spawn_activity(vm, MachineActivity::CleanUp, async move {
            tokio::time::sleep(after).await;
            let found = adopt::adopt_one(&kvm, vm).await.unwrap_or_else(|error| AdoptionReport {
                skipped: [(vm, error_chain(&error))].into(),
                ..AdoptionReport::default()
            });
            ActionResult::AdoptionRetried(found)
        });
    }
}
