//! The lifecycle of a VM. Every step must complete, whatever happens to the server.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use plasmavmc_proto::api::vm::State;
use plasmavmc_proto::api::{
    CancelOperationRequest, CreateVmRequest, DeleteVmRequest, Disk, Operation, PauseVmRequest, RebootVmRequest,
    ResetVmRequest, RestartVmRequest, ResumeVmRequest, StartVmRequest, StopVmRequest, UpdateVmRequest, Vm, VmSpec,
    operation,
};
use tonic::{Code, Status};

use super::persistent::RetryingClient;
use crate::lab::cluster::client::is_finished;
use crate::lab::cluster::{
    Client, LoopbackCluster, bare_vm_request, code_and_reason, describe_vm, micro_request, pool_disk, until,
};

const STEP_TIMEOUT: Duration = Duration::from_secs(60);
const BOOT_TIMEOUT: Duration = Duration::from_secs(120);
/// A restarted server may report that it cannot continue an action; the client then requests it again.
const MAX_ATTEMPTS: usize = 5;
const NEW_PRIORITY: u32 = 77;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GuestKind {
    Bare,
    /// With an agent, which graceful actions need.
    Micro,
}

/// What is asked of a VM between its creation and its deletion.
#[derive(Debug, Clone, Copy)]
enum LifecycleStep {
    Pause,
    Resume,
    Reset,
    Update,
    Restart,
    Stop,
    Start,
    /// Through the agent.
    Reboot,
    /// Through the agent.
    PowerOff,
}

/// The steps that lead to a failpoint.
fn steps_to_failpoint(guest: GuestKind, case: &str, is_quick: bool) -> &'static [LifecycleStep] {
    use LifecycleStep::{Pause, PowerOff, Reboot, Reset, Restart, Resume, Start, Stop, Update};
    match guest {
        GuestKind::Bare => &[Pause, Resume, Reset, Update, Restart, Stop, Start],
        // Each boot of a guest takes seconds.
        GuestKind::Micro if is_quick && case.starts_with("reboot-") => &[Reboot],
        GuestKind::Micro if is_quick => &[PowerOff],
        GuestKind::Micro => &[Reboot, PowerOff, Start],
    }
}

pub struct VmLifecycle<'a> {
    pub cluster: &'a LoopbackCluster,
    pub client: &'a RetryingClient<'a>,
    /// Makes the request ids of this case unique.
    pub case: String,
    /// Empty until the VM is created.
    pub id: String,
}

pub async fn run_lifecycle(
    cluster: &LoopbackCluster,
    client: &RetryingClient<'_>,
    case: &str,
    guest: GuestKind,
) -> Result<()> {
    let name = format!("vm-{case}");
    let mut request = match guest {
        GuestKind::Bare => bare_vm_request(&name),
        GuestKind::Micro => micro_request(&name, "")?,
    };
    request.disks.push(disk("default", &name));
    let mut life = VmLifecycle {
        cluster,
        client,
        case: case.to_owned(),
        id: String::new(),
    };
    life.create(request).await?;
    for step in steps_to_failpoint(guest, case, client.is_quick()) {
        if client.can_skip_rest() {
            break;
        }
        life.run_step(*step).await?;
    }
    life.delete().await?;
    if guest == GuestKind::Bare && !client.can_skip_rest() {
        test_unplaced_vm(cluster, client, case, &name).await?;
    }
    Ok(())
}

