//! The orders in which the server and the agents of a guest start and end, for both ports: that of qemu-ga, and that of
//! plasmavmc-agent. Once both ends run, both agents must answer soon, and nobody helps.

use std::future::ready;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use plasmavmc_kvm::telemetry::Telemetry;
use rustix::process::Signal;
use tokio::time::{sleep, timeout};

use super::abuse::interrupt_response;
use super::guest::{BOOT_TIMEOUT, BootImage, Guest, POLL_INTERVAL, StartOrder, TELEMETRY_PORT};
use super::{Options, Report};
use crate::lab::machine::telemetry::{disk_with_agent, until_reported};

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// A frozen guest does not notice its pause, so plasmavmc-agent sends its next report when it is due.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);
const DOWNTIME: Duration = Duration::from_secs(2);

const STOP_AGENTS_SCRIPT: &str =
    "touch /run/down; mv /bin/qemu-ga /bin/away; killall -9 qemu-ga; kill -9 $(cat /run/reporter)";
const START_AGENTS_SCRIPT: &str = "mv /bin/away /bin/qemu-ga; rm /run/down";
/// Kills plasmavmc-agent, and leaves the beginning of a frame in its port.
const PARTIAL_FRAME_SCRIPT: &str = "kill -9 $(cat /run/reporter); \
                          printf 'QTX\\001\\000\\000\\020\\000' >/dev/virtio-ports/org.plasmavmc.agent.0";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum StartupScenario {
    GuestFirst,
    HostFirst,
    BothAtOnce,
    ServerRestarted,
    AgentsRestarted,
    KilledInFrame,
    Reset,
    Thawed,
    /// The VM is started again elsewhere.
    FailedOver,
}

const SCENARIOS: [(StartupScenario, &str); 9] = [
    (StartupScenario::GuestFirst, "guest first"),
    (StartupScenario::HostFirst, "host first"),
    (StartupScenario::BothAtOnce, "both at once"),
    (StartupScenario::ServerRestarted, "server restarted"),
    (StartupScenario::AgentsRestarted, "agents restarted"),
    (StartupScenario::KilledInFrame, "agents killed in a frame"),
    (StartupScenario::Reset, "VM reset"),
    (StartupScenario::Thawed, "frozen and thawed"),
    (StartupScenario::FailedOver, "failover"),
];

/// Tests each order this many times.
pub async fn run(image: &Path, options: &Options, report: &mut Report) -> Result<()> {
    if options.orders == 0 {
        return Ok(());
    }
    let directory = tempfile::tempdir()?;
    let image = BootImage {
        directory: image.to_owned(),
        reporter: Some(disk_with_agent(directory.path())?),
    };
    let mut both = TwoAgentGuest::boot(&image).await?;
    for (order, name) in SCENARIOS {
        for round in 0..options.orders {
            both = match both.run_scenario(order, round, &image).await {
                Ok((both, took)) => {
                    *report.orders.entry(name).or_default() += 1;
                    report.slowest_answer_s = report.slowest_answer_s.max(took.as_secs_f64());
                    both
                }
                Err(error) => {
                    report.add_failure(&format!("{name}, round {round}"), &error);
                    TwoAgentGuest::boot(&image).await?
                }
            };
        }
    }
    both.close().await;
    Ok(())
}

/// A guest, and the server's ends of both ports.
struct TwoAgentGuest {
    guest: Guest,
    telemetry: Telemetry,
}

impl TwoAgentGuest {
    async fn boot(image: &BootImage) -> Result<Self> {
        let guest = Guest::boot(image, StartOrder::ListenerFirst).await?;
        until_agents_started(guest.console(), 0).await?;
        Self::listen(guest)
    }

    fn listen(guest: Guest) -> Result<Self> {
        let telemetry = Telemetry::listen(&guest.socket(TELEMETRY_PORT), "the tortured guest")?;
        Ok(Self { guest, telemetry })
    }

    async fn close(self) {
        drop(self.telemetry);
        self.guest.close().await;
    }

