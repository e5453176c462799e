//! What happens inside of a guest, through the server of another host.

pub mod agent_gate;
mod shutdown;

use std::os::unix::fs::PermissionsExt;
use std::process::{Output, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use plasmavmc_proto::api::Affinity;
use plasmavmc_tests::lab::cluster::{
    Client, LoopbackCluster, code_and_reason, micro_request, report_elapsed, until, with_cluster,
};
use tokio::io::AsyncWriteExt;
use tokio::process::Command;
use tokio::time::timeout;

use super::{BOOT, SOON};

/// Runs `plasmavmc guest` against the server that does not run the VM.
async fn guest(cluster: &LoopbackCluster, words: &[&str], input: &[u8]) -> Result<Output> {
    let other = cluster.nodes().get(1).context("a second server")?;
    let mut command = Command::new(&cluster.programs().cli);
    command.args(["--server", &other.api, "guest"]).args(words);
    let command = command.current_dir(cluster.directory()).kill_on_drop(true);
    let piped = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut running = piped.spawn()?;
    let mut typed = running.stdin.take().context("it has no input")?;
    // A command that needs no input may have ended already.
    let _ = typed.write_all(input).await;
    drop(typed);
    Ok(timeout(BOOT, running.wait_with_output()).await??)
}

/// Checks the exit status, and that one of the outputs contains these words.
async fn says(cluster: &LoopbackCluster, words: &[&str], status: i32, expected: &str) -> Result<()> {
    let output = guest(cluster, words, b"").await?;
    let said = format!(
        "{}{}",
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr)
    );
    let is_expected = output.status.code() == Some(status) && said.contains(expected);
    ensure!(
        is_expected,
        "{words:?}: {}, not {status} with {expected:?}: {said}",
        output.status
    );
    Ok(())
}

async fn copies(cluster: &LoopbackCluster) -> Result<()> {
    let content: Vec<u8> = (0..300_000_u32).map(|number| (number % 251) as u8).collect();
    let file = cluster.directory().join("sent");
    std::fs::write(&file, &content)?;
    std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o750))?;
    says(cluster, &["cp", "./sent", "inside:/tmp/"], 0, "").await?;
    let stat = ["exec", "inside", "--", "/bin/stat", "-c", "%a %s", "/tmp/sent"];
    says(cluster, &stat, 0, "750 300000").await?;
    says(cluster, &["cp", "inside:/tmp/sent", "back"], 0, "").await?;
    let back = cluster.directory().join("back");
    ensure!(std::fs::read(&back)? == content, "another content came back");
    let mode = std::fs::metadata(&back)?.permissions().mode() & 0o777;
    ensure!(mode == 0o750, "its permissions are {mode:o}");

    // Reading them could block the agent forever.
    says(cluster, &["cp", "inside:/dev/console", "x"], 4, "not a regular file").await?;
    says(cluster, &["cp", "inside:/tmp", "x"], 4, "it is a directory").await?;
    says(cluster, &["cp", "./sent", "inside:/tmp"], 4, "it is a directory").await?;
    says(cluster, &["cp", "./sent", "inside:/none/x"], 4, "does not exist").await?;
    says(cluster, &["cp", "./sent", "inside:x"], 2, "absolute file path").await?;
    let list = ["exec", "inside", "--", "/bin/ls", "-A", "/tmp"];
    let left = guest(cluster, &list, b"").await?.stdout;
    ensure!(left == b"sent\n", "{:?} is left", String::from_utf8_lossy(&left));
    Ok(())
}

async fn programs(cluster: &LoopbackCluster) -> Result<()> {
    let script = "cat; echo trouble >&2; exit 3";
    let ran = guest(cluster, &["exec", "inside", "--", "/bin/sh", "-c", script], b"\xff in").await?;
    let is_its_own = ran.status.code() == Some(3) && ran.stdout == b"\xff in" && ran.stderr == b"trouble\n";
    ensure!(is_its_own, "{ran:?}");
    says(
        cluster,
        &["exec", "inside", "--", "/no/such"],
        127,
        "refused guest-exec",
    )
    .await?;
    says(cluster, &["exec", "inside", "--", "/tmp"], 126, "refused guest-exec").await?;

    // A program that takes long delays no other command: each of these two ends only beside the other one.
    let meets = |own: &str, other: &str| format!("touch /run/{own}; until [ -e /run/{other} ]; do usleep 100000; done");
    let scripts = [meets("one", "two"), meets("two", "one")];
    let [one, two] = scripts
        .each_ref()
        .map(|script| ["exec", "inside", "--", "/bin/sh", "-c", script.as_str()]);
    let (one, two) = tokio::join!(says(cluster, &one, 0, ""), says(cluster, &two, 0, ""));
    one.and(two)?;

    let sleep = ["--timeout", "5s", "exec", "inside", "--", "/bin/sleep", "1000"];
    says(cluster, &sleep, 6, "might still be running").await
}

