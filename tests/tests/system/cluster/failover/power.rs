//! Reboots and shutdowns of hosts and of the cluster. `cargo xtask prove machines` repeats them with systemd.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use futures::future::{select_all, try_join_all};
use plasmavmc_proto::api::vm::State;
use plasmavmc_tests::failover::{create_leased_on, ha_vm_request};
use plasmavmc_tests::lab::cluster::NamespaceCluster;
use plasmavmc_tests::replicas::{Journal, journal_guest, primary_and_replica, until_protected};
use plasmavmc_tests::snapshots::run_script;

use crate::cluster::snapshots::with;
use crate::cluster::{BOOT, SOON};

fn three_hosts() -> Result<NamespaceCluster> {
    NamespaceCluster::build_rebootable(3)?.with_power_command()
}

#[test]
fn a_cluster_shuts_down_in_reverse_order_and_its_vms_start_again() {
    with(three_hosts(), async |cluster| {
        // They ignore the power button, so db is asked when the time of web is over.
        let vms = r#"create() { plasmavmc vm create --vcpus 1 --memory 16M --agent none "$@"; }
            create db --host h1; create web --host h2 --depends-on db; create off --stopped"#;
        run_script(cluster, 0, vms).await?;
        let order = async {
            let client = cluster.client(0)?;
            client.until_vm_state("web", State::Stopping, SOON).await?;
            let begun = Instant::now();
            client.until_vm_state("db", State::Stopping, SOON).await?;
            ensure!(begun.elapsed() > Duration::from_secs(1), "db did not wait for web");
            try_join_all((0..3).map(|host| cluster.obey_power_command(host, "poweroff"))).await
        };
        tokio::try_join!(
            run_script(cluster, 2, "plasmavmc cluster shutdown --guest-timeout 6s --no-wait"),
            order
        )?;
        (0..3).try_for_each(|host| cluster.boot_host(host))?;
        let client = cluster.client(0)?;
        client.until_vm_state("web", State::Running, BOOT).await?;
        ensure!(client.get_vm("off").await?.state() == State::Stopped);
        let script = "id=$(plasmavmc op list --all | awk '/shutdown .* done/ { print $1 }')
            says 'did not shut down: (db, web|web, db)$' plasmavmc op get $id";
        run_script(cluster, 0, script).await.map(drop)
    });
}

#[test]
fn a_server_without_a_power_command_refuses_before_it_touches_a_vm() {
    with(NamespaceCluster::build(1), async |cluster| {
        let script = "refuses power_command plasmavmc cluster shutdown; refuses power_command plasmavmc host reboot h1
            says active plasmavmc host list";
        run_script(cluster, 0, script).await.map(drop)
    });
}

mod slow {
    use super::*;

    #[test]
    fn all_hosts_reboot_in_turn_and_the_vm_returns_without_a_restart() {
        with(three_hosts(), async |cluster| {
            let id = cluster.client(0)?.create_running(journal_guest("db")?).await?.id;
            let before = until_protected(&cluster.client(0)?, &id).await?;
            run_script(
                cluster,
                0,
                "soon guest db 'touch /same-boot'; plasmavmc cluster reboot --no-wait",
            )
            .await?;
            let reboot = async |host| {
                cluster.obey_power_command(host, "reboot").await?;
                cluster.boot_host(host)
            };
            try_join_all((0..3).map(reboot)).await?;
            run_script(
                cluster,
                0,
                "soon says 'reboot .* done' plasmavmc op list --all; guest db 'ls /same-boot'",
            )
            .await?;
            ensure!(until_protected(&cluster.client(0)?, &id).await?.host == before.host);
            Ok(())
        });
    }

    #[test]
    fn guests_keep_running_when_a_shutdown_ends_the_quorum() {
        with(three_hosts(), async |cluster| {
            let id = cluster.client(0)?.create_running(journal_guest("db")?).await?.id;
            let journal = Journal::follow(cluster, &id);
            let (last, replica) = primary_and_replica(cluster, &until_protected(&cluster.client(0)?, &id).await?)?;
            let (third, client) = (3 - last - replica, cluster.client(last)?);
            create_leased_on(cluster, last, ha_vm_request("diskless")).await?;
            for (host, script) in [
                (third, "plasmavmc host poweroff $H"),
                (
                    replica,
                    "refuses quorum plasmavmc host poweroff $H; plasmavmc host poweroff $H --force",
                ),
            ] {
                run_script(cluster, last, &format!("H={}; {script}", cluster.host_name(host))).await?;
                ensure!(client.get_vm("diskless").await?.leased == (host == third));
                cluster.obey_power_command(host, "poweroff").await?;
            }
            // Much longer than a lease.
            let begun = Instant::now();
            while begun.elapsed() < Duration::from_secs(10) {
                journal.until_more_writes().await?;
            }
            cluster.boot_host(replica)?;
            until_protected(&client, &id).await?;
            client.until_vm("diskless", "HA", SOON, |vm| vm.leased).await.map(drop)
        });
    }

