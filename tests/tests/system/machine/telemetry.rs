//! plasmavmc-agent in a real guest, at a real virtio port.

use std::time::Instant;

use anyhow::{Result, ensure};
use plasmavmc_kvm::machine::Machine;
use plasmavmc_kvm::qga::ExecExit;
use plasmavmc_tests::lab::machine::telemetry::{AGENT_DISK_MB, disk_with_agent, until_reported};
use plasmavmc_tests::lab::machine::{disk, micro_spec, wait_for_boot};
use plasmavmc_types::DiskFormat;

use super::{SOON, at_a_place, exec};

const BEGIN: &str = "sh /data/run </dev/null >/dev/null 2>&1 &";
const KILL: &str = "kill -9 $(cat /run/reporter)";

async fn run(machine: &Machine, script: &str) -> Result<()> {
    let outcome = machine.agent().exec(&exec("/bin/sh", &["-c", script]), SOON).await?;
    ensure!(outcome.end == ExecExit::Exited(0), "{outcome:?}");
    Ok(())
}

mod slow {
    use super::*;

    #[test]
    fn a_guest_reports_also_after_its_agent_was_killed() {
        at_a_place(async |place| {
            let image = disk_with_agent(place.directory())?;
            let data = disk("data", &image, DiskFormat::Raw, AGENT_DISK_MB)?;
            let machine = place
                .launch(micro_spec("reporting", "", |fields| fields.disks.push(data))?)
                .await?;
            machine.cont().await?;
            wait_for_boot(&machine).await?;
            let telemetry = &machine.channels().telemetry;
            ensure!(telemetry.latest_report().is_none(), "{:?}", telemetry.latest_report());
            for _ in 0..2 {
                let begun = Instant::now();
                run(&machine, BEGIN).await?;
                let report = until_reported(telemetry, begun).await?;
                ensure!(report.hostname == "micro" && report.memory_kb < 256 << 10, "{report:?}");
                ensure!(
                    report.file_systems.iter().any(|disk| disk.path == "/data"),
                    "{report:?}"
                );
                run(&machine, KILL).await?;
            }
            machine.kill().await?;
            Ok(())
        });
    }
}
