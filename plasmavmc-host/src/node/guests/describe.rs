//! Information that a guest reports about itself. Unreported fields stay empty: agents differ in what they support.

use std::collections::BTreeSet;
use std::time::Duration;

use plasmavmc_api::error::ApiError;
use plasmavmc_kvm::qga::QgaClient;
use plasmavmc_proto::api::{DescribeGuestRequest, GuestFileSystem, GuestInfo, GuestInterface};
use plasmavmc_store::clock::wall_ms;
use serde_json::Value;
use tokio::time::Instant;

use super::{find_machine, ping_agent};
use crate::node::LocalNode;

/// For all queries together.
const DESCRIBE_TIMEOUT: Duration = Duration::from_secs(5);
/// Bounds the response, which the guest controls.
const MAX_ITEMS: usize = 100;
const MAX_TEXT_CHARS: usize = 256;
const MAX_FILE_BYTES: usize = 256;

/// An agent, and how long it may take.
struct GuestQuery<'a> {
    agent: &'a QgaClient,
    deadline: Instant,
}

impl GuestQuery<'_> {
    fn time_left(&self) -> Duration {
        self.deadline.saturating_duration_since(Instant::now())
    }

    async fn execute(&self, command: &str) -> Value {
        let answer = self.agent.execute_raw(command, Value::Null, self.time_left()).await;
        answer.unwrap_or_default()
    }

    async fn read_file(&self, path: &str) -> String {
        let file = self.agent.read_file(path, MAX_FILE_BYTES, self.time_left()).await;
        file.map_or_else(
            |_| String::new(),
            |file| String::from_utf8_lossy(&file.bytes).trim().to_owned(),
        )
    }
}

pub async fn describe(local: &LocalNode, request: DescribeGuestRequest) -> Result<GuestInfo, ApiError> {
    let (_, machine) = find_machine(local, &request.id)?;
    ping_agent(&machine).await?;
    let guest = GuestQuery {
        agent: machine.agent(),
        deadline: Instant::now() + DESCRIBE_TIMEOUT,
    };
    let asked_at_ms = wall_ms();
    let time = guest.execute("guest-get-time").await;
    let host_ms = asked_at_ms.midpoint(wall_ms());
    let os = guest.execute("guest-get-osinfo").await;
    let uptime = guest.read_file("/proc/uptime").await;
    Ok(GuestInfo {
        hostname: string_field(&guest.execute("guest-get-host-name").await, "host-name"),
        os: string_field(&os, "pretty-name"),
        kernel: string_field(&os, "kernel-release"),
        boot_id: guest.read_file("/proc/sys/kernel/random/boot_id").await,
        uptime_s: uptime
            .split('.')
            .next()
            .and_then(|s| s.parse().ok())
            .unwrap_or_default(),
        agent_version: string_field(&guest.execute("guest-info").await, "version"),
        clock_offset_ms: time.as_i64().map_or(0, |time| clock_offset_ms(time, host_ms)),
        file_systems: parse_file_systems(&guest.execute("guest-get-fsinfo").await),
        interfaces: parse_interfaces(&guest.execute("guest-network-get-interfaces").await),
        users: parse_users(&guest.execute("guest-get-users").await),
    })
}

/// How far a clock, in nanoseconds since 1970, is ahead.
fn clock_offset_ms(guest_ns: i64, host_ms: u64) -> i64 {
    (guest_ns / 1_000_000).saturating_sub(i64::try_from(host_ms).unwrap_or(i64::MAX))
}

fn string_field(value: &Value, name: &str) -> String {
    let text = value.get(name).and_then(Value::as_str).unwrap_or_default();
    text.chars().take(MAX_TEXT_CHARS).collect()
}

fn u64_field(value: &Value, name: &str) -> u64 {
    value.get(name).and_then(Value::as_u64).unwrap_or_default()
}

fn array_items(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten().take(MAX_ITEMS)
}

fn parse_file_systems(response: &Value) -> Vec<GuestFileSystem> {
    let mut found: Vec<GuestFileSystem> = array_items(response)
        .map(|one| GuestFileSystem {
            mountpoint: string_field(one, "mountpoint"),
            r#type: string_field(one, "type"),
            total_bytes: u64_field(one, "total-bytes"),
            used_bytes: u64_field(one, "used-bytes"),
        })
        .collect();
    found.sort_by(|one, other| one.mountpoint.cmp(&other.mountpoint));
    found
}

fn parse_interfaces(response: &Value) -> Vec<GuestInterface> {
    let address = |one: &Value| match u64_field(one, "prefix") {
        0 => string_field(one, "ip-address"),
        prefix => format!("{}/{prefix}", string_field(one, "ip-address")),
    };
    let to_proto = |one: &Value| GuestInterface {
        name: string_field(one, "name"),
        mac: string_field(one, "hardware-address"),
        addresses: one
            .get("ip-addresses")
            .map_or_else(Vec::new, |all| array_items(all).map(address).collect()),
    };
    array_items(response).map(to_proto).collect()
}

/// Each user once, however many sessions there are.
fn parse_users(response: &Value) -> Vec<String> {
    let names: BTreeSet<String> = array_items(response).map(|one| string_field(one, "user")).collect();
    names.into_iter().collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn answers_of_the_agent_are_read_and_nonsense_is_left_out() {
        let response = json!([
            { "mountpoint": "/srv", "type": "xfs" },
            { "mountpoint": "/", "type": "ext4", "total-bytes": 10, "used-bytes": 4, "disk": [] },
        ]);
        let found = parse_file_systems(&response);
        assert_eq!((found[0].mountpoint.as_str(), found[0].used_bytes), ("/", 4));
        assert_eq!((found[1].r#type.as_str(), found[1].total_bytes), ("xfs", 0));

        let addresses = json!([{ "ip-address": "10.90.1.10", "prefix": 24 }, { "ip-address": "fe80::1" }]);
        let response = json!([{ "name": "eth0", "ip-addresses": addresses }, { "name": "down" }]);
        let found = parse_interfaces(&response);
        assert_eq!(found[0].addresses, ["10.90.1.10/24", "fe80::1"]);
        assert!(found[1].addresses.is_empty());

        let response = json!([{ "user": "root" }, { "user": "me" }, { "user": "root" }]);
        assert_eq!(parse_users(&response), ["me", "root"]);
        assert!(parse_file_systems(&json!("what?")).is_empty() && parse_users(&Value::Null).is_empty());
    }

    #[test]
    fn a_clock_that_stands_in_1970_is_behind() {
        assert_eq!(clock_offset_ms(0, 1_700_000_000_000), -1_700_000_000_000);
        assert_eq!(clock_offset_ms(1_500_000_000, 1000), 500);
    }
}
