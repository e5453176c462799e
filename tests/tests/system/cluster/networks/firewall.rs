//! Hosts whose firewalls drop everything but the ports in the manual's table.

use std::collections::BTreeSet;

use plasmavmc_types::REPLICA_PORTS;

const MANUAL: &str = include_str!("../../../../../docs/SECURITY.md");
const UFW_PROFILE: &str = include_str!("../../../../../packaging/firewall/ufw");
const FIREWALLD_PROFILE: &str = include_str!("../../../../../packaging/firewall/firewalld.xml");

/// The ports of the table that arrive from this source, such as `tcp 50051`.
fn documented_ports(source: &str) -> BTreeSet<String> {
    let rows = MANUAL
        .lines()
        .map(|line| Vec::from_iter(line.split('|').map(str::trim)));
    let rows = rows.filter(|cells| cells.get(2).is_some_and(|cell| cell.ends_with(source)));
    let rows = rows.filter(|cells| cells[1].starts_with("TCP ") || cells[1].starts_with("UDP "));
    rows.map(|cells| cells[1].to_lowercase()).collect()
}

fn replica_ports() -> String {
    format!("{}-{}", REPLICA_PORTS.start(), REPLICA_PORTS.end())
}

#[test]
fn the_packaged_profiles_open_the_ports_that_the_manual_lists_for_hosts() {
    let documented = documented_ports("hosts");
    assert!(
        documented.contains(&format!("tcp {}", replica_ports())),
        "{documented:?}"
    );

    let groups = UFW_PROFILE
        .lines()
        .find_map(|line| line.strip_prefix("ports="))
        .unwrap();
    let ufw = groups.split('|').flat_map(|group| {
        let (ports, protocol) = group.split_once('/').unwrap();
        ports
            .split(',')
            .map(move |port| format!("{protocol} {}", port.replace(':', "-")))
    });
    assert_eq!(BTreeSet::from_iter(ufw), documented);

    let firewalld = FIREWALLD_PROFILE.lines().filter_map(|line| {
        let attributes = line.trim().strip_prefix("<port protocol=\"")?.strip_suffix("\"/>")?;
        Some(attributes.replace("\" port=\"", " "))
    });
    assert_eq!(BTreeSet::from_iter(firewalld), documented);
}

mod slow {
    use std::path::Path;

    use anyhow::{Result, ensure};
    use plasmavmc_tests::failover::leader;
    use plasmavmc_tests::lab::cluster::{NamespaceCluster, until};
    use plasmavmc_tests::lab::machine::guest_dir;
    use plasmavmc_tests::snapshots::run_script;

    use super::*;
    use crate::cluster::SOON;
    use crate::cluster::failover::vm_on;

    /// `db` and `peer` have a card in a private network, and one in an encrypted network.
    const FUNCTIONS: &str = r#"
micro() {
    plasmavmc vm create "${@:2}" --vcpus 1 --memory 128M --kernel $GUEST/kernel --initrd $GUEST/initrd --cmdline "$(cat $GUEST/cmdline)" \
        --nic network=private,address=10.90.1.$1 --nic network=secret,address=10.90.2.$1
}
second_card() { soon guest $1 "ip address replace 10.90.2.$2/24 dev eth1; ip link set eth1 up"; }
db_reaches_peer() { second_card db 11; soon guest db 'ping -c 1 -W 2 10.90.1.12 && ping -c 1 -W 2 10.90.2.12'; }
is_protected() { soon says 'replicas +protected' plasmavmc vm get db; }
findings() { plasmavmc doctor || true; }
no_findings() { local said; said=$(findings); grep -q 'has quorum' <<<"$said" && ! grep 'cannot reach host' <<<"$said"; }
"#;

    const WORKS: &str = r#"
plasmavmc network create secret --encrypted
micro 12 peer --host h3 --ha=off
second_card peer 12
plasmavmc host drain h2
micro 11 db --replicas 2 --disk pool=default,size=16M
plasmavmc host activate h2
is_protected
soon guest db 'echo kept | dd of=/dev/vda conv=fsync'
# Its disks are on h1 and h3, so they move as well.
plasmavmc vm migrate db h2
db_reaches_peer
is_protected
soon guest db 'timeout 2 nslookup peer 10.90.1.1 | grep ^Name'
console() { timeout 2 plasmavmc vm console db </dev/null || true; }
guest db 'echo on-the-console >/dev/console'
soon says on-the-console console
no_findings
"#;

    const FAILED_OVER: &str = r#"
soon says '^host +h[13]' plasmavmc vm get db
soon says kept guest db 'head -n 1 /dev/vda'
db_reaches_peer
"#;

    /// h2 has closed all ports but those of its server.
    const CLOSED: &str = r#"
plasmavmc network create secret --encrypted
for ports in "TCP ports $REPLICA_PORTS of 10.1.0.11" 'UDP port 4789 of 10.77.0.11' 'UDP port 50051 of 10.77.0.11'; do
    soon says "h1 cannot reach host h2 at $ports, .*firewall" findings
    says "h1 cannot reach host h2 at $ports" plasmavmc cluster status
done
says 'Allow UDP port 4789 of 10.77.0.11 in the firewalls' findings
! findings | grep -E 'cannot reach host (h1|h2 at TCP port 50052)' || false
plasmavmc host drain h2
plasmavmc vm create db --vcpus 1 --memory 32M --agent none --replicas 2 --disk pool=default,size=16M
plasmavmc host activate h2
soon says 'replica on host h2 cannot sync: cannot connect to TCP port 61... of 10.1.0.11: .*firewall' findings
"#;

