//! Hosts, and the pools and networks on them.

use plasmavmc_proto::api::{BalanceMove, Host, LeavingVm, Network, Pool, host, leaving_vm};

use super::detail::DetailView;
use super::format_duration_ms;
use super::table::{Cell, CellStyle, Table};
use crate::parse::format_size_mb;

fn state_text(host: &Host) -> (String, CellStyle) {
    match host.state() {
        host::State::Unspecified => ("unspecified".to_owned(), CellStyle::Plain),
        host::State::Alive => ("online".to_owned(), CellStyle::Good),
        host::State::Silent => (
            format!("unreachable ({})", format_duration_ms(host.heartbeat_age_ms)),
            CellStyle::Bad,
        ),
        host::State::New => ("new".to_owned(), CellStyle::Faint),
        host::State::Fenced => ("fenced".to_owned(), CellStyle::Bad),
        host::State::Witness => ("witness".to_owned(), CellStyle::Plain),
    }
}

fn mode_text(host: &Host) -> (&'static str, CellStyle) {
    match host.mode() {
        host::Mode::Unspecified => ("unspecified", CellStyle::Plain),
        host::Mode::Active => ("active", CellStyle::Plain),
        host::Mode::Draining => ("draining", CellStyle::Warning),
        host::Mode::Maintenance => ("maintenance", CellStyle::Warning),
        host::Mode::ShuttingDown => ("shutting down", CellStyle::Warning),
    }
}

pub fn hosts_table(hosts: &[Host], colours: bool) -> String {
    let mut table = Table::new(&[
        "NAME",
        "STATE",
        "MODE",
        "VMS",
        "VCPUS",
        "MEMORY",
        "ACCELERATOR",
        "ADDRESS",
    ]);
    for host in hosts {
        let (state, state_tone) = state_text(host);
        let (mode, mode_tone) = mode_text(host);
        let accelerator = host.accelerator.split([' ', ':', ',']).next().unwrap_or_default();
        // A witness runs no VMs.
        let usage_cell = |text: String| match host.state() {
            host::State::Witness => Cell::number("-"),
            _ => Cell::number(text),
        };
        let (used_mb, memory_mb) = (format_size_mb(host.memory_used_mb), format_size_mb(host.memory_mb));
        table.add_row(vec![
            host.name.clone().into(),
            Cell::styled(state, state_tone),
            Cell::styled(mode, mode_tone),
            usage_cell(host.vms.to_string()),
            usage_cell(format!("{}/{}", host.vcpus_used, host.vcpus)),
            usage_cell(format!("{used_mb}/{memory_mb}")),
            accelerator.into(),
            host.addresses.join(",").into(),
        ]);
    }
    table.render(colours)
}

pub fn moves_table(moves: &[BalanceMove], colours: bool) -> String {
    let mut table = Table::new(&["VM", "FROM", "TO", "TRANSFERS", "GAIN"]);
    for next in moves {
        let sends = if next.copies_disks { "disks, memory" } else { "memory" };
        let cells = [next.vm.as_str(), &next.from, &next.to, sends, &next.gain];
        table.add_row(cells.map(Cell::from).into());
    }
    table.render(colours)
}

pub fn pools_table(pools: &[Pool], colours: bool) -> String {
    let mut table = Table::new(&["NAME", "HOST", "SHARED", "FREE", "SIZE", "DIRECTORY"]);
    for pool in pools {
        // A host of an older version does not report it.
        let space_cell = |mb: u64| match pool.directory.as_str() {
            "" => Cell::number("-"),
            _ => Cell::number(format_space_mb(mb)),
        };
        table.add_row(vec![
            pool.name.clone().into(),
            pool.host.clone().into(),
            if pool.shared { "yes" } else { "no" }.into(),
            space_cell(pool.free_mb),
            space_cell(pool.size_mb),
            pool.directory.clone().into(),
        ]);
    }
    table.render(colours)
}

pub fn networks_table(networks: &[Network], colours: bool) -> String {
    let mut table = Table::new(&["NAME", "SUBNET", "BRIDGE", "HOSTS"]);
    for network in networks {
        let others = network
            .bridges
            .iter()
            .map(|(host, bridge)| format!("{bridge} on {host}"));
        let bridge = match network.vlan {
            0 => network.bridge.clone(),
            vlan => format!("VLAN {vlan} on {}", network.bridge),
        };
        let bridges: Vec<String> = std::iter::once(bridge).chain(others).collect();
        let hosts = network.hosts.iter().map(|host| match network.cards.get(host) {
            Some(card) => format!("{host} (card {card})"),
            None => host.clone(),
        });
        let hosts = match (network.hosts.as_slice(), network.bridge.as_str()) {
            ([], "") => Cell::styled("none", CellStyle::Warning),
            ([], _) if network.vlan != 0 => Cell::styled("none (no network card for the VLAN)", CellStyle::Warning),
            ([], _) => Cell::styled("none (bridge not found)", CellStyle::Warning),
            _ => hosts.collect::<Vec<_>>().join(",").into(),
        };
        let isolated = if network.isolated { ", isolated" } else { "" };
        table.add_row(vec![
            network.name.clone().into(),
            format!("{}{isolated}", network.subnet).into(),
            bridges.join(", ").into(),
            hosts,
        ]);
    }
    table.render(colours)
}

