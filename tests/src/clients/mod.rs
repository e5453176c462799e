//! The real programs of others against three hosts. Each case types its page of the manual, and then checks more.

mod repository;

use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::time::Instant;

use anyhow::{Context, Result};
use serde::Serialize;

use crate::hosts::read_document;
use crate::lab::cluster::{NamespaceCluster, PUBLISHER_ADDRESS, Publisher, catalogue_entry, small_images};
use crate::lab::machine::{debian_disk, guest_dir};
use crate::lab::prose::parse_blocks;
use crate::snapshots::run_script;

const MEMBERS: usize = 3;
/// The fourth host runs the programs.
const CLIENT: usize = MEMBERS;

/// The name of a case, its page, and its steps in `NAME.sh`. The step `power-cut` is that of the second host.
type Case = (&'static str, &'static str, &'static [&'static str]);

const CASES: [Case; 6] = [
    ("rest", "docs/API.md", &["files", "strict_tls"]),
    (
        "proxmox",
        "docs/PROXMOX-API.md",
        &["proxmoxer", "exporter", "inventory"],
    ),
    (
        "monitoring",
        "docs/MONITORING.md",
        &["prometheus_scrapes", "ntfy_and_heartbeat"],
    ),
    (
        "ansible",
        "docs/ANSIBLE.md",
        &["lint", "modules", "connections", "patch", "restart", "broken_agent"],
    ),
    (
        "tofu",
        "docs/OPENTOFU.md",
        &[
            "prefer_h2",
            "power-cut",
            "failover",
            "change",
            "truth",
            "conflict",
            "import",
            "destroy",
        ],
    ),
    ("fuzz", "", &["fuzz"]),
];

#[derive(Debug, clap::Args)]
pub struct Options {
    /// Only these: rest, proxmox, monitoring, ansible, tofu, fuzz, oidc, apt
    #[arg(long, value_delimiter = ',')]
    only: Vec<String>,
}

#[derive(Debug, Default, Serialize)]
pub struct Report {
    tools: usize,
    pub failed: usize,
    failed_tools: Vec<&'static str>,
}

/// The directory of the build, with its guests, tools and repository.
fn target() -> Result<PathBuf> {
    Ok(guest_dir("micro")?.join("../..").canonicalize()?)
}

pub fn run(options: &Options) -> Result<Report> {
    let mut report = Report::default();
    let mut record = |name: &'static str, case: &dyn Fn() -> Result<()>| {
        if !options.only.is_empty() && options.only.iter().all(|only| only != name) {
            return;
        }
        let (begun, outcome) = (Instant::now(), case());
        eprintln!(
            "==> {name}: {} after {} s",
            if outcome.is_ok() { "passed" } else { "FAILED" },
            begun.elapsed().as_secs()
        );
        report.tools += 1;
        if let Err(error) = outcome {
            eprintln!("{:.3000}\n{}", format!("{error}"), error.root_cause());
            report.failed_tools.push(name);
        }
    };
    for case in CASES {
        record(case.0, &|| run_case(case));
    }
    record("oidc", &|| crate::page::run_browser_script("tests/oidc.test.mjs"));
    record("apt", &repository::run);
    report.failed = report.failed_tools.len();
    Ok(report)
}

fn run_case((name, page, steps): Case) -> Result<()> {
    let offers = ["debian-12", "alpine"].map(|name| catalogue_entry(name, &format!("{name}.qcow2")));
    let cluster = NamespaceCluster::build_with_images(MEMBERS + 1, &offers.concat())?;
    let cluster = cluster.with_env("PLASMAVMC_PROXMOX_LISTEN", "0.0.0.0:8006");
    cluster.run(async || {
        // Only Ansible needs a guest that boots.
        let images = small_images(cluster.lab().directory(), &["alpine", "debian-12"])?;
        if name == "ansible" {
            std::fs::remove_file(images.join("debian-12.qcow2"))?;
            symlink(debian_disk()?, images.join("debian-12.qcow2"))?;
        }
        let _publisher = Publisher::start(&images, PUBLISHER_ADDRESS).await?;
        cluster.form_first(MEMBERS).await?;
        let prelude = format!(
            "TARGET={:?} SOURCES={:?}\nexport PLASMAVMC_SERVER={} PLASMAVMC_AUTHORITY={:?}\n{}",
            target()?,
            concat!(env!("CARGO_MANIFEST_DIR"), "/.."),
            Vec::from_iter((0..MEMBERS).map(|host| cluster.api_address(host))).join(","),
            cluster.ca_dir(0),
            include_str!("client.sh"),
        );
        let type_on_client = async |script: &str| run_script(&cluster, CLIENT, &format!("{prelude}\n{script}")).await;
        type_on_client("install_files").await?;
        if !page.is_empty() {
            let blocks = parse_blocks(&read_document(page)?)?;
            let script = Vec::from_iter(blocks.iter().map(|block| block.script.as_str())).join("\n");
            let printed = type_on_client(&format!("{script}\nremember")).await?;
            blocks
                .iter()
                .try_for_each(|block| block.check_output(&printed))
                .context(printed)?;
        }
        let functions = read_document(&format!("tests/src/clients/{name}.sh"))?;
        for step in steps {
            eprintln!("{name}: {step}");
            match *step {
                "power-cut" => cluster.lab()[1].power_cut()?,
                step => eprint!("{}", type_on_client(&format!("{functions}\n{step}")).await?),
            }
        }
        Ok(())
    })
}
