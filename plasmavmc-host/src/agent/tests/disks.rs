//! Disks are created once, for one VM, and removed with it; VMs wait for a pool that is not mounted.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use plasmavmc_core::view::ClusterView;
use plasmavmc_disks::pools::storage::PROBE_TIMEOUT;
use plasmavmc_store::Transaction;
use plasmavmc_types::{
    BackingImage, DesiredPower, Disk, DiskFormat, DiskLocation, ObservedState, OperationKind, PoolName, ShortName,
    VmId, VmRecord,
};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::place::{SOON, TestHost, at_a_place, small_with};
use crate::agent::cluster_pools::ClusterPools;
use crate::agent::hardware::HardwareIds;
use crate::agent::instance::{HostInstance, boot_id};
use crate::agent::inventory::InventoryCollector;
use crate::agent::prepare::StartError;

const DATA: u8 = 7;

fn volume(name: &str) -> DiskLocation {
    DiskLocation::Volume {
        pool: PoolName::new("default").unwrap(),
        volume: ShortName::new(name).unwrap(),
    }
}

/// A raw disk of 8 MiB in the pool, so that tests can read its file directly.
pub(super) fn disk(name: &str) -> Disk {
    let mut disk = Disk::new(ShortName::new(name).unwrap(), volume(name), 8);
    disk.format = DiskFormat::Raw;
    disk
}

/// Creates a VM that has run once, and has data on its disk.
async fn with_data(place: &TestHost, name: &str) -> (VmId, PathBuf) {
    let spec = small_with(name, |fields| fields.disks = vec![disk("root")]);
    let (vm, _) = place.create(spec).await;
    place.until_running(vm).await;
    stop(place, vm).await;
    let file = place.pool().join(format!("root.{vm}"));
    fs::write(&file, vec![DATA; 8 << 20]).unwrap();
    (vm, file)
}

pub(super) async fn stop(place: &TestHost, vm: VmId) {
    let stop = place.ask(vm, OperationKind::Stop { force: true }, SOON).await;
    place.until_ended(stop, SOON).await;
}

async fn start(place: &TestHost, vm: VmId) {
    place
        .want(vm, |record| record.with_desired_power(DesiredPower::On).unwrap())
        .await;
}

async fn until_waiting(place: &TestHost, vm: VmId, words: &str) {
    let look = |view: &ClusterView| {
        let status = &view.vms.get(&vm)?.status.as_ref()?.value;
        let told = status.conditions.iter().any(|condition| condition.text.contains(words));
        (told && status.state == ObservedState::Starting).then_some(())
    };
    place.until(words, SOON, look).await;
    assert!(place.qemus().is_empty());
}

pub(super) async fn until_without_volumes(place: &TestHost, vm: VmId) {
    let removed = |view: &ClusterView| {
        let status = &view.vms.get(&vm)?.status.as_ref()?.value;
        status.volumes.is_empty().then_some(())
    };
    place.until("without volumes", SOON, removed).await;
}

#[test]
fn a_vm_never_gets_a_blank_disk_in_place_of_its_own() {
    at_a_place(async |place| {
        let agent = place.agent().await;
        let (vm, file) = with_data(&place, "db").await;
        // The file system is unmounted, and leaves an empty directory.
        let mounted = place.directory.join("mounted");
        fs::rename(place.pool(), &mounted).unwrap();
        fs::create_dir(place.pool()).unwrap();
        start(&place, vm).await;
        until_waiting(&place, vm, "Check that it is mounted").await;
        assert_eq!(fs::read_dir(place.pool()).unwrap().count(), 0);
        // It is mounted again, and the VM starts by itself.
        fs::remove_dir(place.pool()).unwrap();
        fs::rename(&mounted, place.pool()).unwrap();
        place.until_running(vm).await;
        stop(&place, vm).await;
        assert_eq!(fs::read(&file).unwrap()[0], DATA);

        let away = place.directory.join("away");
        fs::rename(&file, &away).unwrap();
        start(&place, vm).await;
        until_waiting(&place, vm, "which holds data of this VM").await;
        assert!(!file.exists());
        fs::rename(&away, &file).unwrap();
        place.until_running(vm).await;
        agent.stop().await;
    });
}

