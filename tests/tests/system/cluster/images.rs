//! Images, from their publisher to the disks that are clones of them.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use plasmavmc_proto::api::{
    Affinity, CancelOperationRequest, CreateVmRequest, DeleteImageRequest, Disk, Operation, PullImageRequest, operation,
};
use plasmavmc_tests::failover::with_watched_cluster;
use plasmavmc_tests::lab::cluster::{
    Client, NamespaceCluster, PUBLISHER_ADDRESS, Publisher, bare_vm_request, catalogue_entry, pool_disk, small_images,
    until,
};
use plasmavmc_tests::snapshots::run_script;

use super::replicas::with_a_witness;
use super::{SOON, done};

/// Hosts remove an image seconds after its last user has gone. If one cannot do it then, it tries again every 30 s.
const CLEANED_TIMEOUT: Duration = Duration::from_secs(60);

#[test]
fn an_image_is_copied_to_the_host_of_a_vm_and_stays_there_as_long_as_the_vm() {
    let names = ["used", "unused"];
    let cluster = NamespaceCluster::build_with_images(2, &offers(&names));
    with_watched_cluster(cluster, &[], |cluster, _| async move {
        let files = small_images(cluster.lab().directory(), &names)?;
        let _publisher = Publisher::start(&files, PUBLISHER_ADDRESS).await?;
        let client = cluster.client(0)?;
        done(&pulled(&client, "used").await?)?;
        done(&pulled(&cluster.client(1)?, "unused").await?)?;
        let (used, unused) = (pool_of(&cluster, 0), pool_of(&cluster, 1));
        ensure!(used.len() == 1 && unused.len() == 1, "{used:?} {unused:?}");

        let vm = client.create_running(made_from("used", cluster.host_name(1))).await?;
        let needed = &pool_of(&cluster, 1) - &unused;
        ensure!(needed.len() == 2 && needed.is_superset(&used), "{needed:?}");
        for name in names {
            let request = DeleteImageRequest { name: name.to_owned() };
            client.images().delete_image(request).await?;
        }
        // Once the unused image is gone, the host has also looked at the other one.
        until_left(&cluster, 1, &needed).await?;
        done(&client.delete_vm(&vm.id, true).await?)?;
        for host in 0..2 {
            until_left(&cluster, host, &BTreeSet::new()).await?;
        }
        Ok(())
    });
}

/// `rot N` changes a byte of the image on the host hN, in a part that the guest does not use.
const ROT_STEPS: &str = r"
image() { ls ${POOLS[$1]}/image-*; }
rot() { printf x | dd of=$(image $1) bs=1 seek=$(($(stat -c %s $(image $1)) - 100)) conv=notrunc,fsync; }
echo base >base.raw; truncate -s 1M base.raw; plasmavmc image import base.raw
plasmavmc vm create db --vcpus 1 --memory 64M --agent none --replicas 2 --prefer-host h1 --disk image=base,size=8M
soon says '^replicas +protected' plasmavmc vm get db

# Like QEMU, this script keeps the file open.
cp $(image 1) good; exec 3<$(image 1)
rot 1; says 'h1: image base in pool default was damaged and has been repaired' plasmavmc vm scrub db; cmp good - <&3
soon says 'host h1: image base in pool default was damaged' plasmavmc cluster status
rot 2; says 'h2: image base in pool default was damaged and has been repaired' plasmavmc vm scrub db; cmp good $(image 2)

# A full backup verifies the image. After a repair, the next backup is a full one again.
plasmavmc backup target add nas $LAB/nas; plasmavmc vm scrub db
rot 1; says 'has been repaired' plasmavmc backup create db; cmp good $(image 1)
rot 1; says 'has been repaired' plasmavmc vm scrub db; plasmavmc vm scrub db
rot 1; says 'has been repaired' plasmavmc backup create db

rot 1; rot 2; refuses 'h1: image base in pool default is damaged and not repaired' plasmavmc vm scrub db
soon says 'host h1: image base in pool default is damaged' plasmavmc cluster status
refuses 'is damaged' plasmavmc vm export db out; refuses 'is damaged' plasmavmc vm clone db twin
plasmavmc image import base.raw; cmp good $(image 1)

# The first pool of h1 has the damaged file, and the second one the only intact one.
plasmavmc pool add extra --path $LAB/extra --host h1; soon plasmavmc image import base.raw --pool extra
rot 1; says 'has been repaired' plasmavmc vm scrub db; cmp good $(image 1)
";

