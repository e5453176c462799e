//! Backups of real guests, read by Debian's restic as well.

pub mod alerts;

use plasmavmc_proto::api::DiskDiscard;
use plasmavmc_tests::lab::cluster::NamespaceCluster;
use plasmavmc_tests::site;
use plasmavmc_tests::snapshots::{UNPACK_SCRIPT, run_script};

use super::snapshots::{PUT, with, with_disk};

/// Runs steps on one host, whose VM `web` has a disk.
fn typed(has_tpm: bool, steps: &'static str) {
    with(NamespaceCluster::build(1), async |cluster| {
        let mut request = with_disk("web", "default")?;
        request.tpm = has_tpm;
        request.disks[0].set_discard(DiskDiscard::Unmap);
        cluster.client(0)?.create_running(request).await?;
        let restic = "export RESTIC_REPOSITORY=$LAB/nas RESTIC_PASSWORD_FILE=$LAB/key; trap 'kill $(jobs -p) 2>/dev/null || true' EXIT";
        run_script(cluster, 0, &format!("{PUT}{UNPACK_SCRIPT}{restic}\n{steps}"))
            .await
            .map(drop)
    });
}

#[test]
fn a_link_on_the_share_of_a_target_is_not_followed() {
    with(NamespaceCluster::build(1), async |cluster| {
        let steps = "mkdir share mounted private; ln -s $LAB/private share/vms; bindfs share mounted
             refuses 'symbolic link on a shared file system' plasmavmc backup target add linked $LAB/mounted/vms
             [[ -z $(ls private) ]]; plasmavmc backup target add plain $LAB/mounted/plain; umount -l mounted";
        run_script(cluster, 0, steps).await.map(drop)
    });
}

#[test]
fn a_device_on_the_share_of_a_target_is_not_opened() {
    with(NamespaceCluster::build(1), async |cluster| {
        // Only root of the machine can make one.
        let steps = "mkdir share mounted; mknod -m 666 share/null c 1 3 || exit 0
             bindfs -o dev,entry_timeout=0,attr_timeout=0 share mounted
             plasmavmc backup target add nas $LAB/mounted/vms; plasmavmc backup target check nas
             mv share/null share/vms/config; cat mounted/vms/config || cat mounted/vms/config
             refuses 'Permission denied' plasmavmc backup target check nas; umount -l mounted";
        run_script(cluster, 0, steps).await.map(drop)
    });
}

fn on_two_sites(case: site::Case) {
    site::run(&site::Options {
        case,
        rounds: 1,
        seed: 1,
    })
    .unwrap();
}

#[test]
fn a_vm_is_taken_over_paused_at_its_old_site_and_handed_back() {
    on_two_sites(site::Case::Commands);
}

