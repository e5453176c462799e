//! Each part of a guest's health is named when it breaks, and repaired once if that is possible from outside.

use std::time::Duration;

use anyhow::{Result, ensure};
use plasmavmc_kvm::guests::{Part, check, repair};
use plasmavmc_kvm::machine::{Machine, Phase};
use plasmavmc_types::Exit;

use super::{WITHOUT_CLOUD_INIT, root_disk, run_script, telemetry};
use crate::lab::machine::{Place, debian, has_agent};

const STOP: Duration = Duration::from_secs(120);
/// What breaks a part of a guest, and what mends it if that is not possible from outside.
const BREAKS: [(Part, &str, &str); 5] = [
    (Part::Service, "systemctl mask qemu-guest-agent", ""),
    (Part::Shutdown, "systemctl mask poweroff.target", ""),
    (Part::Systemd, "touch /lib/systemd/system/dbus.service", ""),
    (
        Part::Systemd,
        "! systemd-run --wait --unit=wrong /bin/false",
        "systemctl reset-failed",
    ),
    (
        Part::Package,
        "mv /var/lib/dpkg/status /root && touch /var/lib/dpkg/status",
        "mv /root/status /var/lib/dpkg",
    ),
];

pub async fn is_told_and_repaired() -> Result<()> {
    let place = Place::new().await?;
    let disk = root_disk(&place).await?;
    let machine = place.launch(debian("debian", &disk, WITHOUT_CLOUD_INIT)?).await?;
    machine.cont().await?;
    has_agent(&machine).await?;
    // Without a network, some units may have failed in this boot.
    run_script(&machine, "systemctl is-system-running --wait; systemctl reset-failed").await?;
    let healthy = broken(&machine).await;
    ensure!(healthy.is_empty(), "{healthy:?} before anything was broken");
    for (part, breaks, mends) in BREAKS {
        run_script(&machine, breaks).await?;
        let found = broken(&machine).await;
        ensure!(found == [part], "after {breaks}: {:?}", check(&machine).await);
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
        ensure!(broken(&machine).await.is_empty(), "{breaks}: {health:?}");
    }
    telemetry::is_installed_and_replaced(&machine, place.directory()).await?;
    machine.stop(STOP).await?;
    let phase = machine.state().borrow().phase;
    ensure!(phase == Phase::Gone(Exit::Stopped), "{phase:?}");
    place.ensure_empty().await
}

async fn broken(machine: &Machine) -> Vec<Part> {
    let health = check(machine).await;
    let parts = health.findings.keys().copied();
    parts.filter(|part| health.broken(*part).is_some()).collect()
}
