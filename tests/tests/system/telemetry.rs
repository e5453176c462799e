//! plasmavmc-agent as a process, and the server's end of its channel. A socket takes the place of QEMU.

use std::time::Instant;

use anyhow::{Result, ensure};
use plasmavmc_kvm::telemetry::Telemetry;
use plasmavmc_tests::lab::machine::telemetry::{AgentProcess, until_reported};

#[tokio::test]
async fn agent_and_server_find_each_other_in_every_order() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let port = directory.path().join("agent.sock");
    let listen = || Telemetry::listen(&port, "web");

    // The agent is first.
    let begun = Instant::now();
    let agent = AgentProcess::start(&port)?;
    let telemetry = listen()?;
    let report = until_reported(&telemetry, begun).await?;
    ensure!(report.memory_kb > 0 && report.processes > 0, "{report:?}");

    // The agent is killed, and another one comes.
    drop(agent);
    let begun = Instant::now();
    let agent = AgentProcess::start(&port)?;
    until_reported(&telemetry, begun).await?;

    // The server is restarted, again and again.
    let descriptors = || -> Result<usize> { Ok(std::fs::read_dir(agent.proc_file("fd"))?.count()) };
    let before = descriptors()?;
    let mut telemetry = telemetry;
    for _ in 0..10 {
        drop(telemetry);
        let begun = Instant::now();
        telemetry = listen()?;
        until_reported(&telemetry, begun).await?;
    }
    // `systemctl` may be answering at one of the two times.
    ensure!(
        descriptors()? <= before + 1,
        "{before} descriptors became {}",
        descriptors()?
    );
    let known = telemetry.latest_report().map(|known| known.agent_version);
    ensure!(known.as_deref() == Some(env!("CARGO_PKG_VERSION")), "{known:?}");
    Ok(())
}
