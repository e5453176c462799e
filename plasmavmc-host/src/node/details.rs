//! What this host says about its hardware and its operating system, and what `plasmavmc doctor` finds on it.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures::future::join_all;
use plasmavmc_proto::api::finding::Verdict;
use plasmavmc_proto::api::{Finding, HostCard, HostChecks, HostDetails, HostDrive};
use plasmavmc_store::clock::wall_ms;
use plasmavmc_types::{BridgeName, is_unmanaged_bridge};
use serde::Deserialize;
use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::devices::printable;
use crate::drives::{self, BlockDevice, Smart};
use crate::program;

const TIMEOUT: Duration = Duration::from_secs(10);
const DOCTOR_TIMEOUT: Duration = Duration::from_secs(20);
/// Every viewer may ask, and apt takes a second.
const MAX_AGE: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub struct HostInspector {
    /// Where the store is.
    state_directory: PathBuf,
    latest: Mutex<Option<(Instant, HostDetails)>>,
}

impl HostInspector {
    pub fn new(state_directory: PathBuf) -> Self {
        let latest = Mutex::default();
        Self {
            state_directory,
            latest,
        }
    }

    pub async fn details(&self) -> HostDetails {
        let mut latest = self.latest.lock().await;
        match &*latest {
            Some((at, details)) if at.elapsed() < MAX_AGE => details.clone(),
            _ => latest.insert((Instant::now(), collect().await)).1.clone(),
        }
    }

    /// The checks have to work on a host whose server does not start, so they belong to the command line.
    pub async fn check(&self) -> io::Result<HostChecks> {
        #[derive(Deserialize)]
        struct Line {
            check: String,
            verdict: String,
            says: String,
            remedy: String,
        }
        let (own, directory) = (std::env::current_exe()?, self.state_directory.to_string_lossy());
        let arguments = ["doctor", "--local", "--output=json", "--dir", &directory];
        let output = program::run(
            &own.with_file_name("plasmavmc").to_string_lossy(),
            &arguments,
            DOCTOR_TIMEOUT,
        )
        .await?;
        // Its status is not 0 if a check has failed.
        let lines: Vec<Line> = serde_json::from_slice(&output.stdout)
            .map_err(|_| io::Error::other(String::from_utf8_lossy(&output.stderr).trim().to_owned()))?;
        let finding = |line: Line| Finding {
            check: line.check,
            verdict: match line.verdict.as_str() {
                "ok" | "note" => Verdict::Good,
                "warning" => Verdict::Warning,
                _ => Verdict::Bad,
            }
            .into(),
            text: line.says,
            remedy: line.remedy,
        };
        let findings = lines.into_iter().map(finding).collect();
        Ok(HostChecks { findings })
    }
}

async fn collect() -> HostDetails {
    let (system, drives, cards, updates) = tokio::join!(system(), list_drives(), list_cards(), pending_updates());
    let failures = [
        ("the system", system.as_ref().err()),
        ("the drives", drives.as_ref().err()),
        ("the network cards", cards.as_ref().err()),
        ("the updates", updates.as_ref().err()),
    ];
    let problems = failures
        .into_iter()
        .filter_map(|(what, error)| Some(format!("cannot read {what}: {}", error?)));
    HostDetails {
        problems: problems.collect(),
        drives: drives.unwrap_or_default(),
        cards: cards.unwrap_or_default(),
        pending_updates: updates.unwrap_or_default(),
        ..system.unwrap_or_default()
    }
}

async fn system() -> io::Result<HostDetails> {
    let read = tokio::fs::read_to_string;
    let (uptime, processors) = (read("/proc/uptime").await?, read("/proc/cpuinfo").await?);
    let uptime_s: u64 = uptime
        .split('.')
        .next()
        .unwrap_or_default()
        .parse()
        .map_err(io::Error::other)?;
    let values = |text: &str, name: &str, separator: char| -> Vec<String> {
        let pairs = text.lines().filter_map(|line| line.split_once(separator));
        let named = pairs.filter(|(key, _)| key.trim() == name);
        named
            .map(|(_, value)| printable(value.trim().trim_matches('"')))
            .collect()
    };
    Ok(HostDetails {
        booted_at_ms: wall_ms().saturating_sub(uptime_s * 1000),
        os: values(&read("/etc/os-release").await?, "PRETTY_NAME", '=').concat(),
        kernel: read("/proc/sys/kernel/osrelease").await?.trim().to_owned(),
        processor: values(&processors, "model name", ':').pop().unwrap_or_default(),
        threads: values(&processors, "processor", ':').len() as u32,
        needs_reboot: tokio::fs::try_exists("/run/reboot-required").await?,
        ..HostDetails::default()
    })
}