#[test]
fn the_disks_of_a_deleted_vm_go_with_it_unless_they_are_to_stay() {
    at_a_place(async |place| {
        let agent = place.agent().await;
        for (name, keeps) in [("db", false), ("kept", true)] {
            let (vm, file) = with_data(&place, name).await;
            let tombstone = |record: &VmRecord| match record.delete().unwrap() {
                tombstone if keeps => tombstone.with_disks_kept(),
                tombstone => tombstone,
            };
            place.want(vm, tombstone).await;
            if keeps {
                assert_eq!(fs::read(&file).unwrap()[0], DATA);
                continue;
            }
            // There is no controller here, which would remove the tombstone now.
            until_without_volumes(&place, vm).await;
            assert!(!file.exists());
        }
        // A new VM with the same volume name finds no data of either.
        let spec = small_with("db-again", |fields| fields.disks = vec![disk("root")]);
        let (next, _) = place.create(spec).await;
        place.until_running(next).await;
        assert_eq!(fs::read(place.pool().join(format!("root.{next}"))).unwrap()[0], 0);
        agent.stop().await;
    });
}

#[test]
fn kept_disks_lose_the_directory_with_their_metadata() {
    at_a_place(async |place| {
        let provisioner = place.provisioner().await;
        let vm = VmId::from_uuid(Uuid::new_v4());
        let [file, metadata] = ["root", ".copy"].map(|name| place.pool().join(format!("{name}.{vm}")));
        fs::write(&file, "").unwrap();
        fs::create_dir(&metadata).unwrap();
        fs::write(metadata.join("root.checksums"), "").unwrap();
        provisioner.remove_vm_files(vm, false).await;
        assert!(file.exists() && !metadata.exists());
    });
}

#[test]
fn nothing_is_removed_from_a_pool_that_hangs_until_it_answers() {
    at_a_place(async |place| {
        let provisioner = place.provisioner().await;
        let vm = VmId::from_uuid(Uuid::new_v4());
        let file = place.pool().join(format!("root.{vm}"));
        fs::write(&file, "").unwrap();
        let hangs = provisioner.storage.simulate_hang(&place.pool());
        let volumes = BTreeSet::from([disk("root").own_volume().unwrap()]);
        let refused = provisioner.remove_disks(vm, volumes.clone()).await.unwrap_err();
        assert!(matches!(refused, StartError::StorageUnresponsive(_)), "{refused}");
        provisioner.remove_vm_files(vm, true).await;
        assert!(file.exists());

        drop(hangs);
        let deadline = Instant::now() + SOON;
        while provisioner.remove_disks(vm, volumes.clone()).await.is_err() {
            assert!(Instant::now() < deadline, "it answers");
        }
        assert!(!file.exists());
        fs::write(&file, "").unwrap();
        provisioner.remove_vm_files(vm, true).await;
        assert!(!file.exists());
    });
}

/// A server that is restarted has only seconds until its host is fenced.
#[test]
fn the_first_heartbeat_waits_only_once_for_a_pool_that_is_connecting() {
    at_a_place(async |place| {
        let provisioner = Arc::new(place.provisioner().await);
        let (storage, config) = (&provisioner.storage, &provisioner.config);
        let instance = HostInstance::load(&config.instance_file, boot_id().unwrap(), HardwareIds::detect()).unwrap();
        let (pools, usage) = (ClusterPools::load(config), watch::channel(Default::default()).1);
        let stop = CancellationToken::new();
        let mut inventory =
            InventoryCollector::new(Arc::clone(&provisioner), pools, place.host, &instance, usage, &stop);
        // This one also asks QEMU for its features.
        assert!(inventory.initial_payload().await.facts.absent_pools.is_empty());
        storage.simulate_connecting(&place.pool());
        let begun = Instant::now();
        let facts = inventory.initial_payload().await.facts;
        assert!(begun.elapsed() < 2 * PROBE_TIMEOUT, "{:?}", begun.elapsed());
        assert!(
            facts
                .pool_problem(&facts.absent_pools[0])
                .unwrap()
                .contains("still connecting")
        );
    });
}

#[test]
fn a_link_is_not_followed_out_of_a_pool_and_a_base_is_not_written() {
    at_a_place(async |place| {
        let agent = place.agent().await;
        let base = place.pool().join("base");
        fs::write(&base, vec![0; 8 << 20]).unwrap();
        fs::write(place.directory.join("secret"), vec![0; 8 << 20]).unwrap();
        std::os::unix::fs::symlink(place.directory.join("secret"), place.pool().join("link")).unwrap();
        let clone_of = |name: &str, base: &str| {
            let mut disk = disk(name);
            disk.format = DiskFormat::Qcow2;
            disk.backing = vec![BackingImage {
                location: volume(base),
                format: DiskFormat::Raw,
            }];
            disk
        };
        let linked = small_with("linked", |fields| fields.disks = vec![clone_of("a", "link")]);
        let (linked, _) = place.create(linked).await;
        let failed =
            |state: &ObservedState| matches!(state, ObservedState::Failed { reason } if reason.contains("link"));
        place.until_state(linked, failed, SOON).await;

        let cloned = small_with("cloned", |fields| fields.disks = vec![clone_of("b", "base")]);
        let (cloned, _) = place.create(cloned).await;
        place.until_running(cloned).await;
        assert!(base.metadata().unwrap().permissions().readonly());
        agent.stop().await;
    });
}

