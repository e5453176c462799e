//! `torture life`: restarts and reboots through the public API, also of guests that misbehave in their shutdown, and
//! with a server that is killed meanwhile. Each order must end in time, in the right state, and with a reason if it
//! failed. No VM may stay off that is wanted on. A new boot id proves that a guest has booted anew.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use plasmavmc_proto::api::vm::State;
use plasmavmc_proto::api::{
    ExecInGuestRequest, Operation, RebootVmRequest, RestartVmRequest, StopVmRequest, Vm, exec_end, operation,
};
use serde::Serialize;

use crate::lab::cluster::{Client, LoopbackCluster, Programs, Sandbox, debian_request, micro_request, until};
use crate::lab::stats::percentile;

/// Long enough for a guest to power off and boot under TCG.
const ACTION_TIMEOUT_S: u32 = 120;
/// For guests that never power off.
const HUNG_GUEST_TIMEOUT_S: u32 = 10;
/// The host, and after it the controller, end an order a few seconds after its deadline.
const DEADLINE_GRACE_MS: u64 = 6000;
const WAIT_TIMEOUT: Duration = Duration::from_secs(150);
/// How long a guest may need to go down that was asked to just before its server died.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(15);
/// Debian needs so many times as long as the micro guest may take.
const DEBIAN_TIMEOUT_FACTOR: u32 = 5;
const QUICK_ROUNDS: u32 = 5;

#[derive(Debug, Clone, clap::Args)]
pub struct Options {
    /// How many times the guest is restarted, with a new QEMU
    #[arg(long, default_value_t = 50)]
    pub restarts: u32,
    /// How many times the guest is rebooted
    #[arg(long, default_value_t = 50)]
    pub reboots: u32,
    /// How many times the server is killed during a restart or a reboot
    #[arg(long, default_value_t = 10)]
    pub kills: u32,
    /// Leave out the guests that misbehave
    #[arg(long)]
    pub well_behaved: bool,
    /// How many times a Debian guest is restarted, and how many times it is rebooted
    #[arg(long, default_value_t = 5)]
    pub debian: u32,
    /// At most 5 of each, and no Debian guest
    #[arg(long)]
    pub quick: bool,
}

/// The result, as one JSON object.
#[derive(Debug, Default, Serialize)]
pub struct Report {
    /// Restarts and reboots after which the guest had booted anew.
    pub restarts: u32,
    pub reboots: u32,
    /// The same of the Debian guest.
    pub debian_restarts: u32,
    pub debian_reboots: u32,
    /// Orders to guests that misbehaved as expected.
    pub misbehaved: u32,
    /// Restarts and reboots that were handled correctly although the server was killed.
    pub kills: u32,
    /// VMs that did not run although they were wanted on.
    pub stranded: u32,
    /// Orders that ended after their deadline.
    pub late: u32,
    pub wrong: Vec<String>,
    /// Time until the guest answered again.
    pub p50_restart_s: f64,
    pub p50_reboot_s: f64,
    pub seconds: f64,
}