/// A VM while the only host is drained: it waits, reports the reason, and can be cancelled and deleted.
async fn test_unplaced_vm(
    cluster: &LoopbackCluster,
    client: &RetryingClient<'_>,
    case: &str,
    name: &str,
) -> Result<()> {
    let host = &cluster.nodes().first().context("a node")?.name;
    client.begin_step("drain the host");
    client.call(async |client| client.drain_host(host).await).await??;
    client.begin_step("create without room");
    let mut request = bare_vm_request(&format!("{name}-waits"));
    request.request_id = format!("{case}-create-waits");
    let created = client
        .call(async |client| client.create_vm(request.clone()).await)
        .await?;
    let mut life = VmLifecycle {
        cluster,
        client,
        case: format!("{case}-waits"),
        id: created.context("creating what has no room")?.id,
    };
    client.begin_step("wait for room");
    let operation = until("the creation to say why it waits", STEP_TIMEOUT, async || {
        let open = client.call(async |client| client.open_operations().await).await;
        let open = open
            .map_err(|error| error.to_string())?
            .map_err(|status| status.to_string())?;
        let mine = open.into_iter().find(|operation| operation.vm_id == life.id);
        mine.filter(|operation| operation.step.contains("no suitable host"))
            .ok_or("it does not say why")
            .map_err(str::to_owned)
    })
    .await?;
    client.begin_step("cancel");
    let request = CancelOperationRequest {
        id: operation.id.clone(),
    };
    let call = async |client: Client| client.operations().cancel_operation(request.clone()).await;
    client.call(call).await?.context("cancelling")?;
    let ended = life.ended(operation).await?;
    ensure!(ended.state() == operation::State::Cancelled, "{ended:?}");
    life.delete().await?;
    client.begin_step("activate the host");
    client.call(async |client| client.activate_host(host).await).await??;
    Ok(())
}

/// The smallest disk for a VM.
pub fn disk(pool: &str, vm: &str) -> Disk {
    Disk {
        size_mb: 1,
        ..pool_disk(pool, &format!("{vm}-root"))
    }
}

