//! Operations where they meet users, replicas, dead hosts and each other.

use anyhow::{Context, ensure};
use plasmavmc_tests::lab::cluster::until;

use super::{boot_guest, run, with_hosts};
use crate::cluster::SOON;

#[test]
fn errors_and_lists_lead_to_the_operation() {
    with_hosts(1, async |cluster| {
        let steps = r#"
            rm publisher/tiny.qcow2
            refuses 'image pull tiny --url' create gone --disk pool=default,image=tiny
            says 'create +gone +failed' plasmavmc op list --all --vm gone
            refuses VM_NOT_FOUND plasmavmc op list --all --vm never

            id=$(create new --disk pool=default,image=slow --no-wait 2>&1 | sed -n 's/.*op wait //p')
            refuses "op cancel $id" create new
            refuses "op cancel $id" plasmavmc vm delete new --force
            soon says pull plasmavmc op list
            plasmavmc op cancel $id; soon says 'left to its own operation' plasmavmc op get $id

            # The source has no disk to copy, but each clone reads its settings.
            create source --stopped; id=$(plasmavmc vm clone source many --count 100 --stopped --no-wait)
            refuses "op wait $id" plasmavmc vm delete source
            delete source; soon says '^state +(cancelled|done)' plasmavmc op get $id

            create a; create b; plasmavmc vm pause b
            refuses 'stop a: not started' plasmavmc vm stop a b

            # The first VM ignores its power button, which holds up the others.
            create c; plasmavmc vm stop a --force; id=$(plasmavmc vm stop a b c --no-wait)
            plasmavmc vm start a; delete b; plasmavmc vm stop c --force
            soon says 'stop a: in progress' plasmavmc op get $id; says 'stop b: skipped' plasmavmc op get $id"#;
        run(&cluster, 0, steps).await.map(drop)
    });
}

#[test]
fn a_dead_host_shows_in_a_clone_and_in_a_prediction() {
    with_hosts(3, async |cluster| {
        let steps = "create off --host h3 --disk pool=default,size=8M; plasmavmc vm stop off --force
            plasmavmc vm clone off kept --stopped
            create web --prefer-host h2; soon says 'restarts within' plasmavmc whatif --lose h2";
        run(&cluster, 0, steps).await?;
        cluster.lab()[2].power_cut()?;
        let steps = "soon says 'until quorum' plasmavmc whatif --lose h2
            for format in '' -q -ojson; do says 'Quorum would be lost' plasmavmc whatif --lose h1 $format; done
            refuses 'host h3 of VM off is offline' plasmavmc vm clone off twin
            delete web; soon refuses kept plasmavmc cluster remove h3";
        run(&cluster, 0, steps).await.map(drop)
    });
}

#[test]
fn a_server_that_answers_but_has_not_rejoined_does_not_count_for_the_quorum() {
    with_hosts(3, async |cluster| {
        let cut = "nft 'add table inet cut; add chain inet cut out { type filter hook output priority 0; }
            add rule inet cut out ip daddr != 10.77.0.12 tcp dport 50052 drop'";
        run(&cluster, 2, cut).await?;
        cluster.server(2).context("a server")?.kill();
        cluster.start_server(2, &[])?;
        let client = cluster.client(2)?;
        ensure!(!until("h3 to answer", SOON, async || client.has_joined().await).await?);
        let steps = "soon plasmavmc whatif --lose h2; says 'Quorum would be lost' plasmavmc whatif --lose h2";
        run(&cluster, 0, steps).await?;
        let steps = "nft delete table inet cut; is_safe() { local said; said=$(plasmavmc whatif --lose h2 2>&1) && [[ $said != *Quorum* ]]; }
            soon is_safe";
        run(&cluster, 2, steps).await.map(drop)
    });
}

