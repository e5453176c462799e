//! The commands of a user who manages disks.

use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use plasmavmc_tests::lab::cluster::{LoopbackCluster, micro_request, until, with_cluster};

use crate::cluster::{BOOT, SOON, only_qemu};

/// The limit for one command, including everything that it waits for.
const TYPED_TIMEOUT: Duration = Duration::from_secs(60);

/// Runs a command, and returns its complete output.
pub async fn typed(cluster: &LoopbackCluster, line: &str) -> Result<String> {
    let mut command = tokio::process::Command::new(&cluster.programs().cli);
    command.args(["--server", &cluster.addresses()]).args(line.split(' '));
    let out = command.stdin(Stdio::null()).kill_on_drop(true).output();
    let out = tokio::time::timeout(TYPED_TIMEOUT, out)
        .await
        .context(line.to_owned())??;
    let said = String::from_utf8([out.stdout, out.stderr].concat())?;
    ensure!(out.status.success(), "{line}: {said}");
    Ok(said)
}

/// The file of the only volume.
fn only_volume(pool: &str) -> Result<PathBuf> {
    let files = std::fs::read_dir(pool)?.collect::<Result<Vec<_>, _>>()?;
    let mut volumes = files
        .iter()
        .filter(|file| file.file_name().to_string_lossy().starts_with("old-disk0."));
    let volume = volumes.next().with_context(|| format!("{files:?}"))?;
    ensure!(volumes.next().is_none(), "{files:?}");
    Ok(volume.path())
}

#[test]
fn disks_that_are_kept_are_given_to_another_vm_by_what_was_printed() {
    with_cluster(1, |cluster| async move {
        let shown = until("the pool", SOON, async || {
            let shown = typed(&cluster, "pool list").await.map_err(|error| error.to_string())?;
            let pool = shown.lines().find(|line| line.starts_with("default "));
            pool.map(str::to_owned).ok_or(shown)
        });
        let shown = shown.await?;
        let columns: Vec<&str> = shown.split_whitespace().collect();
        let [_, "h1", "no", free, _, directory] = columns[..] else {
            anyhow::bail!("{shown}");
        };
        ensure!(free != "-", "{shown}");

        let create = "vm create --vcpus 1 --memory 64M --agent none";
        typed(&cluster, &format!("{create} old --disk pool=default,size=8M")).await?;
        let file = only_volume(directory)?.metadata()?.ino();
        let said = typed(&cluster, "vm delete old --force --yes --keep-disks").await?;
        let command = said.lines().find_map(|line| line.strip_prefix("plasmavmc "));
        let command = command.with_context(|| said.clone())?;
        // A VM that stays off takes the disk over, but does not take it along when it is deleted.
        typed(&cluster, &format!("{command} --stopped")).await?;
        until("the disk to be taken over", SOON, async || {
            let shown = typed(&cluster, "vm get old").await.map_err(|error| error.to_string())?;
            shown.contains("kept-disks").then_some(()).ok_or(shown)
        })
        .await?;
        let said = typed(&cluster, "vm delete old --yes").await?;
        let options = said.lines().find_map(|line| line.split_once("to a new VM: "));
        let (_, options) = options.with_context(|| said.clone())?;
        typed(&cluster, &format!("{create} old {options}")).await?;
        ensure!(only_volume(directory)?.metadata()?.ino() == file, "it has a new disk");
        typed(&cluster, "vm delete old --force --yes").await?;
        ensure!(only_volume(directory).is_err(), "it is left behind");
        Ok(())
    });
}

/// What `volume list` prints about a volume, column by column.
async fn listed(cluster: &LoopbackCluster, volume: &str) -> Result<Vec<String>> {
    let printed = typed(cluster, "volume list").await?;
    let mut rows = printed
        .lines()
        .map(|line| line.split_whitespace().map(str::to_owned).collect::<Vec<_>>());
    let row = rows.find(|row| row.get(1).is_some_and(|name| name.starts_with(volume)));
    row.with_context(|| format!("no {volume}: {printed}"))
}

