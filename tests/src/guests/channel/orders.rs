//! The orders in which the server and the agents of a guest start and end, for both ports: that of qemu-ga, and that of
//! plasmavmc-agent. Once both ends run, both agents must answer soon, and nobody helps.

use std::future::ready;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use plasmavmc_kvm::telemetry::Telemetry;
use rustix::process::Signal;
use tokio::time::{sleep, timeout};

use super::abuse::cut_answer;
use super::guest::{BETWEEN_LOOKS, BOOT, Guest, Image, REPORTER, Start};
use super::{Options, Report};
use crate::bench::guests::{disk_with_agent, reported};

const ANSWERS_TIMEOUT: Duration = Duration::from_secs(5);
/// A frozen guest does not notice its pause, so plasmavmc-agent sends its next report when it is due.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);
const AWAY: Duration = Duration::from_secs(2);

const DOWN: &str = "touch /run/down; mv /bin/qemu-ga /bin/away; killall -9 qemu-ga; kill -9 $(cat /run/reporter)";
const UP: &str = "mv /bin/away /bin/qemu-ga; rm /run/down";
/// Kills plasmavmc-agent, and leaves the beginning of a frame in its port.
const CUT_REPORT: &str = "kill -9 $(cat /run/reporter); \
                          printf 'QTX\\001\\000\\000\\020\\000' >/dev/virtio-ports/org.plasmavmc.agent.0";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Order {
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

const ORDERS: [(Order, &str); 9] = [
    (Order::GuestFirst, "guest first"),
    (Order::HostFirst, "host first"),
    (Order::BothAtOnce, "both at once"),
    (Order::ServerRestarted, "server restarted"),
    (Order::AgentsRestarted, "agents restarted"),
    (Order::KilledInFrame, "agents killed in a frame"),
    (Order::Reset, "VM reset"),
    (Order::Thawed, "frozen and thawed"),
    (Order::FailedOver, "failover"),
];

/// Tests each order this many times.
pub async fn run(image: &Path, options: &Options, report: &mut Report) -> Result<()> {
    if options.orders == 0 {
        return Ok(());
    }
    let directory = tempfile::tempdir()?;
    let image = Image {
        directory: image.to_owned(),
        reporter: Some(disk_with_agent(directory.path())?),
    };
    let mut both = Both::boot(&image).await?;
    for (order, name) in ORDERS {
        for round in 0..options.orders {
            both = match both.take(order, round, &image).await {
                Ok((both, took)) => {
                    *report.orders.entry(name).or_default() += 1;
                    report.slowest_answer_s = report.slowest_answer_s.max(took.as_secs_f64());
                    both
                }
                Err(error) => {
                    report.fails(&format!("{name}, round {round}"), &error);
                    Both::boot(&image).await?
                }
            };
        }
    }
    both.close().await;
    Ok(())
}

/// A guest, and the server's ends of both ports.
struct Both {
    guest: Guest,
    telemetry: Telemetry,
}

impl Both {
    async fn boot(image: &Image) -> Result<Self> {
        let guest = Guest::boot(image, Start::ListenerFirst).await?;
        agents_started(guest.console(), 0).await?;
        Self::listen(guest)
    }

    fn listen(guest: Guest) -> Result<Self> {
        let telemetry = Telemetry::listen(&guest.socket(REPORTER), "the tortured guest", None)?;
        Ok(Self { guest, telemetry })
    }

    async fn close(self) {
        drop(self.telemetry);
        self.guest.close().await;
    }

    /// Returns how long the agents took to answer once both ends ran.
    async fn take(self, order: Order, round: u32, image: &Image) -> Result<(Self, Duration)> {
        let begun = Instant::now();
        let console = self.guest.console();
        let before = starts(&console)?;
        let started = agents_started(console, before);
        let both = match order {
            Order::GuestFirst => {
                self.soon(&format!("{DOWN}; {UP}")).await?;
                self.without_server(started).await?
            }
            Order::HostFirst => {
                self.soon(&format!("{DOWN}; sleep 2; {UP}")).await?;
                let both = self.without_server(ready(Ok(()))).await?;
                started.await?;
                both
            }
            Order::BothAtOnce => {
                self.soon(&format!("{DOWN}; sleep 1; {UP}")).await?;
                let both = self.without_server(pause(AWAY)).await?;
                started.await?;
                both
            }
            // The longer the server is away, the more rarely the agents look for it.
            Order::ServerRestarted => self.without_server(pause(AWAY / 4 * round)).await?,
            Order::AgentsRestarted => {
                self.soon("killall qemu-ga; kill $(cat /run/reporter)").await?;
                started.await?;
                self
            }
            Order::KilledInFrame => {
                self.guest.shell("head -c 3000000 /dev/zero >/run/big").await?;
                let delay_us = 1000 + 7919 * u64::from(round) % 150_000;
                cut_answer(&self.guest, &format!("usleep {delay_us}; killall -9 qemu-ga")).await?;
                self.guest.answers(ANSWERS_TIMEOUT).await?;
                self.soon(CUT_REPORT).await?;
                started.await?;
                self
            }
            Order::Reset => {
                self.soon("echo b >/proc/sysrq-trigger").await?;
                started.await?;
                self
            }
            Order::Thawed => {
                self.guest.signal(Signal::STOP)?;
                sleep(AWAY).await;
                self.guest.signal(Signal::CONT)?;
                self
            }
            Order::FailedOver => {
                self.close().await;
                Self::boot(image).await?
            }
        };
        let took = both.answer(order, begun).await?;
        Ok((both, took))
    }

    /// Both ends run from now on.
    async fn answer(&self, order: Order, begun: Instant) -> Result<Duration> {
        let since = Instant::now();
        self.guest.answers(ANSWERS_TIMEOUT).await?;
        let took = since.elapsed();
        ensure!(took <= ANSWERS_TIMEOUT, "qemu-ga answered only after {took:?}");
        // A server that was restarted knows no older reports.
        let is_new = matches!(
            order,
            Order::GuestFirst | Order::BothAtOnce | Order::ServerRestarted | Order::FailedOver
        );
        let after = if is_new { begun } else { since };
        let is_due_later = order == Order::Thawed;
        let within = ANSWERS_TIMEOUT + if is_due_later { REPORT_INTERVAL } else { Duration::ZERO };
        let report = timeout(within.saturating_sub(took), reported(&self.telemetry, after)).await;
        report.with_context(|| format!("plasmavmc-agent did not report within {within:?}"))??;
        Ok(if is_due_later { took } else { since.elapsed() })
    }

    /// Runs a script that ends the agents, once they have confirmed it.
    async fn soon(&self, script: &str) -> Result<()> {
        let script = format!("(sleep 1; {script}) </dev/null >/dev/null 2>&1 &");
        self.guest.shell(&script).await
    }

    async fn without_server(self, meanwhile: impl Future<Output = Result<()>>) -> Result<Self> {
        drop(self.telemetry);
        Self::listen(self.guest.without_server(meanwhile).await?)
    }
}

async fn pause(duration: Duration) -> Result<()> {
    sleep(duration).await;
    Ok(())
}

/// Waits until the guest has started its agents more than this many times.
async fn agents_started(console: PathBuf, before: usize) -> Result<()> {
    let deadline = Instant::now() + BOOT;
    while starts(&console)? <= before {
        ensure!(Instant::now() < deadline, "the guest does not start its agents");
        sleep(BETWEEN_LOOKS).await;
    }
    Ok(())
}

fn starts(console: &Path) -> Result<usize> {
    let said = std::fs::read(console).context("reading the console of the guest")?;
    Ok(String::from_utf8_lossy(&said).matches("both agents run").count())
}
