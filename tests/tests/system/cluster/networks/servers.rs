//! Guests that serve others: over UDP, at more addresses, and without a way into the LAN.

use plasmavmc_tests::lab::cluster::NamespaceCluster;
use plasmavmc_tests::lab::machine::guest_dir;
use plasmavmc_tests::snapshots::run_script;

use crate::cluster::snapshots::with;

const MICRO: &str = r#"
micro() {
    plasmavmc vm create "$@" --vcpus 1 --memory 128M --kernel $GUEST/kernel --initrd $GUEST/initrd --cmdline "$(cat $GUEST/cmdline)"
}
"#;

/// The hosts are 10.77.0.10 and 10.77.0.11. The switch, 10.77.0.1, is the LAN.
const STEPS: &str = r#"
micro dns --host h2 --nic network=private,extra-addresses=10.90.1.200 --expose 5353:53/udp
plasmavmc network create guests --block-lan
micro visitor --host h1 --nic network=guests
refuses 'extra address of a VM' micro thief --nic network=private,address=10.90.1.200
soon guest dns 'ping -c 1 -W 1 10.77.0.1'

# dnsmasq of this machine, with its libraries.
tar -chzf dns.tgz /usr/sbin/dnsmasq $(ldd /usr/sbin/dnsmasq | grep -o '/[^ ]*')
plasmavmc guest cp dns.tgz dns:/tmp/dns.tgz
guest dns 'mkdir -p /jail/dev /jail/etc; tar -xzf /tmp/dns.tgz -C /jail; mount -o bind /dev /jail/dev; echo root:x:0:0::/:/ >/jail/etc/passwd
    chroot /jail /usr/sbin/dnsmasq --user=root --group= --pid-file --no-resolv --log-queries --log-facility=/log --address=/nas.home/192.0.2.7'
query() {
    perl -MIO::Socket::INET -e 'for (1 .. $ARGV[1]) {
        my $socket = IO::Socket::INET->new(PeerAddr => "$ARGV[0]:5353", Proto => "udp"); alarm 5;
        $socket->send(pack "n6 (C/a)2 x n2", $_, 256, 1, 0, 0, 0, "nas", "home", 1, 1); $socket->recv(my $answer, 512);
        substr($answer, -4) eq pack("C4", 192, 0, 2, 7) or die "query $_" }' "$@"
}
soon query 10.77.0.10 1; soon query 10.77.0.11 1
guest dns 'grep -c "from 10.77.0.10" /jail/log && ! grep "from 10.90.1.1" /jail/log'
# More clients than a port has sessions.
query 10.77.0.10 300

guest dns 'ip address add 10.90.1.200/24 dev eth0; ip address add 10.90.1.201/24 dev eth0; ping -c 1 -W 5 -I 10.90.1.200 10.90.1.1'
refuses '100% packet loss' guest dns 'ping -c 1 -W 1 -I 10.90.1.201 10.90.1.1'

# The firewall judges the client of an exposed port, not the host that forwards it.
plasmavmc vm update dns --allow 53@10.77.0.11
soon eval '! query 10.77.0.11 1'
plasmavmc vm update dns --allow 53@10.77.0.10 --allow-out 80
soon query 10.77.0.10 1; soon query 10.77.0.11 1
soon eval '! guest dns "timeout 2 nslookup dns 10.90.1.1 | grep ^Name"'
plasmavmc vm update dns --allow-out 53@10.90.1.1
soon guest dns 'timeout 2 nslookup dns 10.90.1.1 | grep ^Name'

# A public address behind the LAN's router.
unshare --net sleep 300 & far=$!; trap 'kill $far' EXIT
until [[ $(readlink /proc/$far/ns/net) != $(readlink /proc/self/ns/net) ]]; do sleep 0.1; done
ip link add far up type veth peer near netns $far; ip address add 192.0.2.1/24 dev far
nsenter -t $far -n sh -c 'ip link set near up; ip address add 192.0.2.2/24 dev near'
soon guest visitor 'ping -c 1 -W 1 192.0.2.2'
refuses '100% packet loss' guest visitor 'ping -c 1 -W 1 10.77.0.1'
"#;

/// Each ping is filled with the letter Z.
const ENCRYPTED: &str = r#"
plasmavmc network create secret --encrypted
for n in 1 2; do micro vm$n --host h$n --nic network=secret,address=10.90.2.1$n --nic network=private,address=10.90.1.1$n; done
for n in 1 2; do soon guest vm$n "ip address replace 10.90.1.1$n/24 dev eth1; ip link set eth1 up"; done
nft 'add table inet spy; add chain inet spy out { type filter hook postrouting priority 10; }
    add rule inet spy out oifname eth0 @th,1600,64 0x5a5a5a5a5a5a5a5a counter'
# The largest packet that fits.
ip link show pn2 | grep 'mtu 1370'
soon guest vm1 'ping -c 3 -i 0.1 -W 2 -p 5a -s 1342 10.90.2.12'
nft list table inet spy | grep 'packets 0 '
soon guest vm1 'ping -c 1 -W 2 -p 5a -s 1342 10.90.1.12'
nft list table inet spy | grep 'packets [1-9]'

# With a route past WireGuard, nothing is sent. Without that rule, the other host accepts nothing.
received() { guest vm2 "awk '/^Icmp: [0-9]/ { print \$2 }' /proc/net/snmp"; }
before=$(received) h2=fd70:6c76:6d63::a4d:b
ip neighbour add fe80::b dev eth0 lladdr $(ip neighbour show 10.77.0.11 dev eth0 | cut -d ' ' -f 3)
ip route add $h2 via fe80::b dev eth0
lost() { refuses '100% packet loss' guest vm1 'ping -c 2 -i 0.1 -W 1 -p 5a -s 1342 10.90.2.12'; }
seen=$(nft list table inet spy)
lost; [[ $(nft list table inet spy) == "$seen" ]]
nft flush chain inet plasmavmc only_encrypted
lost; [[ $(nft list table inet spy) != "$seen" ]]
[[ $(received) == $before ]]
ip route del $h2
soon guest vm1 'ping -c 1 -W 2 10.90.2.12'
[[ $(received) != $before ]]

for n in 1 2; do plasmavmc vm delete vm$n --force --yes; done
soon eval '! ip link | grep pw0 && ! ls /run/wireguard/pw0a4d000[ab].sock'
"#;

#[test]
fn an_encrypted_network_has_no_plain_text_between_hosts() {
    with(NamespaceCluster::build(2), async |cluster| {
        let script = format!("GUEST={:?}{MICRO}{ENCRYPTED}", guest_dir("micro")?);
        run_script(cluster, 0, &script).await.map(drop)
    });
}

mod slow {
    use super::*;

    #[test]
    fn a_name_server_answers_over_udp_and_a_visitor_reaches_only_the_internet() {
        with(NamespaceCluster::build(2), async |cluster| {
            let script = format!("GUEST={:?}{MICRO}{STEPS}", guest_dir("micro")?);
            run_script(cluster, 0, &script).await.map(drop)
        });
    }
}
