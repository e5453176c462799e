//! The screen of a VM, seen from outside of its host.

use std::process::Stdio;

use anyhow::{Context, Result, ensure};
use plasmavmc_proto::api::Display;
use plasmavmc_tests::lab::cluster::{LoopbackCluster, bare_vm_request, with_cluster};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader};
use tokio::net::TcpStream;
use tokio::process::Command;
use tokio::time::timeout;

use super::disks::typed;
use crate::cluster::SOON;

/// What a VNC program hears first from the VM `seen`, if the command asks this server.
async fn greeting(cluster: &LoopbackCluster, server: &str) -> Result<[u8; 12]> {
    let mut command = Command::new(&cluster.programs().cli);
    let command = command
        .args(["--server", server, "vm", "screen", "seen"])
        .env_remove("DISPLAY")
        .env_remove("WAYLAND_DISPLAY");
    let mut command = command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()?;
    let printed = command.stdout.take().context("no output")?;
    let line = BufReader::new(printed).lines().next_line().await?;
    let line = line.context("it printed nothing")?;
    let address = line.strip_prefix("vnc://").with_context(|| line.clone())?;
    let mut greeting = [0; 12];
    TcpStream::connect(address).await?.read_exact(&mut greeting).await?;
    command.kill().await?;
    Ok(greeting)
}

#[test]
fn a_vnc_program_sees_the_screen_of_a_vm_through_every_server() {
    with_cluster(2, |cluster| async move {
        let client = cluster.client(0)?;
        let mut request = bare_vm_request("seen");
        request.set_display(Display::Vnc);
        client.create_running(request).await?;
        for node in cluster.nodes() {
            let greeting = timeout(SOON, greeting(&cluster, &node.api)).await;
            let greeting = greeting.with_context(|| format!("no greeting through {}", node.name))??;
            ensure!(greeting == *b"RFB 003.008\n", "{greeting:?} through {}", node.name);
        }

        client.create_running(bare_vm_request("blind")).await?;
        let refused = typed(&cluster, "vm screen blind")
            .await
            .err()
            .context("it has a screen")?;
        ensure!(format!("{refused:#}").contains("set its display to vnc"), "{refused:#}");
        Ok(())
    });
}
