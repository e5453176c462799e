//! The steps of a drill that create VMs, and act on them.

use std::time::Duration;

use plasmavmc_core::backups::{is_prune_running, last_backup};
use plasmavmc_core::operations::drill::{self, judge};
use plasmavmc_core::pools::DEFAULT_POOL;
use plasmavmc_core::problem::Subject;
use plasmavmc_core::replicas::ReplicaSet;
use plasmavmc_proto::api;
use plasmavmc_proto::node::KillDrillVmRequest;
use plasmavmc_store::new_operation_id;
use plasmavmc_types::{DirectBoot, DiskTask, Finding, HostId, PoolName, Role, ShortName, Temporary, Verdict, VmId};
use tokio::time::{Instant, sleep, timeout};

use super::guest::Guest;
use super::{CALL_TIMEOUT, CANNOT_OPEN, Drill, Findings, STEP_TIMEOUT, Stop, within_time};
use crate::backups::submit::disk_task;
use crate::backups::targets;
use crate::vms::create::VmCreation;
use crate::{ApiError, health};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long a problem must last until a step no longer waits for its VM, beyond the time in which the cluster
/// itself waits for a host.
const OBSTACLE_TIME: Duration = Duration::from_secs(10);
/// So many writes lie between a snapshot and the revert, so that one that does nothing is noticed.
const LATER_WRITES: u32 = 5;

fn creation_request(vm: VmId, host: String, pool: &PoolName, replicas: u32) -> api::CreateVmRequest {
    let volume = api::Volume {
        pool: pool.to_string(),
        volume: drill::vm_name(vm),
    };
    let disk = api::Disk {
        name: "disk0".to_owned(),
        location: Some(api::DiskLocation {
            location: Some(api::disk_location::Location::Volume(volume)),
        }),
        size_mb: 16,
        ..Default::default()
    };
    api::CreateVmRequest {
        name: drill::vm_name(vm),
        notes: "A drill uses this VM, and deletes it when it ends.".to_owned(),
        labels: [(Temporary::DRILL_LABEL.to_owned(), "true".to_owned())].into(),
        vcpus: 1,
        memory_mb: 64,
        direct_boot: Some(api::DirectBoot {
            kernel: DirectBoot::BUILT_IN_KERNEL.to_owned(),
            cmdline: "rate=20".to_owned(),
            ..Default::default()
        }),
        disks: vec![disk],
        replicas,
        display: api::Display::None.into(),
        agent: api::AgentPolicy::None.into(),
        // In a failover, it takes no room from another VM.
        priority: Some(0),
        affinity: Some(api::Affinity {
            prefer_hosts: vec![host],
            ..Default::default()
        }),
        ..Default::default()
    }
}

