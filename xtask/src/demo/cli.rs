//! Calls the program `plasmavmc` as a user would.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use super::program::Program;

/// The slowest call boots a guest without KVM on a busy machine.
pub const CALL_TIMEOUT: Duration = Duration::from_secs(180);

pub struct Cli(pub Program);

impl Cli {
    /// Creates an invitation with which this many hosts can join.
    pub fn create_invitation(&self, uses: &str) -> Result<String> {
        let said = self.0.call(&["cluster", "token", "--uses", uses, "--quiet"])?;
        let invitation = said.split_whitespace().last().context("no invitation was printed")?;
        Ok(invitation.to_owned())
    }

    /// Fails unless this many hosts are in the cluster, send heartbeats and vote. Then the cluster can lose one.
    pub fn check_hosts_alive(&self, hosts: usize) -> Result<()> {
        let status: Value = self.0.call_json(&["cluster", "status"])?;
        let alive = json_u64(&status, "hosts_online");
        let members = status["members"].as_array().into_iter().flatten();
        let voters = members.filter(|member| member["role"] != "learner").count();
        ensure!(
            alive == Some(hosts as u64) && voters == hosts,
            "{alive:?} hosts are alive, {voters} servers vote"
        );
        Ok(())
    }

    /// The state of a host, as the other hosts report it.
    pub fn host_state(&self, name: &str) -> Result<String> {
        let host: Value = self.0.call_json(&["host", "get", name])?;
        Ok(host["state"].as_str().unwrap_or_default().to_lowercase())
    }

    pub fn vm(&self, name: &str) -> Result<Vm> {
        let vm: Value = self.0.call_json(&["vm", "get", name])?;
        let text = |key: &str| vm[key].as_str().unwrap_or_default().to_owned();
        Ok(Vm {
            id: text("id"),
            state: text("state").to_lowercase(),
            host: text("host"),
            agent: text("agent"),
            leased: vm["leased"] == true,
            copies_in_sync: vm["replication"]["in_sync"].as_array().map_or(0, Vec::len),
        })
    }

    /// Runs a script in a guest, and returns its output.
    pub fn run_in_guest(&self, vm: &str, script: &str) -> Result<String> {
        self.0.call(&["guest", "exec", vm, "--", "sh", "-c", script])
    }
}

/// The fields of a VM that the demo needs.
#[derive(Debug)]
pub struct Vm {
    pub id: String,
    pub state: String,
    pub host: String,
    pub agent: String,
    /// The VM starts on another host if its own host dies.
    pub leased: bool,
    /// How many hosts have all data of its disk.
    pub copies_in_sync: usize,
}

/// Protobuf's JSON format writes 64-bit numbers as strings.
fn json_u64(value: &Value, key: &str) -> Option<u64> {
    let value = &value[key];
    value.as_u64().or_else(|| value.as_str()?.parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_read_as_protobuf_writes_them() {
        let value = serde_json::json!({ "small": 3, "big": "4", "none": "x" });
        assert_eq!(json_u64(&value, "small"), Some(3));
        assert_eq!(json_u64(&value, "big"), Some(4));
        assert_eq!(json_u64(&value, "none"), None);
        assert_eq!(json_u64(&value, "missing"), None);
    }
}
