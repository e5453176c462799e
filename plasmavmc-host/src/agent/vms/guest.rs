//! What the guest agent reports: the guest's addresses, and the result of cloud-init.
//!
//! Must never: accept more data from a guest than fits in a status.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use plasmavmc_kvm::qga::QgaClient;
use plasmavmc_types::{AgentHealth, MacAddress, NicNetwork, ReportedGuestInfo, VmSpec};
use serde::Deserialize;
use serde_json::Value;

/// cloud-init writes this file when its last stage has ended, and each boot begins without it.
const CLOUD_INIT_RESULT: &str = "/run/cloud-init/result.json";
const MAX_RESULT_BYTES: usize = 64 << 10;

/// What is known of a guest.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ObservedGuest {
    pub agent: AgentHealth,
    pub facts: ReportedGuestInfo,
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct QgaInterface {
    hardware_address: Option<String>,
    #[serde(default)]
    ip_addresses: Vec<InterfaceAddress>,
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct InterfaceAddress {
    ip_address: String,
}

#[derive(Deserialize)]
struct CloudInitResult {
    v1: CloudInitStages,
}

#[derive(Deserialize)]
struct CloudInitStages {
    #[serde(default)]
    errors: Vec<String>,
}

/// Queries an agent that has just responded. Values that it does not report stay unchanged.
pub async fn query_guest_info(
    agent: &QgaClient,
    spec: &VmSpec,
    previous: &ReportedGuestInfo,
    timeout: Duration,
) -> ReportedGuestInfo {
    let mut facts = previous.clone();
    let interfaces = agent.execute_raw("guest-network-get-interfaces", Value::Null, timeout);
    if let Some(addresses) = interfaces
        .await
        .ok()
        .and_then(|response| parse_addresses(response, spec))
    {
        facts.addresses = addresses;
    }
    if spec.cloud_init.is_some() && facts.cloud_init_errors.is_none() {
        let result = agent.read_file(CLOUD_INIT_RESULT, MAX_RESULT_BYTES, timeout).await;
        facts.cloud_init_errors = result.ok().and_then(|file| parse_cloud_init_errors(&file.bytes));
    }
    facts
}

/// Whether the guest has reported everything that is expected after boot.
pub fn is_guest_info_complete(facts: &ReportedGuestInfo, spec: &VmSpec) -> bool {
    let has_address = !facts.addresses.is_empty() || reachable_macs(spec).next().is_none();
    has_address && (facts.cloud_init_errors.is_some() || spec.cloud_init.is_none())
}

/// The network cards that others can reach.
fn reachable_macs(spec: &VmSpec) -> impl Iterator<Item = MacAddress> {
    let nics = spec.nics.iter().filter(|nic| nic.network != NicNetwork::User);
    nics.map(|nic| nic.mac)
}

/// The addresses of the VM's own cards. Containers in the guest have others, which nobody outside can use.
fn parse_addresses(response: Value, spec: &VmSpec) -> Option<BTreeSet<IpAddr>> {
    let interfaces: Vec<QgaInterface> = serde_json::from_value(response).ok()?;
    let is_own = |interface: &QgaInterface| {
        let text = interface.hardware_address.as_deref().unwrap_or_default();
        let mac = text.parse::<MacAddress>();
        mac.is_ok_and(|mac| reachable_macs(spec).any(|card| card == mac))
    };
    let own = interfaces.into_iter().filter(is_own);
    let addresses = own.flat_map(|interface| interface.ip_addresses);
    let addresses = addresses.filter_map(|address| address.ip_address.parse::<IpAddr>().ok());
    let usable = addresses.filter(|address| match address {
        IpAddr::V4(address) => !address.is_link_local(),
        IpAddr::V6(address) => !address.is_unicast_link_local(),
    });
    Some(usable.take(ReportedGuestInfo::MAX_ADDRESSES).collect())
}

/// The errors in the result of cloud-init; `None`: it cannot be read yet.
fn parse_cloud_init_errors(result: &[u8]) -> Option<Vec<String>> {
    let result: CloudInitResult = serde_json::from_slice(result).ok()?;
    let errors = result.v1.errors.iter().take(ReportedGuestInfo::MAX_ERRORS);
    Some(errors.map(|error| truncate_error(error)).collect())
}

/// One line that fits into a status.
fn truncate_error(error: &str) -> String {
    let line = error.replace(char::is_control, " ");
    let mut line = line.split_whitespace().collect::<Vec<_>>().join(" ");
    line.truncate(line.floor_char_boundary(ReportedGuestInfo::MAX_ERROR_BYTES));
    line
}

#[cfg(test)]
mod tests {
    use plasmavmc_store::samples::{short_name, vm_record};
    use plasmavmc_types::{CloudInit, Nic, UserName};
    use serde_json::json;

    use super::*;

    fn spec() -> VmSpec {
        let card = |name: &str, last, network| {
            Nic::new(
                short_name(name),
                MacAddress::new([2, 0, 0, 0, 0, last]).unwrap(),
                network,
            )
        };
        let spec = vm_record(1).spec().edit(|fields| {
            fields.nics = vec![
                card("net0", 1, NicNetwork::Named(short_name("lan"))),
                card("net1", 2, NicNetwork::User),
            ];
            fields.cloud_init = Some(CloudInit::new(UserName::new("me").unwrap()));
        });
        spec.unwrap()
    }

    #[test]
    fn only_addresses_count_under_which_others_reach_the_guest() {
        let interface = |mac: &str, addresses: &[&str]| {
            let addresses = addresses
                .iter()
                .map(|address| json!({ "ip-address": address, "prefix": 24 }));
            json!({ "name": "x", "hardware-address": mac, "ip-addresses": addresses.collect::<Vec<_>>() })
        };
        let response = json!([
            { "name": "lo", "ip-addresses": [{ "ip-address": "127.0.0.1" }] },
            interface("02:00:00:00:00:01", &["192.168.1.20", "169.254.1.1", "fe80::1", "2001:db8::1"]),
            interface("02:00:00:00:00:02", &["10.0.2.15"]),
            interface("02:42:00:00:00:03", &["172.17.0.1"]),
            { "name": "down", "hardware-address": "02:00:00:00:00:01" },
        ]);
        let found = parse_addresses(response, &spec()).unwrap();
        let found: Vec<String> = found.iter().map(ToString::to_string).collect();
        assert_eq!(found, ["192.168.1.20", "2001:db8::1"]);
        assert_eq!(parse_addresses(json!("what?"), &spec()), None);
    }

    #[test]
    fn the_end_of_cloud_init_is_known_with_its_errors() {
        let check = |result: &str, expected: Option<&[&str]>| {
            let found = parse_cloud_init_errors(result.as_bytes());
            let found: Option<Vec<&str>> = found.as_ref().map(|errors| errors.iter().map(String::as_str).collect());
            assert_eq!(found.as_deref(), expected, "{result}");
        };
        check(
            r#"{"v1": {"datasource": "DataSourceNoCloud", "errors": []}}"#,
            Some(&[]),
        );
        check(r#"{"v1": {"errors": ["it\n failed"]}}"#, Some(&["it failed"]));
        check(r#"{"v1": {"err"#, None);
        let long = json!({ "v1": { "errors": vec!["ä".repeat(1000); 99] } }).to_string();
        let errors = parse_cloud_init_errors(long.as_bytes()).unwrap();
        assert_eq!(
            (errors.len(), errors[0].len()),
            (ReportedGuestInfo::MAX_ERRORS, ReportedGuestInfo::MAX_ERROR_BYTES)
        );
    }

    #[test]
    fn a_guest_has_said_everything_once_it_has_an_address_and_cloud_init_has_ended() {
        let mut facts = ReportedGuestInfo::default();
        assert!(!is_guest_info_complete(&facts, &spec()));
        facts.addresses.insert([192, 168, 1, 20].into());
        assert!(!is_guest_info_complete(&facts, &spec()));
        facts.cloud_init_errors = Some(Vec::new());
        assert!(is_guest_info_complete(&facts, &spec()));
    }
}
