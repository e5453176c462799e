//! Each part of a guest's health is named when it breaks, and repaired once if that is possible from outside.

use std::time::Duration;

use anyhow::{Result, ensure};
use plasmavmc_kvm::guests::{GuestComponent, check_health, repair};
use plasmavmc_kvm::machine::{Machine, QemuPhase};
use plasmavmc_types::QemuExit;

use super::{WITHOUT_CLOUD_INIT, root_disk, run_script, telemetry};
use crate::lab::machine::{TestHost, debian_spec, wait_for_agent};

const STOP_TIMEOUT: Duration = Duration::from_secs(120);
/// What breaks a part of a guest, and what mends it if that is not possible from outside.
const COMPONENT_FAULTS: [(GuestComponent, &str, &str); 5] = [
    (GuestComponent::Service, "systemctl mask qemu-guest-agent", ""),
    (GuestComponent::Shutdown, "systemctl mask poweroff.target", ""),
    (GuestComponent::Systemd, "touch /lib/systemd/system/dbus.service", ""),
    (
        GuestComponent::Systemd,
        "! systemd-run --wait --unit=wrong /bin/false",
        "systemctl reset-failed",
    ),
    (
        GuestComponent::Package,
        "mv /var/lib/dpkg/status /root && touch /var/lib/dpkg/status",
        "mv /root/status /var/lib/dpkg",
    ),
];

pub async fn test_detect_and_repair() -> Result<()> {
    let place = TestHost::new().await?;
    let disk = root_disk(&place).await?;
    let machine = place.launch(debian_spec("debian", &disk, WITHOUT_CLOUD_INIT)?).await?;
    machine.cont().await?;
    wait_for_agent(&machine).await?;
    // Without a network, some units may have failed in this boot.
    run_script(&machine, "systemctl is-system-running --wait; systemctl reset-failed").await?;
    let healthy = broken_components(&machine).await;
    ensure!(healthy.is_empty(), "{healthy:?} before anything was broken");
    for (part, breaks, mends) in COMPONENT_FAULTS {
        run_script(&machine, breaks).await?;
        let found = broken_components(&machine).await;
        ensure!(found == [part], "after {breaks}: {:?}", check_health(&machine).await);
        let (repaired, _) = repair(&machine).await;
        ensure!(
            repaired.len() == usize::from(mends.is_empty()),
            "{breaks}: {repaired:?}"
        );
        if !mends.is_empty() {
            run_script(&machine, mends).await?;
        }
        let (repaired, health) = repair(&machine).await;
        ensure!(repaired.is_empty(), "{breaks} was repaired twice: {repaired:?}");
        ensure!(broken_components(&machine).await.is_empty(), "{breaks}: {health:?}");
    }
    telemetry::test_agent_upgrade(&machine, place.directory()).await?;
    machine.stop(STOP_TIMEOUT).await?;
    let phase = machine.state().borrow().phase;
    ensure!(phase == QemuPhase::Gone(QemuExit::Stopped), "{phase:?}");
    place.ensure_empty().await
}

async fn broken_components(machine: &Machine) -> Vec<GuestComponent> {
    let health = check_health(machine).await;
    let parts = health.findings.keys().copied();
    parts.filter(|part| health.problem(*part).is_some()).collect()
}
