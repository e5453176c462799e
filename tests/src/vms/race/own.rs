//! VMs that only one client uses, one call at a time, so that the model can predict every answer.

use anyhow::{Context, Result, ensure};
use plasmavmc_proto::api::vm::State;
use plasmavmc_proto::api::{
    CreateVmRequest, DeleteVmRequest, GetVmRequest, Operation, PauseVmRequest, ResetVmRequest, ResumeVmRequest,
    StartVmRequest, StopVmRequest, UpdateVmRequest, Vm, VmSpec,
};
use rand::RngExt;
use tonic::{Code, Status};

use super::asker::{RaceClient, Refusal};
use crate::lab::cluster::{Client, bare_vm_request, describe_vm};

/// The limit of VMs per client. QEMUs are rarely started, because they would take all processor time.
const MAX_VMS_PER_CLIENT: usize = 4;

/// The model of one VM.
#[derive(Debug, Clone)]
struct ExpectedVm {
    id: String,
    name: String,
    vmid: u32,
    state: State,
    generation: u64,
    priority: u32,
}

pub struct ExclusiveVms {
    client: u64,
    made: u64,
    vms: Vec<ExpectedVm>,
    /// Deleted VMs.
    gone: Vec<String>,
}

/// The model's prediction for an action.
enum Prediction {
    Done(State),
    Refused(Code, &'static str),
}

impl ExclusiveVms {
    pub fn new(client: u64) -> Self {
        Self {
            client,
            made: 0,
            vms: Vec::new(),
            gone: Vec::new(),
        }
    }

    pub async fn random_call(&mut self, asker: &mut RaceClient) -> Result<()> {
        let is_full = self.vms.len() >= MAX_VMS_PER_CLIENT;
        match asker.random.random_range(0..100) {
            0..20 if !is_full => self.create(asker).await,
            0..20 => self.delete(asker).await,
            20..25 => self.create_duplicate(asker).await,
            25..50 => self.get(asker).await,
            50..70 => self.update(asker).await,
            70..73 => self.get_deleted(asker).await,
            73..95 => self.random_power_action(asker).await,
            _ => self.delete(asker).await,
        }
    }

    fn pick_vm(&self, asker: &mut RaceClient) -> Option<usize> {
        (!self.vms.is_empty()).then(|| asker.random.random_range(0..self.vms.len()))
    }

    async fn create(&mut self, asker: &mut RaceClient) -> Result<()> {
        self.made += 1;
        let is_on = asker.random.random_bool(0.15);
        let mut request = bare_vm_request(&format!("own-{}-{}", self.client, self.made));
        request.powered_off = !is_on;
        request.wait = true;
        request.priority = Some(asker.random.random_range(0..=255));
        request.request_id = asker.request_id();
        let answered = asker
            .call_idempotent(
                "create",
                async |client| client.create_vm(request.clone()).await,
                |vm| vm.id.clone(),
            )
            .await?;
        let vm = answered
            .answer
            .map_err(|refusal| anyhow::anyhow!("creating {}: {refusal:?}", request.name))?;
        let state = if is_on { State::Running } else { State::Stopped };
        let expected = ExpectedVm {
            id: vm.id.clone(),
            name: request.name.clone(),
            vmid: vm.vmid,
            state,
            generation: vm.generation,
            priority: request.priority.unwrap_or_default(),
        };
        check_against_model(&expected, &vm).context("created")?;
        self.vms.push(expected);
        self.check_request_id_reuse(asker, request).await
    }

    /// A request id belongs to one content: the same id with another content must be refused.
    async fn check_request_id_reuse(&mut self, asker: &mut RaceClient, mut request: CreateVmRequest) -> Result<()> {
        if !asker.random.random_bool(0.1) {
            return Ok(());
        }
        request.memory_mb += 1;
        let answered = asker
            .call_with_retries("create with another's id", async |client| {
                client.create_vm(request.clone()).await
            })
            .await?;
        let refusal = answered.answer.err().context("an id was used for two contents")?;
        ensure!(refusal.reason == "REQUEST_ID_REUSED", "{refusal:?}");
        Ok(())
    }

