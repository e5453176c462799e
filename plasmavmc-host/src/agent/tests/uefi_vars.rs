//! The UEFI variables of a VM are beside its first disk, and share its fate.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;

use plasmavmc_core::stored::{Entry, KeptDisks};
use plasmavmc_kvm::argv::UefiFirmware;
use plasmavmc_store::Transaction;
use plasmavmc_types::{AttemptId, Disk, Firmware, Generation, PoolName, VmId, VmSpec, Volume};
use uuid::Uuid;

use super::disks::{disk, stop, until_without_volumes};
use super::place::{TestHost, at_a_place, small_with};
use crate::agent::LocalPool;
use crate::agent::prepare::{Provisioner, StartAttempt};

fn uefi(disks: Vec<Disk>) -> VmSpec {
    small_with("db", |fields| {
        fields.memory_mb = 64;
        fields.firmware = Firmware::Uefi { secure_boot: false };
        fields.disks = disks;
    })
}

pub(super) fn first_start(disks: Vec<Disk>) -> StartAttempt {
    StartAttempt {
        id: VmId::from_uuid(Uuid::new_v4()),
        attempt: AttemptId::from_uuid(Uuid::new_v4()),
        leased: None,
        generation: Generation::FIRST,
        spec: uefi(disks),
        created_volumes: BTreeSet::new(),
    }
}

/// A host with a firmware whose variables are only a word.
async fn host(place: &TestHost) -> Provisioner {
    let template = place.directory.join("template");
    fs::write(&template, "empty").unwrap();
    let mut host = place.provisioner().await;
    host.uefi.plain = Some(UefiFirmware {
        code: template.clone(),
        vars_template: template,
    });
    host
}

pub(super) async fn take_over_firmware(host: &Provisioner, heir: &StartAttempt) {
    if let Some(kept) = host.kept_firmware(heir).await.unwrap() {
        assert!(kept.lost.is_empty());
        kept.take_over().await.unwrap();
    }
}

/// Checks where the variables of a VM are, and what is in them.
async fn check(host: &Provisioner, start: &StartAttempt, file: PathBuf, text: &str) {
    assert_eq!(host.prepare_firmware(start).await.unwrap().as_ref(), Some(&file));
    assert_eq!(fs::read_to_string(&file).unwrap(), text);
}

#[test]
fn boot_entries_are_there_on_every_host_that_has_the_disk() {
    at_a_place(async |place| {
        let mut host = host(&place).await;
        let mut start = first_start(vec![disk("root")]);
        let file = place.pool().join(format!("uefi-vars.{}", start.id));
        check(&host, &start, file.clone(), "empty").await;
        fs::write(&file, "entry").unwrap();
        start.created_volumes = start.spec.own_volumes();
        // Another host shares only the pool.
        host.config.state_dir = place.directory.join("other-host");
        check(&host, &start, file.clone(), "entry").await;
        fs::write(&file, "of other firmware").unwrap();
        let refused = host.prepare_firmware(&start).await.unwrap_err();
        assert!(
            refused.is_permanent() && refused.to_string().contains("another size"),
            "{refused}"
        );
        assert_eq!(fs::read_to_string(&file).unwrap(), "of other firmware");
        assert!(!host.local_uefi_vars_path(start.id).exists());
    });
}

#[test]
fn boot_entries_move_to_the_first_disk_and_to_the_vm_that_takes_it_over() {
    at_a_place(async |place| {
        let host = host(&place).await;
        let mut start = first_start(Vec::new());
        let on_host = host.local_uefi_vars_path(start.id);
        check(&host, &start, on_host.clone(), "empty").await;
        fs::write(&on_host, "entry").unwrap();
        start.spec = uefi(vec![disk("root")]);
        let in_pool = place.pool().join(format!("uefi-vars.{}", start.id));
        check(&host, &start, in_pool.clone(), "entry").await;
        assert!(!on_host.exists());

        let mut kept = disk("root");
        kept.kept_from = Some(start.id);
        let heir = first_start(vec![kept]);
        let taken = place.pool().join(format!("uefi-vars.{}", heir.id));
        take_over_firmware(&host, &heir).await;
        check(&host, &heir, taken, "entry").await;
        assert!(!in_pool.exists());
    });
}

