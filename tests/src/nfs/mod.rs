//! `torture nfs`: a guest that reports its writes has its disk on the kernel's NFS server, in the lab of machines. Hosts,
//! networks and the NAS itself fail. No acknowledged write may get lost, and no VM may run twice.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde::Serialize;

use crate::hosts::{PACKAGE, SET_TIMINGS, read_document};
use crate::lab::hosts::Process;
use crate::lab::machine::guest_dir;
use crate::lab::metal::{ALL, MetalLab, wait_for_all};
use crate::lab::prose::HOST_NAMES;

const NAS: usize = 2;
const TIMEOUT: Duration = Duration::from_secs(500);

#[derive(Debug, Clone, clap::Args)]
pub struct Options {
    /// Number of faults
    #[arg(long, default_value_t = 20)]
    pub faults: usize,
    /// The same seed gives the same order of faults
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
    /// Only these faults
    #[arg(long, value_delimiter = ',')]
    pub only: Vec<Fault>,
}

/// The result, as one JSON object.
#[derive(Debug, Default, Serialize)]
pub struct Report {
    pub nfs_faults: usize,
    pub kinds: BTreeMap<Fault, u32>,
    pub acked: u64,
    pub lost_writes: u64,
    pub double_runs: usize,
    pub stuck: u32,
    /// From a power cut until the VM runs elsewhere, with the server's default lease of 90 s.
    pub nfs_failover_s: f64,
    pub problems: Vec<String>,
    pub seconds: f64,
}

impl Report {
    pub fn is_success(&self) -> bool {
        self.lost_writes == 0 && self.double_runs == 0 && self.stuck == 0
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, ValueEnum)]
#[serde(rename_all = "snake_case")]
pub enum Fault {
    NasRestart,
    NasPowerCut,
    NasHang,
    /// A host boots while the NAS is off.
    NasLate,
    PowerCut,
    /// Until the host has lost its locks.
    CutFromNas,
    /// The host still reaches the NAS, and holds its locks.
    CutFromCluster,
    QemuKilled,
    /// Nothing freezes the old QEMU, and it still reaches the NAS. Only its revoked locks keep it from writing.
    GuardDisabled,
    /// The NAS restarts, or the VM's host loses its power, during these.
    InMigration,
    InSnapshot,
    InBackup,
}

struct NfsCluster {
    metal: MetalLab,
    random: StdRng,
    /// The consoles of the VM, one for each boot of a host.
    consoles: Vec<Process>,
    /// The host of the VM.
    host: usize,
}

#[expect(clippy::disallowed_methods, reason = "this proof has no runtime")]
fn pause(time: Duration) {
    std::thread::sleep(time);
}

impl NfsCluster {
    /// Alpha and beta run VMs, and have the pool `nas`.
    fn start(seed: u64) -> Result<Self> {
        let lab = Self {
            metal: MetalLab::boot("host13")?,
            random: StdRng::seed_from_u64(seed),
            consoles: Vec::new(),
            host: 0,
        };
        let (metal, guest) = (&lab.metal, guest_dir("micro")?);
        metal.upload(&ALL, &guest.join("../../package").join(PACKAGE), "plasmavmc.deb")?;
        for file in ["kernel", "initrd", "cmdline"] {
            metal.upload(&ALL, &guest.join(file), &format!("guest-{file}"))?;
        }
        wait_for_all(ALL.map(|host| lab.spawn(host, "install_package")))?;
        let init =
            format!("soon plasmavmc cluster init; {SET_TIMINGS} >/dev/null; plasmavmc cluster token --uses 2 --quiet");
        let output = lab.run(0, &init)?;
        let invitation = output
            .split_whitespace()
            .rfind(|word| word.contains('@'))
            .context("no invitation")?;
        for host in [1, NAS] {
            lab.run(host, &format!("soon plasmavmc cluster join {invitation}"))?;
        }
        lab.run(NAS, "create_nas")?;
        lab.run(0, "refuses_export 'enable NFS 4.1' $NAS:/srv/nas/vms")?;
        lab.run(NAS, "configure_nas vers4=y grace-time=10")?;
        lab.run(0, "add_pool").map(|_| lab)
    }

    fn spawn(&self, host: usize, script: &str) -> Result<Process> {
        let functions = read_document("tests/src/hosts/functions.sh")? + &read_document("tests/src/nfs/functions.sh")?;
        eprintln!("{}# {script}", HOST_NAMES[host]);
        self.metal.spawn(host, &format!("{functions}{script}"))
    }

