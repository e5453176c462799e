//! Runs scripts in guests, through their agents.

use std::time::Duration;

use plasmavmc_core::environments::Due;
use plasmavmc_core::environments::plan::Script;
use plasmavmc_core::view::ClusterView;
use plasmavmc_proto::api::apply_environment_response::State;
use plasmavmc_store::clock::wall_ms;
use plasmavmc_store::{Key, Transaction};
use plasmavmc_types::{DoneScript, ObservedState, PowerWanted};
use tokio::time::{Instant, sleep};
use tonic::{Code, Status};

use super::Run;
use crate::environments::outside::Ran;
use crate::environments::progress::error_of;
use crate::error::ApiError;

/// How long an agent may take to answer, from when its VM runs.
const AGENT_WITHIN: Duration = Duration::from_secs(600);
/// One that should answer already gets this time.
const AGENT_AT_LEAST: Duration = Duration::from_secs(10);
/// Answers of an agent that will not run anything later either.
const REFUSALS: [&str; 3] = ["AGENT_FORBIDS", "GUEST_REFUSED", "VM_NOT_FOUND"];
const ASK_AGAIN: Duration = Duration::from_secs(2);
const ASKS_FOR_S: u32 = 10;
/// The time between two tries of a script: another program may hold a lock.
const TRY_AGAIN: Duration = Duration::from_secs(5);

fn refused(reason: &'static str, message: String) -> Status {
    let code = Code::FailedPrecondition;
    ApiError::Guest { code, reason, message }.into()
}

/// The file in the guest that keeps the output of a script.
fn log_of(script: &Script) -> String {
    format!("/var/log/plasmavmc/{}.log", script.declared.name)
}

impl Run {
    /// Runs a script until it succeeds. If it does not, the error comes with the last output.
    pub(super) async fn script(&self, at: usize, script: &Script) -> Result<String, (Status, String)> {
        let silent = |status| (status, String::new());
        self.agent_answers(at, script).await.map_err(silent)?;
        let mut failed = (self.refusal(script, "did not run"), String::new());
        for attempt in 1..=script.declared.tries {
            if attempt > 1 {
                sleep(TRY_AGAIN).await;
            }
            let text = format!("running, attempt {attempt} of {}", script.declared.tries);
            self.progress.tell(at, State::Running, text);
            match self.attempt(script, attempt).await {
                Ok(text) => {
                    self.surely(|| self.succeeded(script)).await.map_err(silent)?;
                    return Ok(text.to_owned());
                }
                // It must not run twice at the same time.
                Err((status, _)) if error_of(&status).reason == "PROGRAM_STILL_RUNS" => {
                    let message = format!(
                        "script {} timed out after {} s and might still be running. Its output is \
                         in {} in the guest; increase `timeout_s` to allow more time",
                        script.declared.name,
                        script.declared.timeout_s,
                        log_of(script)
                    );
                    let (code, reason) = (status.code(), "PROGRAM_STILL_RUNS");
                    return Err(silent(ApiError::Guest { code, reason, message }.into()));
                }
                Err(error) => failed = error,
            }
        }
        Err(failed)
    }