impl VmLifecycle<'_> {
    /// Creates the VM, and waits until it runs.
    pub async fn create(&mut self, mut request: CreateVmRequest) -> Result<()> {
        self.client.begin_step("create");
        request.request_id = format!("{}-create", self.case);
        let call = async |client: Client| client.create_vm(request.clone()).await;
        self.id = self.client.call(call).await?.context("creating")?.id;
        self.expect_state(State::Running).await
    }

    async fn run_step(&mut self, step: LifecycleStep) -> Result<()> {
        match step {
            LifecycleStep::Pause => self.pause().await,
            LifecycleStep::Resume => self.resume().await,
            LifecycleStep::Reset => self.reset().await,
            LifecycleStep::Update => self.update_spec().await,
            LifecycleStep::Restart => self.restart(true).await,
            LifecycleStep::Stop => self.stop(true).await,
            LifecycleStep::Start => self.start().await,
            LifecycleStep::Reboot => self.reboot().await,
            LifecycleStep::PowerOff => {
                self.until_agent_responds().await?;
                self.stop(false).await
            }
        }
    }

    async fn pause(&mut self) -> Result<()> {
        let wait = true;
        self.run_action("pause", async |client, id, request_id| {
            client.vms().pause_vm(PauseVmRequest { id, wait, request_id }).await
        })
        .await?;
        self.expect_state(State::Paused).await
    }

    async fn resume(&mut self) -> Result<()> {
        let wait = true;
        self.run_action("resume", async |client, id, request_id| {
            client.vms().resume_vm(ResumeVmRequest { id, wait, request_id }).await
        })
        .await?;
        self.expect_state(State::Running).await
    }

    async fn reset(&mut self) -> Result<()> {
        let wait = true;
        self.run_action("reset", async |client, id, request_id| {
            client.vms().reset_vm(ResetVmRequest { id, wait, request_id }).await
        })
        .await?;
        self.expect_state(State::Running).await
    }

    async fn reboot(&mut self) -> Result<()> {
        self.until_agent_responds().await?;
        self.run_action("reboot", async |client, id, request_id| {
            let request = RebootVmRequest {
                id,
                wait: true,
                request_id,
                timeout_s: 0,
            };
            client.vms().reboot_vm(request).await
        })
        .await
    }

    pub async fn stop(&mut self, force: bool) -> Result<()> {
        self.run_action("stop", async |client, id, request_id| {
            let request = StopVmRequest {
                id,
                force,
                wait: true,
                request_id,
                timeout_s: 0,
            };
            client.vms().stop_vm(request).await
        })
        .await?;
        self.expect_state(State::Stopped).await
    }

    async fn start(&mut self) -> Result<()> {
        self.run_action("start", async |client, id, request_id| {
            let request = StartVmRequest {
                id,
                wait: true,
                request_id,
                timeout_s: 0,
            };
            client.vms().start_vm(request).await
        })
        .await?;
        self.expect_state(State::Running).await
    }

    pub async fn restart(&mut self, force: bool) -> Result<()> {
        self.run_action("restart", async |client, id, request_id| {
            let request = RestartVmRequest {
                id,
                force,
                wait: true,
                request_id,
                timeout_s: 0,
            };
            client.vms().restart_vm(request).await
        })
        .await?;
        self.expect_state(State::Running).await
    }

    async fn update_spec(&mut self) -> Result<()> {
        self.client.begin_step("update");
        let before = self.get_vm().await?.spec.unwrap_or_default();
        let mut disks = before.disks;
        // Adds a disk to the running VM, but only once: a second request would add a second disk.
        if disks.len() == 1 {
            let more = disk("default", &format!("{}-more", before.name));
            disks.push(Disk {
                name: "more".to_owned(),
                ..more
            });
        }
        self.change_disks(disks).await
    }

    /// Changes the disks and the priority of the VM, and waits until its host has done it.
    pub async fn change_disks(&self, disks: Vec<Disk>) -> Result<()> {
        let spec = VmSpec {
            priority: Some(NEW_PRIORITY),
            disks,
            ..VmSpec::default()
        };
        let request = UpdateVmRequest {
            id: self.id.clone(),
            spec: Some(spec),
            update_mask: Some(prost_types::FieldMask {
                paths: vec!["priority".to_owned(), "disks".to_owned()],
            }),
            generation: 0,
            request_id: format!("{}-update", self.case),
        };
        let call = async |client: Client| client.vms().update_vm(request.clone()).await;
        self.client.call(call).await?.context("updating")?;
        until("the VM to have the disk", STEP_TIMEOUT, async || {
            let vm = self.get_vm().await.map_err(|error| error.to_string())?;
            let priority = vm.spec.as_ref().and_then(|spec| spec.priority);
            let has_all = vm.observed_generation == vm.generation && vm.conditions.is_empty();
            if has_all && priority == Some(NEW_PRIORITY) {
                Ok(())
            } else {
                Err(format!("{vm:?}"))
            }
        })
        .await
    }

    /// Deletes the VM, and waits until nothing is left in the whole cluster.
    pub async fn delete(&mut self) -> Result<()> {
        self.client.begin_step("delete");
        let request = DeleteVmRequest {
            keep_disks: false,
            id: self.id.clone(),
            force: true,
            generation: 0,
            wait: true,
            request_id: format!("{}-delete", self.case),
        };
        let deleted = self
            .client
            .call(async |client| client.vms().delete_vm(request.clone()).await)
            .await?;
        deleted.context("deleting")?;
        until("the VM to be gone", STEP_TIMEOUT, async || {
            let id = self.id.clone();
            let answer = self.client.call(async |client| client.get_vm(&id).await).await;
            match answer.map_err(|error| error.to_string())? {
                Err(status) if status.code() == Code::NotFound => Ok(()),
                other => Err(format!("{other:?}")),
            }
        })
        .await?;
        let client = self.cluster.client(0)?;
        until("no debris", STEP_TIMEOUT, async || {
            self.client.restart_dead_server().map_err(|error| error.to_string())?;
            let left = self.cluster.leftovers(&client).await;
            let left = left.map_err(|error| format!("{error:#}"))?;
            if left.is_empty() { Ok(()) } else { Err(left.join("; ")) }
        })
        .await
    }

    /// Requests an action until it is done: immediately, or again if a restarted server gave it up.
    pub async fn run_action(
        &mut self,
        step: &'static str,
        action: impl AsyncFn(Client, String, String) -> Result<tonic::Response<Operation>, Status>,
    ) -> Result<()> {
        self.client.begin_step(step);
        let mut last = String::new();
        for attempt in 0..MAX_ATTEMPTS {
            let request_id = format!("{}-{step}-{attempt}", self.case);
            let id = self.id.clone();
            let call = async |client: Client| action(client, id.clone(), request_id.clone()).await;
            let answer = self.client.call(call).await?;
            let ended = match answer {
                Ok(operation) => self.ended(operation.into_inner()).await?,
                Err(status) => {
                    // Only a crash of the server excuses a refusal, and the refusal must give it as the reason.
                    let is_excused = matches!(status.code(), Code::FailedPrecondition | Code::Aborted);
                    ensure!(is_excused && self.client.crash_step().is_some(), "{step}: {status:?}");
                    let refusal = code_and_reason(&status);
                    last = format!("{refusal:?}");
                    if refusal.1 == "AGENT_UNRESPONSIVE" {
                        self.until_guest_settled().await?;
                    }
                    continue;
                }
            };
            if ended.state() == operation::State::Done {
                return Ok(());
            }
            let error = ended.error.clone().unwrap_or_default();
            // Only a crash of the server excuses a failure, and the failure must name it.
            ensure!(
                self.client.crash_step().is_some(),
                "{step} failed undisturbed: {ended:?}"
            );
            ensure!(
                !error.reason.is_empty() && !error.message.is_empty(),
                "{step} failed without a reason: {ended:?}"
            );
            last = format!("{ended:?}");
        }
        bail!("{step} is not done after {MAX_ATTEMPTS} tries: {last}")
    }

    /// Returns the finished operation. A crash may have interrupted the call that waited for it.
    async fn ended(&self, operation: Operation) -> Result<Operation> {
        if is_finished(&operation) {
            return Ok(operation);
        }
        let id = operation.id;
        until(&format!("operation {id} to end"), STEP_TIMEOUT, async || {
            let looked = self.client.call(async |client| client.operation(&id).await).await;
            let operation = looked
                .map_err(|error| error.to_string())?
                .map_err(|status| status.to_string())?;
            if is_finished(&operation) {
                Ok(operation)
            } else {
                Err(format!("{operation:?}"))
            }
        })
        .await
    }

    pub async fn get_vm(&self) -> Result<Vm> {
        let id = self.id.clone();
        Ok(self.client.call(async |client| client.get_vm(&id).await).await??)
    }

    /// Waits until the VM is in a state, and checks that its processes match.
    async fn expect_state(&self, state: State) -> Result<()> {
        let qemus = usize::from(matches!(state, State::Running | State::Paused));
        until(&format!("{} to be {state:?}", self.id), STEP_TIMEOUT, async || {
            let vm = self.get_vm().await.map_err(|error| error.to_string())?;
            let pids = self.cluster.sandbox().vm_qemus(&self.id);
            if pids.len() > 1 {
                return Err(format!("it has {} QEMUs: {pids:?}", pids.len()));
            }
            if vm.state() == state && pids.len() == qemus {
                Ok(())
            } else {
                Err(format!("{}; {pids:?}", describe_vm(&vm)))
            }
        })
        .await
    }

    /// Waits for a guest that carries out what the server asked before it died: its agent is silent until then.
    async fn until_guest_settled(&self) -> Result<()> {
        until("the guest to be up or off", BOOT_TIMEOUT, async || {
            let vm = self.get_vm().await.map_err(|error| error.to_string())?;
            if vm.agent == "responding" || vm.state() == State::Stopped {
                Ok(())
            } else {
                Err(describe_vm(&vm))
            }
        })
        .await
    }

    async fn until_agent_responds(&self) -> Result<()> {
        until("the agent to answer", BOOT_TIMEOUT, async || {
            let vm = self.get_vm().await.map_err(|error| error.to_string())?;
            if vm.agent == "responding" {
                Ok(())
            } else {
                Err(describe_vm(&vm))
            }
        })
        .await
    }
}
