//! What a server tells systemd, which restarts it when the reports stop.

mod slow {
    use std::process::Command;
    use std::time::{Duration, Instant};

    use anyhow::{Context, Result, ensure};
    use plasmavmc_tests::lab::cluster::{NamespaceCluster, until};
    use tokio::net::UnixDatagram;
    use tokio::time::timeout;

    use crate::cluster::SOON;
    use crate::cluster::failover::hung_store::{HungStore, begin_write, on_three_members};

    /// A tenth of what the unit allows.
    const PERIOD: Duration = Duration::from_secs(3);

    /// Plays systemd for one server.
    struct Supervisor(UnixDatagram);

    impl Supervisor {
        async fn restart(cluster: &NamespaceCluster, host: usize) -> Result<Self> {
            let path = cluster.lab().directory().join("notify");
            let socket = UnixDatagram::bind(&path)?;
            cluster.server(host).context("it has no server")?.kill();
            let (path, period) = (path.display().to_string(), PERIOD.as_micros().to_string());
            cluster.start_server_with_env(host, &[], &[("NOTIFY_SOCKET", &path), ("WATCHDOG_USEC", &period)])?;
            cluster.until_formed(host, 3).await?;
            Ok(Self(socket))
        }

        /// Whether a period without a report passes within this time.
        async fn would_restart_within(&self, time: Duration) -> bool {
            let (began, mut report) = (Instant::now(), [0; 64]);
            while began.elapsed() < time {
                if timeout(PERIOD, self.0.recv(&mut report)).await.is_err() {
                    return true;
                }
            }
            false
        }
    }

    /// Stops the threads with this name for some seconds, and no others.
    fn hang_threads(server: u32, name: &str, time: Duration) -> Result<std::process::Child> {
        let mut strace = Command::new("timeout");
        strace.args(["--signal=KILL", &time.as_secs().to_string()]);
        strace.args(["strace", "-qq", "-o", "/dev/null", "--inject=all:delay_enter=60s"]);
        for thread in std::fs::read_dir(format!("/proc/{server}/task"))?.flatten() {
            if std::fs::read_to_string(thread.path().join("comm")).is_ok_and(|comm| comm.trim() == name) {
                strace.arg(format!("--attach={}", thread.file_name().display()));
            }
        }
        Ok(strace.spawn()?)
    }

    #[test]
    fn a_server_that_hangs_is_restarted_and_one_that_waits_for_its_disk_or_a_quorum_is_not() {
        on_three_members(&[], |cluster| async move {
            let supervisor = Supervisor::restart(&cluster, 0).await?;

            let hung = HungStore::on(&cluster, 0)?;
            begin_write(&cluster, 0)?;
            ensure!(!supervisor.would_restart_within(3 * PERIOD).await, "for its disk");
            drop(hung);

            cluster.lab().partition(&[&[0], &[1], &[2]])?;
            ensure!(!supervisor.would_restart_within(3 * PERIOD).await, "for a quorum");
            cluster.lab().heal_network()?;
            cluster.until_formed(0, 3).await?;

            let server = cluster.server(0).context("it has no server")?.pid();
            let mut strace = hang_threads(server, "control", 4 * PERIOD)?;
            ensure!(supervisor.would_restart_within(3 * PERIOD).await, "it hangs unnoticed");
            until("strace to end", SOON, async || strace.try_wait()?.context("it runs")).await?;
            Ok(())
        });
    }
}