    fn run(&self, host: usize, script: &str) -> Result<String> {
        wait_for_all([self.spawn(host, script)])
    }

    fn follow_console(&mut self, host: usize) -> Result<()> {
        let script = "soon plasmavmc vm get db; log=/run/plasmavmc/vms/$(field db id)/console.log; tail -n +1 -F $log";
        self.consoles.push(self.spawn(host, script)?);
        Ok(())
    }

    /// The numbers of all writes that were acknowledged to a guest. A guest continues after the last write that it
    /// finds, so a number appears twice if a write was lost, or if two guests wrote.
    fn acknowledged(&self) -> Vec<u64> {
        let text: Vec<String> = self
            .consoles
            .iter()
            .map(|console| console.log_tail(usize::MAX))
            .collect();
        let number = |line: &str| line.trim().strip_prefix("acked ")?.strip_suffix('.')?.parse().ok();
        text.iter().flat_map(|text| text.lines()).filter_map(number).collect()
    }

    fn until_more_writes(&self) -> Result<()> {
        let (began, before) = (Instant::now(), self.acknowledged().len());
        while self.acknowledged().len() < before + 20 {
            ensure!(
                began.elapsed() < TIMEOUT,
                "the guest does not write: {}",
                self.run(0, "plasmavmc vm get db")?
            );
            pause(Duration::from_millis(500));
        }
        Ok(())
    }

    fn until_settled(&mut self) -> Result<()> {
        self.until_more_writes()?;
        self.run(0, "is_settled")?;
        self.locate_vm()?;
        self.until_more_writes()
    }

    fn locate_vm(&mut self) -> Result<()> {
        let name = self.run(0, "field db host")?;
        self.host = HOST_NAMES.iter().position(|it| *it == name.trim()).context(name)?;
        Ok(())
    }

    /// A random time is the purpose here: there is no condition to wait for.
    fn hold(&mut self, longest_s: u64) {
        pause(Duration::from_millis(self.random.random_range(0..longest_s * 1000)));
    }

    fn boot(&mut self, host: usize) -> Result<()> {
        self.metal.power_on(&[host])?;
        if host == NAS { Ok(()) } else { self.follow_console(host) }
    }

    fn until_failed_over(&self) -> Result<()> {
        let other = 1 - self.host;
        let wait = "runs_here() { plasmavmc vm list --host $HOSTNAME --state running | grep -w db; }; soon runs_here";
        self.run(other, wait).map(drop)
    }

    /// Returns the seconds until the VM `db` ran on the other host.
    fn cut_power(&mut self) -> Result<f64> {
        self.locate_vm()?;
        self.metal.lab[self.host].power_cut()?;
        let began = Instant::now();
        self.until_failed_over()?;
        let seconds = began.elapsed().as_secs_f64();
        self.boot(self.host).map(|()| seconds)
    }

    /// Meanwhile, VMs on local disks run, and can be created.
    fn fail_nas(&mut self, fault: Fault) -> Result<()> {
        let before = self.run(0, "local_state")?;
        match fault {
            Fault::NasPowerCut => self.metal.lab[NAS].power_cut()?,
            Fault::NasHang => drop(self.run(NAS, "fsfreeze --freeze /srv/nas")?),
            _ => drop(self.run(NAS, "systemctl stop nfs-server")?),
        }
        // By then, each host has a check of the pool that hangs.
        self.run(0, "soon says 'pool nas' plasmavmc host get alpha; use_local_pool")?;
        self.hold(30);
        match fault {
            Fault::NasPowerCut => self.boot(NAS)?,
            Fault::NasHang => drop(self.run(NAS, "fsfreeze --unfreeze /srv/nas")?),
            _ => drop(self.run(NAS, "systemctl start nfs-server")?),
        }
        self.until_settled()?;
        ensure!(
            self.run(0, "local_state")? == before,
            "a host was fenced, or the local VM restarted"
        );
        Ok(())
    }

