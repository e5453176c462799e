//! Images from the disks of VMs, and VMs that are like others.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use plasmavmc_tests::lab::cluster::{LoopbackCluster, run_tool, with_cluster};

use super::disks::typed;

/// The only file of a volume with this name, on any host.
fn volume(cluster: &LoopbackCluster, name: &str) -> Result<PathBuf> {
    let pools = cluster.nodes().iter().map(|node| node.pool("default"));
    let files = pools
        .filter_map(|pool| std::fs::read_dir(pool).ok())
        .flatten()
        .flatten();
    let begin = format!("{name}.");
    let mut found = files.filter(|file| file.file_name().to_string_lossy().starts_with(&begin));
    let volume = found.next().with_context(|| format!("there is no {name}"))?;
    ensure!(found.next().is_none(), "there are two of {name}");
    Ok(volume.path())
}

fn compare(one: &Path, other: &Path) -> Result<()> {
    let (one, other) = (one.to_string_lossy(), other.to_string_lossy());
    let arguments: [&str; 7] = ["compare", "-f", "qcow2", "-F", "qcow2", &one, &other];
    run_tool("qemu-img", &arguments, Path::new("/"))
}

#[test]
fn an_image_of_a_vm_has_its_data_on_any_host_and_so_have_clones_of_the_vm() {
    with_cluster(2, |cluster| async move {
        let create = "vm create --vcpus 1 --memory 64M --agent none";
        typed(&cluster, &format!("{create} web --host h1 --disk pool=default,size=8M")).await?;
        let refused = typed(&cluster, "image create golden --vm web").await;
        let refused = format!("{:#}", refused.err().context("its guest writes to the disk")?);
        ensure!(refused.contains("plasmavmc vm stop web"), "{refused}");
        typed(&cluster, "vm stop web --force").await?;
        let disk = volume(&cluster, "web-disk0")?;
        let text = disk.to_string_lossy();
        let write: [&str; 9] = ["bench", "-w", "-c", "3", "--pattern", "7", "-f", "qcow2", &text];
        run_tool("qemu-img", &write, Path::new("/"))?;

        typed(&cluster, "image create golden --vm web").await?;
        let made = "--host h2 --disk pool=default,image=golden,size=8M";
        typed(&cluster, &format!("{create} new {made}")).await?;
        // The images that only the clones needed are gone, and their disks are not.
        typed(&cluster, "vm clone web twin --count 2").await?;
        let images = typed(&cluster, "image list").await?;
        ensure!(images.contains("golden") && !images.contains("copy-"), "{images}");
        for vm in ["new", "twin-1", "twin-2"] {
            typed(&cluster, &format!("vm stop {vm} --force")).await?;
            compare(&disk, &volume(&cluster, &format!("{vm}-disk0"))?).with_context(|| vm)?;
        }
        // The copy of a disk that came from no image has no name, and another host fetches it all the same.
        typed(&cluster, "vm update web --set affinity.hosts=[h2]").await?;
        typed(&cluster, "vm clone web far --stopped").await?;
        typed(&cluster, "vm update web --set affinity.hosts=[h1]").await?;
        compare(&disk, &volume(&cluster, "far-disk0")?).context("before its first start")?;
        typed(&cluster, "vm start far").await?;

        // Its disk is a clone, and on another host than the server that is asked.
        typed(&cluster, "image create second --vm new").await?;
        typed(&cluster, "vm start web").await?;
        Ok(())
    });
}
