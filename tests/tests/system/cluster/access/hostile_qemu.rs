//! Whatever a QEMU that was taken over answers, it costs the server little, and other VMs nothing.
//!
//! The test stops a real QEMU, and serves its monitors on its own sockets.

mod slow {
    use std::os::fd::OwnedFd;
    use std::os::unix::net as blocking;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::time::{Duration, Instant};

    use anyhow::{Context, Result, ensure};
    use plasmavmc_kvm::file::{QMP_SOCKET, REPLICATION_SOCKET};
    use plasmavmc_proto::api::Disk;
    use plasmavmc_proto::api::vm::State;
    use plasmavmc_tests::lab::cluster::{NamespaceCluster, bare_vm_request, pool_disk};
    use plasmavmc_tests::snapshots::run_script;
    use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, Signal, pidfd_getfd, pidfd_open, pidfd_send_signal};
    use serde_json::{Value, json};
    use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
    use tokio::net::{UnixListener, UnixStream};

    use crate::cluster::SOON;
    use crate::cluster::snapshots::with;

    const MAX_GROWTH_KB: u64 = 100 << 10;
    const GREETING: &str = "{\"QMP\":{\"version\":{\"qemu\":{\"major\":7,\"minor\":2,\"micro\":0}}}}\n";
    /// The name that a layer of the disk `d` could have.
    const LAYER: &str = "laf63d94c-1";

    #[derive(Default)]
    struct Progress {
        attacks: AtomicUsize,
        cycles: AtomicUsize,
    }

    /// What is sent before the reply to a status query. The last two are floods of lines within the limits.
    fn attacks() -> [String; 6] {
        let event = |data: &str| format!("{{\"event\":\"X\",\"data\":{data}}}\n");
        let objects = |count: usize| format!("[{}0]", r#"{"":{"":{"":0}}},"#.repeat(count));
        [
            event(&objects(240_000)),
            event(&"[".repeat(4 << 20)),
            format!("\"{}", "x".repeat(40 << 20)),
            event(&objects(300)).repeat(1000),
            event(&objects(10)).repeat(30_000),
            "x\n".repeat(30_000),
        ]
    }

    /// Serves one connection until the server hangs up. Its only layer is its own backing file.
    async fn answer(stream: UnixStream, attacks: &[String], progress: &Progress) -> Result<()> {
        let (input, mut output) = stream.into_split();
        let mut lines = BufReader::new(input).lines();
        while let Some(line) = lines.next_line().await? {
            let command: Value = serde_json::from_str(&line)?;
            let name = command["execute"].as_str().unwrap_or_default();
            if name == "query-status"
                && let Some(attack) = attacks.get(progress.attacks.load(Ordering::Relaxed))
            {
                let sent = output.write_all(attack.as_bytes()).await;
                progress.attacks.fetch_add(1, Ordering::Relaxed);
                sent?;
            }
            if name == "x-debug-query-block-graph" {
                progress.cycles.fetch_add(1, Ordering::Relaxed);
            }
            let value = match name {
                "query-status" => json!({ "status": "running", "running": true }),
                "query-jobs" | "query-fdsets" => json!([]),
                "x-debug-query-block-graph" => json!({
                    "nodes": [{ "id": 1, "name": "disk-d" }, { "id": 2, "name": LAYER }],
                    "edges": [
                        { "parent": 1, "child": 2, "name": "file" },
                        { "parent": 2, "child": 2, "name": "backing" },
                    ],
                }),
                _ => json!({}),
            };
            let reply = json!({ "return": value, "id": command["id"] });
            output.write_all(format!("{reply}\n").as_bytes()).await?;
        }
        Ok(())
    }

    async fn serve(listener: Option<OwnedFd>, attacks: &[String], progress: &Progress) -> Result<()> {
        let Some(listener) = listener else {
            return std::future::pending().await;
        };
        let listener = blocking::UnixListener::from(listener);
        listener.set_nonblocking(true)?;
        let listener = UnixListener::from_std(listener)?;
        loop {
            let (mut stream, _) = listener.accept().await?;
            if stream.write_all(GREETING.as_bytes()).await.is_ok() {
                // It ends with an error whenever the server hangs up.
                let _ = answer(stream, attacks, progress).await;
            }
        }
    }

    /// Takes the listener of a monitor from a stopped QEMU, and ends its connection, so that the server connects anew.
    fn take_monitor(pid: u32, process: &OwnedFd, name: &str) -> Result<Option<OwnedFd>> {
        let mut listener = None;
        for entry in std::fs::read_dir(format!("/proc/{pid}/fd"))? {
            let number: i32 = entry?.file_name().to_string_lossy().parse()?;
            let socket = blocking::UnixStream::from(pidfd_getfd(process, number, PidfdGetfdFlags::empty())?);
            let address = socket.local_addr();
            if !address.is_ok_and(|it| it.as_pathname().is_some_and(|path| path.ends_with(name))) {
                continue;
            }
            if rustix::net::sockopt::socket_acceptconn(&socket)? {
                listener = Some(OwnedFd::from(socket));
            } else {
                socket.shutdown(std::net::Shutdown::Both)?;
            }
        }
        Ok(listener)
    }

    async fn watch_memory(cluster: &NamespaceCluster, before_kb: u64) -> Result<()> {
        let mut every = tokio::time::interval(Duration::from_millis(20));
        loop {
            every.tick().await;
            let grown_kb = cluster.server_memory_kb(0)?.saturating_sub(before_kb);
            ensure!(grown_kb <= MAX_GROWTH_KB, "the server grew by {grown_kb} KiB");
        }
    }

    async fn attack(cluster: &NamespaceCluster, pid: u32, process: &OwnedFd) -> Result<()> {
        let before_kb = cluster.server_memory_kb(0)?;
        let (attacks, progress) = (attacks(), Progress::default());
        let monitor = take_monitor(pid, process, QMP_SOCKET)?;
        ensure!(monitor.is_some(), "QEMU does not listen at {QMP_SOCKET}");
        let replication_monitor = take_monitor(pid, process, REPLICATION_SOCKET)?;
        let uses = async {
            let began = Instant::now();
            while progress.attacks.load(Ordering::Relaxed) < attacks.len() {
                ensure!(began.elapsed() < 4 * SOON, "the server no longer asks for the status");
                let asked = Instant::now();
                run_script(
                    cluster,
                    0,
                    "plasmavmc vm pause bystander; plasmavmc vm resume bystander",
                )
                .await?;
                ensure!(
                    asked.elapsed() < SOON,
                    "another VM has waited for {:?}",
                    asked.elapsed()
                );
            }
            // The first snapshots may find the monitor still busy.
            let cycles = progress.cycles.load(Ordering::Relaxed);
            while progress.cycles.load(Ordering::Relaxed) == cycles {
                ensure!(began.elapsed() < 8 * SOON, "no snapshot has asked for the layers");
                run_script(
                    cluster,
                    0,
                    "refuses . plasmavmc vm snapshot create taken s --timeout 20s",
                )
                .await?;
            }
            anyhow::Ok(())
        };
        tokio::select! {
            ended = uses => ended,
            ended = serve(monitor, &attacks, &progress) => ended,
            ended = serve(replication_monitor, &[], &progress) => ended,
            ended = watch_memory(cluster, before_kb) => ended,
        }
    }

    #[test]
    fn huge_deep_endless_and_cyclic_answers_cost_the_server_little_and_other_vms_nothing() {
        with(NamespaceCluster::build(1), async |cluster| {
            let client = cluster.client(0)?;
            let mut request = bare_vm_request("taken");
            request.disks = vec![Disk {
                name: "d".to_owned(),
                size_mb: 8,
                ..pool_disk("default", "d")
            }];
            client.create_running(request).await?;
            let pid = *cluster.qemus(0).first().context("no QEMU runs")?;
            let bystander = client.create_running(bare_vm_request("bystander")).await?;
            let process = Pid::from_raw(pid.cast_signed()).context("no process id")?;
            let process = pidfd_open(process, PidfdFlags::empty())?;
            pidfd_send_signal(&process, Signal::STOP)?;
            let attacked = attack(cluster, pid, &process).await;
            pidfd_send_signal(&process, Signal::KILL)?;
            attacked?;
            let after = client.get_vm(&bystander.id).await?;
            ensure!(
                after.state() == State::Running && after.pid == bystander.pid,
                "{after:?}"
            );
            Ok(())
        });
    }
}