/// Rounded, because file systems rarely have a round size.
pub(super) fn format_space_mb(mb: u64) -> String {
    match mb {
        0..10_240 => format!("{mb}M"),
        _ => format!("{}G", mb / 1024),
    }
}

pub fn host_text(host: &Host) -> String {
    let mut detail = DetailView::new();
    detail.line("name", &host.name).line("id", &host.id);
    detail.line("state", state_text(host).0).line("mode", mode_text(host).0);
    if host.state() == host::State::Witness {
        detail.line("addresses", host.addresses.join(", "));
        return detail.render();
    }
    detail.line(
        "last seen",
        format!("{} ago", format_duration_ms(host.heartbeat_age_ms)),
    );
    detail
        .line("addresses", host.addresses.join(", "))
        .line("epoch", host.epoch.to_string());
    detail.line("vms", host.vms.to_string());
    detail.line("vcpus", format!("{} of {} allocated", host.vcpus_used, host.vcpus));
    let (used, all) = (format_size_mb(host.memory_used_mb), format_size_mb(host.memory_mb));
    detail.line("memory", format!("{used} of {all} allocated"));
    detail
        .line("pools", host.pools.join(", "))
        .line("shared pools", host.shared_pools.join(", "))
        .line("bridges", host.bridges.join(", "))
        .line("networks", host.networks.join(", "));
    detail
        .line("accelerator", &host.accelerator)
        .line("common cpu", &host.cpu_model)
        .line("version", &host.version);
    let leaving = host.leaving.iter().map(|vm: &LeavingVm| match vm.state() {
        leaving_vm::State::Stays => vm.text.clone(),
        leaving_vm::State::Migrates => format!("VM {} is migrating: {}", vm.vm, vm.text),
        _ => format!("VM {} is queued", vm.vm),
    });
    detail.lines("remaining", leaving);
    detail.lines("warnings", host.warnings.iter());
    detail.render()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pools_in_a_table() {
        let pool = |host: &str, shared, directory: &str| Pool {
            name: "nas".to_owned(),
            host: host.to_owned(),
            shared,
            directory: directory.to_owned(),
            free_mb: 900,
            size_mb: 50_100,
        };
        let expected = "
NAME  HOST  SHARED  FREE  SIZE  DIRECTORY
nas   h1    yes     900M   48G  /mnt/nas
nas   h2    no         -     -  -
";
        let shown = pools_table(&[pool("h1", true, "/mnt/nas"), pool("h2", false, "")], false);
        assert_eq!(shown, expected.trim_matches('\n'));
    }

    #[test]
    fn networks_with_the_hosts_that_have_them() {
        let network = |name: &str, hosts: &[&str]| Network {
            name: name.to_owned(),
            bridge: "br0".to_owned(),
            bridges: [("h2".to_owned(), "vmbr0".to_owned())].into(),
            hosts: hosts.iter().map(ToString::to_string).collect(),
            ..Network::default()
        };
        let direct = Network {
            direct: true,
            cards: [("h2".to_owned(), "eth0".to_owned())].into(),
            ..network("lan", &["h1", "h2"])
        };
        let private = Network {
            name: "blue".to_owned(),
            subnet: "10.90.1.0/24".to_owned(),
            isolated: true,
            hosts: vec!["h1".to_owned()],
            ..Network::default()
        };
        let vlan = Network {
            vlan: 30,
            bridges: std::collections::BTreeMap::default(),
            ..network("iot", &["h1"])
        };
        let expected = "
NAME  SUBNET                  BRIDGE            HOSTS
blue  10.90.1.0/24, isolated  -                 h1
dmz   -                       br0, vmbr0 on h2  none (bridge not found)
iot   -                       VLAN 30 on br0    h1
lan   -                       br0, vmbr0 on h2  h1,h2 (card eth0)
";
        let networks = [private, network("dmz", &[]), vlan, direct];
        let shown = networks_table(&networks, false);
        assert_eq!(shown, expected.trim_matches('\n'));
    }
}
