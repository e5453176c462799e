//! Every kind of VM through every action, one after the other, with a guest that checks its disks, a UEFI variable and a
//! secret in its TPM. `matrix.sh` has the actions.

use std::time::Instant;

use anyhow::{Context, Result};
use clap::ValueEnum;
use serde::Serialize;

use crate::failover::until_failed_over;
use crate::hosts::read_document;
use crate::lab::ceph::{CEPH_POOL, CephLab};
use crate::lab::cluster::{NamespaceCluster, micro_request};
use crate::lab::hosts::HostDiskKind;
use crate::replicas::PROTECTED_TIMEOUT;
use crate::shared::nfs::NfsCluster;
use crate::snapshots::{SCRIPT_FUNCTIONS, run_script};

const HOSTS: usize = 3;
const NFS_POOL: &str = "nas";
/// As in the other scripts for machines. A guest takes minutes to boot there, and each poll takes its processor.
const MACHINE_TIMINGS: &str = "SOON_S=240 POLL_S=3\n";
/// The VM is reverted and restored on hosts that have only received its snapshots.
const ACTIONS: [&str; 12] = [
    "snapshot",
    "backup",
    "live_migration",
    "grow_disk",
    "add_disk",
    "failover",
    "drain",
    "cold_migration",
    "back_and_forth",
    "restore",
    "move_disk",
    "clone",
];

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Kind {
    Default,
    Uefi,
    Tpm,
    Scsi,
    Sata,
    TwoDisks,
    /// With an ISO image in its drive. It still boots a kernel of the host.
    Iso,
    Snapshots,
    /// With UEFI and a TPM.
    Shared,
    Ceph,
    /// With UEFI and a TPM.
    CephTpm,
    /// On the kernel's NFS server, in the lab of machines.
    Nfs,
    /// With a TPM. UEFI under nested KVM crashes the emulator of the machines.
    NfsTpm,
}

#[derive(Debug, Clone, clap::Args)]
pub struct Options {
    /// Only these kinds of VM
    #[arg(long, value_delimiter = ',')]
    pub only: Vec<Kind>,
}

#[derive(Debug, Default, Serialize)]
pub struct Report {
    pub cells: usize,
    pub works: usize,
    pub refused: usize,
    /// Includes the cells after a broken one, which are not tried.
    pub broken: usize,
    pub refusals: Vec<String>,
    pub problems: Vec<String>,
}

pub fn run(options: &Options) -> Result<Report> {
    let mut report = Report::default();
    let mut nfs = None;
    for &kind in Kind::value_variants()
        .iter()
        .filter(|kind| options.only.is_empty() || options.only.contains(kind))
    {
        report.cells += ACTIONS.len();
        let outcome = if kind.pool() == NFS_POOL {
            let lab = nfs.take().map_or_else(|| NfsCluster::start(0), Ok)?;
            run_on_machines(nfs.insert(lab), kind, &mut report)
        } else {
            let cluster = NamespaceCluster::build_with_pool(HOSTS, HostDiskKind::Directory)?.with_spare_pool()?;
            cluster
                .lab()
                .hosts()
                .iter()
                .try_for_each(|host| host.assign_identity())?;
            cluster.run(async || run_actions(&cluster, kind, &mut report).await)
        };
        if let Err(error) = outcome {
            eprintln!("{error:?}");
            report.problems.push(format!("{kind:?}: {}", error.root_cause()));
        }
    }
    report.refused = report.refusals.len();
    report.broken = report.cells - report.works - report.refused;
    Ok(report)
}

