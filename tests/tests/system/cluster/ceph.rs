//! Pools in Ceph. `torture walk` has the other actions, and faults.

mod failover;

use anyhow::{Result, ensure};
use plasmavmc_tests::lab::ceph::CephLab;
use plasmavmc_tests::lab::cluster::NamespaceCluster;
use plasmavmc_tests::snapshots::run_script;

use self::failover::CephCluster;

fn with_ceph(hosts: usize, test: impl AsyncFnOnce(&NamespaceCluster, &CephLab) -> Result<()> + Send) {
    run_with_ceph(NamespaceCluster::build_rebootable(hosts).unwrap(), test);
}

fn run_with_ceph(cluster: NamespaceCluster, test: impl AsyncFnOnce(&NamespaceCluster, &CephLab) -> Result<()> + Send) {
    let ceph = CephLab::start(cluster.lab(), false).unwrap();
    let outcome = cluster.run(async || {
        cluster.form().await?;
        test(&cluster, &ceph).await
    });
    outcome.unwrap();
}

#[test]
fn a_migration_is_not_blocklisted_and_a_qemu_that_has_lost_its_vm_is() {
    with_ceph(3, async |cluster, ceph| {
        let mut lab = CephCluster::start(cluster, ceph).await?;
        // Several, because the old QEMU is ended while it is still finishing the migration, or just after that.
        run_script(cluster, 0, "for _ in 1 2 3; do plasmavmc vm migrate db; done").await?;
        lab.until_settled().await?;
        let listed = ceph.blocklist()?;
        ensure!(listed.is_empty(), "{listed:?} were blocklisted by a migration");
        lab.fail_over_without_guard().await?;
        let said = lab.journal.summary();
        ensure!(said.boots == 2 && said.lost == 0 && said.faults.is_empty(), "{said:?}");
        ensure!(ceph.blocklist()?.len() == 1);
        Ok(())
    });
}

mod slow {
    use anyhow::Context;
    use plasmavmc_tests::lab::cluster::{micro_request, until};
    use plasmavmc_tests::operations::FAILPOINT_ENV;
    use plasmavmc_tests::replicas::PROTECTED_TIMEOUT;

    use super::*;

    /// Runs a function of `ceph.sh`.
    fn run_case(hosts: usize, case: &str) {
        with_ceph(hosts, async |cluster, ceph| {
            let boot = micro_request("db", "")?.direct_boot.unwrap_or_default();
            let script = format!(
                "set -E; {}BOOT=(--vcpus 1 --memory 192M --kernel {} --initrd {} --cmdline '{}')\n{}{case}",
                ceph.script_prelude()?,
                boot.kernel,
                boot.initrd,
                boot.cmdline,
                include_str!("ceph.sh")
            );
            run_script(cluster, 0, &script).await.map(drop)
        });
    }

    #[test]
    fn a_guest_that_starts_paused_is_fenced_although_its_server_died_during_the_start() {
        let cluster = NamespaceCluster::build_with_failpoints(1).unwrap();
        run_with_ceph(cluster, async |cluster, ceph| {
            let run = async |script| run_script(cluster, 0, &format!("{}{script}", ceph.script_prelude()?)).await;
            cluster.restart_server(0, &[(FAILPOINT_ENV, "launch-after")]).await?;
            run("add_ceph_pool fast
                 plasmavmc vm create db --vcpus 1 --memory 64M --agent none --disk pool=fast,size=8M \
                     --start-paused --no-wait")
            .await?;
            let server = cluster.server(0).context("a server")?;
            until("the death of the server", PROTECTED_TIMEOUT, async || {
                server.exit_status().ok_or("it runs")
            })
            .await?;
            cluster.restart_server(0, &[]).await?;
            run(r"soon says '^state +paused' plasmavmc vm get db; plasmavmc vm resume db
                  client=$(rbd status vms/$(rbd ls vms) | grep -oP 'watcher=\K\S+')
                  kill -KILL $(pidof qemu-system-x86_64); soon says $client ceph osd blocklist ls")
            .await
            .map(drop)
        });
    }

    #[test]
    fn a_pool_that_cannot_be_used_is_refused_with_the_remedy() {
        run_case(1, "bad_input");
    }

    #[test]
    fn a_pool_gets_a_new_key_while_its_vm_runs() {
        run_case(1, "new_key");
    }

    #[test]
    fn a_vm_recovers_from_the_blocklist_and_from_a_full_pool() {
        run_case(1, "lost_access");
    }

    #[test]
    fn images_are_cloned_and_space_is_given_back() {
        run_case(2, "images_and_space");
    }

    #[test]
    fn a_rename_that_was_interrupted_blocks_no_disk() {
        run_case(1, "interrupted_renames");
    }

    #[test]
    fn snapshots_and_backups_are_those_of_ceph() {
        run_case(1, "snapshots_and_backups");
    }

    #[test]
    fn disks_move_into_ceph_and_out_of_it() {
        run_case(3, "moves");
    }

    #[test]
    fn firmware_state_moves_into_ceph_and_out_of_it() {
        run_case(1, "firmware_moves");
    }
}