async fn until_failed(place: &TestHost, vm: VmId, words: &str) {
    let failed = |state: &ObservedState| matches!(state, ObservedState::Failed { reason } if reason.contains(words));
    place.until_state(vm, failed, SOON).await;
}

#[test]
fn a_disk_that_was_kept_goes_to_the_first_vm_that_asks_for_it() {
    at_a_place(async |place| {
        let agent = place.agent().await;
        let (old, kept) = with_data(&place, "old").await;
        let heir = async |name: &str| {
            let mut disk = disk("root");
            disk.kept_from = Some(old);
            let (vm, _) = place.create(small_with(name, |fields| fields.disks = vec![disk])).await;
            vm
        };
        until_failed(&place, heir("early").await, "VM old: that VM still exists").await;
        place
            .want(old, |record| record.delete().unwrap().with_disks_kept())
            .await;
        // Does what the controller would do, which does not run here.
        place.write(Transaction::new().purge_vm(old, &place.vm(old))).await;

        let first = heir("first").await;
        place.until_running(first).await;
        assert_eq!(fs::read(place.pool().join(format!("root.{first}"))).unwrap()[0], DATA);
        assert!(!kept.exists());
        until_failed(&place, heir("second").await, "belong to another VM now").await;
        // The volume belongs to this VM from now on.
        stop(&place, first).await;
        start(&place, first).await;
        place.until_running(first).await;
        agent.stop().await;
    });
}

#[test]
fn a_kept_volume_grows_when_it_is_taken_over_and_stays_as_it_is_if_it_is_refused() {
    at_a_place(async |place| {
        let agent = place.agent().await;
        let (old, kept) = with_data(&place, "old").await;
        place
            .want(old, |record| record.delete().unwrap().with_disks_kept())
            .await;
        place.write(Transaction::new().purge_vm(old, &place.vm(old))).await;
        let heir = async |name: &str, size_mb: u64| {
            let mut disk = disk("root");
            (disk.kept_from, disk.size_mb) = (Some(old), size_mb);
            let (vm, _) = place.create(small_with(name, |fields| fields.disks = vec![disk])).await;
            vm
        };
        until_failed(&place, heir("smaller", 4).await, "has 8 MiB").await;
        assert_eq!(kept.metadata().unwrap().len(), 8 << 20);

        let larger = heir("larger", 16).await;
        place.until_running(larger).await;
        let data = fs::read(place.pool().join(format!("root.{larger}"))).unwrap();
        assert_eq!((data[0], data.len()), (DATA, 16 << 20));
        agent.stop().await;
    });
}

#[test]
fn the_names_of_volumes_that_are_deleted_together_are_all_free() {
    at_a_place(async |place| {
        let agent = place.agent().await;
        let spec = small_with("db", |fields| fields.disks = vec![disk("root"), disk("a"), disk("b")]);
        let (vm, _) = place.create(spec).await;
        place.until_running(vm).await;
        stop(&place, vm).await;
        let with_one_disk = |record: &VmRecord| {
            let spec = record.spec().edit(|fields| fields.disks.truncate(1));
            record.with_spec(spec.unwrap()).unwrap()
        };
        place.want(vm, with_one_disk).await;
        let volumes = agent.volumes.clone();
        for name in ["a", "b"] {
            volumes.notify_deleted(disk(name).own_volume().unwrap(), vm).await;
        }
        let has_one = |view: &ClusterView| {
            let status = &view.vms.get(&vm)?.status.as_ref()?.value;
            (status.volumes.len() == 1).then_some(())
        };
        place.until("one volume", SOON, has_one).await;
        agent.stop().await;
    });
}

