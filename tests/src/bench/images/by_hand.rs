//! Guests whose QEMU is started by hand: with the arguments, the seed and the disk that the server gives to a VM.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use plasmavmc_kvm::file::SEED_ISO;
use plasmavmc_proto::api::Vm;

use super::{COMMAND_TIMEOUT, create_from_image, until_ssh};
use crate::bench::vms::bare_loop::qemu_arguments;
use crate::lab::cluster::NamespaceCluster;
use crate::lab::hosts::Program;

const DISK: &str = "root.qcow2";
/// How the server tells QEMU its tap, which is the first descriptor after a lock.
const TAP_BY_FD: &str = r#""fd":"4""#;
/// How QEMU opens a tap by itself.
const TAP_BY_NAME: &str = r#""ifname":"by-hand","script":"no","downscript":"no""#;
/// Makes a tap, and connects it to the same bridge as that of the only VM.
const CREATE_TAP_SCRIPT: &str = "ip tuntap add by-hand mode tap && \
                        ip link set by-hand master \"$(basename \"$(readlink /sys/class/net/pv*/master)\")\" up";
/// A QEMU that does not like its arguments ends sooner than this, and no guest has booted by then.
const EARLY_EXIT_TIMEOUT: Duration = Duration::from_millis(500);

#[derive(Debug)]
pub struct BaselineQemu<'a> {
    cluster: &'a NamespaceCluster,
    /// Its guest never executes, so another one can have its address. As long as it is there, the host has its network.
    model: Vm,
    /// The disk of the model, which nobody has written to.
    disk: PathBuf,
    arguments: Vec<String>,
    /// Where QEMU runs.
    directory: PathBuf,
}

impl<'a> BaselineQemu<'a> {
    /// There must be no other VM.
    pub async fn prepare(cluster: &'a NamespaceCluster) -> Result<Self> {
        let model = create_from_image(cluster, "model", &["--start-paused"]).await?;
        let directory = cluster.lab().directory().join("by-hand");
        std::fs::create_dir(&directory)?;
        let qemu = *cluster.qemus(0).first().context("the model has no QEMU")?;
        std::fs::copy(format!("/proc/{qemu}/cwd/{SEED_ISO}"), directory.join(SEED_ISO)).context("copying the seed")?;
        let disk = cluster
            .server_dir(0)
            .join("pools/default")
            .join(format!("model-root.{}", model.id));
        let (old, new) = (disk.display().to_string(), directory.join(DISK).display().to_string());
        // -S: the guest would wait for the server.
        let words = qemu_arguments(qemu)?.into_iter().filter(|word| word != "-S");
        let words = words.map(|word| word.replace(&old, &new).replace(TAP_BY_FD, TAP_BY_NAME));
        let arguments: Vec<String> = words.collect();
        let has = |text: &str| arguments.iter().any(|word| word.contains(text));
        ensure!(
            has(&new) && has(TAP_BY_NAME),
            "QEMU has other arguments than expected: {arguments:?}"
        );
        let (is_made, said) = cluster
            .run_program(0, "sh".as_ref(), &["-c", CREATE_TAP_SCRIPT], COMMAND_TIMEOUT)
            .await?;
        ensure!(is_made, "no tap was made: {said}");
        Ok(Self {
            cluster,
            model,
            disk,
            arguments,
            directory,
        })
    }

    /// Boots the guest for the first time, and returns the time until its SSH answers.
    pub async fn time_first_boot(&self) -> Result<Duration> {
        std::fs::copy(&self.disk, self.directory.join(DISK)).context("copying the disk")?;
        let program = Program::new("sh")
            .args(["-c", r#"cd "$0" && exec "$@""#])
            .arg(&self.directory)
            .args(&self.arguments)
            .log("by-hand");
        let begun = Instant::now();
        let qemu = self.cluster.lab()[0].spawn(&program)?;
        let refused = qemu.wait(EARLY_EXIT_TIMEOUT);
        ensure!(refused.is_none(), "QEMU ended: {}", qemu.log_tail(10));
        let answered = until_ssh(self.cluster, &self.model).await;
        let took = begun.elapsed();
        qemu.kill();
        answered?;
        Ok(took)
    }
}