#[test]
fn volumes_that_no_vm_has_any_more_are_shown_with_their_past_and_can_be_deleted() {
    with_cluster(2, |cluster| async move {
        let (create, disk) = (
            "vm create --vcpus 1 --memory 64M --agent none",
            "--disk pool=default,size=8M",
        );
        typed(&cluster, &format!("{create} web --deletion-protection {disk} {disk}")).await?;
        typed(&cluster, &format!("{create} old {disk}")).await?;
        typed(&cluster, "vm delete old --force --yes --keep-disks").await?;
        let refused = typed(&cluster, "vm delete web --force --yes").await;
        let refused = format!("{:#}", refused.err().context("it is protected")?);
        ensure!(refused.contains("vm update web --no-deletion-protection"), "{refused}");

        let kept = listed(&cluster, "old-disk0.").await?;
        ensure!(kept[3] == "8M" && kept[5..8] == ["kept", "from", "old,"], "{kept:?}");
        typed(&cluster, &format!("volume delete default/{} --yes", kept[1])).await?;
        ensure!(listed(&cluster, "old-disk0.").await.is_err(), "it is still there");

        let refused = typed(&cluster, "volume delete default/web-disk1 --yes").await;
        let refused = format!("{:#}", refused.err().context("a VM has it")?);
        ensure!(refused.contains("disk disk1 of VM web. Remove"), "{refused}");
        typed(&cluster, "vm stop web --force").await?;
        typed(&cluster, "vm update web --remove disk1").await?;
        let removed = listed(&cluster, "web-disk1.").await?;
        ensure!(removed[5..] == ["removed", "from", "web"], "{removed:?}");
        typed(&cluster, &format!("volume delete default/{} --yes", removed[1])).await?;
        typed(&cluster, "vm start web").await?;
        let left = listed(&cluster, "web-disk").await?;
        ensure!(left[5..] == ["web", "(disk0)"], "{left:?}");
        typed(&cluster, "vm update web --disk pool=default,volume=web-disk1,size=8M").await?;
        let new = listed(&cluster, "web-disk1").await?;
        ensure!(new[5..] == ["web", "(disk1)"], "{new:?}");
        typed(&cluster, "vm update web --no-deletion-protection").await?;
        typed(&cluster, "vm delete web --force --yes").await?;
        Ok(())
    });
}

mod slow {
    use super::*;

    #[test]
    fn a_vm_that_runs_gets_disks_and_cards_and_gives_them_back() {
        with_cluster(1, |cluster| async move {
            let client = cluster.client(0)?;
            let vm = client.create_running(micro_request("plugs", "")?).await?;
            let answers = |vm: &plasmavmc_proto::api::Vm| vm.agent == "responding";
            client.until_vm(&vm.id, "its agent to answer", BOOT, answers).await?;
            let qemu = only_qemu(&cluster, &vm)?;
            let opens = |volume: &str| -> Result<bool> {
                let files = std::fs::read_dir(format!("/proc/{qemu}/fd"))?;
                let files = files.filter_map(|file| std::fs::read_link(file.ok()?.path()).ok());
                let mut names = files.map(|file| file.display().to_string());
                Ok(names.any(|name| name.contains(volume)))
            };
            let said = typed(&cluster, "vm update plugs --disk pool=default,size=8M --nic user").await?;
            ensure!(!said.contains("restart to apply"), "{said}");
            ensure!(opens("plugs-disk0")?, "QEMU does not have the disk");
            typed(&cluster, "vm update plugs --set disks[disk0].size_mb=16M").await?;
            let said = typed(&cluster, "vm update plugs --set disks[disk0].bandwidth_mb=50M").await?;
            ensure!(!said.contains("restart to apply"), "{said}");
            typed(&cluster, "vm update plugs --disk pool=default,size=8M").await?;
            ensure!(opens("plugs-disk1")?, "QEMU does not have the second disk");
            typed(&cluster, "vm update plugs --remove disk1 --remove net0").await?;
            ensure!(!opens("plugs-disk1")?, "QEMU still has the second disk");
            let said = typed(&cluster, "vm update plugs --memory 300M").await?;
            ensure!(said.contains("restart to apply: memory_mb"), "{said}");
            // It is the first disk, so the guest may have booted from it.
            let said = typed(&cluster, "vm update plugs --remove disk0").await?;
            ensure!(said.contains("disks.disk0"), "{said}");
            ensure!(opens("plugs-disk0")?, "QEMU has lost the disk");
            let kept = listed(&cluster, "plugs-disk0").await?;
            ensure!(kept[5..] == ["plugs", "(disk0)"], "{kept:?}");
            ensure!(only_qemu(&cluster, &vm)? == qemu, "it was started anew");

            // The disk grows while the VM is off.
            typed(&cluster, "vm stop plugs --force").await?;
            typed(&cluster, "vm update plugs --disk pool=default,volume=more,size=8M").await?;
            typed(&cluster, "vm start plugs").await?;
            typed(&cluster, "vm stop plugs --force").await?;
            typed(&cluster, "vm update plugs --set disks[disk0].size_mb=24M").await?;
            typed(&cluster, "vm start plugs").await?;
            let shrunk = typed(&cluster, "vm update plugs --set disks[disk0].size_mb=8M").await;
            let refused = shrunk.err().context("it shrinks")?;
            ensure!(format!("{refused:#}").contains("disks cannot shrink"), "{refused:#}");
            Ok(())
        });
    }
}
