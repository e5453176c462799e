//! `bench image`: compares what images cost with the same work done by hand.
//!
//! ```text
//!   `image import`, until the image has its record     | `qemu-img convert` of the same file
//!   a VM is created, with a disk made from the image   | without a disk
//!   `vm create --image`, until the guest's SSH answers | the same QEMU, started by hand
//! ```
//! The sides take turns, because only ratios from one run are meaningful. All files are in the system's temporary
//! directory, so `TMPDIR` chooses the disk.

mod by_hand;

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use by_hand::BaselineQemu;
use plasmavmc_proto::api::vm::State;
use plasmavmc_proto::api::{CreateVmRequest, Disk, ListOperationsRequest, Vm};
use serde_json::Value;
use tokio::io::AsyncReadExt;
use tokio::net::TcpSocket;
use tokio::time::timeout;

use crate::lab::cluster::{Client, NamespaceCluster, bare_vm_request, describe_vm, pool_disk, run_tool, until};
use crate::lab::machine::debian_disk;
use crate::lab::stats::{millis, percentile, rounded};

const IMAGE: &str = "debian-12";
/// The longest that a command may take.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(300);
/// The first boot of a whole distribution takes one to three minutes under TCG.
const BOOT_TIMEOUT: Duration = Duration::from_secs(360);
const SSH_PORT: u16 = 22;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const SSH_BANNER_TIMEOUT: Duration = Duration::from_secs(10);
/// cloud-init otherwise makes an RSA key, too, which takes a random time.
const USER_DATA: &str = "#cloud-config\nssh_genkeytypes: [ed25519]\n";

#[derive(Debug, Clone, clap::Args)]
pub struct Options {
    /// Fewer rounds
    #[arg(long)]
    pub quick: bool,
}

pub type Figures = BTreeMap<&'static str, Value>;

/// Runs everything and returns the figures by name.
pub fn run(options: &Options) -> Result<Figures> {
    let [imports, clones, boots] = if options.quick { [3, 5, 1] } else { [9, 20, 3] };
    let cluster = NamespaceCluster::build(1)?;
    cluster.run(async || {
        cluster.form().await?;
        let mut figures = Figures::new();
        measure_imports(&cluster, imports, &mut figures).await?;
        measure_clones(&cluster, clones, &mut figures).await?;
        measure_boots(&cluster, boots, &mut figures).await?;
        Ok(figures)
    })
}

async fn measure_imports(cluster: &NamespaceCluster, rounds: usize, figures: &mut Figures) -> Result<()> {
    let directory = cluster.lab().directory();
    let disk = debian_disk()?.display().to_string();
    // Publishers compress their images, too.
    run_tool(
        "qemu-img",
        &["convert", "-c", "-O", "qcow2", &disk, "file.qcow2"],
        directory,
    )?;
    let file = directory.join("file.qcow2").display().to_string();
    let client = cluster.client(0)?;
    let mut converting = Vec::new();
    let ours = async || {
        let begun = Instant::now();
        run_cli(cluster, &["image", "import", &file, "--replace", "--name", IMAGE]).await?;
        let took = begun.elapsed();
        let last = ListOperationsRequest {
            include_ended: true,
            page_size: 1,
            ..ListOperationsRequest::default()
        };
        let listed = client.operations().list_operations(last).await?.into_inner();
        let job = listed.operations.first().context("the import is not listed")?;
        converting.push(job.updated_at_ms.saturating_sub(job.created_at_ms) as f64);
        anyhow::Ok(took)
    };
    let theirs = async || {
        let begun = Instant::now();
        run_tool(
            "qemu-img",
            &["convert", "-O", "qcow2", "file.qcow2", "plain.qcow2"],
            directory,
        )?;
        let took = begun.elapsed();
        std::fs::remove_file(directory.join("plain.qcow2"))?;
        anyhow::Ok(took)
    };
    let (our, their) = measure_alternately(1, rounds, ours, theirs)
        .await
        .context("importing an image")?;
    let after_sending = percentile(&mut converting, 0.5);
    eprintln!(
        "import: {our:.0} ms, {after_sending:.0} ms of it after the file was sent   qemu-img convert: {their:.0} ms   \
         ratio {:.2}",
        our / their
    );
    figures.insert("import_ms", rounded(our));
    figures.insert("import_after_sending_ms", rounded(after_sending));
    figures.insert("convert_ms", rounded(their));
    figures.insert("import_ratio", rounded(our / their));
    Ok(())
}