    /// Drops all other incoming packets, and forwards only those of guests, as the manual says.
    fn ruleset(is_open: impl Fn(&str) -> bool) -> String {
        let mut rules = String::new();
        for (source, link) in [("hosts", "eth*"), ("`pn*`", "pn*"), ("`pw*`", "pw*")] {
            for port in documented_ports(source).iter().filter(|port| is_open(port)) {
                rules += &format!("iifname \"{link}\" {} accept\n", port.replace(' ', " dport "));
            }
        }
        format!(
            "table inet firewall; delete table inet firewall; table inet firewall {{
                chain input {{
                    type filter hook input priority 0; policy drop;
                    iif lo accept; ct state established,related accept
                    {rules}
                }}
                chain forward {{
                    type filter hook forward priority 0; policy drop;
                    iifname \"pn*\" accept; oifname \"pn*\" accept
                }}
            }}"
        )
    }

    async fn load(cluster: &NamespaceCluster, host: usize, rules: &str) -> Result<()> {
        let (is_loaded, output) = cluster.run_program(host, Path::new("nft"), &[rules], SOON).await?;
        ensure!(is_loaded, "{output}");
        Ok(())
    }

    async fn run(cluster: &NamespaceCluster, steps: &str) -> Result<()> {
        let (guest, ports) = (guest_dir("micro")?, replica_ports());
        let script = format!("GUEST={guest:?} REPLICA_PORTS={ports}{FUNCTIONS}{steps}");
        run_script(cluster, 0, &script).await.map(drop)
    }

    #[test]
    fn the_documented_ports_are_enough_for_protection_migration_failover_consoles_and_networks() -> Result<()> {
        let cluster = NamespaceCluster::build_rebootable(3)?;
        cluster.run(async || {
            for host in 0..3 {
                load(&cluster, host, &ruleset(|_| true)).await?;
            }
            cluster.form().await?;
            run(&cluster, WORKS).await?;
            cluster.lab()[1].power_cut()?;
            run(&cluster, FAILED_OVER).await
        })
    }

    /// The two hosts keep their leases through the third.
    #[test]
    fn a_closed_port_for_leases_is_named_until_it_is_opened() -> Result<()> {
        let cluster = NamespaceCluster::build(3)?;
        cluster.run(async || {
            cluster.form().await?;
            let chain = "chain input { type filter hook input priority 0; ip saddr 10.77.0.10 udp dport 50052 drop; }";
            load(&cluster, 1, &format!("table inet leases {{ {chain}; }}")).await?;
            let named = "soon says 'h1 cannot reach host h2 at UDP port 50052 of 10.77.0.11, .*firewall' findings";
            run(&cluster, named).await?;
            load(&cluster, 1, "delete table inet leases").await?;
            run(&cluster, "soon no_findings").await?;
            ensure!(!cluster.log_tails(usize::MAX).contains("host session lost"));
            Ok(())
        })
    }

    /// Only the leader could fence it, and the voters do not answer that.
    #[test]
    fn a_leader_whose_port_for_leases_is_closed_gives_way_and_loses_its_vms() -> Result<()> {
        let cluster = NamespaceCluster::build(3)?;
        cluster.run(async || {
            cluster.form().await?;
            let leads = leader(&cluster, 0).await?;
            let vm = vm_on(&cluster, leads, "db").await?;
            let chain = "chain input { type filter hook input priority 0; udp dport 50052 drop; }";
            load(&cluster, leads, &format!("table inet leases {{ {chain}; }}")).await?;
            let client = cluster.client((leads + 1) % 3)?;
            until("the VM to run elsewhere", SOON, async || {
                let seen = client.get_vm(&vm.id).await?;
                ensure!(seen.host != vm.host && seen.pid != 0, "{seen:?}");
                Ok(())
            })
            .await?;
            let own = cluster.client(leads)?.status().await?;
            ensure!(own.is_out_of_touch && own.warnings[0].contains("UDP"), "{own:?}");
            ensure!(own.problems.is_empty(), "it blames the others: {own:?}");
            Ok(())
        })
    }

    /// The replicas have a network of their own, in which the primary has another address than in the cluster.
    #[test]
    fn closed_ports_are_named_until_they_are_opened() -> Result<()> {
        let cluster = NamespaceCluster::build(2)?;
        cluster.run(async || {
            for host in 0..2 {
                run_script(&cluster, host, &format!("ip address add 10.1.0.1{host}/24 dev eth0")).await?;
            }
            load(&cluster, 1, &ruleset(|port| port.starts_with("tcp 5005"))).await?;
            cluster.form_with_join_args(&["--storage-address", "10.1.0.11"]).await?;
            run(&cluster, CLOSED).await?;
            load(&cluster, 1, &ruleset(|_| true)).await?;
            run(&cluster, "soon no_findings; is_protected").await
        })
    }
}