async fn list_drives() -> io::Result<Vec<HostDrive>> {
    let describe = async |drive: BlockDevice| {
        let (verdict, health) = match drives::read_smart(&drive.path, TIMEOUT).await {
            Ok(Smart::Health(health)) => match health.problem(false) {
                Some((text, _)) if health.is_failing => (Verdict::Bad, text),
                Some((text, _)) => (Verdict::Warning, text),
                None => (Verdict::Good, health.summary()),
            },
            Ok(Smart::Asleep) => (Verdict::Skipped, "asleep".to_owned()),
            Ok(Smart::Absent) => (Verdict::Skipped, "has no SMART".to_owned()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                (Verdict::Skipped, "needs smartmontools".to_owned())
            }
            Err(error) => (Verdict::Warning, error.to_string()),
        };
        HostDrive {
            model: printable(&drive.model.unwrap_or_default()),
            serial: printable(&drive.serial.unwrap_or_default()),
            size_bytes: drive.size.unwrap_or_default(),
            path: drive.path,
            health,
            verdict: verdict.into(),
        }
    };
    Ok(join_all(drives::list_drives().await?.into_iter().map(describe)).await)
}

/// A line of `ip address`.
#[derive(Deserialize)]
struct Link {
    ifname: String,
    #[serde(default)]
    address: String,
    flags: Vec<String>,
    mtu: u32,
    #[serde(default)]
    master: String,
    #[serde(default)]
    linkinfo: serde_json::Value,
    #[serde(default)]
    addr_info: Vec<serde_json::Value>,
}

impl Link {
    /// Loopback, the taps of VMs, and the bridges and tunnels of private networks are not the user's.
    fn is_shown(&self) -> bool {
        match self.linkinfo["info_kind"].as_str() {
            None => self.ifname != "lo",
            Some("bridge") => BridgeName::new(self.ifname.as_str()).is_ok_and(|name| is_unmanaged_bridge(&name)),
            Some("bond") => true,
            Some("vlan" | "veth") => self.addresses().next().is_some(),
            Some(_) => false,
        }
    }

    fn addresses(&self) -> impl Iterator<Item = String> {
        let global = self.addr_info.iter().filter(|it| it["scope"] == "global");
        global.filter_map(|it| Some(format!("{}/{}", it["local"].as_str()?, it["prefixlen"])))
    }
}

async fn list_cards() -> io::Result<Vec<HostCard>> {
    let json = program::output("ip", &["-json", "-details", "address"], TIMEOUT).await?;
    let mut cards = Vec::new();
    for link in serde_json::from_str::<Vec<Link>>(&json)?
        .into_iter()
        .filter(Link::is_shown)
    {
        // Only a card with a cable has a speed.
        let speed = tokio::fs::read_to_string(Path::new("/sys/class/net").join(&link.ifname).join("speed")).await;
        cards.push(HostCard {
            is_up: link.flags.iter().any(|flag| flag == "LOWER_UP"),
            speed: speed.ok().and_then(|text| text.trim().parse().ok()).unwrap_or(0),
            addresses: link.addresses().collect(),
            mtu: link.mtu,
            name: link.ifname,
            mac: link.address,
            master: link.master,
        });
    }
    Ok(cards)
}

async fn pending_updates() -> io::Result<Option<u32>> {
    let arguments = ["--simulate", "--option=Debug::NoLocking=true", "dist-upgrade"];
    match program::output("apt-get", &arguments, DOCTOR_TIMEOUT).await {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        plan => Ok(Some(
            plan?.lines().filter(|line| line.starts_with("Inst ")).count() as u32
        )),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_links_of_vms_are_not_listed() {
        let is_shown = |name: &str, kind: Option<&str>| {
            let link = json!({"ifname": name, "flags": [], "mtu": 1500, "linkinfo": {"info_kind": kind}});
            serde_json::from_value::<Link>(link).unwrap().is_shown()
        };
        assert!(is_shown("eno1", None) && is_shown("br0", Some("bridge")) && is_shown("bond0", Some("bond")));
        assert!(!is_shown("lo", None) && !is_shown("pn1", Some("bridge")) && !is_shown("tap0", Some("tun")));
    }
}