impl Drill<'_> {
    pub(super) fn guest(&self, vm: VmId) -> Guest<'_> {
        Guest::new(self.item.member, vm)
    }

    /// Waits until a VM runs and is protected, and returns its host.
    pub(super) async fn await_ready(&self, vm: VmId) -> Result<HostId, Stop> {
        let (began, mut blocked_at) = (Instant::now(), None);
        loop {
            let voters = *self.item.backend.voters.borrow();
            if let Some(host) =
                self.view(|view| drill::running_host(view, vm).filter(|_| drill::is_ready(view, vm, voters)))
            {
                return Ok(host);
            }
            if self.view(|view| view.vms.get(&vm).is_none_or(|it| it.is_deleted())) {
                return Err(self.skip("its VM does not exist"));
            }
            let problems = health::problems(self.item.member);
            let obstacle = drill::obstacle(problems.values(), vm);
            blocked_at = obstacle.map(|_| blocked_at.unwrap_or_else(Instant::now));
            let patience = OBSTACLE_TIME + self.view(|view| Duration::from_millis(view.timings().failover_after_ms));
            if began.elapsed() >= STEP_TIMEOUT || blocked_at.is_some_and(|at| at.elapsed() >= patience) {
                let problem = obstacle.or_else(|| problems.values().find(|it| it.subject == Subject::Vm(vm)));
                let late = || Verdict::Bad.of(&self.name, "its VM does not get ready: its events show why");
                return Err(Stop::Found(
                    problem.map_or_else(late, |it| judge::obstacle(self.name.clone(), it)),
                ));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// A VM that has passed its first step.
    async fn any_vm(&self) -> Result<(VmId, HostId), Stop> {
        let mut vms = drill::own_vms(&self.workflow).into_iter();
        let vm = vms.find(|vm| drill::has_worked(&self.workflow, *vm));
        let vm = vm.ok_or_else(|| self.skip("the drill has no VM that works"))?;
        Ok((vm, self.await_ready(vm).await?))
    }

    pub(super) async fn create_vm(&self, vm: VmId, host: HostId, pool: &PoolName) -> Findings {
        let (item, began) = (self.item, Instant::now());
        item.report_progress("starting");
        let mut creation = VmCreation::new(&item.backend, Role::Admin, vm, item.record.id).for_drill();
        let created = item.begin_child_operation(item.record.id, |view, _| {
            let request = creation_request(vm, view.host_name(host), pool, drill::replicas(view, pool));
            creation.build_transaction(view, &request)
        });
        created.await?;
        drop(creation);
        let first = timeout(OBSTACLE_TIME, item.backend.wait_for(|view| view.vms.get(&vm)?.host())).await;
        let placed = self.await_ready(vm).await?;
        self.guest(vm).write_after(0).await?;
        let (name, time) = (self.host_name(placed), judge::seconds(began.elapsed()));
        if placed != host && pool.as_str() == DEFAULT_POOL {
            return Err(match first {
                Ok(Ok(first)) if first == host => {
                    let finding =
                        Verdict::Bad.of(&self.name, format!("it has failed on this host, and runs on {name}"));
                    Stop::Found(finding.with_remedy("The events and the log of this host show why"))
                }
                _ => self.skip(format!("the host has no room for it, so it runs on {name}")),
            });
        }
        let replica =
            self.view(|view| Some(view.host_name(ReplicaSet::for_vm(view, vm)?.set_members_except(placed).next()?.0)));
        let replica = replica.map_or(String::new(), |it| format!(", with a replica on {it}"));
        Ok(vec![
            Verdict::Good.of(&self.name, format!("it writes after {time}{replica}")),
        ])
    }

    pub(super) async fn migrate(&self, vm: VmId) -> Findings {
        if !drill::has_worked(&self.workflow, vm) {
            return Err(self.skip("its VM does not work"));
        }
        if self.view(|view| drill::active_hosts(view).len() < 2) {
            return Err(self.skip("no other host takes VMs"));
        }
        let (from, mut guest) = (self.await_ready(vm).await?, self.guest(vm));
        let (boot, write) = guest.write_after(0).await?;
        let began = Instant::now();
        within_time(self.item.migrate(new_operation_id(), vm, None, false)).await?;
        let time = judge::seconds(began.elapsed());
        let (boot_after, _) = guest.write_after(write).await?;
        let to = self.view(|view| view.vms.get(&vm)?.host()).unwrap_or(from);
        Ok(vec![match boot_after == boot {
            true => Verdict::Good.of(
                &self.name,
                format!(
                    "it moved from {} to {} in {time}, and writes on",
                    self.host_name(from),
                    self.host_name(to)
                ),
            ),
            false => Verdict::Bad
                .of(&self.name, "the guest has rebooted")
                .with_remedy(judge::REPORT_IT),
        }])
    }

    pub(super) async fn kill_qemu(&self) -> Findings {
        let (vm, host) = self.any_vm().await?;
        let mut guest = self.guest(vm);
        let (boot, _) = guest.write_after(0).await?;
        self.item.report_progress("killing its QEMU");
        let (began, request) = (Instant::now(), KillDrillVmRequest { vm: vm.to_string() });
        let killed = self
            .item
            .member
            .call_host(host, None, CALL_TIMEOUT, |mut server| async move {
                server.kill_drill_vm(request).await
            });
        killed.await?;
        let next = guest.boot_after(boot).await?;
        let text = format!(
            "it writes again after {}, and has lost nothing",
            judge::seconds(began.elapsed())
        );
        Ok(vec![judge::disk(
            &self.name,
            &next,
            guest.flushed_by(boot)..=u32::MAX,
            text,
        )])
    }

    pub(super) async fn snapshot(&self) -> Findings {
        let (vm, _) = self.any_vm().await?;
        let snapshot = ShortName::new(format!("drill-{:.8}", new_operation_id().to_string()))?;
        let take = DiskTask::Snapshot {
            snapshot: snapshot.clone(),
            description: String::new(),
        };
        let revert = DiskTask::Revert {
            snapshot,
            may_discard: true,
        };
        let finding = self.go_back(vm, take, || Ok(revert), ["taken", "reverted"]);
        Ok(vec![finding.await?])
    }

    pub(super) async fn back_up(&self, target: Option<&ShortName>) -> Findings {
        let Some(target) = target else {
            let finding = Verdict::Skipped.of(
                &self.name,
                "there is no backup target from which the drill could delete its backup",
            );
            return Ok(vec![finding.with_remedy(
                "Add a backup target that is not append-only, and repeat the drill",
            )]);
        };
        // This host deletes the backup in the end.
        let repository = targets::repository(&self.item.backend, target.as_str())?;
        let listed = within_time(self.item.member.local.list_backups(&repository)).await;
        let inventory = listed.map_err(|_| self.skip(CANNOT_OPEN))?;
        if self.view(|view| drill::is_foreign(view, target, &inventory)) {
            return Err(self.skip(format!("backup target {target} belongs to another cluster")));
        }
        if self.view(|view| is_prune_running(view, target)) {
            return Err(self.skip(format!("backup target {target} is being pruned")));
        }
        let (vm, _) = self.any_vm().await?;
        let take = DiskTask::Backup {
            target: target.clone(),
            plan: None,
        };
        let restore = || {
            Ok(DiskTask::Restore {
                target: target.clone(),
                backup: self.view(|view| last_backup(view, vm, target))?.id,
                is_live: false,
                may_discard: true,
            })
        };
        let written = format!("written to {target}");
        Ok(vec![self.go_back(vm, take, restore, [&written, "restored"]).await?])
    }

    /// Saves the disk of a running VM, brings it back, and checks that it is the one of that moment.
    async fn go_back(
        &self,
        vm: VmId,
        save: DiskTask,
        restore: impl FnOnce() -> Result<DiskTask, ApiError> + Send,
        [saved, restored]: [&str; 2],
    ) -> Result<Finding, Stop> {
        let mut guest = self.guest(vm);
        let (boot, before) = guest.write_after(0).await?;
        let began = Instant::now();
        self.run_on_disks(vm, save).await?;
        let save_time = judge::seconds(began.elapsed());
        let (_, after) = guest.write_after(0).await?;
        guest.write_after(after + LATER_WRITES).await?;
        let began = Instant::now();
        self.run_on_disks(vm, restore()?).await?;
        let next = guest.boot_after(boot).await?;
        let time = judge::seconds(began.elapsed());
        let text = format!("{saved} in {save_time} and {restored} in {time}, with the data of that moment");
        Ok(judge::disk(&self.name, &next, before..=after + 1, text))
    }

    async fn run_on_disks(&self, vm: VmId, work: DiskTask) -> Result<String, ApiError> {
        let (id, backend) = (new_operation_id(), &self.item.backend);
        let begun = self.item.begin_child_operation(id, |view, _| {
            backend.admit_operation(view, id, disk_task(view, vm, work.clone())?, backend.host)
        });
        begun.await?;
        within_time(self.item.await_child(id)).await
    }
}
