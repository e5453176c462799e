//! Where the exposed ports of a VM can be reached.

use plasmavmc_proto::api::host::State;
use plasmavmc_proto::api::{Host, ListHostsRequest, Vm, VmSpec};

use crate::context::Context;
use crate::loopback::is_loopback;

const PORT_IS_TAKEN: &str = "A service of a host cannot start while its port is exposed";

/// Prints the addresses of a VM's exposed ports, in human-readable output only.
pub async fn print_endpoints(context: &Context, vm: &Vm) {
    let spec = vm.spec.as_ref().filter(|spec| !spec.exposed_ports.is_empty());
    let is_for_people = context.screen.shows_notes();
    let Some(spec) = spec.filter(|_| is_for_people) else {
        return;
    };
    // The VM itself was shown, so a failure here is no failure of the command.
    if let Ok(answer) = context.call("list hosts", ListHostsRequest { stale: true }).await
        && let Some(text) = endpoints_text(spec, &answer.hosts)
    {
        context.print_note(&text);
    }
}

/// Hosts expose ports on their client addresses.
fn endpoints_text(spec: &VmSpec, hosts: &[Host]) -> Option<String> {
    let ports: Vec<String> = spec
        .exposed_ports
        .iter()
        .map(|exposed| exposed.port.to_string())
        .collect();
    let hosts = hosts.iter().filter(|host| host.state() != State::Witness);
    let addresses = hosts.filter_map(|host| Some(host.addresses.first()?.rsplit_once(':')?.0));
    let addresses: Vec<&str> = addresses.collect();
    if addresses.is_empty() {
        return None;
    }
    let open = match ports.as_slice() {
        [port] => format!("port {port} is open"),
        ports => format!("ports {} are open", ports.join(", ")),
    };
    let only = match addresses.iter().all(|address| is_loopback(address)) {
        true => ", reachable only from the hosts themselves: they advertise only loopback addresses",
        false => "",
    };
    Some(format!("{open} at {}{only}. {PORT_IS_TAKEN}", addresses.join(", ")))
}

#[cfg(test)]
mod tests {
    use plasmavmc_proto::api::ExposedPort;

    use super::*;

    #[test]
    fn exposed_ports_are_shown_with_the_addresses_of_the_hosts() {
        let host = |address: &str, state: State| Host {
            addresses: vec![address.to_owned()],
            state: state.into(),
            ..Host::default()
        };
        let check = |ports: &[u32], hosts: &[Host], expected: Option<&str>| {
            let exposed = ports.iter().map(|port| ExposedPort {
                port: *port,
                guest_port: 80,
                udp: false,
            });
            let spec = VmSpec {
                exposed_ports: exposed.collect(),
                ..VmSpec::default()
            };
            let warning = "A service of a host cannot start while its port is exposed";
            assert_eq!(
                endpoints_text(&spec, hosts),
                expected.map(|open| format!("{open}. {warning}"))
            );
        };
        let lan = [
            host("10.0.0.1:50051", State::Alive),
            host("beta.lan:50051", State::Silent),
            host("10.0.0.3:50051", State::Witness),
        ];
        check(&[8080], &lan, Some("port 8080 is open at 10.0.0.1, beta.lan"));
        check(&[80, 443], &lan, Some("ports 80, 443 are open at 10.0.0.1, beta.lan"));
        check(&[80], &[], None);
        let alone = [host("[::1]:50051", State::Alive)];
        let only = "port 80 is open at [::1], reachable only from the hosts themselves: they advertise \
             only loopback addresses";
        check(&[80], &alone, Some(only));
    }
}