    #[test]
    fn a_reboot_meets_paused_pinned_and_failed_vms_and_a_late_cancel() {
        with(three_hosts(), async |cluster| {
            let script = r#"create() { plasmavmc vm create --vcpus 1 --memory 16M --agent none --prefer-host h2 "$@"; }
                create pinned; create free; create broken --host h2; plasmavmc vm update broken --cpu Nonsense
                plasmavmc vm pause free; refuses 'free is paused' plasmavmc host reboot h2; plasmavmc vm resume free
                plasmavmc host reboot h2 --guest-timeout 1s --no-wait"#;
            run_script(cluster, 0, script).await?;
            cluster.obey_power_command(1, "reboot").await?;
            let script = "plasmavmc vm update pinned --host h1 --host h3 --prefer-host h1";
            run_script(cluster, 0, script).await?;
            cluster.boot_host(1)?;
            let script = r#"id=$(plasmavmc op list --all | awk '/reboot/ { print $1 }')
                soon says 'did not shut down: broken.*broken has not started' plasmavmc op get $id
                says 'pinned has not returned' plasmavmc op get $id
                says 'free .* h2' plasmavmc vm list
                soon says 'state  *failed' plasmavmc op get $id
                id=$(plasmavmc host reboot h3 --no-wait -q); soon says 'is shutting down' plasmavmc op get $id
                plasmavmc op cancel $id; soon says 'state  *cancelled' plasmavmc op get $id
                says 'h3 .*shutting' plasmavmc host list; refuses quorum plasmavmc host reboot h2"#;
            run_script(cluster, 0, script).await.map(drop)
        });
    }

    #[test]
    fn a_vm_starts_from_its_replica_if_its_host_misses_the_cold_start() {
        with(three_hosts(), async |cluster| {
            let id = cluster.client(0)?.create_running(journal_guest("db")?).await?.id;
            let (primary, replica) = primary_and_replica(cluster, &until_protected(&cluster.client(0)?, &id).await?)?;
            let third = 3 - primary - replica;
            run_script(
                cluster,
                primary,
                &format!(
                    "soon guest db true; plasmavmc host poweroff {}",
                    cluster.host_name(third)
                ),
            )
            .await?;
            cluster.obey_power_command(third, "poweroff").await?;
            run_script(cluster, primary, "plasmavmc cluster shutdown --no-wait").await?;
            try_join_all([primary, replica].map(|host| cluster.obey_power_command(host, "poweroff"))).await?;
            [replica, third]
                .into_iter()
                .try_for_each(|host| cluster.boot_host(host))?;
            let client = cluster.client(replica)?;
            client
                .until_vm_state("db", State::Running, Duration::from_secs(240))
                .await?;
            run_script(
                cluster,
                replica,
                &format!("says '{} *online' plasmavmc host list", cluster.host_name(third)),
            )
            .await?;
            cluster.boot_host(primary)?;
            until_protected(&client, &id).await.map(drop)
        });
    }

    #[test]
    fn a_vm_stays_on_a_host_that_boots_last_unless_its_disks_are_missing() {
        with(three_hosts(), async |cluster| {
            let id = cluster.client(0)?.create_running(journal_guest("db")?).await?.id;
            let (primary, replica) = primary_and_replica(cluster, &until_protected(&cluster.client(0)?, &id).await?)?;
            for has_disks in [true, false] {
                let epoch = format!("plasmavmc host get {} | grep ^epoch", cluster.host_name(replica));
                run_script(
                    cluster,
                    0,
                    &format!("soon guest db true; {epoch} >epoch; plasmavmc cluster shutdown --no-wait"),
                )
                .await?;
                try_join_all((0..3).map(|host| cluster.obey_power_command(host, "poweroff"))).await?;
                (0..3)
                    .filter(|host| *host != primary)
                    .try_for_each(|host| cluster.boot_host(host))?;
                let script = format!("is_back() {{ {epoch} | grep -vxFf epoch; }}; soon is_back");
                run_script(cluster, replica, &script).await?;
                if !has_disks {
                    std::fs::remove_dir_all(cluster.server_dir(primary).join("pools/default"))?;
                }
                cluster.boot_host(primary)?;
                let client = cluster.client(replica)?;
                client.until_vm_state("db", State::Running, BOOT).await?;
                let expected = if has_disks { primary } else { replica };
                run_script(
                    cluster,
                    replica,
                    &format!("says '^host +{}' plasmavmc vm get db", cluster.host_name(expected)),
                )
                .await?;
                if has_disks {
                    until_protected(&client, &id).await?;
                }
            }
            Ok(())
        });
    }