#[test]
fn a_volume_is_found_in_its_pool_and_not_removed_while_a_qemu_has_it_open() {
    at_a_place(async |place| {
        let agent = place.agent().await;
        let volumes = agent.volumes.clone();
        let spec = small_with("db", |fields| fields.disks = vec![disk("root")]);
        let (vm, _) = place.create(spec).await;
        place.until_running(vm).await;
        fs::write(place.pool().join("debian"), "an image").unwrap();
        let (found, missing) = volumes.list(None, true).await;
        assert!(missing.is_empty(), "{missing:?}");
        let volume = disk("root").own_volume().unwrap();
        assert_eq!(found.len(), 1, "{found:?}");
        assert_eq!((&found[0].volume, found[0].vm), (&volume, vm));
        assert_eq!(found[0].size_bytes, Some(8 << 20));

        let refused = volumes.has_unopened_volume(&volume, vm).await.unwrap_err();
        assert!(refused.to_string().contains("in use by another process"), "{refused}");
        stop(&place, vm).await;
        assert!(volumes.has_unopened_volume(&volume, vm).await.unwrap());
        let tpm = place.pool().join(format!("tpm.{vm}.state"));
        let other = place.pool().join(format!("data.{vm}"));
        fs::create_dir(&tpm).unwrap();
        fs::write(&other, "").unwrap();
        let pool = &volume.pool;
        volumes.remove(pool, &volume.file_name(vm), vm, true).await.unwrap();
        assert!(!volumes.has_unopened_volume(&volume, vm).await.unwrap());
        // The rest of a VM that is gone goes with its last disk.
        assert!(tpm.exists());
        // What was moved aside is listed, and goes only when it is asked for.
        let aside = [format!("data.{vm}.aside-1"), format!("tpm.{vm}.state.aside-1")];
        let layer = place.pool().join(format!("{}.layer-{:032}", aside[0], 1));
        fs::write(place.pool().join(&aside[0]), "").unwrap();
        fs::write(&layer, "").unwrap();
        fs::create_dir(place.pool().join(&aside[1])).unwrap();
        volumes.remove(pool, &format!("data.{vm}"), vm, true).await.unwrap();
        let (found, _) = volumes.list(None, true).await;
        let mut names: Vec<String> = found.into_iter().map(|it| it.aside_name.unwrap()).collect();
        names.sort();
        assert_eq!(names, aside);
        for name in &aside {
            assert!(tpm.exists() && volumes.has_aside_file(pool, name).await.unwrap());
            volumes.remove(pool, name, vm, true).await.unwrap();
            assert!(!layer.exists() && !place.pool().join(name).exists());
        }
        assert!(!tpm.exists() && !other.exists());
        agent.stop().await;
    });
}

#[test]
fn no_clone_is_made_of_a_disk_that_a_vm_writes() {
    at_a_place(async |place| {
        let agent = place.agent().await;
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().canonicalize().unwrap().join("data");
        fs::write(&file, vec![0; 8 << 20]).unwrap();
        let location = DiskLocation::File { path: file.clone() };
        let mut data = disk("data");
        data.location = location.clone();
        let (writer, _) = place.create(small_with("db", |fields| fields.disks = vec![data])).await;
        place.until_running(writer).await;
        // The rule also applies while no process has the file open.
        stop(&place, writer).await;
        let mut clone = disk("clone");
        clone.format = DiskFormat::Qcow2;
        clone.backing = vec![BackingImage {
            location,
            format: DiskFormat::Raw,
        }];
        let (clone, _) = place
            .create(small_with("clone", |fields| fields.disks = vec![clone]))
            .await;
        until_failed(&place, clone, "which VM db writes").await;
        assert!(!file.metadata().unwrap().permissions().readonly());
        start(&place, writer).await;
        place.until_running(writer).await;
        agent.stop().await;
    });
}

#[test]
fn whoever_waits_for_the_end_of_a_vm_is_told_that_its_pool_is_away() {
    at_a_place(async |place| {
        let agent = place.agent().await;
        let (vm, file) = with_data(&place, "db").await;
        let away = place.directory.join("away");
        fs::rename(place.pool(), &away).unwrap();
        let deletion = place.ask(vm, OperationKind::Delete, SOON).await;
        place.want(vm, |record| record.delete().unwrap()).await;
        let told = |view: &ClusterView| {
            let step = &view.operations.get(&deletion)?.value.step;
            step.starts_with("its disks are not deleted yet: pool default is unavailable")
                .then_some(())
        };
        place.until("told why it waits", SOON, told).await;
        fs::rename(&away, place.pool()).unwrap();
        until_without_volumes(&place, vm).await;
        assert!(!file.exists());
        agent.stop().await;
    });
}