#[test]
fn a_vm_boots_with_the_variables_beside_its_disk_and_they_are_deleted_with_it() {
    at_a_place(async |place| {
        let agent = place.agent().await;
        let (vm, _) = place.create(uefi(vec![disk("root")])).await;
        place.until_running(vm).await;
        let file = place.pool().join(format!("uefi-vars.{vm}"));
        let pool = disk("root").own_volume().unwrap().pool;
        let (vars, _) = Volume::from_file_name(&pool, &format!("uefi-vars.{vm}")).unwrap();
        let refused = agent.volumes.has_unopened_volume(&vars, vm).await.unwrap_err();
        assert!(refused.to_string().contains("in use by another process"), "{refused}");
        stop(&place, vm).await;
        assert!(file.exists());
        place.want(vm, |record| record.delete().unwrap()).await;
        until_without_volumes(&place, vm).await;
        assert!(!file.exists());
        agent.stop().await;
    });
}

#[test]
fn a_kept_data_disk_leaves_the_firmware_state_to_the_vm_that_takes_the_first_disk() {
    at_a_place(async |place| {
        let host = host(&place).await;
        let old = first_start(vec![disk("root"), disk("data")]);
        let vars = |vm: VmId| place.pool().join(Volume::uefi_vars_file(vm));
        let key = |vm: VmId| place.pool().join(format!("tpm.{vm}.state/tpm2-00.permall"));
        fs::create_dir_all(key(old.id).parent().unwrap()).unwrap();
        fs::write(key(old.id), "secret").unwrap();
        fs::write(vars(old.id), "entry").unwrap();
        let kept = KeptDisks {
            vm_name: old.spec.name.clone(),
            at_ms: 1,
            options: String::new(),
            host: None,
            raw_volumes: BTreeSet::new(),
            firmware: Some((disk("root").own_volume().unwrap(), old.spec.firmware_parts())),
            firmware_pools: Vec::new(),
        };
        place
            .write(Transaction::new().create(Entry::KeptDisks(old.id, kept)))
            .await;

        for (name, text, has_key) in [("data", "empty", false), ("root", "entry", true)] {
            let mut taken = disk(name);
            taken.kept_from = Some(old.id);
            let mut heir = first_start(vec![taken]);
            heir.spec = heir.spec.edit(|fields| fields.tpm = true).unwrap();
            take_over_firmware(&host, &heir).await;
            check(&host, &heir, vars(heir.id), text).await;
            host.ensure_tpm_state(&heir).await.unwrap();
            assert_eq!(key(heir.id).exists(), has_key, "{name}");
        }
    });
}

#[test]
fn kept_firmware_state_is_taken_from_another_pool_and_needs_no_pool_after_that_one() {
    at_a_place(async |place| {
        let host = host(&place).await;
        let (name, directory) = (PoolName::new("other").unwrap(), place.directory.join("pools/other"));
        let old = first_start(vec![disk("root")]);
        let state = directory.join(format!("tpm.{}.state", old.id));
        fs::create_dir_all(&state).unwrap();
        fs::write(state.join("tpm2-00.permall"), "secret").unwrap();
        fs::write(directory.join(Volume::uefi_vars_file(old.id)), "entry").unwrap();
        let mut pools = host.config.pools.clone();
        let other = LocalPool {
            directory,
            is_shared: false,
            ceph: None,
        };
        let (dead, dead_directory) = (PoolName::new("dead").unwrap(), place.directory.join("pools/dead"));
        let dead_pool = LocalPool {
            directory: dead_directory.clone(),
            ..other.clone()
        };
        pools.extend([(name.clone(), other), (dead.clone(), dead_pool)]);
        let root = disk("root").own_volume().unwrap();
        let kept = KeptDisks {
            vm_name: old.spec.name.clone(),
            at_ms: 1,
            options: String::new(),
            host: None,
            raw_volumes: BTreeSet::new(),
            firmware_pools: vec![root.pool.clone(), name, dead],
            firmware: Some((root, old.spec.firmware_parts())),
        };
        place
            .write(Transaction::new().create(Entry::KeptDisks(old.id, kept)))
            .await;

        let mut taken = disk("root");
        taken.kept_from = Some(old.id);
        let mut heir = first_start(vec![taken]);
        heir.spec = heir.spec.edit(|fields| fields.tpm = true).unwrap();
        let refused = host.kept_firmware(&heir).await.unwrap_err().to_string();
        assert!(refused.contains("pool other is unavailable"), "{refused}");

        host.pools().replace(pools);
        let _hangs = host.storage.simulate_hang(&dead_directory);
        // The second time is as after a crash.
        for _ in 0..2 {
            take_over_firmware(&host, &heir).await;
        }
        check(
            &host,
            &heir,
            place.pool().join(Volume::uefi_vars_file(heir.id)),
            "entry",
        )
        .await;
        let moved = host.ensure_tpm_state(&heir).await.unwrap().unwrap();
        assert!(moved.starts_with(place.pool()) && moved.join("tpm2-00.permall").exists() && !state.exists());
    });
}
