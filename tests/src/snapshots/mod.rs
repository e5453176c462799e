//! Snapshots and backups, observed from outside.

pub mod bench;
pub mod live_restore;

use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};

use crate::lab::cluster::{NamespaceCluster, until};

const SCRIPT_TIMEOUT: Duration = Duration::from_secs(600);
const SCRIPT_PRELUDE: &str = r#"
set -eo pipefail
exec </dev/null >"$OUT/stdout" 2>"$OUT/stderr"
PATH=$(dirname "$CLI"):$PATH
cd "$LAB"
"#;
/// What every script can use.
const SCRIPT_FUNCTIONS: &str = r#"
trap 'echo "failed: $BASH_COMMAND" >&2' ERR
# says TEXT COMMAND...: it succeeds, and prints this.
says() { local said; said=$("${@:2}" 2>&1) && grep -qE -- "$1" <<<"$said" || { echo "not '$1' in: $said" >&2; return 1; }; }
# refuses TEXT COMMAND...: it fails, and prints this.
refuses() { local said; ! said=$("${@:2}" 2>&1) && grep -qE -- "$1" <<<"$said" || { echo "not refused with '$1': $said" >&2; return 1; }; }
# soon COMMAND...: it succeeds within $SOON_S seconds, and is tried again after $POLL_S.
SOON_S=120 POLL_S=0.2
soon() { local end=$((SECONDS + SOON_S)); until "$@" 2>/dev/null; do ((SECONDS < end)) || { "$@"; return; }; sleep $POLL_S; done; }
guest() { plasmavmc guest exec "$1" -- sh -c "$2"; }
"#;

/// Runs a script of bash on a host, in the directory of the lab, and returns its standard output.
pub async fn run_script(cluster: &NamespaceCluster, host: usize, text: &str) -> Result<String> {
    let output = tempfile::tempdir_in(cluster.lab().directory())?;
    let pool = cluster.server_dir(host).join("pools/default");
    let variables = [
        ("OUT", output.path()),
        ("CLI", &cluster.programs().cli),
        ("SERVER", &cluster.programs().server),
        ("LAB", cluster.lab().directory()),
        ("POOL", &pool),
    ];
    let variables: String = variables
        .map(|(name, path)| format!("{name}='{}'\n", path.display()))
        .concat();
    let process = cluster.spawn_program(
        host,
        Path::new("bash"),
        &["-c", &format!("{variables}{SCRIPT_PRELUDE}{SCRIPT_FUNCTIONS}{text}")],
    )?;
    let ended = until("the end of a script", SCRIPT_TIMEOUT, async || {
        process.exit_status().ok_or("it runs")
    })
    .await;
    let [stdout, stderr] =
        ["stdout", "stderr"].map(|name| std::fs::read_to_string(output.path().join(name)).unwrap_or_default());
    ensure!(ended.is_ok_and(|status| status.success()), "{stdout}\n{stderr}");
    Ok(stdout)
}

/// Defines `unpack BACKUP DISK FILE` for a script: what the README in each backup says, with Debian's restic.
pub const UNPACK_SCRIPT: &str = r#"
unpack() {
    rm -rf unpacked "$3"
    restic --no-cache --no-lock --quiet restore "$1" --target unpacked
    truncate -s "$(grep -oP "\"$2\":\K\d+" unpacked/about/disks.json)" "$3"
    for f in unpacked/disks/$2/*/*; do [[ ! -e $f ]] || dd if=$f of="$3" bs=1M seek=${f##*/} conv=notrunc status=none; done
    rm -rf unpacked
}
"#;