    async fn create_duplicate(&mut self, asker: &mut RaceClient) -> Result<()> {
        let Some(index) = self.pick_vm(asker) else {
            return Ok(());
        };
        let by_name = asker.random.random_bool(0.5);
        let mut request = bare_vm_request(&self.vms[index].name);
        if !by_name {
            self.made += 1;
            request.name = format!("own-{}-{}", self.client, self.made);
            request.vmid = self.vms[index].vmid;
        }
        request.powered_off = true;
        request.request_id = asker.request_id();
        let answered = asker
            .call_with_retries("create twice", async |client| client.create_vm(request.clone()).await)
            .await?;
        let refusal = answered.answer.err().context("two VMs of one name or number")?;
        ensure!(refusal.code == Code::AlreadyExists, "{refusal:?}");
        Ok(())
    }

    async fn get(&mut self, asker: &mut RaceClient) -> Result<()> {
        let Some(index) = self.pick_vm(asker) else {
            return Ok(());
        };
        let expected = self.vms[index].clone();
        let key = match asker.random.random_range(0..3) {
            0 => expected.id.clone(),
            1 => expected.name.clone(),
            _ => expected.vmid.to_string(),
        };
        let answered = asker
            .call_with_retries("get", async |client| client.get_vm(&key).await)
            .await?;
        let vm = answered
            .answer
            .map_err(|refusal| anyhow::anyhow!("getting {key}: {refusal:?}"))?;
        check_against_model(&expected, &vm).context("got")
    }

    async fn get_deleted(&mut self, asker: &mut RaceClient) -> Result<()> {
        let Some(id) = self.gone.last().cloned() else {
            return Ok(());
        };
        let request = GetVmRequest { id, stale: false };
        let call = async |client: Client| {
            client
                .vms()
                .get_vm(request.clone())
                .await
                .map(tonic::Response::into_inner)
        };
        let answered = asker.call_with_retries("get gone", call).await?;
        let refusal = answered.answer.err().context("a deleted VM is there")?;
        ensure!(refusal.code == Code::NotFound, "{refusal:?}");
        Ok(())
    }

    async fn update(&mut self, asker: &mut RaceClient) -> Result<()> {
        let Some(index) = self.pick_vm(asker) else {
            return Ok(());
        };
        let expected = self.vms[index].clone();
        let is_stale = asker.random.random_bool(0.2);
        // Always a different value, because an update without a difference may keep the generation.
        let priority = (expected.priority + asker.random.random_range(1..=200)) % 256;
        let request = UpdateVmRequest {
            id: expected.id.clone(),
            spec: Some(VmSpec {
                priority: Some(priority),
                ..VmSpec::default()
            }),
            update_mask: Some(prost_types::FieldMask {
                paths: vec!["priority".to_owned()],
            }),
            generation: if is_stale {
                expected.generation + 1000
            } else {
                expected.generation
            },
            request_id: asker.request_id(),
        };
        let call = async |client: Client| {
            client
                .vms()
                .update_vm(request.clone())
                .await
                .map(tonic::Response::into_inner)
        };
        let answered = asker
            .call_idempotent("update", call, |vm| vm.generation.to_string())
            .await?;
        if is_stale {
            let refusal = answered
                .answer
                .err()
                .context("an update of another generation was taken")?;
            ensure!(
                matches!(refusal.code, Code::Aborted | Code::FailedPrecondition),
                "{refusal:?}"
            );
            return Ok(());
        }
        let vm = answered
            .answer
            .map_err(|refusal| anyhow::anyhow!("updating {}: {refusal:?}", expected.name))?;
        ensure!(
            vm.generation == expected.generation + 1,
            "generation {} after {}",
            vm.generation,
            expected.generation
        );
        let model = &mut self.vms[index];
        model.generation = vm.generation;
        model.priority = priority;
        Ok(())
    }

    async fn delete(&mut self, asker: &mut RaceClient) -> Result<()> {
        let Some(index) = self.pick_vm(asker) else {
            return Ok(());
        };
        let expected = self.vms[index].clone();
        let force = asker.random.random_bool(0.7);
        let request = DeleteVmRequest {
            keep_disks: false,
            id: expected.id.clone(),
            force,
            generation: 0,
            wait: true,
            request_id: asker.request_id(),
        };
        let call = async |client: Client| {
            client
                .vms()
                .delete_vm(request.clone())
                .await
                .map(tonic::Response::into_inner)
        };
        let answered = asker.call_with_retries("delete", call).await?;
        if !force && expected.state != State::Stopped {
            return expect_refusal(answered.answer.map(drop), Code::FailedPrecondition, "VM_RUNNING");
        }
        let operation = answered
            .answer
            .map_err(|refusal| anyhow::anyhow!("deleting {}: {refusal:?}", expected.name))?;
        let end = asker.until_operation_ends(operation).await?;
        ensure!(end.is_ok(), "deleting {}: {end:?}", expected.name);
        self.vms.swap_remove(index);
        self.gone.push(expected.id);
        Ok(())
    }

