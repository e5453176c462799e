//! The hosts h1 and h2 in namespaces, and gamma: an emulated machine with KVM, an IOMMU, an NVMe disk, a network card and
//! a USB stick. `machine.sh` has the cases.

use std::process::Command;
use std::sync::Arc;
use std::time::Instant;

use anyhow::{Context, Result, ensure};

use super::Report;
use crate::hosts::read_document;
use crate::lab::cluster::NamespaceCluster;
use crate::lab::machine::guest_dir;
use crate::lab::metal::{MetalLab, wait_for_all};
use crate::snapshots::run_script;

const GAMMA: usize = 2;
/// In this order, on gamma. `failover` cuts its power.
const CASES: [&str; 8] = [
    "list",
    "passthrough",
    "whole_disk",
    "usb_elsewhere",
    "windows",
    "routers",
    "encrypted",
    "failover",
];
const DEVICES: &str = "-device intel-iommu,intremap=on,caching-mode=on
    -device pcie-root-port,id=one,chassis=1,addr=8 -device pcie-root-port,id=two,chassis=2,addr=9
    -drive if=none,id=nvme,format=raw,file=nvme.img -device nvme,drive=nvme,serial=lab,bus=one
    -device e1000e,bus=two,romfile=
    -device qemu-xhci,addr=0xd -drive if=none,id=stick,format=raw,file=stick.img -device usb-storage,id=usb,drive=stick
    -drive if=none,id=programs,format=raw,readonly=on,file=programs.tar -device virtio-blk-pci,drive=programs,addr=6";

struct MixedCluster {
    hosts: NamespaceCluster,
    metal: MetalLab,
}

pub fn run(only: &[String], report: &mut Report) -> Result<()> {
    let hosts = NamespaceCluster::build(4)?;
    let metal = MetalLab::in_lab(Arc::clone(hosts.lab()), "host13")?;
    let cluster = MixedCluster { hosts, metal };
    cluster.form()?;
    let is_selected = |case: &&str| *case == CASES[0] || only.is_empty() || only.iter().any(|it| it == case);
    for case in CASES.into_iter().filter(is_selected) {
        let began = Instant::now();
        let outcome = match case {
            "failover" => cluster.fail_over(),
            _ => cluster.on_gamma(case),
        };
        eprintln!(
            "==> {case}: {} after {:.0?}",
            if outcome.is_ok() { "passed" } else { "FAILED" },
            began.elapsed()
        );
        if outcome.is_err() {
            eprintln!("{:?}", cluster.on_gamma("clean_up; false"));
        }
        report.cases += 1;
        report.note(outcome.context(case));
    }
    Ok(())
}

fn with_functions(steps: &str) -> Result<String> {
    let functions = read_document("tests/src/devices/machine.sh")?;
    Ok(format!("GUEST={:?}\n{functions}{steps}", guest_dir("micro")?))
}

impl MixedCluster {
    /// The machine gets the programs of this build on a disk, because an upload takes minutes.
    fn form(&self) -> Result<()> {
        let disk = self.hosts.lab()[GAMMA].disk_from_outside();
        std::fs::write(disk.join("devices"), DEVICES)?;
        self.metal.set_kernel_arguments(GAMMA, "intel_iommu=on iommu=pt")?;
        let pack = r#"truncate -s 16M nvme.img stick.img; mkdir -p usr/local/bin
            for name in "" -server -guard; do strip -o usr/local/bin/plasmavmc$name "$0$name"; done
            cp /usr/bin/wg usr/local/bin
            tar -cPf programs.tar usr/local/bin/* "$1"; rm -r usr"#;
        let mut shell = Command::new("sh");
        shell
            .args(["-ec", pack])
            .arg(&self.hosts.programs().cli)
            .arg(guest_dir("micro")?);
        ensure!(shell.current_dir(disk).status()?.success(), "cannot pack the programs");
        self.metal.power_on(&[GAMMA])?;
        let invitation = self.hosts.run(async || {
            self.hosts.init().await?;
            let invitation = self.hosts.client(0)?.create_invitation(2).await?;
            self.hosts.start_server(1, &["--join", &invitation])?;
            self.hosts.until_formed(1, 2).await?;
            Ok(invitation)
        })?;
        self.on_h1("plasmavmc cluster set-timings --scale 4")?;
        self.on_gamma(&format!("tar -xf /dev/vdc -C /; start_server --join {invitation}"))
    }

    fn on_gamma(&self, steps: &str) -> Result<()> {
        wait_for_all([self.metal.spawn(GAMMA, &with_functions(steps)?)]).map(drop)
    }

    fn on_h1(&self, steps: &str) -> Result<()> {
        let script = with_functions(steps)?;
        self.hosts
            .run(async || run_script(&self.hosts, 0, &script).await.map(drop))
    }

    fn fail_over(&self) -> Result<()> {
        self.on_gamma("before_power_cut")?;
        self.hosts.lab()[GAMMA].power_cut()?;
        self.on_h1("after_power_cut")?;
        self.metal.power_on(&[GAMMA])?;
        self.on_gamma("start_server; after_return")
    }
}