/// Asks the VM to stop gracefully, and returns the reason and the message of the refusal.
async fn refusal(client: &Client) -> Result<(String, String)> {
    match client.stop_vm("inside", false).await {
        Ok(operation) => {
            let error = operation.error.context("it was stopped")?;
            Ok((error.reason, error.message))
        }
        Err(status) => Ok((code_and_reason(&status).1, status.message().to_owned())),
    }
}

async fn no_way_to_shut_down(cluster: &LoopbackCluster, client: &Client) -> Result<()> {
    let shell = |script| ["exec", "inside", "--", "/bin/sh", "-c", script];
    says(cluster, &shell("mv /bin/shutdown /bin/poweroff /data"), 0, "").await?;
    says(
        cluster,
        &["status", "inside"],
        1,
        "/sbin/shutdown, which the agent calls, was not found",
    )
    .await?;
    let (reason, message) = refusal(client).await?;
    ensure!(reason == "GUEST_CANNOT_SHUT_DOWN", "{reason}: {message}");
    says(cluster, &shell("mv /data/shutdown /data/poweroff /bin"), 0, "").await?;
    says(cluster, &["status", "inside"], 0, "requires systemd").await
}

async fn silence(cluster: &LoopbackCluster) -> Result<()> {
    says(cluster, &["exec", "inside", "--", "/bin/micro", "mute"], 0, "").await?;
    until("the agent to fall silent", SOON, async || {
        let status = says(cluster, &["status", "inside"], 1, "not responding").await;
        status.map_err(|error| error.to_string())
    })
    .await?;
    let begun = Instant::now();
    says(cluster, &["exec", "inside", "--", "/bin/true"], 4, "AGENT_UNRESPONSIVE").await?;
    let took = report_elapsed("a command in a guest with a silent agent is refused", begun);
    ensure!(took < Duration::from_secs(20), "it took {took:?}");
    says(cluster, &["doctor", "inside"], 1, "opened by a program").await?;
    says(cluster, &["ensure", "inside"], 1, "systemctl restart qemu-guest-agent").await
}

mod slow {
    use super::*;

    #[test]
    fn any_server_looks_into_a_guest_and_a_silent_agent_is_told_at_once() {
        with_cluster(2, |cluster| async move {
            let client = cluster.client(0)?;
            let mut request = micro_request("inside", "")?;
            request.affinity = Some(Affinity {
                hosts: vec![cluster.nodes()[0].name.clone()],
                ..Affinity::default()
            });
            let vm = client.create_running(request).await?;
            let answers = |vm: &plasmavmc_proto::api::Vm| vm.agent == "responding";
            client.until_vm(&vm.id, "the agent to answer", BOOT, answers).await?;

            says(&cluster, &["status", "inside"], 0, "requires systemd").await?;
            says(&cluster, &["ensure", "inside"], 0, "requires systemd").await?;
            says(&cluster, &["info", "inside"], 0, "PlasmaVMC micro guest").await?;
            says(&cluster, &["doctor", "inside"], 0, "  responding").await?;
            copies(&cluster).await?;
            programs(&cluster).await?;
            no_way_to_shut_down(&cluster, &client).await?;
            silence(&cluster).await?;
            let (reason, message) = refusal(&client).await?;
            let is_helpful = message.contains("Repair the guest");
            ensure!(reason == "AGENT_UNRESPONSIVE" && is_helpful, "{reason}: {message}");
            client.stop_vm(&vm.id, true).await?;
            says(&cluster, &["status", "inside"], 4, "the VM is stopped").await
        });
    }
}