#[test]
fn a_damaged_image_is_repaired_from_an_intact_file_or_reported() {
    with_a_witness(async |cluster, _| {
        let [first, second] = [0, 1].map(|host| cluster.local_pool(host));
        let script = format!("POOLS=(- {first:?} {second:?}){ROT_STEPS}");
        run_script(cluster, 0, &script).await.map(drop)
    });
}

/// The only file of an image is damaged.
const LOST_STEPS: &str = r"
echo base >base.raw; truncate -s 1M base.raw; plasmavmc image import base.raw; image=$(ls $POOL/image-*)
plasmavmc vm create db --vcpus 1 --memory 64M --agent none --disk image=base,size=8M --disk size=8M
plasmavmc backup target add nas $LAB/nas
# The record names a base for the next backup, but the disks that come back do not have it.
plasmavmc backup create db; plasmavmc backup restore db --yes; plasmavmc backup create db
plasmavmc vm snapshot revert db undo --yes
printf x | dd of=$image bs=1 seek=$(($(stat -c %s $image) - 100)) conv=notrunc,fsync
says 'this backup may contain that damage' plasmavmc backup create db

plasmavmc vm snapshot create db one; plasmavmc image create data --vm db --disk disk1 --snapshot one
refuses 'back up each of its VMs, delete the image, and restore' plasmavmc vm export db out
plasmavmc backup create db; plasmavmc image delete base; plasmavmc backup restore db --as saved
plasmavmc vm export saved rescued
";

#[test]
fn the_data_on_an_image_that_cannot_be_repaired_gets_out_through_a_backup() {
    let cluster = NamespaceCluster::build(1).unwrap();
    let run = cluster.run(async || {
        cluster.form().await?;
        run_script(&cluster, 0, LOST_STEPS).await
    });
    run.unwrap();
}

/// Each image is a boot sector that writes the text behind it to the serial port.
const COMPRESSED_STEPS: &str = r"
console() { timeout 2 $(command -v plasmavmc) vm console $1 </dev/null || true; }
for kind in gz xz zst bz2 zip; do
    printf '\350\0\0\136\203\306\23\272\370\3\56\254\204\300\164\3\356\353\367\364\353\375booted-%s\r\n' $kind >disk
    truncate -s 510 disk; printf '\125\252' >>disk; truncate -s 4M disk
    case $kind in
        gz) gzip <disk ;; xz) xz <disk ;; zst) zstd <disk ;; bz2) bzip2 <disk ;; zip) zip -q - disk | cat ;;
    esac >$LAB/publisher/from-$kind.img.$kind
    plasmavmc image import http://$PUBLISHER/from-$kind.img.$kind --allow-unverified
    plasmavmc vm create $kind --image from-$kind --vcpus 1 --memory 64M --size 8M --agent none
    soon says booted-$kind console $kind
    plasmavmc vm delete $kind --force --yes
done
refuses 'no checksum is known' plasmavmc image import http://$PUBLISHER/plain.qcow2
plasmavmc image import http://$PUBLISHER/plain.qcow2 --sha256 $(sha256sum <$LAB/publisher/plain.qcow2 | cut -c1-64)
sent=$LAB/publisher/from-gz.img.gz
refuses 'the wrong file' plasmavmc image import $sent --name sent --sha256 $(sha512sum </dev/null | cut -c1-128)
plasmavmc image import $sent --name sent --sha256 $(sha512sum <$sent | cut -c1-128)
head -c 100 $LAB/publisher/from-xz.img.xz >cut.img.xz
refuses 'incomplete or damaged' plasmavmc image import cut.img.xz
";

/// A VM on this host, with a disk that is made from an image.
fn made_from(image: &str, host: String) -> CreateVmRequest {
    let mut request = bare_vm_request("clone");
    request.disks = vec![Disk {
        image: image.to_owned(),
        ..pool_disk("default", "clone")
    }];
    request.affinity = Some(Affinity {
        hosts: vec![host],
        ..Affinity::default()
    });
    request
}

/// Begins to pull an image that the hosts offer.
async fn pull(client: &Client, name: &str) -> Result<Operation> {
    let request = PullImageRequest {
        name: name.to_owned(),
        ..PullImageRequest::default()
    };
    // A server that was just restarted has no session yet.
    let begun = until("a pull", SOON, async || {
        client.images().pull_image(request.clone()).await
    })
    .await?;
    Ok(begun.into_inner())
}

