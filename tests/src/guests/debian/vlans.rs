//! VLANs between two hosts, with the commands that a server runs.
//!
//! ```text
//!   lamp, tv ---+ alpha                     beta +--- plug      VLAN 30
//!   camera -----+                                +--- door      VLAN 40
//!   nas --- br0-+-- eth0 ===== cable ===== eth0 -+              no VLAN
//! ```
//! All of them are network namespaces in a Debian guest, because its kernel has VLANs. The kernel under the tests may
//! have none.

use std::time::Duration;

use anyhow::{Result, ensure};
use plasmavmc_kvm::machine::Machine;
use plasmavmc_kvm::qga::{ExecExit, GuestExec};
use plasmavmc_net::vlan_batch;
use plasmavmc_types::VlanId;

use super::{AGENT_CALL_TIMEOUT, WITHOUT_CLOUD_INIT, exec_request, root_disk};
use crate::lab::machine::{TestHost, debian_spec, wait_for_agent};

const NAMESPACES: [&str; 8] = ["alpha", "beta", "lamp", "tv", "plug", "camera", "door", "nas"];
const VETH_SETUP: &str = "link add name eth0 netns alpha type veth peer name eth0 netns beta\n";
/// Only alpha has its card in a bridge.
const BRIDGE_SETUP: &str = "link add name br0 type bridge\nlink set dev eth0 master br0\nlink set dev br0 up\n";
const GUESTS: [(&str, &str, &str); 6] = [
    ("lamp", "alpha", "pb30"),
    ("tv", "alpha", "pb30"),
    ("plug", "beta", "pb30"),
    ("camera", "alpha", "pb40"),
    ("door", "beta", "pb40"),
    ("nas", "alpha", "br0"),
];
/// Sends frames, and prints who hears whom.
const REACHABILITY_SCRIPT: &str = include_str!("hearing.py");
const VLAN_MEMBERS: [&str; 3] = ["lamp,tv,plug", "camera,door", "nas,beta"];
const EXPECTED_REACHABILITY: &str = "\
beta: nas
camera: door
door: camera
lamp: plug tv
nas: beta
plug: lamp tv
tv: lamp plug
";
/// Python takes seconds to start under TCG.
const REACHABILITY_TIMEOUT: Duration = Duration::from_secs(60);

/// Guests hear those in their VLAN, on any host, and nobody else.
pub async fn test_isolation() -> Result<()> {
    let place = TestHost::new().await?;
    let disk = root_disk(&place).await?;
    let machine = place.launch(debian_spec("debian", &disk, WITHOUT_CLOUD_INIT)?).await?;
    machine.cont().await?;
    wait_for_agent(&machine).await?;

    let spaces = NAMESPACES.map(|space| format!("netns add {space}\n")).concat();
    run_ip_batch(&machine, &[], &(spaces + VETH_SETUP)).await?;
    run_ip_batch(&machine, &["-n", "alpha"], BRIDGE_SETUP).await?;
    for host in ["alpha", "beta"] {
        let mut batch = "link set dev eth0 up\n".to_owned();
        for vlan in [30, 40] {
            batch += &vlan_batch(VlanId::new(vlan)?, "eth0");
        }
        run_ip_batch(&machine, &["-n", host], &batch).await?;
    }
    for (guest, host, bridge) in GUESTS {
        let tap = format!(
            "link add name {guest} type veth peer name eth0 netns {guest}\n\
             link set dev {guest} master {bridge} up\n"
        );
        run_ip_batch(&machine, &["-n", host], &tap).await?;
        run_ip_batch(&machine, &["-n", guest], "link set dev eth0 up\n").await?;
    }

    let hearing = exec_request(
        "/usr/bin/python3",
        &[&["-c", REACHABILITY_SCRIPT][..], &VLAN_MEMBERS].concat(),
    );
    let heard = machine.agent().exec(&hearing, REACHABILITY_TIMEOUT).await?;
    ensure!(heard.stdout.bytes == EXPECTED_REACHABILITY.as_bytes(), "{heard:?}");
    machine.kill().await?;
    place.ensure_empty().await
}

/// Runs commands of `ip` in the guest.
async fn run_ip_batch(machine: &Machine, options: &[&str], batch: &str) -> Result<()> {
    let run = GuestExec {
        input: batch.as_bytes().to_vec(),
        ..exec_request("/bin/ip", &[options, &["-batch", "-"]].concat())
    };
    let outcome = machine.agent().exec(&run, AGENT_CALL_TIMEOUT).await?;
    ensure!(outcome.end == ExecExit::Exited(0), "{batch}{outcome:?}");
    Ok(())
}
