//! The faults. Each is followed by a check that bytes flow.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use plasmavmc_kvm::channel::{Channel, ChannelEvent};

use super::guest::{COMMAND_TIMEOUT, ECHO_PORTS, Guest, POLL_INTERVAL, SLOW_INBOX_BYTES, read_until, until_connected};
use super::{RECOVERY_TIMEOUT, Report};

/// Every this many sessions, the listener is replaced, as by a restarted server.
const SESSIONS_PER_LISTENER: u64 = 5;
const INBOX_BYTES: usize = 1024 * 1024;
/// A frame can be lost with its connection, so the request is repeated after this time.
const RESEND_INTERVAL: Duration = Duration::from_secs(1);

/// Ends sessions, and checks each new one by having a frame echoed.
pub async fn test_reconnects(guest: &Guest, wanted: u64, report: &mut Report) {
    let ports = wanted.clamp(1, ECHO_PORTS as u64);
    let echo = format!(
        "for number in $(seq 0 {}); do port=/dev/virtio-ports/echo$number
        (while :; do cat <>$port >&0; usleep 20000; done) </dev/null >/dev/null 2>&1 & echo $! >>/run/echoes; done",
        ports - 1
    );
    if let Err(error) = guest.shell(&echo).await {
        return report.add_failure("echoing ports", &error);
    }
    let each = wanted.div_ceil(ports);
    let ports = (0..ports).map(|number| reconnect_port(guest, number, each));
    for (count, failures) in futures::future::join_all(ports).await {
        report.reconnects += count;
        for error in failures {
            report.add_failure("reconnect", &error);
        }
    }
    // Twenty busy reconnect loops would leave the guest no processor time.
    if let Err(error) = guest.shell("kill $(cat /run/echoes)").await {
        report.add_failure("ending the echoing ports", &error);
    }
}

async fn reconnect_port(guest: &Guest, number: u64, wanted: u64) -> (u64, Vec<anyhow::Error>) {
    let port = format!("echo{number}");
    let mut failures = Vec::new();
    let mut count = 0;
    let mut channel = match guest.listen(&port, INBOX_BYTES) {
        Ok(channel) => channel,
        Err(error) => return (0, vec![error]),
    };
    for round in 0..=wanted {
        if round > 0 {
            // The ports have their turns at different rounds, so that one round has both kinds of ends.
            let replaces = (number + round).is_multiple_of(SESSIONS_PER_LISTENER);
            channel = match end_session(guest, &port, channel, replaces).await {
                Ok(channel) => channel,
                Err(error) => return (count, vec![error]),
            };
        }
        match check_echo(&mut channel, &format!("<{port} round {round}>")).await {
            Ok(()) => count += u64::from(round > 0),
            Err(error) => failures.push(error.context(format!("{port}, round {round}"))),
        }
    }
    channel.close().await;
    (count, failures)
}

async fn end_session(guest: &Guest, port: &str, channel: Channel, replaces: bool) -> Result<Channel> {
    if replaces {
        channel.close().await;
        return guest.listen(port, INBOX_BYTES);
    }
    let before = channel.state().borrow().sessions;
    channel.sender().disconnect().await;
    let mut state = channel.state();
    let again = state.wait_for(|state| state.sessions > before);
    tokio::time::timeout(RECOVERY_TIMEOUT, again)
        .await
        .context("QEMU did not connect again")??;
    Ok(channel)
}

async fn check_echo(channel: &mut Channel, frame: &str) -> Result<()> {
    until_connected(channel).await?;
    let deadline = Instant::now() + RECOVERY_TIMEOUT;
    loop {
        // A frame that cannot be sent is treated like a lost one.
        let sent = channel
            .sender()
            .send(format!("{frame}\n").into_bytes(), RESEND_INTERVAL)
            .await;
        let seen = read_until(channel, frame, RESEND_INTERVAL).await;
        match seen {
            Ok(()) => return Ok(()),
            Err(error) if Instant::now() >= deadline => {
                return Err(error.context(format!("{frame} never came back; it was last sent: {sent:?}")));
            }
            Err(_) => {}
        }
    }
}

