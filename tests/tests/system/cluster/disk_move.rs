//! Moving disks to another pool. `torture walk` does it with every kind of VM, and adds faults.

use plasmavmc_tests::lab::cluster::NamespaceCluster;
use plasmavmc_tests::lab::hosts::HostDiskKind;
use plasmavmc_tests::snapshots::run_script;

use super::snapshots::{PUT, with_disk};

/// Runs a script beside the VM `db`, whose disk is based on an image.
fn with_vm(hosts: usize, steps: &str) {
    let cluster = NamespaceCluster::build_with_pool(hosts, HostDiskKind::Directory)
        .and_then(NamespaceCluster::with_spare_pool)
        .unwrap();
    cluster.run(async || {
        cluster.form().await?;
        run_script(&cluster, 0, "echo base >base.raw; truncate -s 1M base.raw; plasmavmc image import base.raw --name base --format raw").await?;
        let mut request = with_disk("db", "default")?;
        request.disks[0].image = "base".to_owned();
        request.disks[0].size_mb = 256;
        cluster.client(0)?.create_running(request).await?;
        run_script(&cluster, 0, &format!("{PUT}{steps}")).await
    }).unwrap();
}

#[test]
fn an_image_outlives_the_pool_that_had_its_only_file() {
    super::snapshots::with(NamespaceCluster::build(1), async |cluster| {
        let steps = "echo base >base.raw; truncate -s 1M base.raw
            plasmavmc pool add extra --path $LAB/extra; plasmavmc image import base.raw --pool extra
            mount --bind -o ro $POOL $POOL; refuses 'not copied to pool default' plasmavmc pool remove extra
            umount -l $POOL; soon plasmavmc pool remove extra; cmp extra/image-* $POOL/image-*";
        run_script(cluster, 0, steps).await.map(drop)
    });
}

#[test]
fn a_start_grows_one_disk_and_creates_another() {
    super::snapshots::with(NamespaceCluster::build(1), async |cluster| {
        let steps = "plasmavmc vm create db --vcpus 1 --memory 64M --agent none --disk name=root,pool=default,size=8M,format=raw
            plasmavmc vm stop db --force; plasmavmc vm update db --size 16M
            plasmavmc vm update db --disk name=extra,pool=default,size=8M; plasmavmc vm start db
            [[ $(stat -c %s $POOL/db-root.*) == $((16 << 20)) ]]; ls $POOL/db-extra*";
        run_script(cluster, 0, steps).await.map(drop)
    });
}

#[test]
fn a_move_is_refused_if_the_second_copy_exceeds_a_quota() {
    let cluster =
        NamespaceCluster::build_with_pool(1, HostDiskKind::Directory).and_then(NamespaceCluster::with_spare_pool);
    super::snapshots::with(cluster, async |cluster| {
        let steps = r#"mkdir bob; as_bob() { HOME=$LAB/bob XDG_CONFIG_HOME=$LAB/bob env -u PLASMAVMC_SERVER plasmavmc "$@"; }
            as_bob login $(plasmavmc user add bob --role operator --only owner=bob --max-disk 15M 2>&1 | grep -om1 "bob\.[^ ']*")
            plasmavmc vm create db --label owner=bob --vcpus 1 --memory 64M --agent none --disk pool=default,size=8M
            refuses 'disk quota exceeded' as_bob vm move-disk db spare"#;
        run_script(cluster, 0, steps).await.map(drop)
    });
}

mod slow {
    use super::*;

    #[test]
    fn a_running_vm_takes_its_snapshots_to_another_pool() {
        with_vm(
            1,
            r#"put db one 1; plasmavmc vm snapshot create db one; put db two 1; boot=$(guest db 'micro boot-id')
        refuses 'has no pool none' plasmavmc vm move-disk db none
        refuses 'available: data' plasmavmc vm move-disk db spare --disk none
        refuses move-disk plasmavmc vm update db --set 'disks[data].location.volume.pool=spare'
        plasmavmc vm move-disk db spare; has db base; has db two 1; says $boot guest db 'micro boot-id'
        refuses 'No such file' ls $POOL/data.*
        plasmavmc vm clone db old --snapshot one; has old one 1; has old base"#,
        );
    }

    #[test]
    fn a_full_pool_ends_a_move_and_backups_stay_incremental_after_one() {
        with_vm(
            1,
            r#"put db one 1; guest db 'yes $(seq -s- 999) | dd of=/dev/vda bs=1M seek=8 count=80 iflag=fullblock oflag=direct'
            mount -t tmpfs -o size=150M none $POOL/../spare
            refuses 'insufficient space' plasmavmc vm move-disk db spare
            mount -o remount,size=4G $POOL/../spare
            plasmavmc vm update db --set 'disks[data].cache=directsync'; refuses 'pending changes' plasmavmc vm move-disk db shared
            soon plasmavmc vm update db --set 'disks[data].cache=writeback'; plasmavmc vm restart db
            plasmavmc vm move-disk db spare
            plasmavmc backup target add nas $LAB/nas; plasmavmc backup create db; put db two 1
            plasmavmc vm move-disk db shared; says '\b4(\.0)? MiB read' plasmavmc backup create db
            # In a shared pool, QEMU starts with an I/O thread.
            plasmavmc vm restart db; put db three 1; plasmavmc vm move-disk db default; has db three 1
            plasmavmc vm clone db twin; has twin three 1; says 'no snapshots' plasmavmc vm snapshot list db
            plasmavmc backup restore db; has db two 1; has db base"#,
        );
    }

    #[test]
    fn an_imported_vm_has_a_replica_before_and_after_a_move() {
        with_vm(
            3,
            "protected() { soon says '^replicas +protected' plasmavmc vm get guest; }
            qemu-img convert -O qcow2 base.raw base.qcow2; plasmavmc import file base.qcow2 --name guest --host h1; protected
            plasmavmc vm snapshot create guest s; plasmavmc vm scrub guest
            refuses 'only one copy' plasmavmc vm move-disk guest spare
            # The move must not give up the replica from which this is repaired.
            layer=$(grep -l base $POOL/*.layer-*); printf x | dd of=$layer bs=1 seek=$(grep -abom1 base $layer | cut -d: -f1) conv=notrunc
            refuses 'is damaged' plasmavmc vm move-disk guest spare --allow-unprotected; soon says repaired plasmavmc events
            plasmavmc vm move-disk guest spare --allow-unprotected; protected
            # A QEMU that was started in a shared pool cannot get a replica.
            plasmavmc vm stop guest --force; plasmavmc vm move-disk guest shared; plasmavmc vm start guest
            refuses 'only after a restart' plasmavmc vm move-disk guest default --allow-unprotected
            plasmavmc vm stop guest --force; plasmavmc vm move-disk guest default --allow-unprotected; plasmavmc vm start guest; protected",
        );
    }
}