#[test]
fn status_without_a_quorum_shows_the_surviving_members() {
    with_hosts(4, async |cluster| {
        run(&cluster, 0, "soon says 'h4 +learner' plasmavmc cluster status").await?;
        cluster.lab()[1].power_cut()?;
        cluster.lab()[2].power_cut()?;
        let steps = r#"status() { plasmavmc cluster status || true; }
            for dead in h2 h3; do soon says "$dead +(voter|leader) +no" status; done
            says "h4 +learner +yes" status"#;
        run(&cluster, 0, steps).await.map(drop)
    });
}

#[test]
fn a_replica_stays_connected_after_a_cold_migration() {
    with_hosts(3, async |cluster| {
        boot_guest(&cluster, "guest").await?;
        let steps = "plasmavmc vm update guest --replicas 2; soon says 'in sync on' plasmavmc vm get guest
            create db --stopped; plasmavmc vm update guest --depends-on db:running
            refuses 'depends on VM db' plasmavmc vm migrate guest --cold; plasmavmc vm start db

            plasmavmc vm migrate guest --cold; soon guest guest true
            guest guest 'micro poweroff' || true; soon is stopped guest
            says 'in sync on' plasmavmc vm get guest";
        run(&cluster, 0, steps).await.map(drop)
    });
}

#[test]
fn operations_of_different_users_do_not_undermine_each_other() {
    with_hosts(1, async |cluster| {
        let stallable = r#"mkdir bin; printf '#!/bin/sh\n[ ! -e %s/stall ] || exec sleep 60\nexec %s "$@"\n' $LAB $(which qemu-img) |
            install -m 755 /dev/stdin bin/qemu-img; echo -n $LAB/bin:$PATH"#;
        cluster
            .restart_server(0, &[("PATH", &run(&cluster, 0, stallable).await?)])
            .await?;
        let steps = r#"
            as() { HOME=$LAB/$1 XDG_CONFIG_HOME=$LAB/$1 env -u PLASMAVMC_SERVER plasmavmc "${@:2}"; }
            add() { mkdir $1; as $1 login $(plasmavmc user add "$@" 2>&1 | grep -om1 "$1\.[^ ']*"); }
            add adam --role admin; add bob --role operator --only owner=bob
            create off --label owner=bob --disk pool=default,size=8M; plasmavmc vm stop off --force
            plasmavmc backup target add nas $LAB/nas; plasmavmc backup create off

            pull=$(as bob image pull slow --no-wait)
            id=$(create new --disk pool=default,image=slow --no-wait 2>&1 | sed -n 's/.*op wait //p')
            soon says downloading plasmavmc op get $id
            refuses 'new is still being created' plasmavmc backup restore off --as new
            echo '{environment: shop, images: {slow: {}}, vms: {shop: {vcpus: 1, memory_mb: 64}}}' >shop.yaml
            as adam apply --yes -f shop.yaml &
            soon says 'apply.*running' plasmavmc op list; plasmavmc user remove adam
            soon says 'apply.*USER_CHANGED' plasmavmc op list --all
            as bob op cancel $pull; soon says 'shared pull was cancelled' plasmavmc op get $id
            refuses '' says '^state +(cancelled|failed)' plasmavmc op get $id

            create other --disk pool=default,size=8M; plasmavmc vm stop other --force
            touch stall
            backup=$(plasmavmc backup create other --no-wait); refuses "op wait $backup" plasmavmc vm delete other
            delete other; soon says '^state +cancelled' plasmavmc op get $backup
            one=$(as bob vm clone off one --no-wait); soon says copy-op plasmavmc op list
            refuses 'another clone' as bob vm clone off two
            refuses 'is being copied' plasmavmc vm delete off
            refuses 'is being cloned' plasmavmc vm update off --set name=renamed
            two=$(plasmavmc vm clone off two --no-wait)
            delete off; for id in $one $two; do soon says '^state +cancelled' plasmavmc op get $id; done"#;
        run(&cluster, 0, steps).await.map(drop)
    });
}
