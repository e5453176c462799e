//! Resyncs by layers. `prove resync` measures them, and `torture walk` adds faults.

use anyhow::Result;
use plasmavmc_proto::api::CreateVmRequest;
use plasmavmc_proto::api::{DiskBus, HaPolicy};
use plasmavmc_tests::access::confinement::confined_uid;
use plasmavmc_tests::lab::cluster::NamespaceCluster;
use plasmavmc_tests::replicas::{primary_and_replica, replica_daemons};
use plasmavmc_tests::snapshots::run_script;

use super::replicas::with_a_witness;
use super::snapshots::{PUT, with, with_disk};

/// For the VM `db`, which starts on h1. `io N COMMAND` runs qemu-io on its first disk on the host hN.
const FUNCTIONS: &str = r#"
create() { plasmavmc vm create db --vcpus 1 --memory 64M --agent none --replicas 1 --prefer-host h1 "$@"; plasmavmc vm stop db --force; }
protected() { soon says '^replicas +protected' plasmavmc vm get db; }
volumes() { ls ${POOLS[$1]}/* | grep -E '\.[0-9a-f-]{36}$'; }
io() { qemu-io "${@:3}" -c "$2" $(volumes $1 | head -1); }
identical() { paste <(volumes 1) <(volumes 2) | xargs -L1 qemu-img compare -U; }
on() { soon says "^host +$1" plasmavmc vm get db; }
"#;

async fn script(cluster: &NamespaceCluster, host: usize, steps: &str) -> Result<()> {
    let [first, second] = [0, 1].map(|host| cluster.local_pool(host));
    let text = format!("POOLS=(- {first:?} {second:?}){PUT}{FUNCTIONS}{steps}");
    run_script(cluster, host, &text).await.map(drop)
}

#[test]
fn a_stopped_vm_gets_a_replica_with_every_branch_of_its_snapshots() {
    with_a_witness(async |cluster, client| {
        let steps = r#"
        create --disk pool=default,size=1024G
        io 1 'write -P 1 0 2M'; plasmavmc vm snapshot create db one
        io 1 'write -z 1M 1M'; io 1 'write -P 2 900G 4k'; plasmavmc vm snapshot create db two
        plasmavmc vm snapshot revert db one; io 1 'write -P 3 512 512'
        plasmavmc vm update db --replicas 2; protected; soon identical
        plasmavmc vm migrate db h2 --cold; plasmavmc vm snapshot revert db two --discard-undo; protected
        soon io 1 'read -P 1 0 1M' -rU; soon io 1 'read -P 0 1M 1M' -rU; soon io 1 'read -P 2 900G 4k' -rU

        # The replica has lost the seals that both had.
        rm ${POOLS[1]}/*.layer-*; plasmavmc vm start db; protected; soon identical
        says 'two .* h.,h.' plasmavmc vm snapshot list db"#;
        script(cluster, 0, steps).await?;
        let (_, replica) = primary_and_replica(cluster, &client.get_vm("db").await?)?;
        confined_uid(replica_daemons(cluster, replica)[0]).map(drop)
    });
}

#[test]
fn a_replica_whose_disks_cannot_be_created_keeps_its_firmware_state_until_it_is_dropped() {
    with_a_witness(async |cluster, _| {
        // A directory with the name of a layer cannot be removed to make way for the new disk.
        let steps = "create --disk pool=default,size=8M; plasmavmc vm snapshot create db one
            mkdir ${POOLS[2]}/$(basename $(ls ${POOLS[1]}/*.layer-* | head -1))
            volume=$(volumes 1); vars=${POOLS[2]}/uefi-vars.${volume##*.}; echo entry >$vars
            plasmavmc vm update db --replicas 2; plasmavmc vm start db
            soon says 'cannot sync: .*Is a directory' plasmavmc cluster status; grep entry $vars
            plasmavmc vm update db --replicas 1; soon test ! -e $vars";
        script(cluster, 0, steps).await
    });
}

/// `damage N MIB` changes a byte of the sealed data at this offset on the host hN.
const DAMAGE: &str = r#"
damage() {
    read -r _ _ offset file < <(soon qemu-img map -U --start-offset $2M --max-length 512 $(volumes $1) | tail -1); [[ $file == *layer-* ]]
    printf x | dd of=$file bs=1 seek=$((offset + 9)) conv=notrunc,fsync
}
scrub() { plasmavmc vm scrub db; }
create --disk pool=default,size=8G
io 1 'write -P 1 0 4M'; says 'h1: 4 MiB checked, no damage' scrub; plasmavmc vm snapshot create db one
io 1 'write -P 2 7G 1M'; io 1 'write -z 1M 1M'; plasmavmc vm update db --replicas 2; protected; plasmavmc vm start db; protected
says 'h1: 5 MiB checked, no damage; h2: 5 MiB checked, no damage' scrub
"#;

#[test]
fn a_scrub_repairs_each_replica_from_the_other_and_never_from_a_damaged_one() {
    with_a_witness(async |cluster, _| {
        let steps = "damage 1 0; damage 2 7168; damage 2 2
            # A merge must not turn damaged data into the truth.
            plasmavmc vm snapshot delete db one; soon layers . 1
            says 'h1: .* 64 KiB repaired.*h2: .* 128 KiB repaired' scrub; soon identical; soon io 1 'read -P 1 0 1M' -rU
            soon says 'scrub found a problem .* db on host h2 .disk .* in pool default' plasmavmc cluster status

            damage 1 3; damage 2 3; refuses 'h1: .* 64 KiB damaged.*h2: .* 64 KiB damaged.*has no backup' scrub
            says 'not protected: a scrub found damaged data' plasmavmc vm get db; says 'state +running' plasmavmc vm get db";
        script(cluster, 0, &format!("{DAMAGE}{steps}")).await
    });
}

mod slow {
    use super::*;

    #[test]
    fn what_a_replicated_vm_leaves_on_its_hosts_can_be_deleted() {
        with_a_witness(async |cluster, _| {
            let steps = r#"
                create --disk pool=default,size=8M,name=a --disk pool=default,size=8M,name=b --disk pool=default,size=8M,name=c
                id=$(volumes 1 | tail -1); id=${id##*.}
                plasmavmc vm update db --replicas 2; plasmavmc vm start db; protected; plasmavmc vm stop db --force; protected

                # The storage daemon of the replica still has this disk open.
                plasmavmc vm update db --remove b; plasmavmc volume delete default/db-b.$id --yes
                [[ ! -e ${POOLS[1]}/db-b.$id && ! -e ${POOLS[2]}/db-b.$id ]]

                # Files of the same name that two hosts have moved aside have different data.
                aside=db-a.$id.aside-1; echo one >${POOLS[1]}/$aside; echo two >${POOLS[2]}/$aside
                says "$aside@h2 .* moved aside from db" plasmavmc volume list; plasmavmc volume delete default/$aside@h2 --yes
                [[ ! -e ${POOLS[2]}/$aside && -e ${POOLS[2]}/db-a.$id ]]; plasmavmc volume delete default/$aside@h1 --yes

                # The host on which a disk was removed keeps it: the copy of the next host may be older.
                plasmavmc vm update db --remove c; plasmavmc vm migrate db h2 --cold; plasmavmc vm start db; protected
                ls ${POOLS[1]}/db-c.$id

                # The name is free again although the VM has moved, and although the file is lost.
                rm -f ${POOLS[1]}/db-c.$id* ${POOLS[2]}/db-c.$id*; plasmavmc volume delete default/db-c.$id --yes
                soon plasmavmc vm update db --disk pool=default,size=8M,name=c,volume=db-c
                soon test -e ${POOLS[2]}/db-c.$id"#;
            script(cluster, 0, steps).await
        });
    }

    #[test]
    fn a_removed_volume_is_not_added_again_on_another_host_than_its_own() {
        with_a_witness(async |cluster, _| {
            let steps = "create --disk pool=default,size=8M,name=a --disk pool=default,size=8M,name=b
                plasmavmc vm stop db --force; says 'does not move with the VM' plasmavmc vm update db --remove b
                plasmavmc vm migrate db h2 --cold
                refuses 'is on host h1: migrate' plasmavmc vm update db --disk pool=default,size=8M,name=b,volume=db-b";
            script(cluster, 0, steps).await
        });
    }

    #[test]
    fn a_vm_migrates_away_from_a_replica_that_cannot_be_repaired_which_is_then_rebuilt() {
        // The sampler of the other tests would take the two QEMUs of a migration for a double run.
        with(NamespaceCluster::build_rebootable(2), async |cluster| {
            let steps = r#"
                # The L1 table is the fourth cluster.
                dd if=/dev/zero of=$(ls -S ${POOLS[1]}/*layer-* | head -1) bs=512 seek=384 count=1 conv=notrunc,fsync
                refuses 'h1: .* damaged and not repaired.*; h2: .* no damage.*rebuilt' scrub
                on h2; protected; soon says 'no damage.*no damage' scrub; soon io 1 'read -P 1 0 1M' -rU

                rm $(ls -S ${POOLS[2]}/*layer-* | head -1)
                on h1; protected; soon says 'no damage.*no damage' scrub; soon identical; says 'state +running' plasmavmc vm get db"#;
            script(cluster, 0, &format!("{DAMAGE}{steps}")).await
        });
    }

    #[test]
    fn a_replica_whose_files_are_removed_is_rebuilt_without_a_scrub() {
        with(NamespaceCluster::build_rebootable(2), async |cluster| {
            let steps = r#"SOON_S=45
                rebuilt() { soon volumes $1; protected; soon identical; soon io $1 'read -P 1 0 1M' -rU; }
                create --disk pool=default,size=8M; io 1 'write -P 1 0 1M'
                plasmavmc vm update db --replicas 2; plasmavmc vm start db; protected

                # A file that cannot be read is not gone, but the host has to say so while that lasts.
                id_file=$(echo ${POOLS[2]}/.copy.*/id); cp -p $id_file $id_file.real; ln -s id.real $id_file.link
                mv -T $id_file.link $id_file; soon says 'replica cannot be checked' plasmavmc host get h2
                is_quiet() { [[ $(plasmavmc host get h2) != *'cannot be checked'* ]]; }
                mv -T $id_file.real $id_file; soon is_quiet

                # The replica of an idle guest, and then the files that the guest itself has open.
                rm $(volumes 2)*; rebuilt 2; says 'on host h2 .*a file of disk .* is gone' plasmavmc cluster status
                rm $(volumes 1); rebuilt 1; on h2; says 'state +running' plasmavmc vm get db

                # The same while the VM is off. Without its id, a replica could not start the VM either.
                plasmavmc vm stop db --force; protected
                rm -r ${POOLS[1]}/.copy.*; soon says 'on host h1 .*id is gone' plasmavmc cluster status; rebuilt 1
                rm $(volumes 2)*; rebuilt 2; on h1; plasmavmc vm start db; protected"#;
            script(cluster, 0, steps).await
        });
    }

    #[test]
    fn damage_that_no_scrub_has_seen_reaches_no_backup_image_clone_or_new_replica() {
        with_a_witness(async |cluster, _| {
            let steps = r#"
                plasmavmc backup target add nas $LAB/nas
                is_restored() {
                    plasmavmc backup restore db --as copy --host h1; id=$(plasmavmc vm get copy | sed -n 's/^id  *//p')
                    qemu-io -rU -c 'read -P 1 0 1M' -c 'read -P 1 2M 2M' $(volumes 1 | grep $id); plasmavmc vm delete copy --force --yes
                }
                damage 1 2; plasmavmc backup create db; is_restored
                soon says 'db on host h1.* 64 KiB repaired' plasmavmc cluster status; soon identical
                says '64 KiB were damaged on host h1' plasmavmc events
                golden() { plasmavmc image create golden --vm db --snapshot one; }
                damage 1 2; refuses 'is damaged on host h1' golden; soon identical; golden

                # The only copy is damaged. The VM gets a replica all the same, which knows of the damage.
                plasmavmc vm update db --replicas 1; is_gone() { ! volumes 2; }; soon is_gone
                damage 1 3; refuses 'damaged at 3072 KiB on host h1.*last good backup' plasmavmc vm export db out
                refuses 'is damaged on host h1' plasmavmc vm clone db copy --snapshot one --stopped
                plasmavmc vm update db --replicas 2; soon identical; soon says 'db on host h2.* 64 KiB damaged' plasmavmc cluster status
                soon refuses 'h1: .* 64 KiB damaged.* from 3072 to 3136 KiB of disk.*h2: .* 64 KiB damaged.*last good backup' scrub
                says 'snapshots belong to the old disks' plasmavmc backup restore db --yes
                [[ $(plasmavmc cluster status) != *'last good backup'* ]]; protected"#;
            script(cluster, 0, &format!("{DAMAGE}{steps}")).await
        });
    }

    #[test]
    fn a_merge_does_not_hide_damage_that_a_write_has_copied_up_without_a_replica() {
        with_a_witness(async |cluster, _| {
            let steps = r#"
                create --disk pool=default,size=8M; io 1 'write -P 1 0 4M'; plasmavmc vm snapshot create db one; scrub
                damage 1 2; io 1 'write -P 2 2052k 4k'
                plasmavmc vm snapshot create db two; plasmavmc vm snapshot delete db one
                soon says 'damaged and not repaired, from 2048 to 2112 KiB' plasmavmc cluster status; soon layers . 1

                # The old cluster is gone by now. Only a write of the whole cluster ends the damage.
                refuses 'from 2048 to 2112 KiB' scrub; refuses 'damaged at 2048 KiB' plasmavmc vm export db out
                plasmavmc vm snapshot delete db two; soon io 1 'write -P 3 2056k 4k'
                refuses 'from 2048 to 2112 KiB' scrub; soon layers . 1; refuses 'from 2048 to 2112 KiB' scrub
                soon io 1 'write -P 4 2M 64k'; soon says 'no damage' scrub"#;
            let (functions, _) = DAMAGE.split_once("create ").unwrap_or_default();
            script(cluster, 0, &format!("{functions}{steps}")).await
        });
    }

    #[test]
    fn a_resync_repairs_the_damage_beside_a_write_before_it_sends_that_cluster() {
        with_a_witness(async |cluster, _| {
            // The replica is out of sync after this start, so no comparison is possible.
            let steps = "plasmavmc vm stop db --force; damage 1 2; soon io 1 'write -P 7 2052k 4k'
                plasmavmc vm start db; protected; soon identical
                for host in 1 2; do soon io $host 'read -P 1 2M 4k' -rU; soon io $host 'read -P 7 2052k 4k' -rU; done
                soon says '64 KiB were damaged on host h1' plasmavmc events";
            script(cluster, 0, &format!("{DAMAGE}{steps}")).await
        });
    }

    #[test]
    fn damage_that_a_user_has_accepted_is_backed_up_and_reaches_the_replica() {
        with_a_witness(async |cluster, _| {
            let steps = "plasmavmc backup target add nas $LAB/nas; damage 1 3; damage 2 3
                refuses 'damaged and not repaired.*accepts the damage' scrub
                refuses 'accepts the damage' plasmavmc backup create db
                says 'h1: .* KiB of damaged data accepted' plasmavmc vm scrub db --accept-damage
                soon says 'no damage.*no damage' scrub; protected; soon identical; plasmavmc backup create db";
            script(cluster, 0, &format!("{DAMAGE}{steps}")).await
        });
    }

    #[test]
    fn damage_below_an_interrupted_merge_is_repaired() {
        with_a_witness(async |cluster, _| {
            // A merge begins by moving the checksums up. Between two snapshots it never goes on.
            let steps = r#"
                create --disk pool=default,size=8M; io 1 'write -P 1 0 4M'; plasmavmc vm snapshot create db one
                plasmavmc vm snapshot create db two; plasmavmc vm update db --replicas 2; protected; plasmavmc vm scrub db
                tables=($(qemu-img info -U --backing-chain $(volumes 1) | sed -n 's/^backing file: [^ ]*layer-\([0-9a-z]*\).*/\1/p' | tail -2))
                upper=$(ls ${POOLS[1]}/.copy.*/*checksums-${tables[0]}); lower=$(ls ${POOLS[1]}/.copy.*/*checksums-${tables[1]})
                mv $upper empty; mv $lower $upper; mv empty $lower
                printf x | dd of=$(volumes 1).layer-${tables[1]} bs=1 seek=2M conv=notrunc,fsync
                says 'h1: .*64 KiB repaired' plasmavmc vm scrub db; identical"#;
            script(cluster, 0, steps).await
        });
    }

    #[test]
    fn damage_that_a_write_has_copied_up_is_repaired_from_the_replica() {
        after_a_write_beside_damage("says 'KiB repaired' plasmavmc vm scrub db; identical; has db precious");
    }

    #[test]
    fn damage_that_a_killed_guest_has_copied_up_is_replaced_from_the_replica() {
        after_a_write_beside_damage(
            "plasmavmc vm stop db --force; grep 'KiB repaired' <<<$(plasmavmc vm scrub db 2>&1)
            soon says 'db was moved from' plasmavmc events; soon identical; protected
            plasmavmc vm start db; has db precious",
        );
    }

    fn after_a_write_beside_damage(then: &'static str) {
        with_a_witness(async |cluster, client| {
            let request = CreateVmRequest {
                replicas: 2,
                ..with_disk("db", "default")?
            };
            let host = cluster.host_index(&client.create_running(request).await?.host)?;
            let steps = r#"protected; put db precious; plasmavmc vm scrub db
                layer=$(grep -l precious $POOL/*.layer-*); at=$(grep -abom1 precious $layer | cut -d: -f1)
                printf x | dd of=$layer bs=1 seek=$at conv=notrunc,fsync
                guest db 'echo beside | dd of=/dev/vda bs=4k seek=1 conv=sync,fsync oflag=direct'; refuses mismatch identical"#;
            script(cluster, host, &format!("{steps}\n{then}")).await
        });
    }

    #[test]
    fn a_scrub_finds_layers_that_cannot_be_read_and_a_resync_replaces_them() {
        with_a_witness(async |cluster, _| {
            let steps = r#"
                overwrite() { dd if=$1 of=$(ls -S $(volumes 2).layer-* | head -1) bs=8 seek=$2 count=$3 conv=notrunc,fsync; }
                resync() { plasmavmc vm stop db --force; plasmavmc vm start db; protected; soon identical; }
                is_clean() { says 'no damage.*no damage' scrub; }
                rebuilt() { soon says aside-$1 ls ${POOLS[2]}; protected; is_clean; }

                # The offset of the L1 table: QEMU cannot open the layer, and no scrub has seen that.
                overwrite <(printf damaged!) 5 1; resync; is_clean
                # The L1 table itself: the layer opens, so only the report tells the resync.
                overwrite /dev/zero 24576 64; refuses 'h2: .* damaged and not repaired' scrub; soon identical; protected; soon is_clean
                # The reference counts, and the header.
                overwrite /dev/zero 16384 64; refuses 'h2: .*metadata .* is damaged' scrub; rebuilt 1
                overwrite /dev/zero 0 64; refuses 'h2: .*has no qcow2 header' scrub; rebuilt 2

                # A snapshot on another branch.
                plasmavmc vm snapshot create db two; tag=$(qemu-img info -U $(volumes 2) | grep -o 'layer-[0-9a-z]*' | tail -1)
                is_clean; plasmavmc vm snapshot revert db one; protected; is_clean
                rm $(volumes 2).$tag; refuses 'h2: .*snapshot two .* is missing' scrub; rebuilt 3"#;
            script(cluster, 0, &format!("{DAMAGE}{steps}")).await
        });
    }

    #[test]
    fn a_stalled_live_restore_holds_its_backup_can_be_undone_and_ends_protected() {
        with_a_witness(async |cluster, client| {
            let mut request = CreateVmRequest {
                replicas: 2,
                ..with_disk("db", "default")?
            };
            request.disks[0].size_mb = 62;
            let host = cluster.host_index(&client.create_running(request).await?.host)?;
            // The guest does not read the random data, but the copy cannot end while that is damaged.
            let steps = r#"protected; plasmavmc backup target add nas $LAB/nas
                soon guest db 'dd if=/dev/urandom of=/dev/vda bs=1M seek=58 count=2 conv=fsync'; plasmavmc backup create db
                put db saved; plasmavmc backup create db; put db newer; plasmavmc vm update db --size 80M; protected
                pack=$(ls -S nas/data/*/* | head -1); cp $pack pack; printf damage | dd of=$pack bs=1M seek=1 conv=notrunc
                plasmavmc backup restore db --live; has db saved
                refuses 'all that its guest has written' plasmavmc backup restore db --live
                says 'undo has those from before' plasmavmc backup restore db --live --discard-undo; has db saved; layers . 0; put db live 8; put db beyond 70
                soon says '^restore .*retrying' plasmavmc vm get db; says 'not protected' plasmavmc vm get db
                for line in 'vm migrate db' 'vm migrate db --cold' 'vm snapshot create db s' 'backup create db' 'vm update db --size 90M' \
                    "backup delete $(ls -t nas/snapshots | head -1)" 'vm delete db --force --keep-disks'
                do refuses 'still reads its disks' plasmavmc $line; done
                refuses 'live restore' plasmavmc backup target remove nas
                plasmavmc vm snapshot revert db undo; has db newer; protected
                plasmavmc vm snapshot revert db undo; has db saved; has db live 8
                cat pack >$pack; protected; rm -r nas; has db saved; has db live 8; has db beyond 70; soon identical"#;
            script(cluster, host, steps).await
        });
    }

    #[test]
    fn a_live_restore_is_not_replaced_by_a_backup_of_other_disks() {
        with_a_witness(async |cluster, client| {
            let mut request = with_disk("db", "default")?;
            request.disks[0].size_mb = 62;
            let host = cluster.host_index(&client.create_running(request).await?.host)?;
            let steps = r#"plasmavmc backup target add nas $LAB/nas
                soon guest db 'dd if=/dev/urandom of=/dev/vda bs=1M seek=58 count=2 conv=fsync'; put db one; plasmavmc backup create db
                old=$(ls nas/snapshots); pack=$(ls -S nas/data/*/* | head -1); cp $pack pack
                plasmavmc vm stop db --force; plasmavmc vm update db --disk pool=default,size=8M; plasmavmc vm start db
                put db two; plasmavmc backup create db; printf damage | dd of=$pack bs=1M seek=1 conv=notrunc
                plasmavmc backup restore db --live; has db two
                refuses 'other disks than this one' plasmavmc backup restore db --backup $old --live; has db two
                cat pack >$pack; is_copied() { ! plasmavmc vm get db | grep '^restore '; }; soon is_copied
                plasmavmc backup restore db --backup $old --live --discard-undo; has db one"#;
            script(cluster, host, steps).await
        });
    }

    #[test]
    fn a_failed_read_is_answered_by_the_replica_and_reported() {
        with_a_witness(async |cluster, client| {
            let request = CreateVmRequest {
                replicas: 2,
                ..with_disk("db", "default")?
            };
            let host = cluster.host_index(&client.create_running(request).await?.host)?;
            // The first L2 entry now claims that its cluster is compressed.
            let steps = r#"protected; put db one; plasmavmc vm snapshot create db one; soon layers . 1; plasmavmc vm scrub db; plasmavmc vm stop db
                file=$(ls -S $POOL/*layer-* | head -1); l2=$((16#$(od -An -tx1 -j196610 -N6 $file | tr -d ' ')))
                printf '\100' | dd of=$file bs=1 seek=$l2 conv=notrunc,fsync
                plasmavmc vm start db; has db one; soon says 'db had a disk read error' plasmavmc cluster status"#;
            script(cluster, host, steps).await
        });
    }

    #[test]
    fn a_tpm_state_that_cannot_be_sent_ends_the_protection_and_overwrites_nothing() {
        with_a_witness(async |cluster, _| {
            let steps = "create --tpm --disk pool=default,size=8M; plasmavmc vm update db --replicas 2; plasmavmc vm start db; protected
                same() { diff -r -x .lock ${POOLS[1]}/tpm.* ${POOLS[2]}/tpm.*; }; soon same
                truncate -s 2M $POOL/tpm2-junk; mv $POOL/tpm2-junk $POOL/tpm.*/
                soon says 'cannot sync: .*TPM state is too large' plasmavmc cluster status; says 'not protected' plasmavmc vm get db
                refuses 'Only in .*: tpm2-junk' same; rm $POOL/tpm.*/tpm2-junk; protected; soon same
                plasmavmc vm snapshot create db one; (cd $POOL/tpm.*/; mkdir hostile); plasmavmc vm snapshot revert db one; protected; soon same";
            script(cluster, 0, steps).await
        });
    }

    #[test]
    fn a_lost_tpm_comes_back_from_the_replica_or_a_snapshot_and_is_never_made_again() {
        with_a_witness(async |cluster, _| {
            // A new TPM would lack the marker.
            let steps = "create --tpm --disk pool=default,size=8M; (cd $POOL/tpm.*/; echo mine >tpm2-marker)
                plasmavmc vm update db --replicas 2; plasmavmc vm start db; protected; plasmavmc vm snapshot create db one
                is_mine() { grep mine ${POOLS[1]}/tpm.*/tpm2-marker ${POOLS[2]}/tpm.*/tpm2-marker -h | wc -l | grep 2; }; soon is_mine
                stop() { plasmavmc vm stop db --force; protected; }

                stop; rm -r $POOL/tpm.*; refuses 'has lost its TPM state' plasmavmc vm snapshot create db two
                plasmavmc vm start db; on h1; protected; soon is_mine

                rm -r $POOL/tpm.*/*; soon says 'cannot sync: .*has lost its TPM state' plasmavmc cluster status
                plasmavmc vm restart db --force; protected; soon is_mine

                stop; plasmavmc vm update db --replicas 1; is_gone() { ! volumes 2; }; soon is_gone; rm -r $POOL/tpm.*
                refuses 'has lost its TPM state.*snapshot' plasmavmc vm start db; refuses 'No such file' ls -d $POOL/tpm.*
                plasmavmc vm snapshot revert db one; plasmavmc vm start db; grep mine $POOL/tpm.*/tpm2-marker";
            script(cluster, 0, steps).await
        });
    }

    #[test]
    fn three_replicas_survive_the_loss_of_two_hosts() {
        let cluster = NamespaceCluster::build_with_volatile_pools(5).unwrap();
        cluster
            .run(async || {
                cluster.form().await?;
                let mut request = with_disk("db", "default")?;
                request.replicas = 3;
                request.set_ha(HaPolicy::Auto);
                request.affinity.get_or_insert_default().hosts = ["h1", "h2", "h3"].map(String::from).into();
                cluster.client(0)?.create_running(request).await?;
                let whole = "soon says 'protected: in sync on h., h. and h.$' plasmavmc vm get db";
                script(
                    &cluster,
                    4,
                    &format!("on h1; {whole}; put db one; plasmavmc vm snapshot create db s; put db two"),
                )
                .await?;
                cluster.lab()[0].power_cut()?;
                script(
                    &cluster,
                    4,
                    "on 'h[23]'; has db two; soon says 'only 2 of 3' plasmavmc vm get db; refuses 'h1: skipped' plasmavmc vm scrub db; put db three",
                )
                .await?;
                cluster.boot_host(0)?;
                script(&cluster, 4, &format!("{whole}; put db four")).await?;
                (1..3).try_for_each(|host| cluster.lab()[host].power_cut())?;
                script(
                    &cluster,
                    4,
                    "on h1; has db four; plasmavmc vm snapshot revert db s --discard-undo; has db one",
                )
                .await
            })
            .unwrap();
    }

    #[test]
    fn a_replica_syncs_during_a_backup() {
        with_a_witness(async |cluster, _| {
            let steps =
                "create --disk pool=default,size=16M; plasmavmc vm start db; plasmavmc backup target add nas $LAB/nas
                # The backup waits for this file.
                mkfifo nas/pipe; mv nas/pipe nas/config; plasmavmc backup create db --no-wait
                plasmavmc vm update db --replicas 2; protected; says 'backup +db +running' plasmavmc op list";
            script(cluster, 0, steps).await
        });
    }

    #[test]
    fn an_interrupted_resync_continues_and_leaves_the_old_data_usable() {
        with_a_witness(async |cluster, _| {
            let partial = "until ls ${POOLS[2]} | grep -qE 'part-.{16}0*[1-9a-f].{6}$'; do sleep 0.2; done";
            let prepare = "create --disk pool=default,size=256M
                io 1 'write -P 1 0 1M'; plasmavmc vm snapshot create db old
                io 1 'write -P 2 0 48M'; tc qdisc add dev eth0 root tbf rate 24mbit burst 32k latency 50ms
                plasmavmc vm update db --replicas 2";
            script(
                cluster,
                0,
                &format!("{prepare}; {partial}; soon says 'MiB sent' plasmavmc vm get db"),
            )
            .await?;
            cluster.lab()[1].power_cut()?;
            script(cluster, 0, "cat /sys/class/net/eth0/statistics/tx_bytes >sent").await?;
            cluster.boot_host(1)?;
            let resumed =
                "protected; (( $(</sys/class/net/eth0/statistics/tx_bytes) - $(<sent) < 40 << 20 )); soon identical";
            script(cluster, 0, resumed).await?;

            cluster.lab()[1].power_cut()?;
            script(cluster, 0, "soon io 1 'write -P 3 0 96M'; plasmavmc vm start db").await?;
            cluster.boot_host(1)?;
            script(cluster, 0, partial).await?;
            cluster.lab()[0].power_cut()?;
            let recover = "soon plasmavmc vm recover db --from-replica h2 --accept-loss; on h2
                soon io 2 'read -P 2 0 48M' -rU; soon io 2 'read -P 0 48M 48M' -rU";
            script(cluster, 1, recover).await
        });
    }

    #[test]
    fn an_interrupted_rebuild_keeps_the_layers_that_it_has_received() {
        with_a_witness(async |cluster, _| {
            // The L1 table is the fourth cluster. The small layer has arrived once the large one is under way.
            let begin = "create --disk pool=default,size=256M
                io 1 'write -P 1 0 1M'; plasmavmc vm snapshot create db old
                soon io 1 'write -P 2 16M 32M'; plasmavmc vm snapshot create db new
                plasmavmc vm update db --replicas 2; protected; soon plasmavmc vm scrub db
                dd if=/dev/zero of=$(ls -S ${POOLS[2]}/*layer-* | head -1) bs=512 seek=384 count=1 conv=notrunc,fsync
                tc qdisc add dev eth0 root tbf rate 24mbit burst 32k latency 50ms
                refuses 'h2: .* damaged and not repaired' plasmavmc vm scrub db
                until ls ${POOLS[2]} | grep -qE 'part-.{16}0*[1-9a-f].{6}$'; do sleep 0.2; done
                stat -c '%n %y' $(ls -t ${POOLS[2]}/*layer-* | head -1) >received";
            script(cluster, 0, begin).await?;
            cluster.lab()[1].power_cut()?;
            cluster.boot_host(1)?;
            let end = "tc qdisc del dev eth0 root; soon identical; protected
                stat -c '%n %y' $(cut -d' ' -f1 received) | diff - received
                soon says 'no damage.*no damage' plasmavmc vm scrub db";
            script(cluster, 0, end).await
        });
    }

    #[test]
    fn a_resync_says_that_the_pool_is_full_and_goes_on_when_there_is_space() {
        with_a_witness(async |cluster, _| {
            let steps = "cp -a $POOL pool; mount -t tmpfs -o size=200M pool $POOL; cp -a pool/. $POOL
                create --disk pool=default,size=1G,cache=writeback,name=a --disk pool=default,size=8M,cache=writeback,name=b
                io 1 'write 0 300M'; qemu-io -c 'write 1M 1M' $(volumes 1 | tail -1); plasmavmc vm update db --replicas 2
                soon says 'cannot sync: pool default has insufficient space' plasmavmc cluster status
                mount -o remount,size=2G $POOL; protected; POOLS[2]=$POOL; soon identical";
            script(cluster, 1, steps).await
        });
    }

    #[test]
    fn a_resync_without_room_beside_the_old_data_discards_it_once_the_disks_fit_without_it() {
        with_a_witness(async |cluster, _| {
            // The pool keeps 120 MiB free. With 300 MiB it cannot hold the disk, and with 400 MiB it can hold it once.
            let steps = "cp -a $POOL pool; mount -t tmpfs -o size=400M pool $POOL; cp -a pool/. $POOL; POOLS[2]=$POOL
                create --disk pool=default,size=1G,cache=writeback
                io 1 'write -P 9 900M 1M'; plasmavmc vm snapshot create db one; soon io 1 'write -P 1 0 180M'
                plasmavmc vm update db --replicas 2; protected; plasmavmc vm start db; protected
                aside=$(volumes 2).aside-1; echo mine >$aside

                plasmavmc vm stop db --force; soon io 1 'write -P 2 0 180M'; mount -o remount,size=300M $POOL
                plasmavmc vm start db; soon says 'cannot sync: pool default has insufficient space' plasmavmc cluster status
                soon io 2 'read -P 1 0 180M' -rU

                mount -o remount,size=400M $POOL; protected; soon identical; soon io 2 'read -P 2 0 180M' -rU
                soon says 'one .* h.,h.' plasmavmc vm snapshot list db; grep mine $aside";
            script(cluster, 1, steps).await
        });
    }

    #[test]
    fn an_interrupted_discard_is_finished_and_moves_nothing_aside() {
        with_a_witness(async |cluster, _| {
            // These are the files of a server that has died after it had deleted the first disk.
            let steps = "create --disk pool=default,size=8M,name=a --disk pool=default,size=8M,name=b
                plasmavmc vm update db --replicas 2; protected
                disks=($(volumes 2)); meta=$(ls -d ${POOLS[2]}/.copy.*); mv $meta/id $meta/discard; rm -f ${disks[0]}
                plasmavmc vm start db; protected; soon identical; [[ $(ls ${POOLS[2]}) != *aside* ]]";
            script(cluster, 0, steps).await
        });
    }

    #[test]
    fn a_raw_disk_migrates_cold_and_gets_a_replica_once_it_is_converted() {
        with_a_witness(async |cluster, _| {
            let steps = "create --disk pool=default,size=8M,format=raw; io 1 'write -P 5 1M 1M' -f raw
                refuses 'is raw.*clone' plasmavmc vm update db --replicas 2
                plasmavmc vm start db; refuses 'is raw.*cold migration' plasmavmc vm migrate db h2
                plasmavmc vm stop db --force; plasmavmc vm migrate db h2 --cold; plasmavmc vm start db; on h2
                io 2 'read -P 5 1M 1M' -rU -f raw; is_gone() { ! volumes 1; }; soon is_gone

                plasmavmc vm stop db --force; plasmavmc vm clone db new; plasmavmc vm delete db --yes
                plasmavmc vm update new --replicas 2; soon says '^replicas +protected' plasmavmc vm get new
                soon io 1 'read -P 5 1M 1M' -rU; soon io 2 'read -P 5 1M 1M' -rU";
            script(cluster, 0, steps).await
        });
    }

    #[test]
    fn a_guest_that_overwrites_its_disk_in_a_small_pool_gets_an_early_checkpoint() {
        with_a_witness(async |cluster, client| {
            let shrink = "old=$(mktemp -dp .); cp -a $POOL $old/pool; mount -t tmpfs -o size=400M pool $POOL; cp -a $old/pool/. $POOL";
            for host in [0, 1] {
                script(cluster, host, shrink).await?;
            }
            let mut request = with_disk("db", "default")?;
            request.disks[0].size_mb = 128;
            request.disks[0].set_cache(plasmavmc_proto::api::DiskCache::Writeback);
            let vm = client.create_running(request).await?;
            // So few changes need no checkpoint on this link. Without one, the pool holds them twice.
            let steps = "fill() { put db one; guest db 'dd if=/dev/zero of=/dev/vda bs=1M count=100 oflag=direct'; put db two; }
                uses_less() { (( $(du -sm $POOL | cut -f1) < $1 )); }
                fill; plasmavmc vm stop db --force; plasmavmc vm update db --replicas 2; protected
                plasmavmc vm start db; protected
                fill; soon uses_less 180; protected; has db two";
            script(cluster, cluster.host_index(&vm.host)?, steps).await
        });
    }

    #[test]
    fn a_slow_link_gets_a_checkpoint_that_leaves_a_resync_little_to_send() {
        with_a_witness(async |cluster, client| {
            let mut request = with_disk("db", "default")?;
            request.disks[0].size_mb = 512;
            request.replicas = 2;
            let vm = client.create_running(request).await?;
            // These writes touch 70 MiB of clusters, which takes this link more than a minute.
            let steps = "protected; put db one; tc qdisc add dev eth0 root tbf rate 8mbit burst 32k latency 50ms
                plasmavmc guest exec db --timeout 300s -- sh -c 'for n in $(seq 1120); do
                    dd if=/dev/zero of=/dev/vda bs=4k count=1 seek=$((n * 32)) oflag=direct 2>/dev/null; done'
                merged() { (( $(stat -c %s $(volumes $1)) < 1 << 20 && $(find ${POOLS[$1]} -name '*layer-*' -size +4M | wc -l) <= 1 )); }
                soon merged 1; soon merged 2; tc qdisc del dev eth0 root; put db two
                sent=$(</sys/class/net/eth0/statistics/tx_bytes); plasmavmc vm stop db --force; plasmavmc vm start db; protected
                (( $(</sys/class/net/eth0/statistics/tx_bytes) - sent < 8 << 20 )); soon identical";
            script(cluster, cluster.host_index(&vm.host)?, steps).await
        });
    }

    /// Any resync would change the layers of the first disk.
    #[test]
    fn a_vm_stays_protected_while_its_disks_are_added_grown_and_removed() {
        with_a_witness(async |cluster, client| {
            let request = CreateVmRequest {
                replicas: 2,
                ..with_disk("db", "default")?
            };
            let vm = client.create_running(request).await?;
            let steps = r#"protected; put db one; first=$(ls ${POOLS[@]:1} | grep layer-)
                unchanged() { says '^replicas +protected' plasmavmc vm get db; [[ $(ls ${POOLS[@]:1} | grep layer-) == "$first" ]]; }
                write() { soon guest db "test -b /dev/$1 && echo $1 | dd of=/dev/$1 bs=1M seek=$2 conv=notrunc,fsync"; unchanged; identical; }
                plasmavmc vm update db --disk name=b,volume=db-b,size=8M,pool=default; write vdb 1; test -e ${POOLS[$REPLICA]}/db-b.$ID
                plasmavmc vm update db --size 200M; write vda 150
                plasmavmc vm update db --set 'disks[1].size_mb=32'; write vdb 30
                plasmavmc vm update db --remove b; soon test ! -e ${POOLS[$REPLICA]}/db-b.$ID; unchanged
                plasmavmc volume delete default/db-b.$ID --yes

                plasmavmc vm stop db; plasmavmc vm update db --disk name=c,size=8M,pool=default; plasmavmc vm start db; write vdb 2

                # A file that is left from a deleted volume does not count as the new disk.
                for stop in true 'plasmavmc vm stop db'; do
                    $stop; name=d${#stop}; stale=${POOLS[$REPLICA]}/db-$name.$ID
                    qemu-img create -q -f qcow2 $stale 8M; qemu-io -c 'write -P 5 0 1M' $stale
                    plasmavmc vm update db --disk name=$name,volume=db-$name,size=8M,pool=default; plasmavmc vm start db; protected; soon identical
                done"#;
            let host = cluster.host_index(&vm.host)?;
            script(cluster, host, &format!("ID={} REPLICA={}; {steps}", vm.id, 2 - host)).await
        });
    }

    #[test]
    fn a_small_pool_of_a_replica_limits_growth_and_is_reported_before_the_replica_is_lost() {
        with_a_witness(async |cluster, _| {
            let steps = r#"old=$(mktemp -dp .); cp -a $POOL $old/pool; mount -t tmpfs -o size=400M pool $POOL; cp -a $old/pool/. $POOL
                create --disk pool=default,size=128M,cache=writeback; plasmavmc vm update db --replicas 2; protected
                has_room() { [[ $(plasmavmc cluster status) != *'replicated VMs need'* ]]; }; has_room
                head -c 200M /dev/zero >$POOL/filler
                soon says 'pool default on h2 .* replicated VMs need 128 MiB' plasmavmc cluster status; protected
                refuses 'but h2 for only' plasmavmc vm update db --size 2G
                rm $POOL/filler; soon has_room"#;
            script(cluster, 1, steps).await
        });
    }

    #[test]
    fn deleting_a_snapshot_frees_its_space_in_a_pool_that_has_no_room_for_the_merge() {
        with_a_witness(async |cluster, _| {
            let steps = r#"old=$(mktemp -dp .); cp -a $POOL $old/pool; mount -t tmpfs -o size=400M pool $POOL; cp -a $old/pool/. $POOL
                create --disk pool=default,size=256M,cache=writeback
                io 1 'write -P 1 0 100M'; plasmavmc vm snapshot create db one
                io 1 'write -P 3 200M 50M'; plasmavmc vm snapshot create db between
                io 1 'write -P 2 20M 160M'; plasmavmc vm snapshot create db two
                head -c 50M /dev/zero >$POOL/filler; plasmavmc vm snapshot delete db between; plasmavmc vm snapshot delete db one
                uses_less() { (( $(du -sm $POOL | cut -f1) < $1 )); }
                check() {
                    for read in '1 0 20M' '2 20M 160M' '3 200M 50M'; do io 1 "read -P $read" -rU; done
                    says 'no damage' plasmavmc vm scrub db
                }
                soon uses_less 290; layers . 3; check; [[ $(plasmavmc cluster status) != *merge* ]]
                mount -o remount,size=1G $POOL; plasmavmc vm snapshot delete db two
                is_merged() { (( $(find $POOL -name '*layer-*' -size +1M | wc -l) == 1 )); }
                soon is_merged; check"#;
            script(cluster, 0, steps).await
        });
    }

    #[test]
    fn a_vm_that_was_started_without_disks_gets_a_replica_of_one_that_is_plugged_in() {
        with_a_witness(async |cluster, client| {
            let mut request = with_disk("db", "default")?;
            request.disks.clear();
            let vm = client.create_running(request).await?;
            let steps = "plasmavmc vm update db --disk name=data,size=16M,pool=default
                plasmavmc vm update db --replicas 2; protected; soon identical";
            script(cluster, cluster.host_index(&vm.host)?, steps).await
        });
    }

    #[test]
    fn a_disk_that_could_not_be_plugged_in_is_left_out_of_snapshots_and_backups() {
        with_a_witness(async |cluster, client| {
            let request = CreateVmRequest {
                replicas: 2,
                ..with_disk("db", "default")?
            };
            let vm = client.create_running(request).await?;
            // A running VM has ports for four more disks.
            let steps = "protected; put db one; plasmavmc backup target add nas $LAB/nas
                for name in a b c d; do plasmavmc vm update db --disk name=$name,size=8M,pool=default; done
                plasmavmc vm update db --disk name=late,size=8M,pool=default || true
                soon says 'adding disk late failed' plasmavmc vm get db
                says 'disk late is not included' plasmavmc vm snapshot create db one
                says 'disk late is not included' plasmavmc backup create db
                says '^replicas +protected' plasmavmc vm get db
                put db two; plasmavmc vm snapshot revert db one; has db one; protected";
            script(cluster, cluster.host_index(&vm.host)?, steps).await
        });
    }

    #[test]
    fn a_trim_of_a_scsi_disk_gives_space_back_on_all_hosts() {
        with_a_witness(async |cluster, client| {
            let mut request = with_disk("db", "default")?;
            request.disks[0].set_bus(DiskBus::VirtioScsi);
            request.direct_boot.get_or_insert_default().cmdline += " micro.sata";
            (request.disks[0].size_mb, request.replicas) = (64, 2);
            let vm = client.create_running(request).await?;
            // One half is sealed, and is freed by the next merge.
            let steps =
                "fill() { guest db \"yes | dd of=/dev/sda bs=1M seek=$1 count=20 iflag=fullblock oflag=direct\"; }
                use_less() { for host in 1 2; do (( $(du -sm ${POOLS[$host]} | cut -f1) < $1 )) || return; done; }
                protected; put db one; fill 1; plasmavmc vm scrub db; fill 21; refuses '' use_less 40
                guest db 'blkdiscard -o 1048576 -l 41943040 /dev/sda; sync /dev/sda'; soon use_less 30
                plasmavmc vm scrub db; soon use_less 10; has db one; has db '' 5; identical";
            script(cluster, cluster.host_index(&vm.host)?, steps).await
        });
    }

    /// Backups stay incremental throughout.
    fn migrate_grow_revert_and_fail_over(bus: DiskBus) {
        // Without the sampler of `with_a_witness`, which would count the two QEMUs of a migration.
        crate::cluster::snapshots::with(NamespaceCluster::build_rebootable(3), async |cluster| {
            run_script(cluster, 2, "plasmavmc host drain h3").await?;
            let client = cluster.client(2)?;
            let mut request = with_disk("db", "default")?;
            request.disks[0].set_bus(bus);
            request.direct_boot.get_or_insert_default().cmdline += " micro.sata";
            request.disks[0].size_mb = 62;
            request.set_ha(HaPolicy::Auto);
            request.replicas = 2;
            let vm = client.create_running(request).await?;
            let first = cluster.host_index(&vm.host)?;
            let steps = "protected; plasmavmc backup target add nas $LAB/nas; put db one; put db old 20; put db last 61
                plasmavmc vm snapshot create db one; says '10.0 MiB read' plasmavmc backup create db
                plasmavmc vm migrate db; protected; put db two 8; says ' 4.0 MiB read' plasmavmc backup create db
                plasmavmc vm update db --size 80M; plasmavmc vm snapshot revert db one; has db '' 8; protected
                says ' 4.0 MiB read' plasmavmc backup create db; put db three 70";
            script(cluster, first, steps).await?;
            cluster.lab()[1 - first].power_cut()?;
            let steps = "has db three 70; says ' 4.0 MiB read' plasmavmc backup create db
                plasmavmc backup restore db --discard-undo; has db one; has db '' 8; has db old 20; has db last 61; has db three 70";
            script(cluster, first, &format!("on {}; {steps}", vm.host)).await
        });
    }

    #[test]
    fn a_scsi_disk_is_replicated_and_its_backups_stay_incremental() {
        migrate_grow_revert_and_fail_over(DiskBus::VirtioScsi);
    }

    #[test]
    fn a_sata_disk_is_replicated_and_its_backups_stay_incremental() {
        migrate_grow_revert_and_fail_over(DiskBus::Sata);
    }
}