    #[test]
    fn a_cancelled_shutdown_returns_the_hosts_to_service() {
        with(three_hosts(), async |cluster| {
            let script = "plasmavmc vm create deaf --vcpus 1 --memory 16M --agent none
                id=$(plasmavmc cluster shutdown --no-wait -q); soon says stopping plasmavmc vm list
                [[ $(plasmavmc cluster shutdown --no-wait -q) == $id ]]
                refuses 'in progress' plasmavmc cluster reboot; plasmavmc op cancel $id
                soon says cancelled plasmavmc op get $id; [[ $(plasmavmc host list) != *shutting* ]]";
            run_script(cluster, 0, script).await.map(drop)
        });
    }

    #[test]
    fn a_cluster_reboot_stops_at_a_vm_that_is_paused_meanwhile() {
        with(three_hosts(), async |cluster| {
            let script = r#"for host in h1 h2 h3; do plasmavmc vm create on-$host --vcpus 1 --memory 16M --agent none --host $host; done
                plasmavmc cluster reboot --guest-timeout 1s --no-wait"#;
            run_script(cluster, 0, script).await?;
            let requests = (0..3).map(|host| Box::pin(cluster.obey_power_command(host, "reboot")));
            let (obeyed, first, _) = select_all(requests).await;
            obeyed?;
            let others = [(first + 1) % 3, (first + 2) % 3];
            for host in others {
                run_script(
                    cluster,
                    host,
                    &format!("soon plasmavmc vm pause on-{}", cluster.host_name(host)),
                )
                .await?;
            }
            cluster.boot_host(first)?;
            let script = "soon says 'timed out.*is paused' plasmavmc op get $(plasmavmc op list --all | awk '/reboot/ { print $1 }')";
            run_script(cluster, others[0], script).await.map(drop)
        });
    }

    #[test]
    fn a_shutdown_whose_user_is_removed_leaves_the_hosts_on() {
        with(three_hosts(), async |cluster| {
            let script = r#"plasmavmc vm create deaf --vcpus 1 --memory 16M --agent none
                as_ups() { HOME=$LAB XDG_CONFIG_HOME=$LAB/ups env -u PLASMAVMC_SERVER plasmavmc "$@"; }
                as_ups login $(plasmavmc user add ups --role admin 2>&1 | grep -om1 "ups\.[^ ']*")
                id=$(as_ups cluster shutdown --no-wait -q); soon says stopping plasmavmc vm list
                plasmavmc user remove ups; soon says 'state +failed' plasmavmc op get $id
                [[ $(plasmavmc host list) != *shutting* ]]"#;
            run_script(cluster, 0, script).await.map(drop)
        });
    }

    #[test]
    fn degraded_and_waiting_vms_do_not_hold_up_the_others() {
        with(three_hosts(), async |cluster| {
            let script = r#"create() { plasmavmc vm create --vcpus 1 --memory 16M --agent none "$@"; }
                create free --prefer-host h2; create base --host h2; create waiting --host h2 --depends-on base
                plasmavmc vm update base --cpu Nonsense
                create degraded --host h1 --host h3 --prefer-host h1 --replicas 2 --disk pool=default,size=8M
                soon says 'replicas +protected' plasmavmc vm get degraded
                says 'op get' plasmavmc host poweroff h3"#;
            run_script(cluster, 0, script).await?;
            cluster.obey_power_command(2, "poweroff").await?;
            run_script(
                cluster,
                0,
                "plasmavmc host drain h3; soon refuses '' says 'replicas +protected' plasmavmc vm get degraded",
            )
            .await?;
            // Without its pool, the replica stays out of sync.
            cluster.lab()[2].power_on()?;
            cluster.lab()[2].hide_directory(&cluster.server_dir(2).join("pools/default"))?;
            cluster.boot_host(2)?;
            let script = "soon says '3 of 3 online' plasmavmc cluster status
                soon refuses 'degraded is not in sync' plasmavmc host reboot h1 --no-wait
                plasmavmc host reboot h2 --guest-timeout 1s --no-wait";
            run_script(cluster, 0, script).await?;
            cluster.obey_power_command(1, "reboot").await?;
            cluster.boot_host(1)?;
            let script = "soon says 'waiting is not running yet' plasmavmc op get $(plasmavmc op list | awk '/reboot/ { print $1 }')
                says 'free .* h2' plasmavmc vm list; refuses '' says 'replicas +protected' plasmavmc vm get degraded";
            run_script(cluster, 0, script).await.map(drop)
        });
    }
}
