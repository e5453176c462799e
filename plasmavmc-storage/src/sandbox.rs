//! Sandboxes QEMU tools, so that a vulnerability in them does not compromise the host.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use plasmavmc_kvm::launcher::LaunchCommandExt;
use rustix::process::geteuid;
use tokio::process::Command;
use tokio::time::timeout;

const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

/// The command that starts a program without network, with a user and group of its own, and with limits of `prlimit`.
/// Its arguments are missing. Without a user, it keeps that of this process, but none of its privileges.
pub(crate) async fn sandboxed_command(program: &Path, user: Option<(u32, u32)>, limits: &[String]) -> Command {
    // If memory runs out, the kernel ends this program first, and no VM.
    let mut command = Command::new("choom");
    command.args(["-n", "1000", "--"]);
    let is_root = geteuid().is_root();
    let own_network: &[&str] = match is_root {
        true => &["--net", "--"],
        false => &["--user", "--net", "--"],
    };
    if can_unshare(own_network).await {
        command.arg("unshare").args(own_network);
    }
    command.args(["prlimit", "--core=0"]).args(limits);
    command.args(["--", "setpriv", "--no-new-privs"]);
    match user {
        Some((user, group)) => {
            let user = [format!("--reuid={user}"), format!("--regid={group}")];
            command.args(user).arg("--clear-groups");
        }
        None if is_root => {
            command.args(["--bounding-set=-all", "--inh-caps=-all"]);
        }
        None => {}
    }
    command.arg("--").arg(program);
    // Do not leak this process's environment. Error messages are parsed, so they must be in English.
    command.env_clear().env("LC_ALL", "C");
    if let Some(path) = std::env::var_os("PATH") {
        command.env("PATH", path);
    }
    command
}

/// Whether `unshare` works with these options. Containers often forbid new network namespaces.
async fn can_unshare(options: &[&str]) -> bool {
    let mut trial = Command::new("unshare");
    trial
        .args(options)
        .arg("true")
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null());
    let ended = timeout(PROBE_TIMEOUT, async {
        trial.kill_on_drop(true).launch().await?.wait().await
    })
    .await;
    ended.is_ok_and(|status| status.is_ok_and(|status| status.success()))
}
