//! Guests that serve others: over UDP, at more addresses, and without a way into the LAN.

use plasmavmc_tests::lab::cluster::NamespaceCluster;
use plasmavmc_tests::lab::machine::guest_dir;
use plasmavmc_tests::snapshots::run_script;

use crate::cluster::snapshots::with;

/// The hosts are 10.77.0.10 and 10.77.0.11. The switch, 10.77.0.1, is the LAN.
const STEPS: &str = r#"
micro() {
    plasmavmc vm create "$@" --vcpus 1 --memory 128M --kernel $GUEST/kernel --initrd $GUEST/initrd --cmdline "$(cat $GUEST/cmdline)"
}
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

#[test]
fn a_name_server_answers_over_udp_and_a_visitor_reaches_only_the_internet() {
    with(NamespaceCluster::build(2), async |cluster| {
        let script = format!("GUEST={:?}{STEPS}", guest_dir("micro")?);
        run_script(cluster, 0, &script).await.map(drop)
    });
}