impl Kind {
    fn pool(self) -> &'static str {
        match self {
            Self::Shared => "shared",
            Self::Ceph | Self::CephTpm => CEPH_POOL,
            Self::Nfs | Self::NfsTpm => NFS_POOL,
            _ => "default",
        }
    }

    /// The variables of `matrix.sh`, and the command that creates the VM. It does not ask for a replica.
    fn setup(self) -> Result<(String, String)> {
        let (options, stores, added) = match self {
            Self::Default | Self::Ceph | Self::Nfs => ("", "vda", "vdb"),
            Self::Uefi => (" --uefi", "vda uefi", "vdb"),
            Self::Tpm | Self::Shared | Self::CephTpm => (" --uefi --tpm", "vda uefi tpm", "vdb"),
            Self::NfsTpm => (" --tpm", "vda tpm", "vdb"),
            Self::Scsi => (",bus=virtio-scsi", "sda", "vda"),
            Self::Sata => (",bus=sata", "sda", "vda"),
            Self::TwoDisks => (" --disk name=logs,pool=default,size=8M", "vda vdb", "vdc"),
            Self::Iso => (" --iso disc --agent required", "vda", "vdb"),
            Self::Snapshots => ("; branches", "vda", "vdb"),
        };
        let name = format!("{self:?}").to_lowercase();
        let pool = self.pool();
        let mut boot = micro_request("db", &format!("micro.{name}"))?
            .direct_boot
            .context("a kernel")?;
        // With a TPM, QEMU loads the initrd of an uncompressed kernel over the ACPI tables of SeaBIOS.
        let file = if options.contains("--uefi") || options.contains("--tpm") {
            "bzimage"
        } else {
            "kernel"
        };
        let mut kernel = std::path::Path::new(&boot.kernel).with_file_name(file);
        if pool == NFS_POOL {
            kernel = format!("/srv/guests/guest-{file}").into();
            boot.initrd = "/srv/guests/guest-initrd".into();
        }
        Ok((
            format!("KIND={name} STORES='{stores}' ADDED={added} DISK_POOL={pool}\n"),
            format!(
                "create --kernel {kernel:?} --initrd {:?} --cmdline '{}' --disk name=data,pool={pool},size=16M{options}",
                boot.initrd, boot.cmdline
            ),
        ))
    }
}

async fn run_actions(cluster: &NamespaceCluster, kind: Kind, report: &mut Report) -> Result<()> {
    let ceph = (kind.pool() == CEPH_POOL)
        .then(|| CephLab::start(cluster.lab(), false))
        .transpose()?;
    cluster.form().await?;
    cluster.until_pool_shared().await?;
    let (mut variables, mut create) = kind.setup()?;
    if let Some(ceph) = &ceph {
        variables += &ceph.script_prelude()?;
        create.insert_str(0, "add_ceph_pool $DISK_POOL; ");
    }
    let script = async |steps: &str| {
        run_script(
            cluster,
            0,
            &format!("set -E; {variables}{}{steps}", include_str!("matrix.sh")),
        )
        .await
    };
    script(&format!("plasmavmc backup target add nas $LAB/nas; {create}")).await?;
    for action in ACTIONS {
        let began = Instant::now();
        if action == "failover" {
            let vm = cluster
                .client(0)?
                .until_vm("db", "a lease", PROTECTED_TIMEOUT, |vm| vm.leased)
                .await?;
            let lost = cluster.host_index(&vm.host)?;
            // Reading them takes longer than the delay of the firmware state.
            script("put last; has last").await?;
            cluster.lab()[lost].power_cut()?;
            until_failed_over(cluster, (lost + 1) % HOSTS, &vm, PROTECTED_TIMEOUT).await?;
            cluster.boot_host(lost)?;
        }
        let more = if (kind, action) == (Kind::Snapshots, "back_and_forth") {
            "has_branches"
        } else {
            "true"
        };
        let output = script(&format!("{action}; {more}; protected")).await.context(action)?;
        report.add_cell(kind, action, &output, began);
    }
    Ok(())
}

fn run_on_machines(lab: &mut NfsCluster, kind: Kind, report: &mut Report) -> Result<()> {
    let (variables, create) = kind.setup()?;
    let script = |lab: &NfsCluster, steps: &str| {
        let functions = format!(
            "set -o pipefail; {variables}{SCRIPT_FUNCTIONS}{MACHINE_TIMINGS}{}",
            read_document("tests/src/matrix.sh")?
        );
        lab.run_with(0, &functions, steps)
    };
    script(lab, &format!("plasmavmc vm delete db --force || true; {create}"))?;
    for action in ACTIONS {
        let began = Instant::now();
        if action == "failover" {
            script(lab, "put last; has last")?;
            lab.cut_power()?;
            script(
                lab,
                "soon says 'nas +alpha +yes' plasmavmc pool list; soon says 'nas +beta +yes' plasmavmc pool list",
            )?;
        }
        let output = script(lab, &format!("{action}; protected")).context(action)?;
        report.add_cell(kind, action, &output, began);
    }
    Ok(())
}

impl Report {
    fn add_cell(&mut self, kind: Kind, action: &str, output: &str, began: Instant) {
        if output.contains("REFUSED") {
            self.refusals.push(format!("{kind:?} {action}"));
        } else {
            self.works += 1;
        }
        eprintln!("{kind:?} {action}: {:.1?}", began.elapsed());
    }
}
