//! The successor process: it adopts the VMs, reports what it found, and ends every VM.

use std::time::Instant;

use anyhow::{Context, Result};
use plasmavmc_kvm::adopt::adopt_all;

use super::{AdoptionReport, ChildArgs};
use crate::lab::machine::TestHost;

pub async fn run(at: &ChildArgs) -> Result<()> {
    let place = TestHost::in_directory(&at.dir).await?;
    let begun = Instant::now();
    let inheritance = adopt_all(place.hypervisor()).await?;
    let inherit_ms = begun.elapsed().as_millis();
    let mut testimony = AdoptionReport {
        machines: inheritance
            .machines
            .iter()
            .map(|machine| {
                let state = machine.state();
                let state = state.borrow();
                (format!("{:?}", state.phase), state.pid)
            })
            .collect(),
        ended: inheritance.exited.len(),
        cleared: inheritance.cleared.len(),
        left_alone: inheritance
            .skipped
            .iter()
            .map(|(vm, reason)| format!("{vm}: {reason}"))
            .collect(),
        inherit_ms,
        end_ms: 0,
    };
    let begun = Instant::now();
    for machine in inheritance.machines {
        machine.kill().await.context("ending a VM")?;
    }
    testimony.end_ms = begun.elapsed().as_millis();
    println!("{}", serde_json::to_string(&testimony)?);
    Ok(())
}
