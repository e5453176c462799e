//! Devices that are added and removed at runtime.

use std::time::Duration;

use anyhow::Result;
use plasmavmc_kvm::images::QemuImg;
use plasmavmc_kvm::machine::{HotplugCommand, Machine, MachineError, launch};
use plasmavmc_kvm::qga::ExecExit;
use plasmavmc_tests::lab::machine::{TestHost, disk, micro_spec, wait_for_boot};
use plasmavmc_types::{DiskFormat, MacAddress, Nic, NicNetwork, ShortName, VmId};
use uuid::Uuid;

use super::{SOON, UNPLUG, at_a_place, exec};

#[test]
fn disks_and_network_cards_come_and_go() {
    at_a_place(async |place| {
        let machine = place.launch(micro_spec("plugs", "", |_| {})?).await?;
        machine.cont().await?;
        wait_for_boot(&machine).await?;
        disks_come_and_go_and_grow(&place, &machine).await?;
        network_cards_come_and_go(&machine).await?;
        machine.kill().await?;
        Ok(())
    });
}

#[test]
fn a_disk_is_removed_although_its_guest_has_missed_the_first_request_or_obeyed_it_late() {
    at_a_place(async |place| {
        let mut disks = Vec::new();
        for name in ["missed", "late"] {
            let image = place.directory().join(format!("{name}.qcow2"));
            let images = QemuImg::find(None).await?;
            images
                .create("disks[0].location", &image, DiskFormat::Qcow2, 16)
                .await?;
            disks.push(disk(name, &image, DiskFormat::Qcow2, 16)?);
        }
        let machine = place
            .launch(micro_spec("keeps", "", |fields| fields.disks = disks)?)
            .await?;
        let remove = async |name: &str, timeout| {
            let name = ShortName::new(name).unwrap();
            machine
                .change_devices(HotplugCommand::RemoveDisk { name, timeout })
                .await
        };
        let is_kept = |result| matches!(result, Err(MachineError::NotReleased { .. }));
        machine.cont().await?;
        // QEMU lets nobody repeat a request from the first millisecond of its guest, and does not show that clock.
        tokio::time::sleep(Duration::from_millis(5)).await;
        assert!(is_kept(remove("missed", Duration::ZERO).await));
        wait_for_boot(&machine).await?;
        remove("missed", UNPLUG).await?;

        machine.pause().await?;
        assert!(is_kept(remove("late", Duration::ZERO).await));
        machine.resume().await?;
        let mut state = machine.state();
        let released = state.wait_for(|state| state.released_devices.iter().any(|it| it.as_str() == "late"));
        drop(tokio::time::timeout(UNPLUG, released).await??);
        remove("late", UNPLUG).await?;
        assert!(state.borrow().spec.disks.is_empty() && state.borrow().released_devices.is_empty());
        machine.kill().await?;
        Ok(())
    });
}