/// The image has 3 GB, as its guests see it.
async fn measure_clones(cluster: &NamespaceCluster, rounds: usize, figures: &mut Figures) -> Result<()> {
    let disk = Disk {
        image: IMAGE.to_owned(),
        ..pool_disk("default", "clone")
    };
    let client = cluster.client(0)?;
    let with_clone = async || time_vm_creation(&client, vec![disk.clone()]).await;
    let without = async || time_vm_creation(&client, Vec::new()).await;
    let (with_clone, without) = measure_alternately(1, rounds, with_clone, without)
        .await
        .context("creating a VM")?;
    eprintln!(
        "create to running: {with_clone:.0} ms with a clone, {without:.0} ms without a disk, {:.0} ms more",
        with_clone - without
    );
    figures.insert("create_ms", rounded(without));
    figures.insert("clone_extra_ms", rounded(with_clone - without));
    Ok(())
}

/// Creates a VM without a guest, and returns the time until it runs.
async fn time_vm_creation(client: &Client, disks: Vec<Disk>) -> Result<Duration> {
    let request = CreateVmRequest {
        disks,
        wait: true,
        ..bare_vm_request("bench")
    };
    let begun = Instant::now();
    let vm = client.create_vm(request).await?;
    let took = begun.elapsed();
    ensure!(vm.state() == State::Running, "{}", describe_vm(&vm));
    client.delete_vm(&vm.id, true).await?;
    Ok(took)
}

async fn measure_boots(cluster: &NamespaceCluster, rounds: usize, figures: &mut Figures) -> Result<()> {
    let by_hand = BaselineQemu::prepare(cluster).await.context("preparing a QEMU")?;
    let client = cluster.client(0)?;
    let ours = async || {
        let begun = Instant::now();
        let vm = create_from_image(cluster, "bench", &[]).await?;
        until_ssh(cluster, &vm).await?;
        let took = begun.elapsed();
        client.delete_vm(&vm.id, true).await?;
        anyhow::Ok(took)
    };
    let theirs = async || by_hand.time_first_boot().await;
    let (our, their) = measure_alternately(0, rounds, ours, theirs)
        .await
        .context("booting a guest")?;
    eprintln!(
        "order to SSH: {:.1} s   started by hand: {:.1} s   ratio {:.3}",
        our / 1e3,
        their / 1e3,
        our / their
    );
    figures.insert("order_to_ssh_ms", rounded(our));
    figures.insert("by_hand_to_ssh_ms", rounded(their));
    figures.insert("order_to_ssh_ratio", rounded(our / their));
    Ok(())
}

/// Lets two sides take turns, and returns their medians in milliseconds. The rounds that warm up do not count.
async fn measure_alternately(
    warm_ups: usize,
    rounds: usize,
    mut ours: impl AsyncFnMut() -> Result<Duration>,
    mut theirs: impl AsyncFnMut() -> Result<Duration>,
) -> Result<(f64, f64)> {
    let (mut our, mut their) = (Vec::new(), Vec::new());
    for round in 0..warm_ups + rounds {
        let we_begin = round.is_multiple_of(2);
        for is_ours in [we_begin, !we_begin] {
            let took = if is_ours { ours().await? } else { theirs().await? };
            if round >= warm_ups {
                let times = if is_ours { &mut our } else { &mut their };
                times.push(millis(took));
            }
        }
    }
    Ok((percentile(&mut our, 0.5), percentile(&mut their, 0.5)))
}

/// Types a command on the host.
async fn run_cli(cluster: &NamespaceCluster, words: &[&str]) -> Result<()> {
    let (is_done, said) = cluster
        .run_program(0, &cluster.programs().cli, words, COMMAND_TIMEOUT)
        .await?;
    ensure!(is_done, "plasmavmc {}: {said}", words.join(" "));
    Ok(())
}

/// Types `vm create --image`, and returns the VM when it runs.
async fn create_from_image(cluster: &NamespaceCluster, name: &str, more: &[&str]) -> Result<Vm> {
    let file = cluster.lab().directory().join("user-data");
    std::fs::write(&file, USER_DATA)?;
    let file = file.display().to_string();
    let words = [
        "vm",
        "create",
        name,
        "--image",
        IMAGE,
        "--memory",
        "512M",
        "--user-data",
        &file,
    ];
    run_cli(cluster, &[&words[..], more].concat()).await?;
    Ok(cluster.client(0)?.get_vm(name).await?)
}

/// Waits until the SSH server at the address of a VM greets. The connections come from the host.
async fn until_ssh(cluster: &NamespaceCluster, vm: &Vm) -> Result<()> {
    let card = vm.spec.as_ref().and_then(|spec| spec.nics.first());
    let address: Ipv4Addr = card.context("the VM has no card")?.address.parse()?;
    until("SSH to answer", BOOT_TIMEOUT, async || {
        let socket = cluster.lab()[0].run_in_netns(TcpSocket::new_v4)??;
        let mut guest = timeout(CONNECT_TIMEOUT, socket.connect((address, SSH_PORT).into())).await??;
        let mut greeting = [0; 4];
        timeout(SSH_BANNER_TIMEOUT, guest.read_exact(&mut greeting)).await??;
        ensure!(greeting == *b"SSH-", "it says {greeting:?}");
        anyhow::Ok(())
    })
    .await
}