    /// Runs a script once. One that has never succeeded in this VM is not needed if its check succeeds. A changed one
    /// is, because the check may only prove what the old one did.
    async fn attempt(&self, script: &Script, attempt: u32) -> Result<&'static str, (Status, String)> {
        let silent = |status| (status, String::new());
        let has_check = !script.declared.check.is_empty();
        let asks_first = has_check && script.due == Due::First;
        if asks_first
            && self
                .run(script, &script.declared.check, None)
                .await
                .map_err(silent)?
                .has_succeeded
        {
            return Ok(if attempt == 1 { "not needed: check passed" } else { "" });
        }
        let log = log_of(script);
        let ran = self
            .run(script, &script.declared.run, Some(log.clone()))
            .await
            .map_err(silent)?;
        if !ran.has_succeeded {
            let what = format!("failed; its output is in {log} in the guest");
            return Err((self.refusal(script, &what), ran.output));
        }
        if !has_check {
            return Ok("");
        }
        let check = self.run(script, &script.declared.check, None).await.map_err(silent)?;
        match check.has_succeeded {
            true => Ok(""),
            false => {
                let output = [ran.output, check.output].join("\n").trim().to_owned();
                Err((self.refusal(script, "ran, but its check failed"), output))
            }
        }
    }

    async fn run(&self, script: &Script, text: &str, log: Option<String>) -> Result<Ran, Status> {
        let _turn = self.script_room.acquire().await;
        let vm = script.vm.to_string();
        self.outside
            .run(vm, text.to_owned(), log, script.declared.timeout_s)
            .await
    }

    fn refusal(&self, script: &Script, what: &str) -> Status {
        let vm = self.backend.cache.read(|view| view.vm_name(script.vm));
        refused(
            "SCRIPT_FAILED",
            format!("script {} of VM {vm} {what}", script.declared.name),
        )
    }

    /// Waits until the agent runs programs.
    async fn agent_answers(&self, at: usize, script: &Script) -> Result<(), Status> {
        let vm = script.vm;
        let mut until = None;
        loop {
            let (name, is_off, since_ms) = self.backend.cache.read(|view| running_since(view, script));
            if is_off {
                let remedy = format!("start VM {name} and apply again");
                return Err(refused("VM_NOT_RUNNING", format!("VM {name} is stopped: {remedy}")));
            }
            let left = since_ms.map_or(AGENT_WITHIN, |since_ms| {
                let ran = Duration::from_millis(wall_ms().saturating_sub(since_ms));
                AGENT_WITHIN.saturating_sub(ran).max(AGENT_AT_LEAST)
            });
            let until = *until.get_or_insert(Instant::now() + left);
            let asked = self
                .outside
                .run(vm.to_string(), "true".to_owned(), None, ASKS_FOR_S)
                .await;
            let Err(status) = asked else {
                return Ok(());
            };
            if REFUSALS.contains(&error_of(&status).reason.as_str()) {
                return Err(status);
            }
            if Instant::now() >= until {
                let minutes = AGENT_WITHIN.as_secs() / 60;
                let why = status.message();
                let message = format!("the guest agent of VM {name} did not respond within {minutes} minutes: {why}");
                return Err(refused("AGENT_SILENT", message));
            }
            self.progress
                .tell(at, State::Running, format!("waiting for the guest agent of VM {name}"));
            sleep(ASK_AGAIN).await;
        }
    }

    /// Writes down that a script does not have to run again.
    async fn succeeded(&self, script: &Script) -> Result<(), ApiError> {
        let notes = self.backend.change(|view| {
            let known = view.environments.get(&self.name);
            Ok(known.map(|known| {
                let mut next = known.value.clone();
                next.scripts
                    .retain(|done| (done.vm, &done.name) != (script.vm, &script.declared.name));
                next.scripts.insert(DoneScript {
                    vm: script.vm,
                    name: script.declared.name.clone(),
                    sha256: script.declared.sha256.clone(),
                });
                let key = Key::Environment(self.name.clone());
                Transaction::new().expect(key, known.revision).put(next)
            }))
        });
        notes.await
    }
}

/// The name of a VM, whether it is off, and since when it runs.
fn running_since(view: &ClusterView, script: &Script) -> (String, bool, Option<u64>) {
    let vm = view.vms.get(&script.vm);
    let record = vm.and_then(|vm| vm.record.as_ref());
    let is_off = record.is_none_or(|record| record.value.power() == PowerWanted::Off);
    let status = vm.and_then(|vm| vm.current_status()).map(|status| &status.value);
    let running = status.filter(|status| status.state == ObservedState::Running);
    (view.vm_name(script.vm), is_off, running.map(|status| status.since_ms))
}
