//! Snapshots of real guests. `torture walk` adds faults.

use anyhow::Result;
use plasmavmc_proto::api::{CreateVmRequest, Disk, DiskBus};
use plasmavmc_tests::lab::cluster::{NamespaceCluster, SHARED_POOL, micro_request, pool_disk};
use plasmavmc_tests::snapshots::run_script;

pub fn with(cluster: Result<NamespaceCluster>, test: impl AsyncFnOnce(&NamespaceCluster) -> Result<()> + Send) {
    let cluster = cluster.unwrap();
    let outcome = cluster.run(async || {
        match cluster.lab().hosts().len() {
            1 => cluster.init().await?,
            _ => cluster.form().await?,
        }
        test(&cluster).await
    });
    if let Err(error) = outcome {
        panic!("{error:?}");
    }
}

/// A guest with one disk of 64 MiB, `data`.
pub fn with_disk(name: &str, pool: &str) -> Result<CreateVmRequest> {
    let mut request = micro_request(name, "")?;
    request.disks = vec![Disk {
        name: "data".to_owned(),
        size_mb: 64,
        ..pool_disk(pool, "data")
    }];
    request.replicas = 1;
    Ok(request)
}

/// `put VM TEXT [MIB]` writes to the first disk of a guest, and `has VM TEXT [MIB]` checks it.
pub const PUT: &str = r#"
put() { soon guest $1 "echo $2 | dd of=/dev/\$(ls /dev | grep -m1 '^[sv]da') bs=1M seek=${3:-0} conv=notrunc,fsync 2>/dev/null"; }
has() { soon says "^$2\$" guest $1 "dd if=/dev/\$(ls /dev | grep -m1 '^[sv]da') bs=1M skip=${3:-0} count=1 iflag=direct 2>/dev/null | tr -d '\0'; echo"; }
layers() { [[ $(ls $POOL | grep -c "$1.*layer-") == $2 ]]; }
"#;

