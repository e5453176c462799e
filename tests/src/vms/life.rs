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

use crate::lab::cluster::{Client, LoopbackCluster, Programs, Sandbox, debian, micro, until};
use crate::lab::stats::percentile;

/// Long enough for a guest to power off and boot under TCG.
const TIMEOUT_S: u32 = 120;
/// For guests that never power off.
const GIVES_UP_S: u32 = 10;
/// The host, and after it the controller, end an order a few seconds after its deadline.
const GRACE_MS: u64 = 6000;
const PATIENCE: Duration = Duration::from_secs(150);
/// How long a guest may need to go down that was asked to just before its server died.
const GOES_DOWN: Duration = Duration::from_secs(15);
/// Debian needs so many times as long as the micro guest may take.
const DEBIAN_FACTOR: u32 = 5;
const QUICK: u32 = 5;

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
enum Order {
    Stop,
    Reboot,
    Restart,
}

/// A guest with another program for its shutdown. The next boot has the original one again.
struct Misbehaviour {
    what: &'static str,
    shutdown: &'static str,
    powers_off: bool,
}

const MISBEHAVIOURS: [Misbehaviour; 4] = [
    Misbehaviour {
        what: "ignores the shutdown",
        shutdown: "exit 0",
        powers_off: false,
    },
    Misbehaviour {
        what: "hangs in the shutdown",
        shutdown: "exec sleep 100000",
        powers_off: false,
    },
    Misbehaviour {
        what: "loses its agent in the shutdown",
        shutdown: "mv /bin/qemu-ga /bin/lost; killall -9 qemu-ga; sleep 2; exec /bin/micro poweroff",
        powers_off: true,
    },
    // Also if it was to be rebooted.
    Misbehaviour {
        what: "powers off before its agent has answered",
        shutdown: "exec poweroff -f",
        powers_off: true,
    },
];

pub async fn run(options: &Options) -> Result<Report> {
    let cluster = LoopbackCluster::start_at(Sandbox::new()?, Programs::find()?, 1).await?;
    let outcome = all(&cluster, options).await;
    outcome.with_context(|| cluster.log_tails())
}

async fn all(cluster: &LoopbackCluster, options: &Options) -> Result<Report> {
    let begun = Instant::now();
    let times = |wanted: u32| if options.quick { wanted.min(QUICK) } else { wanted };
    let client = cluster.client(0)?;
    let id = client.create_running(micro("life", "")?).await?.id;
    let mut life = Life {
        cluster,
        client,
        id,
        factor: 1,
        report: Report::default(),
    };
    life.answers_anew("", PATIENCE).await?;
    (life.report.restarts, life.report.p50_restart_s) = life.rounds(Order::Restart, times(options.restarts)).await?;
    (life.report.reboots, life.report.p50_reboot_s) = life.rounds(Order::Reboot, times(options.reboots)).await?;
    let misbehaviours = if options.well_behaved { &[][..] } else { &MISBEHAVIOURS };
    for misbehaviour in misbehaviours {
        for order in [Order::Stop, Order::Reboot, Order::Restart] {
            let outcome = life.misbehaves(misbehaviour, order).await;
            let is_right = life.judged(&format!("{order:?}, guest {}", misbehaviour.what), outcome);
            life.report.misbehaved += u32::from(is_right.is_some());
            life.begins_afresh().await?;
        }
    }
    for round in 0..times(options.kills) {
        let outcome = life.loses_its_server(round).await;
        let is_right = life.judged(&format!("server killed, {round}"), outcome);
        life.report.kills += u32::from(is_right.is_some());
        life.begins_afresh().await?;
    }
    life.client.delete(&life.id, true).await?;
    if options.debian > 0 && !options.quick {
        life.id = life.client.create_running(debian("debian")?).await?.id;
        life.factor = DEBIAN_FACTOR;
        life.answers_anew("", PATIENCE * life.factor).await?;
        (life.report.debian_restarts, _) = life.rounds(Order::Restart, options.debian).await?;
        (life.report.debian_reboots, _) = life.rounds(Order::Reboot, options.debian).await?;
        life.client.delete(&life.id, true).await?;
    }
    let left = cluster.until_no_leftovers(&life.client, PATIENCE).await;
    life.judged("the end", left);
    life.report.seconds = begun.elapsed().as_secs_f64();
    Ok(life.report)
}

struct Life<'a> {
    cluster: &'a LoopbackCluster,
    client: Client,
    id: String,
    /// By which the limits for a shutdown and a boot are multiplied.
    factor: u32,
    report: Report,
}