    fn inject(&mut self, fault: Fault) -> Result<()> {
        let (host, lab) = (self.host, self.metal.lab.clone());
        match fault {
            Fault::NasRestart | Fault::NasPowerCut | Fault::NasHang => self.fail_nas(fault)?,
            Fault::NasLate => {
                ALL.iter().try_for_each(|host| lab[*host].power_cut())?;
                self.metal.power_on(&[0, 1])?;
                self.run(0, "soon guest local true")?;
                ALL.iter().try_for_each(|host| self.boot(*host))?;
            }
            Fault::PowerCut => drop(self.cut_power()?),
            Fault::CutFromNas => {
                lab.partition(&[&[host], &[NAS]])?;
                self.run(NAS, &format!("soon has_lost_lease {}", HOST_NAMES[host]))?;
                // The server keeps the locks of a silent client until somebody else asks for them.
                self.run(NAS, &format!("expire_client {}", HOST_NAMES[host]))?;
            }
            Fault::CutFromCluster => {
                self.run(host, "cut_cluster_port")?;
                self.until_failed_over()?;
                self.run(host, "nft delete table inet lab")?;
            }
            Fault::QemuKilled => drop(self.run(host, "kill -KILL $(qemu_of db)")?),
            Fault::GuardDisabled => {
                self.run(host, "signal_all_but_qemu STOP")?;
                self.until_failed_over()?;
                self.until_more_writes()?;
                self.run(host, "soon says 'lost [0-9]+ locks' dmesg")?;
                self.until_more_writes()?;
                self.run(host, "qemu_of db; signal_all_but_qemu CONT")?;
            }
            Fault::InMigration => self.interrupt("vm migrate db")?,
            Fault::InSnapshot => self.interrupt("vm snapshot create db s$RANDOM")?,
            Fault::InBackup => self.interrupt("backup create db")?,
        }
        Ok(lab.heal_network()?)
    }

    fn interrupt(&mut self, command: &str) -> Result<()> {
        let call = self.spawn(1 - self.host, &format!("plasmavmc {command}"))?;
        self.hold(12);
        if self.random.random_bool(0.5) {
            self.run(NAS, "systemctl restart nfs-server")?;
        } else {
            self.metal.lab[self.host].power_cut()?;
            self.boot(self.host)?;
        }
        call.wait(TIMEOUT).map(drop).context("the operation does not end")
    }

    fn run_faults(&mut self, options: &Options, report: &mut Report) -> Result<()> {
        self.run(0, "add_guests")?;
        (0..NAS).try_for_each(|host| self.follow_console(host))?;
        self.until_settled()?;
        report.nfs_failover_s = self.cut_power()?;
        self.until_settled()?;
        // Long enough to tell a revocation from its end, and short enough for the faults that wait for it.
        self.run(NAS, "configure_nas vers4=y lease-time=40 grace-time=20")?;
        self.until_settled()?;
        let faults = if options.only.is_empty() {
            Fault::value_variants()
        } else {
            &options.only
        };
        for number in 0..options.faults {
            let any = faults[self.random.random_range(0..faults.len())];
            let (fault, began) = (faults.get(number).copied().unwrap_or(any), Instant::now());
            eprintln!("{}: {fault:?}, with the VM on {}", number + 1, HOST_NAMES[self.host]);
            report.nfs_faults += 1;
            *report.kinds.entry(fault).or_default() += 1;
            self.inject(fault)
                .and_then(|()| self.until_settled())
                .with_context(|| format!("{fault:?}"))?;
            let qemus = wait_for_all([0, 1].map(|host| self.spawn(host, "qemu_of db || true")))?;
            report.double_runs += qemus.split_whitespace().count().saturating_sub(1);
            eprintln!("  protected again after {:.0?}", began.elapsed());
        }
        self.run(0, "plasmavmc backup create db; plasmavmc backup test db")
            .map(drop)
    }
}

pub fn run(options: &Options) -> Result<Report> {
    let (began, mut report) = (Instant::now(), Report::default());
    let mut lab = NfsCluster::start(options.seed)?;
    if let Err(error) = lab.run_faults(options, &mut report) {
        report.stuck += 1;
        report.problems.push(format!("{error:#}"));
        for host in (0..NAS).filter(|host| lab.metal.is_on(*host)) {
            eprintln!("{}", lab.run(host, "journalctl -n 60 -u 'plasmavmc*'; dmesg | tail")?);
        }
    }
    let acknowledged = lab.acknowledged();
    report.acked = acknowledged.len() as u64;
    report.lost_writes = (acknowledged.len() - BTreeSet::from_iter(&acknowledged).len()) as u64;
    report.seconds = began.elapsed().as_secs_f64();
    Ok(report)
}