impl Report {
    pub fn is_success(&self) -> bool {
        self.wrong.is_empty() && self.stranded == 0 && self.late == 0
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PowerAction {
    Stop,
    Reboot,
    Restart,
}

/// A guest with another program for its shutdown. The next boot has the original one again.
struct ShutdownFault {
    what: &'static str,
    shutdown: &'static str,
    powers_off: bool,
}

const SHUTDOWN_FAULTS: [ShutdownFault; 4] = [
    ShutdownFault {
        what: "ignores the shutdown",
        shutdown: "exit 0",
        powers_off: false,
    },
    ShutdownFault {
        what: "hangs in the shutdown",
        shutdown: "exec sleep 100000",
        powers_off: false,
    },
    ShutdownFault {
        what: "loses its agent in the shutdown",
        shutdown: "mv /bin/qemu-ga /bin/lost; killall -9 qemu-ga; sleep 2; exec /bin/micro poweroff",
        powers_off: true,
    },
    // Also if it was to be rebooted.
    ShutdownFault {
        what: "powers off before its agent has answered",
        shutdown: "exec poweroff -f",
        powers_off: true,
    },
];

pub async fn run(options: &Options) -> Result<Report> {
    let cluster = LoopbackCluster::start_at(Sandbox::new()?, Programs::find()?, 1).await?;
    let outcome = run_all_cases(&cluster, options).await;
    outcome.with_context(|| cluster.log_tails())
}

async fn run_all_cases(cluster: &LoopbackCluster, options: &Options) -> Result<Report> {
    let begun = Instant::now();
    let times = |wanted: u32| {
        if options.quick {
            wanted.min(QUICK_ROUNDS)
        } else {
            wanted
        }
    };
    let client = cluster.client(0)?;
    let id = client.create_running(micro_request("life", "")?).await?.id;
    let mut life = RebootTest {
        cluster,
        client,
        id,
        factor: 1,
        report: Report::default(),
    };
    life.until_new_boot("", WAIT_TIMEOUT).await?;
    (life.report.restarts, life.report.p50_restart_s) =
        life.run_rounds(PowerAction::Restart, times(options.restarts)).await?;
    (life.report.reboots, life.report.p50_reboot_s) =
        life.run_rounds(PowerAction::Reboot, times(options.reboots)).await?;
    let misbehaviours = if options.well_behaved {
        &[][..]
    } else {
        &SHUTDOWN_FAULTS
    };
    for misbehaviour in misbehaviours {
        for order in [PowerAction::Stop, PowerAction::Reboot, PowerAction::Restart] {
            let outcome = life.test_shutdown_fault(misbehaviour, order).await;
            let is_right = life.record_outcome(&format!("{order:?}, guest {}", misbehaviour.what), outcome);
            life.report.misbehaved += u32::from(is_right.is_some());
            life.force_restart().await?;
        }
    }
    for round in 0..times(options.kills) {
        let outcome = life.test_server_kill(round).await;
        let is_right = life.record_outcome(&format!("server killed, {round}"), outcome);
        life.report.kills += u32::from(is_right.is_some());
        life.force_restart().await?;
    }
    life.client.delete_vm(&life.id, true).await?;
    if options.debian > 0 && !options.quick {
        life.id = life.client.create_running(debian_request("debian")?).await?.id;
        life.factor = DEBIAN_TIMEOUT_FACTOR;
        life.until_new_boot("", WAIT_TIMEOUT * life.factor).await?;
        (life.report.debian_restarts, _) = life.run_rounds(PowerAction::Restart, options.debian).await?;
        (life.report.debian_reboots, _) = life.run_rounds(PowerAction::Reboot, options.debian).await?;
        life.client.delete_vm(&life.id, true).await?;
    }
    let left = cluster.until_no_leftovers(&life.client, WAIT_TIMEOUT).await;
    life.record_outcome("the end", left);
    life.report.seconds = begun.elapsed().as_secs_f64();
    Ok(life.report)
}

struct RebootTest<'a> {
    cluster: &'a LoopbackCluster,
    client: Client,
    id: String,
    /// By which the limits for a shutdown and a boot are multiplied.
    factor: u32,
    report: Report,
}

impl RebootTest<'_> {
    /// Returns how many rounds were right, and the median of their seconds.
    async fn run_rounds(&mut self, order: PowerAction, times: u32) -> Result<(u32, f64)> {
        let mut took = Vec::new();
        for round in 0..times {
            let outcome = self.time_reboot(order).await;
            match self.record_outcome(&format!("{order:?} {round}"), outcome) {
                Some(seconds) => took.push(seconds),
                None => self.force_restart().await?,
            }
        }
        Ok((u32::try_from(took.len())?, percentile(&mut took, 0.5)))
    }

    fn record_outcome<T>(&mut self, what: &str, outcome: Result<T>) -> Option<T> {
        match outcome {
            Ok(right) => Some(right),
            Err(error) => {
                eprintln!("torture life: {what}: {error:#}\n{}", self.cluster.log_tails());
                self.report.wrong.push(format!("{what}: {error:#}"));
                None
            }
        }
    }

    async fn time_reboot(&mut self, order: PowerAction) -> Result<f64> {
        let before = self.boot_id().await?;
        let begun = Instant::now();
        let asked = self.request_action(order, ACTION_TIMEOUT_S * self.factor).await?;
        ensure_succeeded(&self.until_operation_ends(&asked).await?)?;
        self.until_running().await?;
        self.until_new_boot(&before, WAIT_TIMEOUT * self.factor).await?;
        Ok(begun.elapsed().as_secs_f64())
    }

    async fn test_shutdown_fault(&mut self, misbehaviour: &ShutdownFault, order: PowerAction) -> Result<()> {
        let script = format!("#!/bin/sh\n{}\n", misbehaviour.shutdown);
        self.shell("cat >/bin/shutdown", script.as_bytes()).await?;
        let before = self.boot_id().await?;
        if !misbehaviour.powers_off {
            let asked = self.request_action(order, HUNG_GUEST_TIMEOUT_S).await?;
            let ended = self.until_operation_ends(&asked).await?;
            let reason = ended.error.as_ref().map(|error| error.reason.as_str());
            let is_told = ended.state() == operation::State::Failed && reason == Some("GUEST_DID_NOT_POWER_OFF");
            ensure!(is_told, "{ended:?}");
            return self.until_running().await;
        }
        let asked = self.request_action(order, ACTION_TIMEOUT_S).await?;
        ensure_succeeded(&self.until_operation_ends(&asked).await?)?;
        if order == PowerAction::Stop {
            let stopped = self
                .client
                .until_vm_state(&self.id, State::Stopped, WAIT_TIMEOUT)
                .await?;
            ensure!(!stopped.power_on, "it is wanted on: {stopped:?}");
            return Ok(());
        }
        self.until_running().await?;
        self.until_new_boot(&before, WAIT_TIMEOUT).await.map(drop)
    }