/// Pulls an image, and returns the operation after its end.
async fn pulled(client: &Client, name: &str) -> Result<Operation> {
    let begun = pull(client, name).await?;
    client.until_operation_ends(&begun.id, SOON).await
}

/// Begins to pull a slow image, and waits until a part of it is there.
async fn pulled_in_part(client: &Client, name: &str) -> Result<Operation> {
    let begun = pull(client, name).await?;
    until("a part of the image", SOON, async || {
        let seen = client.operation(&begun.id).await.map_err(|status| status.to_string())?;
        match seen.progress {
            Some(progress) if progress.done_bytes > 0 => Ok(seen),
            _ => Err(format!("{seen:?}")),
        }
    })
    .await
}

/// The files in the pool of a host, without the marker that every pool has.
fn pool_of(cluster: &NamespaceCluster, host: usize) -> BTreeSet<String> {
    let entries = std::fs::read_dir(cluster.server_dir(host).join("pools/default"));
    let entries = entries.into_iter().flatten().flatten();
    let names = entries.map(|entry| entry.file_name().to_string_lossy().into_owned());
    names.filter(|name| name != ".plasmavmc").collect()
}

/// Waits until only these files are left in the pool of a host.
async fn until_left(cluster: &NamespaceCluster, host: usize, files: &BTreeSet<String>) -> Result<()> {
    until("the rest to be removed", CLEANED_TIMEOUT, async || {
        let found = pool_of(cluster, host);
        if found == *files {
            Ok(())
        } else {
            Err(format!("{found:?}"))
        }
    })
    .await
}

fn offers(names: &[&str]) -> String {
    names
        .iter()
        .map(|name| catalogue_entry(name, &format!("{name}.qcow2")))
        .collect()
}

mod slow {
    use super::*;

    #[test]
    fn an_image_of_each_kind_of_compression_is_pulled_and_boots() {
        let cluster = NamespaceCluster::build(1).unwrap();
        let run = cluster.run(async || {
            let files = small_images(cluster.lab().directory(), &["plain"])?;
            let _publisher = Publisher::start(&files, PUBLISHER_ADDRESS).await?;
            cluster.form().await?;
            run_script(&cluster, 0, &COMPRESSED_STEPS.replace("$PUBLISHER", PUBLISHER_ADDRESS)).await
        });
        run.unwrap();
    }

    #[test]
    fn a_pull_goes_on_where_the_last_one_ended_and_a_forged_image_leaves_nothing() {
        let names = ["slow-and-cancelled", "slow-and-killed", "forged"];
        let cluster = NamespaceCluster::build_with_images(1, &offers(&names));
        with_watched_cluster(cluster, &[], |cluster, _| async move {
            let files = small_images(cluster.lab().directory(), &names)?;
            let _publisher = Publisher::start(&files, PUBLISHER_ADDRESS).await?;
            let client = cluster.client(0)?;

            let begun = pulled_in_part(&client, "slow-and-cancelled").await?;
            let request = CancelOperationRequest { id: begun.id.clone() };
            client.operations().cancel_operation(request).await?;
            let ended = client.until_operation_ends(&begun.id, SOON).await?;
            ensure!(ended.state() == operation::State::Cancelled, "{ended:?}");
            // From its beginning, it would be slow again.
            done(&pulled(&client, "slow-and-cancelled").await?)?;

            let begun = pulled_in_part(&client, "slow-and-killed").await?;
            cluster.server(0).context("a server")?.kill();
            cluster.start_server(0, &[])?;
            cluster.until_formed(0, 1).await?;
            let ended = client.until_operation_ends(&begun.id, SOON).await?;
            let error = ended.error.clone().unwrap_or_default();
            ensure!(error.reason == "HOST_LOST", "{ended:?}");
            done(&pulled(&client, "slow-and-killed").await?)?;

            let good = pool_of(&cluster, 0);
            ensure!(good.len() == 2, "{good:?}");
            std::fs::write(files.join("forged.qcow2"), "a trojan")?;
            let ended = pulled(&client, "forged").await?;
            let error = ended.error.clone().unwrap_or_default();
            let is_named = error.reason == "WRONG_CHECKSUM" && error.message.contains("forged.qcow2");
            ensure!(is_named, "{ended:?}");
            let left = pool_of(&cluster, 0);
            ensure!(left == good, "{left:?} and not {good:?}");
            Ok(())
        });
    }
}