    async fn random_power_action(&mut self, asker: &mut RaceClient) -> Result<()> {
        let Some(index) = self.pick_vm(asker) else {
            return Ok(());
        };
        let expected = self.vms[index].clone();
        let action = ["start", "stop", "pause", "resume", "reset"][asker.random.random_range(0..5)];
        let request_id = asker.request_id();
        let call = async |client: Client| request_action(client, action, &expected.id, &request_id).await;
        let answered = asker.call_with_retries(action, call).await?;
        let ended = match answered.answer {
            Ok(operation) => asker.until_operation_ends(operation).await?,
            Err(refusal) => Err(refusal),
        };
        match predict_outcome(action, expected.state) {
            Prediction::Refused(code, reason) => {
                expect_refusal(ended, code, reason).with_context(|| format!("{action}: {expected:?}"))
            }
            Prediction::Done(state) => {
                ensure!(ended.is_ok(), "{action} of {expected:?}: {ended:?}");
                self.vms[index].state = state;
                self.check_after_action(asker, index).await
            }
        }
    }

    /// Checks the state after a finished action, and records the new generation.
    async fn check_after_action(&mut self, asker: &mut RaceClient, index: usize) -> Result<()> {
        let expected = self.vms[index].clone();
        let answered = asker
            .call_with_retries("get", async |client| client.get_vm(&expected.id).await)
            .await?;
        let vm = answered.answer.map_err(|refusal| anyhow::anyhow!("{refusal:?}"))?;
        ensure!(vm.generation >= expected.generation, "the generation went back: {vm:?}");
        self.vms[index].generation = vm.generation;
        check_against_model(&self.vms[index], &vm).context("after an action that is done")
    }
}

async fn request_action(client: Client, action: &str, id: &str, request_id: &str) -> Result<Operation, Status> {
    let (id, request_id, wait) = (id.to_owned(), request_id.to_owned(), true);
    let mut vms = client.vms();
    let answer = match action {
        "start" => {
            vms.start_vm(StartVmRequest {
                id,
                wait,
                request_id,
                timeout_s: 0,
            })
            .await
        }
        "stop" => {
            vms.stop_vm(StopVmRequest {
                id,
                force: true,
                wait,
                request_id,
                timeout_s: 0,
            })
            .await
        }
        "pause" => vms.pause_vm(PauseVmRequest { id, wait, request_id }).await,
        "resume" => vms.resume_vm(ResumeVmRequest { id, wait, request_id }).await,
        _ => vms.reset_vm(ResetVmRequest { id, wait, request_id }).await,
    };
    Ok(answer?.into_inner())
}

/// The documented table of `plasmavmc_core::vms::lifecycle`.
fn predict_outcome(action: &str, state: State) -> Prediction {
    use Prediction::{Done, Refused};
    let not_running = Refused(Code::FailedPrecondition, "VM_NOT_RUNNING");
    match (action, state) {
        ("start", State::Paused) => Refused(Code::FailedPrecondition, "VM_PAUSED"),
        ("start", _) => Done(State::Running),
        ("stop", _) => Done(State::Stopped),
        (_, State::Stopped) => not_running,
        ("pause", _) => Done(State::Paused),
        ("resume", _) => Done(State::Running),
        (_, state) => Done(state),
    }
}

fn expect_refusal(ended: Result<(), Refusal>, code: Code, reason: &str) -> Result<()> {
    let refusal = ended
        .err()
        .with_context(|| format!("it was done, and should have been refused: {reason}"))?;
    ensure!(
        refusal.code == code && refusal.reason == reason,
        "{refusal:?} instead of {code:?} {reason}"
    );
    Ok(())
}

fn check_against_model(expected: &ExpectedVm, vm: &Vm) -> Result<()> {
    let priority = vm.spec.as_ref().and_then(|spec| spec.priority);
    let is_same = vm.id == expected.id
        && vm.name == expected.name
        && vm.vmid == expected.vmid
        && vm.state() == expected.state
        && vm.generation == expected.generation
        && priority == Some(expected.priority)
        && vm.power_on == (expected.state != State::Stopped);
    ensure!(
        is_same,
        "{expected:?} was expected; {}, generation {}, {vm:?}",
        describe_vm(vm),
        vm.generation
    );
    Ok(())
}
