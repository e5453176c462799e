//! A server dies at each step of a live migration. The operation ends, and the guest runs on in one place, with its
//! memory, its connection and all its writes.

mod slow {
    use anyhow::{Context, Result, ensure};
    use plasmavmc_tests::lab::cluster::{NamespaceCluster, until};
    use plasmavmc_tests::migration::{DiskLocation, Guest, HOSTS, SETTLE_TIMEOUT, start_migration};
    use plasmavmc_tests::operations::FAILPOINT_ENV;

    use crate::cluster::migration::on_three;

    #[derive(Clone, Copy, PartialEq, Eq)]
    enum Side {
        Source,
        Destination,
    }

    /// The failpoints of a migration, and whose server reaches them.
    const FAILPOINTS: [(&str, Side); 11] = [
        ("migration-receive-before", Side::Destination),
        ("migration-receive-after", Side::Destination),
        ("migration-write-after", Side::Destination),
        ("migration-send-before", Side::Source),
        ("migration-send-after", Side::Source),
        ("migration-commit-before", Side::Source),
        ("migration-commit-after", Side::Source),
        ("kill-before", Side::Source),
        ("migration-arrive-before", Side::Destination),
        ("migration-arrive-after", Side::Destination),
        ("migration-write-before", Side::Destination),
    ];

    async fn crash_at(cluster: &NamespaceCluster, guest: &mut Guest, failpoint: &str, side: Side) -> Result<()> {
        let from = cluster.host_index(&guest.vm.host)?;
        let (to, third) = ((from + 1) % HOSTS, (from + 2) % HOSTS);
        let victim = if side == Side::Source { from } else { to };
        cluster.server(victim).context("a server")?.kill();
        cluster.start_server_with_env(victim, &[], &[(FAILPOINT_ENV, failpoint)])?;
        cluster.until_formed(victim, HOSTS).await?;
        let (client, id) = (cluster.client(third)?, guest.vm.id.clone());
        // A server that has just started may not offer its pools yet.
        let begins = async || start_migration(&client, &id, cluster.host_name(to), 0).await;
        let operation = until("the migration to be admitted", SETTLE_TIMEOUT, begins).await?;
        let server = cluster.server(victim).context("a server")?;
        until("the server to die", SETTLE_TIMEOUT, async || {
            server.exit_status().ok_or("it runs")
        })
        .await?;

        cluster.start_server(victim, &[])?;
        for host in 0..HOSTS {
            cluster.until_formed(host, HOSTS).await?;
            cluster.until_heartbeats(host, host).await?;
        }
        let ended = client.until_operation_ends(&operation.id, SETTLE_TIMEOUT).await?;
        let has_stayed = ended.error.as_ref().is_some_and(|it| it.reason == "MIGRATION_FAILED");
        guest.until_healthy(cluster).await?;
        let expected = cluster.host_name(if has_stayed { from } else { to });
        ensure!(guest.vm.host == expected, "it runs on {}: {ended:?}", guest.vm.host);
        ensure!(guest.journal.summary().boots == 1, "it has booted again: {ended:?}");
        guest.check_intact().await
    }

    fn crash_at_each_step(disks: DiskLocation) {
        on_three(async |cluster| {
            let mut guest = Guest::start(cluster, 0, disks, 256).await?;
            for (failpoint, side) in FAILPOINTS {
                crash_at(cluster, &mut guest, failpoint, side)
                    .await
                    .context(failpoint)?;
            }
            guest.until_no_leftovers(cluster).await
        });
    }

    #[test]
    fn a_guest_with_a_replica_outlives_a_server_that_dies_at_any_step() {
        crash_at_each_step(DiskLocation::Replicated);
    }

    #[test]
    fn a_guest_with_a_local_disk_outlives_a_server_that_dies_at_any_step() {
        crash_at_each_step(DiskLocation::Local);
    }
}