impl Life<'_> {
    /// Returns how many rounds were right, and the median of their seconds.
    async fn rounds(&mut self, order: Order, times: u32) -> Result<(u32, f64)> {
        let mut took = Vec::new();
        for round in 0..times {
            let outcome = self.boots_anew(order).await;
            match self.judged(&format!("{order:?} {round}"), outcome) {
                Some(seconds) => took.push(seconds),
                None => self.begins_afresh().await?,
            }
        }
        Ok((u32::try_from(took.len())?, percentile(&mut took, 0.5)))
    }

    fn judged<T>(&mut self, what: &str, outcome: Result<T>) -> Option<T> {
        match outcome {
            Ok(right) => Some(right),
            Err(error) => {
                eprintln!("torture life: {what}: {error:#}\n{}", self.cluster.log_tails());
                self.report.wrong.push(format!("{what}: {error:#}"));
                None
            }
        }
    }

    async fn boots_anew(&mut self, order: Order) -> Result<f64> {
        let before = self.boot_id().await?;
        let begun = Instant::now();
        let asked = self.ask(order, TIMEOUT_S * self.factor).await?;
        is_done(&self.end_of(&asked).await?)?;
        self.runs().await?;
        self.answers_anew(&before, PATIENCE * self.factor).await?;
        Ok(begun.elapsed().as_secs_f64())
    }

    async fn misbehaves(&mut self, misbehaviour: &Misbehaviour, order: Order) -> Result<()> {
        let script = format!("#!/bin/sh\n{}\n", misbehaviour.shutdown);
        self.shell("cat >/bin/shutdown", script.as_bytes()).await?;
        let before = self.boot_id().await?;
        if !misbehaviour.powers_off {
            let asked = self.ask(order, GIVES_UP_S).await?;
            let ended = self.end_of(&asked).await?;
            let reason = ended.error.as_ref().map(|error| error.reason.as_str());
            let is_told = ended.state() == operation::State::Failed && reason == Some("GUEST_DID_NOT_POWER_OFF");
            ensure!(is_told, "{ended:?}");
            return self.runs().await;
        }
        let asked = self.ask(order, TIMEOUT_S).await?;
        is_done(&self.end_of(&asked).await?)?;
        if order == Order::Stop {
            let stopped = self.client.until_state(&self.id, State::Stopped, PATIENCE).await?;
            ensure!(!stopped.power_on, "it is wanted on: {stopped:?}");
            return Ok(());
        }
        self.runs().await?;
        self.answers_anew(&before, PATIENCE).await.map(drop)
    }

    async fn loses_its_server(&mut self, round: u32) -> Result<()> {
        let order = if round.is_multiple_of(2) {
            Order::Restart
        } else {
            Order::Reboot
        };
        let before = self.boot_id().await?;
        let asked = self.ask(order, TIMEOUT_S).await?;
        // Another moment of the order each time.
        tokio::time::sleep(Duration::from_millis(u64::from(round) * 700 % 5000)).await;
        let node = self.cluster.nodes().first().context("a node")?;
        node.kill();
        self.cluster.restart(node, &[])?;
        let ended = self.end_of(&asked).await?;
        let told = || format!("after {ended:?}");
        if ended.state() == operation::State::Done {
            self.runs().await.with_context(told)?;
            return self.answers_anew(&before, PATIENCE).await.map(drop);
        }
        let error = ended.error.clone().unwrap_or_default();
        ensure!(!error.reason.is_empty() && !error.message.is_empty(), "{ended:?}");
        // Whether the guest was asked is not known. If it was, it goes down only now, and has to be started again.
        let _ = self.answers_anew(&before, GOES_DOWN).await;
        self.runs().await.with_context(told)?;
        self.answers_anew("", PATIENCE).await.map(drop)
    }

    /// Gives the order, and does not wait for its end.
    async fn ask(&self, order: Order, timeout_s: u32) -> Result<Operation> {
        let id = self.id.clone();
        let mut vms = self.client.vms();
        let asked = match order {
            Order::Stop => {
                let request = StopVmRequest {
                    id,
                    timeout_s,
                    ..StopVmRequest::default()
                };
                vms.stop_vm(request).await?
            }
            Order::Reboot => {
                let request = RebootVmRequest {
                    id,
                    timeout_s,
                    ..RebootVmRequest::default()
                };
                vms.reboot_vm(request).await?
            }
            Order::Restart => {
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

    async fn end_of(&mut self, asked: &Operation) -> Result<Operation> {
        let ended = self.client.until_finished(&asked.id, PATIENCE * self.factor).await;
        let is_late = |ended: &Operation| ended.updated_at_ms > ended.deadline_ms + GRACE_MS;
        self.report.late += u32::from(ended.as_ref().map_or(true, is_late));
        ended
    }

    /// Waits until the VM is on, with one QEMU.
    async fn runs(&mut self) -> Result<()> {
        let runs = |vm: &Vm| vm.state() == State::Running && vm.power_on;
        let seen = self.client.until_vm(&self.id, "the VM to run", PATIENCE, runs).await;
        self.report.stranded += u32::from(seen.is_err());
        seen?;
        let qemus = self.cluster.sandbox().vm_qemus(&self.id);
        ensure!(qemus.len() == 1, "it has the QEMUs {qemus:?}");
        Ok(())
    }

    /// Waits until the guest answers in another boot than this one.
    async fn answers_anew(&self, before: &str, within: Duration) -> Result<String> {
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
    async fn begins_afresh(&self) -> Result<()> {
        is_done(&self.client.stop(&self.id, true).await?).context("forcing power off")?;
        is_done(&self.client.start(&self.id).await?).context("starting it again")?;
        self.answers_anew("", PATIENCE * self.factor).await.map(drop)
    }
}

fn is_done(operation: &Operation) -> Result<()> {
    ensure!(operation.state() == operation::State::Done, "{operation:?}");
    Ok(())
}
