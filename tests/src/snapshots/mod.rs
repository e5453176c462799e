//! Snapshots and backups, observed from outside.
//!
//! The micro guest (`journal-pair`) writes each numbered record to one disk and then to the other. So the content of
//! both disks shows whether the guest has lived through it, and when.

pub mod bench;
pub mod live_restore;
pub mod torture;

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use plasmavmc_proto::api::{CreateVmRequest, Disk, HaPolicy};

use crate::lab::cluster::{NamespaceCluster, micro_request, pool_disk, until};

const SCRIPT_TIMEOUT: Duration = Duration::from_secs(600);
pub const DISKS: [&str; 2] = ["a", "b"];
const JOURNAL_RECORDS: usize = 1024;
const RECORD_BYTES: usize = 4096;
const SCRIPT_PRELUDE: &str = r#"
set -eo pipefail
exec </dev/null >"$OUT/stdout" 2>"$OUT/stderr"
PATH=$(dirname "$CLI"):$PATH
cd "$LAB"
"#;
/// What every script can use.
pub(crate) const SCRIPT_FUNCTIONS: &str = r#"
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

/// A guest that writes its journal to two disks.
pub fn two_disk_guest(name: &str, pool: &str, copies: u32) -> Result<CreateVmRequest> {
    let mut request = micro_request(name, "micro.do=journal-pair")?;
    let disk = |disk: &str| Disk {
        name: disk.to_owned(),
        size_mb: 16,
        ..pool_disk(pool, disk)
    };
    (request.disks, request.replicas) = (DISKS.map(disk).into(), copies);
    request.set_ha(HaPolicy::Auto);
    Ok(request)
}

/// The highest record of a disk, if it has exactly those before it as well.
fn highest_record(disk: &[u8]) -> Option<u64> {
    let records = disk.chunks(RECORD_BYTES).take(JOURNAL_RECORDS);
    let number = |record| {
        String::from_utf8_lossy(record)
            .trim_matches(['\0', '\n'])
            .parse()
            .unwrap_or(0)
    };
    let numbers: Vec<u64> = records.map(number).collect();
    let highest = *numbers.iter().max()?;
    let expected = |slot: u64| {
        highest
            .checked_sub(slot)
            .map_or(0, |rest| highest - rest % JOURNAL_RECORDS as u64)
    };
    (0..JOURNAL_RECORDS as u64).map(expected).eq(numbers).then_some(highest)
}

/// The last record that is on both disks. `None`: the guest has never had this content.
pub fn last_common_record([first, second]: &[Vec<u8>; 2]) -> Option<u64> {
    let (first, second) = (highest_record(first)?, highest_record(second)?);
    (first == second || first == second + 1).then_some(second)
}

/// What a qcow2 file has, with all its layers.
pub fn read_qcow2(file: &Path, scratch: &Path) -> Result<Vec<u8>> {
    let raw = scratch.join("content");
    let converted = Command::new("qemu-img")
        .args(["convert", "-U", "-f", "qcow2", "-O", "raw"])
        .args([file, &raw])
        .output()?;
    ensure!(
        converted.status.success(),
        "{}",
        String::from_utf8_lossy(&converted.stderr)
    );
    std::fs::read(raw).context("reading a converted disk")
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_the_guest_has_lived_through_is_a_moment() {
        let disk = |numbers: &mut dyn Iterator<Item = usize>| {
            let mut disk = vec![0; JOURNAL_RECORDS * RECORD_BYTES];
            for number in numbers {
                let text = format!("{number}\n");
                disk[number % JOURNAL_RECORDS * RECORD_BYTES..][..text.len()].copy_from_slice(text.as_bytes());
            }
            disk
        };
        let check = |first, second| last_common_record(&[disk(&mut (1..=first)), disk(&mut (1..=second))]);
        assert_eq!(
            [check(0, 0), check(7, 7), check(2001, 2000)],
            [Some(0), Some(7), Some(2000)]
        );
        assert_eq!([check(7, 8), check(9, 7)], [None, None]);
        let gap = disk(&mut (1..=1500).filter(|number| *number != 1400));
        assert_eq!(last_common_record(&[gap, disk(&mut (1..=1500))]), None);
    }
}