async fn disks_come_and_go_and_grow(place: &TestHost, machine: &Machine) -> Result<()> {
    let images = QemuImg::find(None).await?;
    let image = place.directory().join("extra.qcow2");
    images
        .create("disks[0].location", &image, DiskFormat::Qcow2, 16)
        .await?;
    let extra = || disk("extra", &image, DiskFormat::Qcow2, 16).unwrap();
    let add = || HotplugCommand::AddDisk {
        replicas: Vec::new(),
        disk: extra(),
        images: Vec::new(),
    };
    machine.change_devices(add()).await?;
    let again = machine.change_devices(add()).await.unwrap_err();
    assert!(matches!(again, MachineError::DeviceExists { .. }), "{again}");
    let size = async || -> Result<String> {
        let cat = exec("/bin/sh", &["-c", "cat /sys/block/vda/size"]);
        Ok(String::from_utf8(machine.agent().exec(&cat, SOON).await?.stdout.bytes)?)
    };
    let is = async |sectors: &str| {
        let deadline = std::time::Instant::now() + SOON;
        while size().await.unwrap().trim() != sectors {
            assert!(std::time::Instant::now() < deadline, "{:?}", size().await);
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    is("32768").await;
    let name = ShortName::new("extra")?;
    let shrink = HotplugCommand::ResizeDisk {
        name: name.clone(),
        size_mb: 8,
    };
    let refused = machine.change_devices(shrink).await.unwrap_err();
    assert!(matches!(refused, MachineError::WouldShrink { .. }), "{refused}");
    machine
        .change_devices(HotplugCommand::ResizeDisk {
            name: name.clone(),
            size_mb: 32,
        })
        .await?;
    is("65536").await;
    machine
        .change_devices(HotplugCommand::RemoveDisk {
            name: name.clone(),
            timeout: UNPLUG,
        })
        .await?;
    is("").await;
    let missing = machine
        .change_devices(HotplugCommand::RemoveDisk { name, timeout: UNPLUG })
        .await
        .unwrap_err();
    assert!(matches!(missing, MachineError::NoSuchDevice { .. }), "{missing}");
    Ok(())
}

async fn network_cards_come_and_go(machine: &Machine) -> Result<()> {
    let mac = MacAddress::new([0x52, 0x54, 0, 1, 2, 3])?;
    let net = Nic::new(ShortName::new("net0")?, mac, NicNetwork::User);
    machine
        .change_devices(HotplugCommand::AddNic {
            nic: net,
            taps: Vec::new(),
        })
        .await?;
    let has_card = async || {
        let interfaces = machine
            .agent()
            .execute_raw("guest-network-get-interfaces", serde_json::Value::Null, SOON)
            .await
            .unwrap();
        interfaces.to_string().contains("52:54:00:01:02:03")
    };
    let deadline = std::time::Instant::now() + SOON;
    while !has_card().await {
        assert!(std::time::Instant::now() < deadline, "the guest sees no card");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    machine
        .change_devices(HotplugCommand::RemoveNic {
            name: ShortName::new("net0")?,
            timeout: UNPLUG,
        })
        .await?;
    assert!(!has_card().await);
    Ok(())
}

mod slow {
    use super::*;

    #[test]
    fn a_removed_card_is_disconnected_although_its_guest_keeps_it() {
        at_a_place(async |place| {
            let name = ShortName::new("net0")?;
            let card = Nic::new(
                name.clone(),
                MacAddress::new([0x52, 0x54, 0, 1, 2, 3])?,
                NicNetwork::User,
            );
            // Without its two drivers for hotplug, the guest releases nothing.
            let options = "micro.ip=10.0.2.15/24 acpiphp.disable=1 pcie_ports=compat";
            let spec = micro_spec("keeps", options, |fields| fields.nics.push(card))?;
            let machine = place.launch(spec).await?;
            machine.cont().await?;
            wait_for_boot(&machine).await?;
            let script = "ip link set eth0 down; ip link set eth0 up; ping -c 1 -W 3 10.0.2.2";
            let ping = exec("/bin/sh", &["-c", script]);
            let before = machine.agent().exec(&ping, SOON).await?;
            assert!(before.end == ExecExit::Exited(0), "{before:?}");

            let remove = HotplugCommand::RemoveNic {
                name: name.clone(),
                timeout: UNPLUG,
            };
            let removed = machine.change_devices(remove).await;
            let refused = removed.unwrap_err();
            assert!(matches!(refused, MachineError::CardNotReleased { .. }), "{refused}");
            let after = machine.agent().exec(&ping, SOON).await?;
            assert!(after.end == ExecExit::Exited(1), "{after:?}");
            assert!(machine.state().borrow().disconnected_nics.contains(&name));

            // The destination of a migration has to know it too, or it would never reconnect the card.
            let source = machine.describe().await?;
            let mut plan = place.start_plan(VmId::from_uuid(Uuid::new_v4()), source.spec);
            plan.resources.incoming = Some(source.incoming);
            let destination = launch(place.hypervisor(), plan).await?;
            assert!(destination.state().borrow().disconnected_nics.contains(&name));
            destination.kill().await?;

            machine.change_devices(HotplugCommand::ReconnectNic { name }).await?;
            assert!(machine.state().borrow().disconnected_nics.is_empty());
            let again = machine.agent().exec(&ping, SOON).await?;
            assert!(again.end == ExecExit::Exited(0), "{again:?}");
            machine.kill().await?;
            Ok(())
        });
    }
}