    /// Returns how long the agents took to answer once both ends ran.
    async fn run_scenario(self, order: StartupScenario, round: u32, image: &BootImage) -> Result<(Self, Duration)> {
        let begun = Instant::now();
        let console = self.guest.console();
        let before = count_agent_starts(&console)?;
        let started = until_agents_started(console, before);
        let both = match order {
            StartupScenario::GuestFirst => {
                self.schedule_script(&format!("{STOP_AGENTS_SCRIPT}; {START_AGENTS_SCRIPT}"))
                    .await?;
                self.with_server_down(started).await?
            }
            StartupScenario::HostFirst => {
                self.schedule_script(&format!("{STOP_AGENTS_SCRIPT}; sleep 2; {START_AGENTS_SCRIPT}"))
                    .await?;
                let both = self.with_server_down(ready(Ok(()))).await?;
                started.await?;
                both
            }
            StartupScenario::BothAtOnce => {
                self.schedule_script(&format!("{STOP_AGENTS_SCRIPT}; sleep 1; {START_AGENTS_SCRIPT}"))
                    .await?;
                let both = self.with_server_down(pause(DOWNTIME)).await?;
                started.await?;
                both
            }
            // The longer the server is away, the more rarely the agents look for it.
            StartupScenario::ServerRestarted => self.with_server_down(pause(DOWNTIME / 4 * round)).await?,
            StartupScenario::AgentsRestarted => {
                self.schedule_script("killall qemu-ga; kill $(cat /run/reporter)")
                    .await?;
                started.await?;
                self
            }
            StartupScenario::KilledInFrame => {
                self.guest.shell("head -c 3000000 /dev/zero >/run/big").await?;
                let delay_us = 1000 + 7919 * u64::from(round) % 150_000;
                interrupt_response(&self.guest, &format!("usleep {delay_us}; killall -9 qemu-ga")).await?;
                self.guest.until_agent_responds(RESPONSE_TIMEOUT).await?;
                self.schedule_script(PARTIAL_FRAME_SCRIPT).await?;
                started.await?;
                self
            }
            StartupScenario::Reset => {
                self.schedule_script("echo b >/proc/sysrq-trigger").await?;
                started.await?;
                self
            }
            StartupScenario::Thawed => {
                self.guest.signal(Signal::STOP)?;
                sleep(DOWNTIME).await;
                self.guest.signal(Signal::CONT)?;
                self
            }
            StartupScenario::FailedOver => {
                self.close().await;
                Self::boot(image).await?
            }
        };
        let took = both.time_agent_responses(order, begun).await?;
        Ok((both, took))
    }

    /// Both ends run from now on.
    async fn time_agent_responses(&self, order: StartupScenario, begun: Instant) -> Result<Duration> {
        let since = Instant::now();
        self.guest.until_agent_responds(RESPONSE_TIMEOUT).await?;
        let took = since.elapsed();
        ensure!(took <= RESPONSE_TIMEOUT, "qemu-ga answered only after {took:?}");
        // A server that was restarted knows no older reports.
        let is_new = matches!(
            order,
            StartupScenario::GuestFirst
                | StartupScenario::BothAtOnce
                | StartupScenario::ServerRestarted
                | StartupScenario::FailedOver
        );
        let after = if is_new { begun } else { since };
        let is_due_later = order == StartupScenario::Thawed;
        let within = RESPONSE_TIMEOUT + if is_due_later { REPORT_INTERVAL } else { Duration::ZERO };
        let report = timeout(within.saturating_sub(took), until_reported(&self.telemetry, after)).await;
        report.with_context(|| format!("plasmavmc-agent did not report within {within:?}"))??;
        Ok(if is_due_later { took } else { since.elapsed() })
    }

    /// Runs a script that ends the agents, once they have confirmed it.
    async fn schedule_script(&self, script: &str) -> Result<()> {
        let script = format!("(sleep 1; {script}) </dev/null >/dev/null 2>&1 &");
        self.guest.shell(&script).await
    }

    async fn with_server_down(self, meanwhile: impl Future<Output = Result<()>>) -> Result<Self> {
        drop(self.telemetry);
        Self::listen(self.guest.with_server_down(meanwhile).await?)
    }
}

async fn pause(duration: Duration) -> Result<()> {
    sleep(duration).await;
    Ok(())
}

/// Waits until the guest has started its agents more than this many times.
async fn until_agents_started(console: PathBuf, before: usize) -> Result<()> {
    let deadline = Instant::now() + BOOT_TIMEOUT;
    while count_agent_starts(&console)? <= before {
        ensure!(Instant::now() < deadline, "the guest does not start its agents");
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

fn count_agent_starts(console: &Path) -> Result<usize> {
    let said = std::fs::read(console).context("reading the console of the guest")?;
    Ok(String::from_utf8_lossy(&said).matches("both agents run").count())
}
