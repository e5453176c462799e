//! What frequent backups cost: with a long history, and over a slow link.

use std::cell::Cell;
use std::io::Write;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use plasmavmc_proto::api::Disk;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::{Sites, TIMEOUT};
use crate::lab::cluster::{micro_request, pool_disk};
use crate::webhook::Receiver;

/// Each batch is written to an empty copy of the repository, because that is much faster.
const BATCHES: u32 = 100;
const BATCH_SIZE: u32 = 20;

/// Makes a request to the backup program, as a server would. Frames come with their data.
pub fn ask_worker(sites: &Sites<'_>, url: &Path, request: Value, frames: &[(Value, &str)]) -> Result<()> {
    let key = std::fs::read_to_string(sites.cluster.lab().directory().join("key"))?;
    let first = (
        json!({"Request": {"repository": {"url": url, "key": key.trim()}, "request": request}}),
        "",
    );
    let mut command = Command::new(sites.cluster.programs().server.with_file_name("plasmavmc-backup"));
    let mut worker = command
        .arg("worker")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()?;
    for (frame, data) in std::iter::once(&first).chain(frames) {
        write!(
            worker.stdin.as_mut().context("a pipe")?,
            "{}\n{data}",
            json!([frame, data.len()])
        )?;
    }
    let answer = String::from_utf8(worker.wait_with_output()?.stdout)?;
    ensure!(answer.contains("\"Saved\"") || answer.contains("\"Done\""), "{answer}");
    Ok(())
}

async fn fill(sites: &Sites<'_>) -> Result<()> {
    let id = "00000001-0000-4000-8000-000000000001";
    for batch in 0..BATCHES {
        sites
            .at_home("rm -rf batch; mkdir -p batch/{data,index,snapshots}; cp -r repo/{config,keys} batch")
            .await?;
        for number in batch * BATCH_SIZE..(batch + 1) * BATCH_SIZE {
            let request = json!({"Write": {
                "author": {"cluster": id, "host": "other"}, "ids": [id], "vm": id, "name": "filler", "plan": "often",
                "consistency": "crash", "created_at_ms": number * 300_000, "sizes": {"a": 4096},
            }});
            let data = format!("{number:4096}");
            let frames = [
                (json!({"Disk": {"name": "a", "is_incremental": false}}), ""),
                (json!({"Block": 0}), &data),
                (json!("Done"), ""),
            ];
            ask_worker(sites, &sites.cluster.lab().directory().join("batch"), request, &frames)?;
        }
        sites.at_home("cp -rl batch/{data,index,snapshots} repo").await?;
    }
    Ok(())
}

pub async fn history(sites: &Sites<'_>) -> Result<Value> {
    let requests = || {
        let log = std::fs::read_to_string(sites.rest_server.log())?;
        anyhow::Ok(
            [": GET /", ": POST /", ": DELETE /"]
                .iter()
                .map(|it| log.matches(it).count())
                .sum::<usize>(),
        )
    };
    let back_up = async || {
        let (before, begun) = (requests()?, Instant::now());
        sites.at_home("plasmavmc backup create db").await?;
        anyhow::Ok((requests()? - before, begun.elapsed().as_secs_f64()))
    };
    sites
        .at_home("tiny db; for _ in {1..9}; do plasmavmc backup create db; done")
        .await?;
    let (tenth, tenth_s) = back_up().await?;
    ensure!(tenth > 0, "the server logs no requests");
    fill(sites).await?;
    let (unseen, _) = back_up().await?;
    let (next, next_s) = back_up().await?;
    Ok(json!({
        "backups": sites.list("backup list").await?.len(),
        "tenth_requests": tenth, "tenth_s": tenth_s,
        "unseen_requests": unseen,
        "next_requests": next, "next_s": next_s,
        "ratio": next as f64 / tenth as f64,
    }))
}

const PROTECTED: &str = "soon says 'protected: in sync' plasmavmc vm get db";

async fn start_writer(sites: &Sites<'_>) -> Result<()> {
    let cluster = sites.cluster;
    let mut request = micro_request("db", "")?;
    request.disks = vec![Disk {
        size_mb: 64,
        ..pool_disk("default", "data")
    }];
    request.replicas = 2;
    request.affinity.get_or_insert_default().prefer_hosts = vec![cluster.host_name(0)];
    cluster.client(0)?.create_running(request).await?;
    let writer = "while :; do dd if=/dev/urandom of=/dev/vda bs=1M count=12 conv=fsync; sleep 1; done";
    sites
        .at_home(&format!(
            "{PROTECTED}; soon guest db \"test -b /dev/vda && (setsid sh -c '{writer}' </dev/null >/dev/null 2>&1 &)\""
        ))
        .await?;
    Ok(())
}

pub async fn slow_link(sites: &Sites<'_>) -> Result<Value> {
    let (cluster, longest) = (sites.cluster, Cell::new(0));
    let receiver = Receiver::start(cluster).await?;
    start_writer(sites).await?;
    sites.back_up_every(2).await?;
    let count_layers = async {
        loop {
            for host in 0..sites.far {
                let files = std::fs::read_dir(cluster.local_pool(host))
                    .into_iter()
                    .flatten()
                    .flatten();
                longest.set(
                    files
                        .filter(|it| it.file_name().to_string_lossy().contains(".layer-"))
                        .count()
                        .max(longest.get()),
                );
            }
            sleep(Duration::from_millis(200)).await;
        }
    };
    let backups = async |count: u32| {
        sites
            .at_home(&format!(
                "SOON_S=400; soon eval '(($(ls repo/snapshots | wc -l) >= {count}))'"
            ))
            .await
    };
    let work = async {
        backups(20).await?;
        receiver
            .expect(&[(String::new(), "VM db to far is overdue")], TIMEOUT)
            .await?;
        let vm = cluster.client(0)?.get_vm("db").await?;
        let replica = vm
            .replication
            .iter()
            .flat_map(|it| &it.in_sync)
            .find(|it| **it != vm.host);
        let replica = cluster.host_index(replica.context("the VM has lost its replica")?)?;
        cluster.lab()[replica].power_cut()?;
        backups(24).await?;
        let begun = Instant::now();
        cluster.boot_host(replica)?;
        sites.at_home(PROTECTED).await?;
        let resync_s = begun.elapsed().as_secs_f64();
        backups(28).await?;
        Ok(
            json!({ "backups": sites.list("backup list").await?.len(), "most_layers": longest.get(), "resync_s": resync_s }),
        )
    };
    tokio::select! {
        never = count_layers => never,
        figures = work => figures,
    }
}