#[test]
fn a_guest_in_a_shared_pool_can_boot_during_a_merge() {
    let cluster = NamespaceCluster::build_with_pool(2, plasmavmc_tests::lab::hosts::HostDiskKind::Directory);
    with(cluster, async |cluster| {
        cluster.until_pool_shared().await?;
        // Its boot sector resets the machine, so the BIOS initializes the disk several times a second.
        let steps = r#"printf '\xb0\xfe\xe6\x64\xf4' >loop.raw; truncate -s 510 loop.raw; printf '\x55\xaa' >>loop.raw
            truncate -s 64M loop.raw
            plasmavmc import file loop.raw --name db --memory 64M --pool shared --no-start
            is_merged() { [[ $(ls $SHARED | grep -c layer-) == 1 ]]; }
            for number in {1..9}; do
                qemu-io -c "write -P $number 1M 60M" $(ls $SHARED/*disk0* | grep -v 'layer-\|claims'); plasmavmc vm snapshot create db s$number
            done
            plasmavmc vm start db
            for number in {1..8}; do plasmavmc vm snapshot delete db s$number; done
            soon is_merged; said=$(plasmavmc vm get db); echo "$said" >&2; [[ $said != *signal* ]]"#;
        let shared = cluster.shared_pool()?.display();
        run_script(cluster, 0, &format!("SHARED={shared}\n{steps}"))
            .await
            .map(drop)
    });
}

mod slow {
    use super::*;

    #[test]
    fn the_layers_of_a_disk_stay_right_through_everything_else_that_happens_to_it() {
        with(NamespaceCluster::build(1), async |cluster| {
            let mut request = with_disk("web", "default")?;
            request.disks[0].set_bus(DiskBus::VirtioScsi);
            let id = cluster.client(0)?.create_running(request).await?.id;
            let steps = r#"
            put web one; says 'were frozen' plasmavmc vm snapshot create web one
            refuses 'snapshot one of VM web already exists' plasmavmc vm snapshot create web one
            refuses 'snapshot none of VM web not found' plasmavmc vm snapshot revert web none
            put web two; put web kept 9; plasmavmc vm snapshot create web two
            put web three; plasmavmc vm snapshot create web three
            plasmavmc vm update web --size 80M; soon says 163840 guest web 'cat /sys/block/sda/size'; put web grown 70

            # A merge while the guest runs, and one while the VM is off.
            plasmavmc vm snapshot delete web two; soon layers data 2; has web three; has web kept 9
            plasmavmc vm stop web; says 'was stopped' plasmavmc vm snapshot create web four
            plasmavmc vm snapshot delete web three; soon layers data 2
            plasmavmc vm clone web twin; has twin three; has twin kept 9; has twin grown 70
            plasmavmc vm delete twin --force

            says 'remains stopped' plasmavmc vm snapshot revert web one; plasmavmc vm start web
            has web one; has web '' 9; has web '' 70; layers data 2
            plasmavmc vm snapshot revert web undo; has web three; has web grown 70; plasmavmc vm snapshot revert web undo; has web one
            # A snapshot outlives the undo of the revert before it, and the disks of that undo.
            put web since 5; plasmavmc vm snapshot create web since; plasmavmc vm snapshot revert web undo; has web '' 5
            plasmavmc vm snapshot delete web undo; soon bash -c "! ls -A $POOL | grep -q replaced"
            plasmavmc vm snapshot revert web since; has web one; has web since 5; plasmavmc vm snapshot delete web since
            plasmavmc vm snapshot revert web four --discard-undo; has web three; has web grown 70
            refuses 'add --discard-undo' plasmavmc vm snapshot revert web one --yes
            plasmavmc vm snapshot revert web one --discard-undo; has web one

            # A disk with layers is unplugged. Without an agent, the snapshot says so.
            plasmavmc vm update web --disk pool=default,size=8M,name=more; soon guest web 'test -b /dev/vda'
            guest web 'micro mute'; soon refuses . plasmavmc guest exec web --timeout 1s -- true
            says 'crash-consistent' plasmavmc vm snapshot create web five
            plasmavmc vm stop web --force; plasmavmc vm start web --wait=agent
            plasmavmc vm update web --remove more; soon guest web 'test ! -b /dev/vda'

            # Kept disks take their layers along.
            put web last 3
            plasmavmc vm delete web --force --keep-disks"#;
            run_script(cluster, 0, &format!("{PUT}{steps}")).await?;
            let mut heir = with_disk("heir", "default")?;
            (heir.disks[0].kept_from, heir.disks[0].size_mb) = (id.clone(), 80);
            cluster.client(0)?.create_running(heir).await?;
            let steps = format!(
            "has heir one; has heir last 3; layers data.{id} 0; plasmavmc vm snapshot create heir one; soon layers data 1
             plasmavmc vm delete heir --force; layers data 0"
        );
            run_script(cluster, 0, &format!("{PUT}{steps}")).await?;

            let steps = r#"
            declared() { echo "vms: {db: {vcpus: 1, memory_mb: $1, agent: none, disks: {data: {size_mb: 8}}}}" >db.yaml; }
            declared 128; plasmavmc apply -f db.yaml --snapshot --yes; says 'no snapshot' plasmavmc vm snapshot list db
            declared 160; says 'to roll back' plasmavmc apply -f db.yaml --snapshot --yes; layers data 1"#;
            run_script(cluster, 0, &format!("{PUT}{steps}")).await.map(drop)
        });
    }

    #[test]
    fn a_snapshot_that_the_replica_has_missed_reaches_it_and_survives_a_drain() {
        with(NamespaceCluster::build(3), async |cluster| {
            let steps = r#"
            plasmavmc vm create db --vcpus 1 --memory 64M --agent none --replicas 2 --disk pool=default,size=8M
            protected() { soon says '^replicas +protected' plasmavmc vm get db; }
            protected; home=$(plasmavmc vm get db | awk '$1 == "host" {print $2}')
            plasmavmc vm stop db --force; plasmavmc vm snapshot create db one; protected
            says 'one .* h.,h.' plasmavmc vm snapshot list db; plasmavmc vm start db; plasmavmc host drain $home
            soon bash -c "! plasmavmc vm get db | grep '^replicas' | grep -q $home"; protected
            says 'one .* h.,h.' plasmavmc vm snapshot list db; plasmavmc vm snapshot revert db one"#;
            run_script(cluster, 0, steps).await.map(drop)
        });
    }

    #[test]
    fn a_deleted_snapshot_is_merged_in_place_in_a_nearly_full_pool() {
        with(NamespaceCluster::build(1), async |cluster| {
            let steps = r#"
            cp -a $POOL pool; mount -t tmpfs -o size=800M pool $POOL; cp -a pool/. $POOL
            plasmavmc vm create db --vcpus 1 --memory 64M --agent none --replicas 1 --disk pool=default,size=1G,cache=writeback
            plasmavmc vm stop db --force
            write() { qemu-io -c "write -q $1 $2" $(ls $POOL/db-* | grep -v layer); }
            write 0 280M; plasmavmc vm snapshot create db old; write 0 280M; plasmavmc vm snapshot create db new
            plasmavmc vm snapshot delete db old; soon layers db 1
            # The same directly below the file that the guest writes.
            soon write 0 280M; plasmavmc vm start db; plasmavmc vm snapshot delete db new
            soon bash -c "(( \$(du -sm $POOL | cut -f1) < 300 ))""#;
            run_script(cluster, 0, &format!("{PUT}{steps}")).await.map(drop)
        });
    }

    #[test]
    fn a_nearly_full_pool_costs_the_base_of_the_next_backup_and_not_the_guest() {
        with(NamespaceCluster::build(1), async |cluster| {
            let steps = r#"
            cp -a $POOL pool; mount -t tmpfs -o size=300M pool $POOL; cp -a pool/. $POOL
            plasmavmc vm create db --vcpus 1 --memory 64M --agent none --replicas 1 --disk pool=default,size=1G,cache=writeback
            plasmavmc vm stop db --force; plasmavmc backup target add nas $LAB/nas
            write() { qemu-io -c "write -q -P $1 0 $2" $(ls $POOL/db-* | grep -v layer); }
            write 1 80M; plasmavmc backup create db; soon write 2 40M; plasmavmc vm start db
            soon bash -c "(( \$(du -sm $POOL | cut -f1) < 90 ))"
            says ' 80.0 MiB read' plasmavmc backup create db"#;
            run_script(cluster, 0, &format!("{PUT}{steps}")).await.map(drop)
        });
    }

    #[test]
    fn a_record_that_cannot_be_read_costs_no_snapshot() {
        with(NamespaceCluster::build(3), async |cluster| {
            let prepare = r#"create() { plasmavmc vm create "$@" --memory 64M --vcpus 1 --agent none --disk pool=default,size=8M >&2; }
                for host in h1 h2 h3; do create on-$host --host $host --replicas 1; done
                create db --replicas 2; soon says 'in sync' plasmavmc vm get db; plasmavmc vm stop db --force >&2
                for name in one two; do plasmavmc vm snapshot create db $name; done >&2; plasmavmc vm snapshot revert db one >&2
                plasmavmc vm get db | sed -n 's/^id *//p'"#;
            let key = format!("/vms/{}/restore-points", run_script(cluster, 0, prepare).await?.trim());
            let client = cluster.client(0)?;
            let mut stored = serde_json::Value::Null;
            client.edit_stored(&key, |value| stored = value.take()).await?;
            // The end of each operation sweeps the pool.
            let meanwhile = "for name in one two three; do for host in h1 h2 h3; do
                plasmavmc vm snapshot create on-$host $name; done; done";
            run_script(cluster, 0, meanwhile).await?;
            client.edit_stored(&key, |value| *value = stored).await?;
            let check = "soon plasmavmc vm snapshot revert db undo; plasmavmc vm snapshot revert db two --discard-undo";
            run_script(cluster, 0, &format!("SOON_S=20; {check}")).await.map(drop)
        });
    }

    #[test]
    fn a_vm_in_a_shared_pool_migrates_with_its_layers() {
        with(
            NamespaceCluster::build_with_pool(3, plasmavmc_tests::lab::hosts::HostDiskKind::Directory),
            async |cluster| {
                cluster.until_pool_shared().await?;
                cluster
                    .client(0)?
                    .create_running(with_disk("web", SHARED_POOL)?)
                    .await?;
                let steps = "put web one; plasmavmc vm snapshot create web one; put web two 1; plasmavmc vm migrate web
            has web one; has web two 1; put web three 2; plasmavmc vm snapshot create web two; put web four 3
            plasmavmc vm snapshot delete web one; plasmavmc vm migrate web; has web one; has web four 3
            plasmavmc vm snapshot revert web two --discard-undo; has web '' 3; has web three 2; has web one";
                run_script(cluster, 0, &format!("{PUT}{steps}")).await.map(drop)
            },
        );
    }
}
