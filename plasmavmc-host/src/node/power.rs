//! Reboots this host, or powers it off.

use std::io;
use std::path::Path;
use std::time::Duration;

use plasmavmc_proto::node::{SwitchPowerRequest, SwitchPowerResponse};
use plasmavmc_types::{OperationId, OperationState};
use tokio::time::{sleep, timeout};
use tonic::Status;

use super::LocalNode;
use crate::program;

const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);
/// The operation cannot end if the quorum is already lost.
const OPERATION_TIMEOUT: Duration = Duration::from_secs(30);
/// Lets the other hosts and the clients learn that the operation has ended.
const POWER_OFF_DELAY: Duration = Duration::from_secs(2);

pub async fn switch(local: &LocalNode, request: SwitchPowerRequest) -> Result<SwitchPowerResponse, Status> {
    let unset =
        || Status::failed_precondition("its server does not run as a system service, and power_command is not set");
    let program = local.power_command.clone().ok_or_else(unset)?;
    let boot_id = std::fs::read_to_string("/proc/sys/kernel/random/boot_id")?
        .trim()
        .to_owned();
    if request.boot_id != boot_id {
        return Ok(SwitchPowerResponse { boot_id });
    }
    let Ok(operation) = request.power_off_after.parse::<OperationId>() else {
        run(&program, "reboot")
            .await
            .map_err(|error| Status::failed_precondition(format!("the reboot has failed: {error}")))?;
        return Ok(SwitchPowerResponse { boot_id });
    };
    let backend = local.backend.clone();
    local.backend.engine.spawn(async move {
        let ended = backend.wait_for(|view| {
            Some(view.operations.get(&operation)?.value.state.clone()).filter(OperationState::is_finished)
        });
        if let Ok(Ok(OperationState::Cancelled)) = timeout(OPERATION_TIMEOUT, ended).await {
            return;
        }
        sleep(POWER_OFF_DELAY).await;
        if let Err(error) = run(&program, "poweroff").await {
            // An alert reports a host that stays on after its shutdown.
            tracing::error!(%error, "failed to power off this host");
        }
    });
    Ok(SwitchPowerResponse { boot_id })
}

async fn run(command: &Path, verb: &str) -> io::Result<String> {
    program::output(&command.to_string_lossy(), &[verb], COMMAND_TIMEOUT).await
}