/// Kills the agent while it sends a long answer.
pub async fn kill_agents(guest: &Guest, kills: u32, report: &mut Report) {
    if let Err(error) = guest.shell("head -c 3000000 /dev/zero >/run/big").await {
        return report.add_failure("a big file", &error);
    }
    for round in 0..kills {
        // A different moment of the response each time.
        let delay_us = 1000 + 7919 * u64::from(round) % 150_000;
        match kill_agent(guest, delay_us).await {
            Ok(()) => report.agent_kills += 1,
            Err(error) => report.add_failure(&format!("agent kill {round}"), &error),
        }
    }
}

async fn kill_agent(guest: &Guest, delay_us: u64) -> Result<()> {
    interrupt_response(guest, &format!("usleep {delay_us}; killall -9 qemu-ga")).await?;
    guest.until_agent_responds(RECOVERY_TIMEOUT).await?;
    guest.shell("true").await
}

/// Has the agent send `/run/big` while the guest runs this script, which kills the agent.
pub async fn interrupt_response(guest: &Guest, script: &str) -> Result<()> {
    guest.shell(&format!("({script}) </dev/null >/dev/null 2>&1 &")).await?;
    // One response of several megabytes: the next sync has to skip the part that remains in the port.
    let open = serde_json::json!({ "path": "/run/big", "mode": "r" });
    if let Ok(handle) = guest.agent.execute_raw("guest-file-open", open, COMMAND_TIMEOUT).await {
        let read = serde_json::json!({ "handle": handle, "count": 3_000_000 });
        // The agent may die before, during or after the response. In each case the next command must succeed.
        let _ = guest
            .agent
            .execute_raw("guest-file-read", read, Duration::from_secs(2))
            .await;
    }
    Ok(())
}

/// Lets the guest write while nobody reads, and then reads what has arrived.
pub async fn test_backpressure(guest: &Guest, report: &mut Report) {
    match flood_port(guest).await {
        Ok(bytes) => report.drained_bytes += bytes,
        Err(error) => report.add_failure("a reader that pauses", &error),
    }
}

async fn flood_port(guest: &Guest) -> Result<u64> {
    const FLOOD_BYTES: u64 = 8 * 1024 * 1024;
    const FLOOD_BLOCK_BYTES: u64 = 32 * 1024;
    let mut channel = guest.listen("flood", SLOW_INBOX_BYTES)?;
    until_connected(&channel).await?;
    let blocks = FLOOD_BYTES / FLOOD_BLOCK_BYTES;
    let script = format!("dd if=/dev/zero of=/dev/virtio-ports/flood bs={FLOOD_BLOCK_BYTES} count={blocks}");
    // It ends even though nobody reads the data, because the channel's reader drains the port.
    let written = guest.shell(&script).await;
    written.with_context(|| format!("the guest's writer was blocked after {} bytes", channel.lost_bytes()))?;
    let deadline = Instant::now() + RECOVERY_TIMEOUT;
    while channel.lost_bytes() + (SLOW_INBOX_BYTES as u64) < FLOOD_BYTES {
        ensure!(
            Instant::now() < deadline,
            "only {} bytes were drained",
            channel.lost_bytes()
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let mut marked = 0;
    let mut kept = 0;
    while let Ok(Some(incoming)) = tokio::time::timeout(POLL_INTERVAL, channel.receive()).await {
        match incoming {
            ChannelEvent::Lost { bytes } => marked += bytes,
            ChannelEvent::Data(bytes) => kept += bytes.len() as u64,
            ChannelEvent::Connected | ChannelEvent::Disconnected => {}
        }
    }
    ensure!(
        marked == channel.lost_bytes(),
        "{marked} bytes are marked as lost, {} are",
        channel.lost_bytes()
    );
    ensure!(
        marked + kept >= FLOOD_BYTES,
        "{marked} lost and {kept} kept are less than was sent"
    );
    guest.shell("echo still here >/dev/virtio-ports/flood").await?;
    read_until(&mut channel, "still here", RECOVERY_TIMEOUT).await?;
    channel.close().await;
    Ok(marked)
}
