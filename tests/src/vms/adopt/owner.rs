//! The process that gets killed: it starts a VM, lets it run, and stops it, at an even pace.

use std::time::Duration;

use anyhow::Result;
use plasmavmc_types::AgentPolicy;

use super::ChildArgs;
use crate::lab::machine::{TestHost, paused_spec};

/// The last step of an owner that waits to be killed before its VM has executed anything.
pub const HOLD_STEP: &str = "hold";
/// A guest without an operating system ignores the power button, so a graceful stop lasts until its deadline.
const STOP_TIMEOUT: Duration = Duration::from_millis(300);

pub async fn run(at: &ChildArgs) -> Result<()> {
    let place = TestHost::in_directory(&at.dir).await?;
    let spec = paused_spec("victim")?.edit(|fields| fields.agent = AgentPolicy::None)?;
    // Prints each step before it begins: if this process hangs, the last line shows where.
    let step = |name: &str| println!("{name}");
    step("launch");
    let machine = place.launch(spec).await?;
    if super::holds_before_start(at.script) {
        step(HOLD_STEP);
        return std::future::pending().await;
    }
    step("cont");
    machine.cont().await?;
    match at.script % 3 {
        0 => {
            step("stop");
            // The guard or this process may end first.
            let _ = machine.stop(STOP_TIMEOUT).await;
        }
        1 => {
            step("pause");
            machine.pause().await?;
            step("resume");
            machine.resume().await?;
            step("wait");
            tokio::time::sleep(STOP_TIMEOUT).await;
        }
        _ => {
            step("kill");
            machine.kill().await?;
        }
    }
    step("close");
    machine.close().await;
    step("end");
    Ok(())
}