    async fn test_server_kill(&mut self, round: u32) -> Result<()> {
        let order = if round.is_multiple_of(2) {
            PowerAction::Restart
        } else {
            PowerAction::Reboot
        };
        let before = self.boot_id().await?;
        let asked = self.request_action(order, ACTION_TIMEOUT_S).await?;
        // Another moment of the order each time.
        tokio::time::sleep(Duration::from_millis(u64::from(round) * 700 % 5000)).await;
        let node = self.cluster.nodes().first().context("a node")?;
        node.kill();
        self.cluster.restart_node(node, &[])?;
        let ended = self.until_operation_ends(&asked).await?;
        let told = || format!("after {ended:?}");
        if ended.state() == operation::State::Done {
            self.until_running().await.with_context(told)?;
            return self.until_new_boot(&before, WAIT_TIMEOUT).await.map(drop);
        }
        let error = ended.error.clone().unwrap_or_default();
        ensure!(!error.reason.is_empty() && !error.message.is_empty(), "{ended:?}");
        // Whether the guest was asked is not known. If it was, it goes down only now, and has to be started again.
        let _ = self.until_new_boot(&before, SHUTDOWN_TIMEOUT).await;
        self.until_running().await.with_context(told)?;
        self.until_new_boot("", WAIT_TIMEOUT).await.map(drop)
    }

    /// Gives the order, and does not wait for its end.
    async fn request_action(&self, order: PowerAction, timeout_s: u32) -> Result<Operation> {
        let id = self.id.clone();
        let mut vms = self.client.vms();
        let asked = match order {
            PowerAction::Stop => {
                let request = StopVmRequest {
                    id,
                    timeout_s,
                    ..StopVmRequest::default()
                };
                vms.stop_vm(request).await?
            }
            PowerAction::Reboot => {
                let request = RebootVmRequest {
                    id,
                    timeout_s,
                    ..RebootVmRequest::default()
                };
                vms.reboot_vm(request).await?
            }
            PowerAction::Restart => {
                let request = RestartVmRequest {
                    id,
                    timeout_s,
                    ..RestartVmRequest::default()
                };
                vms.restart_vm(request).await?
            }
        };
        Ok(asked.into_inner())
    }

    async fn until_operation_ends(&mut self, asked: &Operation) -> Result<Operation> {
        let ended = self
            .client
            .until_operation_ends(&asked.id, WAIT_TIMEOUT * self.factor)
            .await;
        let is_late = |ended: &Operation| ended.updated_at_ms > ended.deadline_ms + DEADLINE_GRACE_MS;
        self.report.late += u32::from(ended.as_ref().map_or(true, is_late));
        ended
    }

    /// Waits until the VM is on, with one QEMU.
    async fn until_running(&mut self) -> Result<()> {
        let runs = |vm: &Vm| vm.state() == State::Running && vm.power_on;
        let seen = self
            .client
            .until_vm(&self.id, "the VM to run", WAIT_TIMEOUT, runs)
            .await;
        self.report.stranded += u32::from(seen.is_err());
        seen?;
        let qemus = self.cluster.sandbox().vm_qemus(&self.id);
        ensure!(qemus.len() == 1, "it has the QEMUs {qemus:?}");
        Ok(())
    }

    /// Waits until the guest answers in another boot than this one.
    async fn until_new_boot(&self, before: &str, within: Duration) -> Result<String> {
        until("the guest to answer in a new boot", within, async || {
            match self.boot_id().await {
                Ok(now) if now != before => Ok(now),
                Ok(_) => Err("it is the same boot".to_owned()),
                Err(error) => Err(format!("{error:#}")),
            }
        })
        .await
    }

    async fn boot_id(&self) -> Result<String> {
        self.shell("cat /proc/sys/kernel/random/boot_id", b"").await
    }

    /// Runs a command in the guest, which must succeed, and returns its output.
    async fn shell(&self, script: &str, input: &[u8]) -> Result<String> {
        let request = ExecInGuestRequest {
            id: self.id.clone(),
            program: "/bin/sh".to_owned(),
            arguments: vec!["-c".to_owned(), script.to_owned()],
            input: input.to_vec(),
            timeout_s: 20,
        };
        let mut pieces = self.client.guests().exec_in_guest(request).await?.into_inner();
        let mut stdout = Vec::new();
        while let Some(piece) = pieces.message().await? {
            stdout.extend(piece.stdout);
            if let Some(end) = piece.end {
                ensure!(end.end == Some(exec_end::End::ExitCode(0)), "{script:?}: {end:?}");
                return Ok(String::from_utf8(stdout)?.trim().to_owned());
            }
        }
        bail!("{script:?}: the server did not say how it ended")
    }

    /// Pulls the plug, which must work whatever the guest does, and boots the guest in its original state.
    async fn force_restart(&self) -> Result<()> {
        ensure_succeeded(&self.client.stop_vm(&self.id, true).await?).context("forcing power off")?;
        ensure_succeeded(&self.client.start_vm(&self.id).await?).context("starting it again")?;
        self.until_new_boot("", WAIT_TIMEOUT * self.factor).await.map(drop)
    }
}

fn ensure_succeeded(operation: &Operation) -> Result<()> {
    ensure!(operation.state() == operation::State::Done, "{operation:?}");
    Ok(())
}
