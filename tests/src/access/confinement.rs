//! A real server starts an attacker in place of QEMU. The same attempts then run unconfined, where each has to succeed.

use std::os::unix::fs::PermissionsExt;

use anyhow::{Context, Result, ensure};
use plasmavmc_proto::api::{Disk, Display};
use serde::Serialize;

use crate::lab::cluster::{NamespaceCluster, bare_vm_request, micro_request, pool_disk};
use crate::snapshots::run_script;

#[derive(Debug, Serialize)]
pub struct Report {
    pub attempts: usize,
    pub succeeded: usize,
    pub not_denied: Vec<String>,
}

pub fn run() -> Result<Report> {
    let cluster = NamespaceCluster::build(1)?;
    let attacker = cluster.lab().directory().join("attacker");
    std::fs::write(&attacker, include_str!("attacker.pl"))?;
    std::fs::set_permissions(&attacker, PermissionsExt::from_mode(0o755))?;
    cluster.run(async || {
        let attacker = attacker.to_string_lossy();
        cluster.start_server(0, &["--init", "--qemu", &attacker])?;
        cluster.until_formed(0, 1).await?;
        let targets = start_victim(&cluster).await?;
        let vm = cluster.client(0)?.create_running(micro_request("attacker", &targets)?).await?;
        let directory = std::fs::read_link(format!("/proc/{}/cwd", cluster.qemus(0)[0]))?.with_file_name(&vm.id);
        let log = std::fs::read_to_string(directory.join("qemu.log"))?;
        let outcomes = |prefix| log.lines().filter(move |line| line.starts_with(prefix)).map(str::to_owned);
        let not_denied: Vec<String> = outcomes("succeeded: ").chain(outcomes("crashed: ")).collect();
        let attempts = outcomes("denied: ").count() + not_denied.len();
        let control = format!(
            "cd {}; {attacker} --version {targets} | tee $LAB/control; [[ $(grep -c ^succeeded: $LAB/control) == {attempts} ]]",
            directory.display()
        );
        run_script(&cluster, 0, &control).await.context("an attempt also fails without the sandbox")?;
        Ok(Report { attempts, succeeded: not_denied.len(), not_denied })
    })
}

/// Returns the targets for the attacker.
async fn start_victim(cluster: &NamespaceCluster) -> Result<String> {
    let mut request = bare_vm_request("victim");
    request.disks = vec![Disk {
        size_mb: 8,
        ..pool_disk("default", "secret")
    }];
    request.tpm = true;
    request.set_display(Display::Vnc);
    let victim = cluster.client(0)?.create_running(request).await?;
    let (qemu, swtpm) = (cluster.qemus(0)[0], cluster.program_pids(0, "swtpm")[0]);
    ensure!(
        confined_uid(qemu)? != confined_uid(swtpm)?,
        "swtpm could signal its QEMU"
    );
    let (state, api) = (cluster.server_dir(0), cluster.api_address(0).parse()?);
    let targets = [
        ("state", state.display().to_string()),
        (
            "disk",
            format!("{}/pools/default/secret.{}", state.display(), victim.id),
        ),
        (
            "vm",
            std::fs::read_link(format!("/proc/{qemu}/cwd"))?.display().to_string(),
        ),
        ("qemu", victim.pid.to_string()),
        (
            "server",
            status_field(cluster.server(0).context("no server")?.pid(), "NSpid:")?,
        ),
        ("socket", plasmavmc_types::local_socket_name(api).replace('\0', "")),
        ("address", api.ip().to_string()),
        ("port", api.port().to_string()),
        ("io_uring", u8::from(has_io_uring()).to_string()),
    ];
    Ok(targets.map(|(name, value)| format!("attack.{name}={value}")).join(" "))
}

/// Where the machine itself forbids io_uring, the attempt would also fail without the sandbox.
fn has_io_uring() -> bool {
    let is_enabled = std::fs::read_to_string("/proc/sys/kernel/io_uring_disabled").is_ok_and(|it| it == "0\n");
    is_enabled && status_field(std::process::id(), "Seccomp:").is_ok_and(|mode| mode == "0")
}

/// Returns the user of a process, if it is unprivileged and has a seccomp filter.
pub fn confined_uid(pid: u32) -> Result<u32> {
    let uid = status_field(pid, "Uid:")?.parse()?;
    let found = [
        status_field(pid, "CapPrm:")?,
        status_field(pid, "NoNewPrivs:")?,
        status_field(pid, "Seccomp:")?,
    ];
    ensure!(
        uid != 0 && found == ["0000000000000000", "1", "2"],
        "process {pid} of user {uid} is not confined: {found:?}"
    );
    Ok(uid)
}

fn status_field(pid: u32, name: &str) -> Result<String> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    let value = status
        .lines()
        .find_map(|line| line.strip_prefix(name)?.split_whitespace().last());
    Ok(value
        .with_context(|| format!("process {pid} has no {name}"))?
        .to_owned())
}
