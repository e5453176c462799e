//! The release package on emulated machines with systemd and KVM. The cases of a cluster run in order, because a new
//! cluster takes minutes.

mod cases;

use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use serde::Serialize;

use crate::lab::hosts::Process;
use crate::lab::machine::guest_dir;
use crate::lab::metal::{ALL, MetalLab, wait_for_all};
use crate::lab::prose::{HOST_NAMES, parse_blocks};

pub(crate) const PACKAGE: &str = concat!("plasmavmc_", env!("CARGO_PKG_VERSION"), "_amd64.deb");
pub(crate) const SET_TIMINGS: &str = "plasmavmc cluster set-timings --scale 4";

/// Each part installs a cluster of its own.
#[derive(Debug, Clone, Copy, clap::ValueEnum)]
enum Part {
    /// Debian 13: power cuts, shutdowns and overload.
    Power,
    /// Debian 13: networks, file systems and firewalls, and the removal of a host.
    Setup,
    /// Debian 12: two hosts and a witness, and upgrades.
    Witness,
}

#[derive(Debug, clap::Args)]
pub struct Options {
    part: Part,
    /// Run only these cases, after the installation of the cluster.
    #[arg(long, value_delimiter = ',')]
    only: Vec<String>,
    /// Install this package first, to compare versions or to upgrade from it.
    #[arg(long)]
    first_package: Option<PathBuf>,
}

#[derive(Debug, Default, Serialize)]
pub struct Report {
    cases: usize,
    pub failed: usize,
    lost_writes: u64,
    double_runs: usize,
    false_fences: u64,
    unclean_shutdowns: usize,
    failed_cases: Vec<&'static str>,
}

type Case = (&'static str, fn(&Cluster, &mut Report) -> Result<()>);

struct Cluster {
    metal: MetalLab,
    package: PathBuf,
}

pub fn run(options: &Options) -> Result<Report> {
    let (image, cases) = match options.part {
        Part::Power => ("host13", cases::POWER),
        Part::Setup => ("host13", cases::SETUP),
        Part::Witness => ("host12", cases::WITNESS),
    };
    let names = Vec::from_iter(cases.iter().map(|(name, _)| *name));
    for name in &options.only {
        ensure!(names.contains(&name.as_str()), "{name} is none of {names:?}");
    }
    let is_selected = |(name, _): &&Case| options.only.is_empty() || options.only.iter().any(|it| it == name);
    let mut report = Report::default();
    let cluster = Cluster::boot(image, options.first_package.as_deref())?;
    for (name, case) in cases[..1].iter().chain(cases[1..].iter().filter(is_selected)) {
        let begun = Instant::now();
        let outcome = case(&cluster, &mut report);
        report.cases += 1;
        eprintln!(
            "==> {name}: {} after {} s",
            if outcome.is_ok() { "passed" } else { "FAILED" },
            begun.elapsed().as_secs()
        );
        if let Err(error) = outcome {
            eprintln!("{error:#}");
            report.failed_cases.push(name);
            if let Err(error) = cluster.recover() {
                eprintln!("the remaining cases are skipped: {error:#}");
                break;
            }
        }
    }
    report.failed = report.failed_cases.len();
    Ok(report)
}

pub(crate) fn read_document(path: &str) -> Result<String> {
    std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).with_file_name(path)).context(path.to_owned())
}

impl Cluster {
    fn boot(image: &str, first_package: Option<&Path>) -> Result<Self> {
        let (metal, guest) = (MetalLab::boot(image)?, guest_dir("micro")?);
        let package = guest.join("../../package").join(PACKAGE);
        metal.upload(&ALL, &first_package.unwrap_or(&package).canonicalize()?, PACKAGE)?;
        for file in ["kernel", "initrd", "cmdline"] {
            metal.upload(&ALL, &guest.join(file), &format!("guest-{file}"))?;
        }
        Ok(Self { metal, package })
    }

    /// Prints what may explain a failed case, and prepares the next one.
    fn recover(&self) -> Result<()> {
        for host in ALL {
            eprintln!("console of {}: {}", HOST_NAMES[host], self.metal.console(host));
        }
        self.metal.power_on(&ALL)?;
        eprintln!("{}", self.run_on(&ALL, "journalctl -n 40 -u 'plasmavmc*'")?);
        self.run(0, "is_protected").map(drop)
    }

    fn spawn(&self, host: usize, script: &str) -> Result<Process> {
        eprintln!("{}# {script}", HOST_NAMES[host]);
        self.metal.spawn(
            host,
            &format!("{}\n{script}", read_document("tests/src/hosts/functions.sh")?),
        )
    }

    fn run(&self, host: usize, script: &str) -> Result<String> {
        self.run_on(&[host], script)
    }

    fn run_on(&self, hosts: &[usize], script: &str) -> Result<String> {
        wait_for_all(hosts.iter().map(|host| self.spawn(*host, script)))
    }

    /// Types a part of a guide, and lengthens the timings as soon as there is a cluster.
    fn type_guide(&self, text: &str) -> Result<()> {
        for block in parse_blocks(text)? {
            let hosts = block.hosts(ALL.len())?;
            if block.script.contains("poweroff --force") {
                let _unanswered = self.spawn(hosts[0], &block.script)?;
                self.metal.until_off(&hosts)?;
                continue;
            }
            let script = format!(
                "HOST=$(cat .host 2>/dev/null || true)\n{}\necho $HOST >.host",
                block.script
            );
            block.check_output(&self.run_on(&hosts, &script)?)?;
            if block.script.contains("cluster init") {
                self.run(0, SET_TIMINGS)?;
            }
            if block.script.contains(">clipboard") {
                self.metal.on_client(
                    "for host in beta gamma; do ssh alpha cat clipboard | ssh $host 'cat >clipboard'; done",
                )?;
            }
        }
        Ok(())
    }

    /// Waits until the VM `db` is protected, and returns its host.
    fn db_host(&self) -> Result<usize> {
        let name = self.run(0, "is_protected; field db host")?;
        HOST_NAMES.iter().position(|it| *it == name.trim()).context(name)
    }
}
