//! A TPM runs as long as its QEMU, and its state is beside the first disk of the VM.

use std::time::Duration;

use plasmavmc_core::stored::{Entry, KeptDisks};
use plasmavmc_store::Transaction;
use plasmavmc_types::{DesiredPower, Disk, Firmware, ObservedState, VmSpec, VmSpecFields};

use super::disks::{disk, stop, until_without_volumes};
use super::place::{SOON, TestHost, at_a_place, small_with};
use super::uefi_vars::{first_start, take_over_firmware};

fn with_tpm(disks: Vec<Disk>) -> VmSpec {
    small_with("db", |fields| {
        fields.tpm = true;
        fields.disks = disks;
    })
}

async fn until_without_tpm(place: &TestHost) {
    let gone = async {
        while !place.tpms().is_empty() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(SOON, gone).await.expect("the TPM ends");
}

#[test]
fn a_tpm_outlives_the_server_and_ends_with_its_qemu() {
    at_a_place(async |place| {
        let agent = place.agent().await;
        let (vm, _) = place.create(with_tpm(vec![disk("root")])).await;
        place.until_running(vm).await;
        let state = place.pool().join(format!("tpm.{vm}.state"));
        assert!(state.join("tpm2-00.permall").is_file());
        let tpms = place.tpms();
        assert_eq!(tpms.len(), 1);
        agent.stop().await;
        let agent = place.agent().await;
        assert_eq!(place.tpms(), tpms);
        stop(&place, vm).await;
        until_without_tpm(&place).await;
        place
            .want(vm, |record| record.with_desired_power(DesiredPower::On).unwrap())
            .await;
        place.until_running(vm).await;
        assert_eq!(place.tpms().len(), 1);
        place.want(vm, |record| record.delete().unwrap()).await;
        until_without_volumes(&place, vm).await;
        assert!(!state.exists());
        until_without_tpm(&place).await;
        agent.stop().await;
    });
}

#[test]
fn the_state_of_a_tpm_goes_to_the_vm_that_takes_over_the_disk() {
    at_a_place(async |place| {
        let host = place.provisioner().await;
        let mut start = first_start(Vec::new());
        start.spec = with_tpm(Vec::new());
        let refused = host.ensure_tpm_state(&start).await.unwrap_err().to_string();
        assert!(refused.contains("requires a disk in a pool"), "{refused}");
        start.spec = with_tpm(vec![disk("root")]);
        let state = host.ensure_tpm_state(&start).await.unwrap().unwrap();
        std::fs::write(state.join("tpm2-00.permall"), "secret").unwrap();
        assert_eq!(host.ensure_tpm_state(&start).await.unwrap(), Some(state));

        let mut kept = disk("root");
        kept.kept_from = Some(start.id);
        let mut heir = first_start(Vec::new());
        heir.spec = with_tpm(vec![kept]);
        take_over_firmware(&host, &heir).await;
        let taken = host.ensure_tpm_state(&heir).await.unwrap().unwrap();
        assert!(taken.join("tpm2-00.permall").exists());
    });
}

#[test]
fn lost_firmware_state_is_created_again_only_after_a_start_without_it() {
    at_a_place(async |place| {
        let agent = place.agent().await;
        let uefi = |fields: &mut VmSpecFields| {
            (fields.memory_mb, fields.firmware) = (64, Firmware::Uefi { secure_boot: false });
        };
        let (vm, _) = place.create(with_tpm(vec![disk("root")]).edit(uefi).unwrap()).await;
        place.until_running(vm).await;
        stop(&place, vm).await;
        let keys = place.pool().join(format!("tpm.{vm}.state/tpm2-00.permall"));
        let vars = place.pool().join(format!("uefi-vars.{vm}"));
        std::fs::remove_file(&keys).unwrap();
        std::fs::remove_file(&vars).unwrap();
        let start_with = async |change: fn(&mut VmSpecFields)| {
            let changed = |record: &plasmavmc_types::VmRecord| {
                let changed = record.with_spec(record.spec().edit(change).unwrap()).unwrap();
                changed.with_desired_power(DesiredPower::On).unwrap()
            };
            place.want(vm, changed).await;
        };

        // Creating another disk must not create them either.
        start_with(|fields| fields.disks.push(disk("data"))).await;
        let is_refused = |state: &ObservedState| match state {
            ObservedState::Failed { reason } => reason.contains("has lost its UEFI variables and TPM state"),
            _ => false,
        };
        place.until_state(vm, is_refused, SOON).await;
        assert!(!keys.exists() && !vars.exists());

        start_with(|fields| (fields.tpm, fields.firmware) = (false, Firmware::Bios)).await;
        place.until_running(vm).await;
        stop(&place, vm).await;
        start_with(|fields| (fields.tpm, fields.firmware) = (true, Firmware::Uefi { secure_boot: false })).await;
        place.until_running(vm).await;
        assert!(keys.exists() && vars.exists());
        agent.stop().await;
    });
}

#[test]
fn a_vm_that_takes_over_a_disk_does_not_start_if_its_firmware_state_is_lost() {
    at_a_place(async |place| {
        let agent = place.agent().await;
        let uefi = |fields: &mut VmSpecFields| {
            (fields.memory_mb, fields.firmware) = (64, Firmware::Uefi { secure_boot: false });
        };
        let (old, mut root) = (first_start(Vec::new()).id, disk("root"));
        root.kept_from = Some(old);
        let volume = root.own_volume().unwrap();
        let spec = with_tpm(vec![root]).edit(uefi).unwrap();
        std::fs::write(place.pool().join(volume.file_name(old)), vec![0_u8; 8 << 20]).unwrap();
        let kept = KeptDisks {
            vm_name: spec.name.clone(),
            at_ms: 1,
            options: String::new(),
            host: None,
            raw_volumes: [volume.clone()].into(),
            firmware: Some((volume, spec.firmware_parts())),
            firmware_pools: Vec::new(),
        };
        place
            .write(Transaction::new().create(Entry::KeptDisks(old, kept)))
            .await;

        let (vm, _) = place.create(spec).await;
        let is_refused = |state: &ObservedState| match state {
            ObservedState::Failed { reason } => reason.contains("has lost its UEFI variables and TPM state"),
            _ => false,
        };
        place.until_state(vm, is_refused, SOON).await;
        assert!(!place.pool().join(format!("uefi-vars.{vm}")).exists());
        assert!(!place.pool().join(format!("tpm.{vm}.state/tpm2-00.permall")).exists());
        agent.stop().await;
    });
}