#[test]
fn what_is_wrong_with_a_repository_is_a_problem_until_it_is_mended() {
    with(NamespaceCluster::build(1), async |cluster| {
        let steps = r#"plasmavmc backup target add nas $LAB/nas >key; head -c 1M /dev/urandom >web.raw
            plasmavmc import file web.raw --memory 64M --vcpus 1 --no-start; plasmavmc backup create web
            id=$(ls nas/snapshots); junk=keys/$(printf %064d 7); echo junk >nas/$junk; mv nas/snapshots/$id .
            refuses "backup $id is missing" plasmavmc backup target check nas
            says "backup $id is missing; $junk cannot be decoded" plasmavmc cluster status
            refuses "backup $id is missing" env RESTIC_PASSWORD=$(<key) ${SERVER%/*}/plasmavmc-backup expire nas
            mv $id nas/snapshots; rm nas/$junk; plasmavmc backup target check nas
            [[ $(plasmavmc cluster status) != *@(missing|decoded)* ]]

            # Without the key, a server exchanges the first two chunks of the disk.
            pack=$(find nas/data -type f -size +1000k)
            python3 -c "$SWAP" $pack $(RESTIC_PASSWORD=$(<key) restic -r nas --no-cache --no-lock cat index $(basename $(find nas/index -type f -size +122c)))
            refuses 'tampered with' plasmavmc backup restore web --as copy; soon says 'tampered with' plasmavmc cluster status

            mv nas/config config; mkfifo nas/config; RESTIC_PASSWORD=$(<key) ${SERVER%/*}/plasmavmc-backup expire nas &
            soon grep -q '^Seccomp:.2' /proc/$!/status; grep -q 'Max data size  *[0-9]' /proc/$!/limits; kill $!"#;
        let swap = r#"SWAP='import json, sys
blobs = [it for pack in json.loads("".join(sys.argv[2:]))["packs"] for it in pack["blobs"] if it["length"] > 250000]
one, other = (slice(it["offset"], it["offset"] + it["length"]) for it in blobs[:2])
data = bytearray(open(sys.argv[1], "rb").read()); data[one], data[other] = data[other], data[one]
open(sys.argv[1], "wb").write(data)'"#;
        run_script(cluster, 0, &format!("{swap}\n{steps}")).await.map(drop)
    });
}

#[test]
fn commands_that_set_something_change_only_what_they_name() {
    with(NamespaceCluster::build(1), async |cluster| {
        let steps = r#"plasmavmc backup target add nas $LAB/nas
            says 'matches no VM' plasmavmc backup plan set nightly --at 03:30 --keep-daily 14 --label env=prod
            plan() { plasmavmc backup plan set nightly "$@" -o json | tr -d ' \n"'; }
            says 'env:prod.*at_s:12600.*keep_daily:14,keep_weekly:5' plan --keep-weekly 5
            [[ $(plan --all-vms --keep-daily 13) != *prod* ]]
            mv nas away; refuses 'cannot be counted' plasmavmc backup plan set nightly --keep-daily 1
            says 'cannot be counted' plasmavmc backup plan set nightly --keep-daily 1 --yes; mv away nas

            watch() { plasmavmc backup target watch nas "$@" -o json | tr -d ' \n"'; }
            watch --no-rehearsals; watch --max-age 1h; says 'max_age_s:3600(}|,rehearse_every_s:0)' watch
            [[ $(watch --off) != *max_age_s* ]]

            user() { plasmavmc user set bob "$@" -o json | tr -d ' \n"'; }
            plasmavmc user add bob --role operator --only owner=bob --max-vms 3 --ports 80
            says 'value:bob,max_vms:3,.*ports:80' user --role viewer
            [[ $(user --max-vms none) != *max_vms:3* && $(user --no-limits) != *owner* ]]

            plasmavmc alert mail smtp://127.0.0.1:1 --from vms@example.org --to me@example.org
            says 'to you@example.org, via smtp://127' plasmavmc alert mail --to you@example.org
            says 'mail +off' plasmavmc alert mail off"#;
        run_script(cluster, 0, steps).await.map(drop)
    });
}

mod slow {
    use super::*;

    #[test]
    fn a_cluster_that_has_forgotten_its_ownership_does_not_run_a_vm_that_was_taken_over() {
        on_two_sites(site::Case::Forgotten);
    }

    #[test]
    fn vms_come_home_in_any_order_as_the_far_site_has_left_them() {
        on_two_sites(site::Case::WayHome);
    }

    #[test]
    fn a_host_without_a_quorum_pauses_a_vm_that_was_taken_over() {
        on_two_sites(site::Case::Survivor);
    }

    #[test]
    fn a_backup_reads_what_has_changed_and_brings_back_everything() {
        typed(
            false,
            r#"
        refuses 'no backup target is configured' plasmavmc backup create web
        plasmavmc backup target add nas $LAB/nas >key
        says 'confirm the key' plasmavmc cluster status
        refuses 'wrong key' plasmavmc backup target confirm nas <<<wrong
        plasmavmc backup target confirm nas <key; [[ $(plasmavmc cluster status) != *confirm* ]]

        put web one; put web stays 20; put web goes 40
        says '12.0 MiB read' plasmavmc backup create web
        first=$(ls nas/snapshots)
        # What has changed is known after a crash of QEMU, too. A block may become empty.
        guest web 'blkdiscard -o 41943040 -l 4194304 /dev/vda'; put web two
        plasmavmc vm stop web --force; plasmavmc vm start web --wait=agent
        says ' 8.0 MiB read' plasmavmc backup create web
        says ' 0.0 MiB read' plasmavmc backup create web
        soon layers data 1
        restic --no-cache check --read-data
        unpack latest data data.raw; [[ $(sha256sum <data.raw) == $(guest web 'sha256sum </dev/vda') ]]

        plasmavmc backup restore web --backup ${first:0:8} --as old --start
        has old one; has old stays 20; has old goes 40; plasmavmc vm delete old --force
        opened=$(plasmavmc backup open web --backup ${first:0:8}); has $opened one; plasmavmc vm stop $opened --force
        [[ $(plasmavmc backup open web --backup ${first:0:8}) == $opened && $(plasmavmc backup status) != *$opened* ]]
        plasmavmc vm update $opened --deletion-protection; plasmavmc vm update $opened --no-deletion-protection
        says $opened plasmavmc backup status; plasmavmc vm delete $opened --force
        put web three 50; plasmavmc vm snapshot create web lost; plasmavmc backup restore web
        has web '' 50; has web '' 40; has web two; has web stays 20; [[ $(plasmavmc vm snapshot list web) != *lost* ]]
        refuses 'add --discard-undo' plasmavmc backup restore web --yes
        plasmavmc vm snapshot revert web undo; has web three 50; says lost plasmavmc vm snapshot list web
        plasmavmc vm snapshot delete web undo; soon bash -c "! ls -A $POOL | grep -q replaced"
        plasmavmc vm update web --set name=old; refuses 'now named old' plasmavmc backup restore web --yes
        plasmavmc vm update old --set name=web
        id=$(plasmavmc vm get web | grep '^id'); plasmavmc vm delete web --force
        plasmavmc backup restore web --start; has web two; [[ $(plasmavmc vm get web | grep '^id') == "$id" ]]

        # A damaged repository stops nothing, and leaves nothing.
        boot=$(guest web 'micro boot-id'); mv nas/data nas/gone; mkdir nas/data
        refuses 'is missing' plasmavmc backup restore web
        refuses 'damaged|target error' plasmavmc backup target check nas; says 'is missing' plasmavmc cluster status
        rmdir nas/data; mv nas/gone nas/data; plasmavmc backup target check nas --read-data
        mv nas away; refuses 'no repository' plasmavmc backup create web; says 'no repository' plasmavmc backup status
        mv away nas; plasmavmc backup create web; status=$(plasmavmc cluster status); echo "$status"; ls $POOL
        [[ $status != *@(failed|no repository|is missing)* ]]
        [[ $(guest web 'micro boot-id') == $boot && $(ls $POOL) != *next* ]]

        mkdir small; mount -t tmpfs -o size=2M small small; plasmavmc backup target add small $LAB/small >/dev/null
        guest web 'dd if=/dev/urandom of=/dev/vda bs=1M seek=30 count=4 conv=fsync 2>/dev/null'
        refuses 'No space left' plasmavmc backup create web --target small; [[ -z $(ls small/snapshots) ]]
        mount -o remount,size=32M small; plasmavmc backup create web --target small
        plasmavmc backup target check small --read-data; umount small

        refuses 'specify its key' plasmavmc backup target add again $LAB/nas
        refuses 'wrong key' plasmavmc backup target add again $LAB/nas --key-file - <<<wrong
        refuses 'no repository' plasmavmc backup target add again $LAB/typo --key-file key; [[ ! -e typo ]]"#,
        );
    }

    #[test]
    fn a_plan_makes_a_backup_and_boots_it_and_tpm_and_uefi_variables_come_back() {
        typed(
            true,
            r#"
        plasmavmc backup target add nas $LAB/nas >key; plasmavmc vm start web --wait=agent
        refuses 'VM none, which does not exist' plasmavmc backup plan set nightly --vm none
        plasmavmc backup plan set nightly --keep-last 1 --keep-daily 0 --keep-weekly 0 --keep-monthly 0
        soon says '1 restore-tested' plasmavmc cluster status
        soon bash -c '[[ $(plasmavmc vm list; ls '$POOL') != *backup-test* && $(ls '$POOL' | wc -l) == 3 ]]'
        says 'tpm-tpm2' restic --no-cache ls latest
        refuses 'in use by backup plan nightly' plasmavmc backup target remove nas

        # The plan makes up for the last backup, and keeps only that one of its own.
        planned=$(ls nas/snapshots); plasmavmc backup create web; plasmavmc backup create web
        plasmavmc backup delete $(ls -t nas/snapshots | head -1)
        soon test ! -e nas/snapshots/$planned; [[ $(ls nas/snapshots | wc -l) == 2 ]]

        # A shorter retention costs as many backups as the command has said.
        again() { plasmavmc backup create web; plasmavmc backup delete $(ls -t nas/snapshots | head -1); }
        has_backups() { [[ $(ls nas/snapshots | wc -l) == $1 && $(plasmavmc op list) != *backup* ]]; }
        plasmavmc backup plan set nightly --keep-last 3 --no-test; soon has_backups 2; again; soon has_backups 3
        refuses 'deletes 2 of its backups' plasmavmc backup plan set nightly --keep-last 1
        plasmavmc backup plan set nightly --keep-last 1 --yes; again; soon has_backups 2

        plasmavmc backup plan delete nightly; plasmavmc vm stop web --force; rm $POOL/tpm.*/tpm*
        plasmavmc backup restore web; ls $POOL/tpm.*/tpm2*

        plasmavmc vm create modern --vcpus 1 --memory 128M --uefi --disk pool=default,size=8M; plasmavmc vm stop modern --force
        cp $POOL/uefi-vars.* vars; plasmavmc backup create modern; truncate -s 0 $POOL/uefi-vars.*
        plasmavmc backup restore modern; cmp vars $POOL/uefi-vars.*

        # Kept disks outlive a VM that comes back from its backup, or by an import.
        id=$(plasmavmc vm get modern | sed -n 's/^id *//p')
        plasmavmc vm export modern out; plasmavmc vm delete modern --keep-disks
        plasmavmc backup restore modern; plasmavmc vm delete modern
        plasmavmc import file out/libvirt.xml --no-start; plasmavmc vm delete modern
        soon bash -c "! ls $POOL/modern-disk0.* | grep -v $id"; ls $POOL/modern-disk0.$id"#,
        );
    }

    #[test]
    fn a_directory_that_only_one_host_has_is_refused_and_leaves_no_repository() {
        with(NamespaceCluster::build(3), async |cluster| {
            let steps = format!(
                "mkdir local; mount -t tmpfs local local
                 refuses 'cannot be opened on .*{}.*no repository found' plasmavmc backup target add usb $LAB/local/vms
                 [[ -z $(find local -type f) ]]; says 'no backup targets' plasmavmc backup target list
                 plasmavmc backup target add usb $LAB/local/vms --force; plasmavmc backup target add nas $LAB/nas",
                cluster.host_name(2)
            );
            run_script(cluster, 0, &steps).await.map(drop)
        });
    }

    #[test]
    fn one_command_restores_the_vm_of_a_dead_host_that_had_the_only_file_of_its_image() {
        with(NamespaceCluster::build(3), async |cluster| {
            let prepare = format!(
                "plasmavmc backup target add nas $LAB/nas; echo base >base.raw; truncate -s 8M base.raw; plasmavmc image import base.raw
                 plasmavmc vm create web --host {} --memory 64M --vcpus 1 --agent none --replicas 1 --disk image=base,size=8M
                 plasmavmc backup create web; refuses 'is online' plasmavmc backup restore web --host-is-dead
                 plasmavmc vm update web --set name=shop --label team=blue
                 plasmavmc vm create rival --memory 64M --vcpus 1 --agent none --host h1 --apart-from shop
                 plasmavmc vm create front --memory 64M --vcpus 1 --agent none --depends-on shop --stopped",
                cluster.host_name(2)
            );
            run_script(cluster, 2, &prepare).await?;
            cluster.lab()[2].power_cut()?;
            let restore = "soon refuses host-is-dead plasmavmc --timeout 5s backup restore shop
                 refuses 'add --drop-affinity' plasmavmc backup restore shop --as copy
                 says 'placement rules are dropped' plasmavmc backup restore shop --as copy --drop-affinity
                 refuses 'add --drop-affinity' plasmavmc backup restore shop --host-is-dead
                 refuses 'rule with VM rival' plasmavmc backup restore shop --host-is-dead --drop-affinity --host h1
                 plasmavmc backup restore shop --host-is-dead --drop-affinity; plasmavmc vm export shop out; says base head -c4 out/*.raw
                 says team=blue plasmavmc vm get shop; says 'remains stopped' plasmavmc backup restore shop
                 plasmavmc vm start shop; plasmavmc vm update front --memory 96M";
            run_script(cluster, 0, restore).await.map(drop)
        });
    }

    #[test]
    fn neither_restic_nor_forged_backups_destroy_a_backup_and_small_changes_take_little_room() {
        typed(
            false,
            r#"
        plasmavmc backup target add nas $LAB/nas >key
        soon guest web 'test -b /dev/vda && dd if=/dev/urandom of=/dev/vda bs=1M count=32 conv=fsync 2>/dev/null'
        job=$(plasmavmc backup create web --no-wait); until [[ $(ls nas/locks 2>/dev/null) ]]; do :; done
        worker=$(pgrep -P $(pgrep -of "^$SERVER .*${POOL%/pools/*} ") -f plasmavmc-backup); kill -STOP $worker
        refuses 'already locked' restic --no-cache prune; kill -CONT $worker; plasmavmc op wait $job; [[ -z $(ls nas/locks) ]]

        restic --no-cache check --read-data >/dev/null & restic=$!
        until [[ $(ls nas/locks | grep -v tmp) ]]; do :; done; kill -STOP $restic
        refuses 'locked by restic' plasmavmc backup create web; kill -CONT $restic; wait $restic

        guest web 'for at in 1 5 9 13 17 21 25 29; do dd if=/dev/urandom of=/dev/vda bs=4k seek=$((at * 256)) count=1 conv=fsync; done 2>/dev/null'
        says ' 2\.[0-9] MiB added' plasmavmc backup create web

        plasmavmc backup plan set nightly --no-test; soon says nightly plasmavmc backup list web; plasmavmc backup plan delete nightly

        # The index names a file that is gone.
        pack=$(find nas/data -type f -size +8M | head -1); mv $pack pack
        soon refuses "${pack##*/}" plasmavmc backup create web; mv pack $pack

        forge() { restic -q --no-cache backup --host web --tag vm=$(plasmavmc vm get web | awk '/^id/ {print $2}'),plan=nightly --time "$(date -d "$1" '+%F %T')" key; }
        expire="env RESTIC_PASSWORD=$(<key) ${SERVER%/*}/plasmavmc-backup expire nas --keep-last 1"
        forge '+1 minute'; says 'deleted: 0' $expire
        forge '+2 months'; refuses 'was received at' $expire --keep-within 0; [[ $(ls nas/snapshots | wc -l) == 5 ]]"#,
        );
    }

    #[test]
    fn backups_go_to_an_append_only_server_and_over_sftp_and_a_target_that_hangs_holds_up_no_guest() {
        typed(
            false,
            r#"
        export HOME=$LAB; mkdir nas far; put web one
        rclone serve restic --append-only --addr 127.0.0.1:8000 --user vms --pass secret nas & rest=$!
        soon bash -c '</dev/tcp/127.0.0.1/8000'
        refuses 401 plasmavmc backup target add vault rest:http://vms:wrong@127.0.0.1:8000/
        plasmavmc backup target add vault rest:http://vms:secret@127.0.0.1:8000/ --append-only >key
        says 'can still add files' plasmavmc backup target update vault --append-only
        [[ $(plasmavmc backup target list) != *secret* ]]
        plasmavmc backup create web; restic --no-cache check --read-data
        refuses append-only plasmavmc backup delete $(ls nas/snapshots)

        kill -STOP $rest; job=$(plasmavmc backup create web --no-wait); soon says 'opening backup target' plasmavmc op get $job
        put web two; plasmavmc vm snapshot create web meanwhile
        kill -KILL $rest; refuses 'target error' plasmavmc op wait $job; [[ $(ls nas/snapshots | wc -l) == 1 ]]
        # Retention has a key of its own. Backups that were made by hand stay.
        echo second >second; restic --no-cache key add --new-password-file second
        says 'deleted: 0' env RESTIC_PASSWORD=second ${SERVER%/*}/plasmavmc-backup expire $LAB/nas --keep-last 1

        for key in client server other; do ssh-keygen -q -t ed25519 -N '' -f $key; done
        for key in server other; do echo "[127.0.0.1]:2022 $(<$key.pub)" >$key.known; done
        rclone serve sftp --addr 127.0.0.1:2022 --key server --authorized-keys client.pub far &
        soon bash -c '</dev/tcp/127.0.0.1/2022'
        far="plasmavmc backup target add far sftp://me@127.0.0.1:2022/vms --ssh-key client --known-hosts"
        refuses mismatch $far other.known; $far server.known
        refuses 'multiple backup targets' plasmavmc backup create web
        plasmavmc backup create web --target far; plasmavmc backup restore web --target far --as copy --start; has copy two"#,
        );
    }
}
