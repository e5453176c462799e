# The cases on the machine gamma. $GUEST is the directory of the micro guest.
set -E
trap 'echo "failed: $BASH_COMMAND" >&2' ERR
soon() {
    local end=$((SECONDS + 240)) output
    until output=$("$@" 2>&1); do
        ((SECONDS < end)) || { echo "timed out: $*: $output"; return 1; }
        sleep 2
    done
}
says() { local output; output=$("${@:2}" 2>&1) || true; [[ $output =~ $1 ]] || { echo "not '$1' in: $output"; return 1; }; }
guest() { plasmavmc guest exec "$1" -- sh -c "$2"; }
qemu_of() { pgrep -f "^[^ ]*qemu-system.*guest=plasmavmc/[^ ]*/$1,"; }
driver() { basename "$(readlink /sys/bus/$1/driver)"; }
micro() {
    plasmavmc vm create "$@" --vcpus 1 --memory 192M --display ${SCREEN:-none} --wait=agent --timeout 10min \
        --kernel $GUEST/${KERNEL:-kernel} --initrd $GUEST/initrd-drivers --cmdline "$(cat $GUEST/cmdline)"
    soon guest $1 'ls /run/booted'
}
bare() { plasmavmc vm create "$@" --vcpus 1 --memory 32M --agent none --display none; }
clean_up() {
    plasmavmc vm list; plasmavmc device list; tail -n 5 /run/plasmavmc/vms/*/qemu.log || true; journalctl -n 25 -u server
    plasmavmc vm list --quiet | xargs -rn 1 plasmavmc vm delete --force --yes
}
start_server() {
    systemd-run --unit server -p KillMode=process plasmavmc-server --accel kvm --allow-files / "$@"
    soon says 'gamma +online' plasmavmc host list
    sync
}
NVME=pci/devices/0000:01:00.0 CARD=pci/devices/0000:02:00.0 STICK='usb/devices/*-1:1.0'
host_has_all() {
    soon says 'nvme e1000e usb-storage' eval 'echo $(driver $NVME) $(driver $CARD) $(driver $STICK)'
    soon says "$1" head -c 20 /dev/disk/by-id/nvme-QEMU_NVMe_Ctrl_lab
    soon says "$2" eval 'head -c 20 /dev/disk/by-id/usb-QEMU*'
}

list() {
    # After it has joined, the store of this host restarts with the timings of the cluster.
    soon says 'with new timings.*leader changed' journalctl -t plasmavmc-server
    soon says 'gamma +pci 1b36:0010 +0000:01:00.0[^'$'\n'']* free' plasmavmc device list
    says 'is used by the host \(disk vda' plasmavmc device add root --pci 1af4:1001 --host gamma --address 00:03.0
    says 'is used by the host \(network interface' plasmavmc device add lan --pci 1af4:1000 --host gamma
    plasmavmc device add disk --pci 1b36:0010
    plasmavmc device add card --pci 8086:10d3
    plasmavmc device add stick --usb 46f4:0001
    says 'only one host has the required device disk' bare big --pci disk --replicas 2 --disk pool=default,size=8M
    # The host begins to use the disk after it was added.
    mkfs.ext4 -q /dev/nvme0n1; mount /dev/nvme0n1 /mnt
    bare thief --pci disk --no-wait
    soon says 'is used by the host \(disk nvme0n1' plasmavmc vm get thief
    plasmavmc vm delete thief --force --yes
    umount /mnt
    echo nvme-of-host | dd of=/dev/nvme0n1 conv=fsync; echo stick-of-host | dd of=/dev/sda conv=fsync
    soon says 'disk [^'$'\n'']*available' plasmavmc device list
}

passthrough() {
    micro nas --pci disk --pci card --usb stick
    local pid=$(qemu_of nas)
    says 'kvm-vcpu' ls -l /proc/$pid/fd
    says '/dev/vfio/[0-9]' ls -l /proc/$pid/fd
    says 'Uid:.[12][0-9]{9}.*CapEff:.0{16}.*Seccomp:.2' cat /proc/$pid/status
    soon says 'nvme-of-host.*stick-of-host' guest nas 'head -qn 1 /dev/nvme0n1 /dev/sda'
    says '/dev/bus/usb/' ls -l /proc/$pid/fd
    says 'e1000e' guest nas 'ip link set eth0 up && readlink /sys/class/net/eth0/device/driver'
    says 'runs with PCI device' plasmavmc vm migrate nas
    # The guest keeps all three while the server restarts.
    systemctl restart server
    soon says '(attached.*){3}' plasmavmc device list
    soon guest nas 'echo nvme-of-guest | dd of=/dev/nvme0n1 conv=fsync; echo stick-of-guest | dd of=/dev/sda conv=fsync'
    [[ $(qemu_of nas) == $pid ]]
    guest nas '! dmesg | grep "USB disconnect"'
    plasmavmc vm delete nas --force --yes
    host_has_all nvme-of-guest stick-of-guest
}

whole_disk() {
    local disk=/dev/disk/by-id/nvme-QEMU_NVMe_Ctrl_lab
    soon says "gamma +$disk +lab [^"$'\n'"]* free" plasmavmc device list
    says 'which no host that is online has' bare lost --disk path=/dev/disk/by-id/ata-GONE
    # The host begins to use the disk, which its report does not show yet.
    mkfs.ext4 -qF $disk; bare thief --disk path=$disk --stopped; mount $disk /mnt
    plasmavmc vm start thief --no-wait
    soon says 'is used by the host or by another VM' plasmavmc vm get thief
    plasmavmc vm delete thief --force --yes
    soon says 'on gamma is used by the host' bare thief --disk path=$disk --host h1
    umount /mnt
    soon says "$disk [^"$'\n'"]* free" plasmavmc device list
    micro nas --disk path=$disk
    says '^lab$' guest nas 'cat /sys/block/vda/serial'
    says 'busy|open blockdev' mount $disk /mnt
    says 'belongs to VM nas' bare thief --disk path=$disk
    guest nas 'echo nvme-of-nas | dd of=/dev/vda conv=fsync'
    plasmavmc vm delete nas --force --yes
    host_has_all nvme-of-nas stick-of-
}

usb_elsewhere() {
    micro far --usb stick --host h1
    soon says 'stick-of-' guest far 'head -n 1 /dev/sda'
    says 'Uid:.[12][0-9]{9}.*CapEff:.0{16}.*Seccomp:.2' cat /proc/$(pgrep usbredirect)/status
    guest far 'echo stick-of-far | dd of=/dev/sda conv=fsync'
    plasmavmc vm delete far --force --yes
    host_has_all nvme-of- stick-of-far
}

# A Linux guest stands in, so Secure Boot is off.
windows() {
    generation() { soon guest win 'ls /run/booted'; guest win 'dd if=/sys/firmware/qemu_fw_cfg/by_name/etc/vmgenid_guid/raw bs=8 skip=5 count=2 2>/dev/null | xxd -p'; }
    # With BIOS: the emulator of this machine aborts when a KVM guest in it runs UEFI.
    KERNEL=bzimage SCREEN=vnc micro win --os windows --bios --tpm --host gamma --replicas 1 --disk pool=default,size=8M
    says 'Microsoft Hv' guest win 'dd if=/dev/cpu/0/cpuid bs=16 skip=$((0x4000000)) count=1 | tail -c 12'
    says '^2$' guest win 'cat /sys/class/tpm/tpm0/tpm_version_major'
    says 'QEMU USB Tablet' guest win 'cat /sys/bus/usb/devices/*/product'
    says 'base=localtime' eval "tr '\0' ' ' </proc/$(qemu_of win)/cmdline"
    local first=$(generation)
    [[ $first =~ ^[0-9a-f]{32}$ ]]
    plasmavmc vm snapshot create win before
    plasmavmc vm stop win --force; plasmavmc vm start win
    [[ $(generation) == $first ]]
    plasmavmc vm snapshot revert win before
    local second=$(generation)
    [[ $second =~ ^[0-9a-f]{32}$ && $second != $first ]]
    plasmavmc vm delete win --force --yes
}

# Two router guests on trunks share 192.168.30.1 in VLAN 30. The outside is a namespace in VLAN 40 of the "switch".
routers() {
    ip netns add switch
    ip link add cable type veth peer port netns switch
    # A bond is a network card, as far as a host can tell.
    ip link add card type bond; ip link set cable master card
    ip link add trunks up type bridge; ip link set card master trunks up
    ip -n switch -batch - <<END
link set port up
link add link port name outside up type vlan id 40
address add 192.168.40.9/24 dev outside
route add default via 192.168.40.1
link add link port name unlisted up type vlan id 50
address add 192.168.50.9/24 dev unlisted
END
    plasmavmc network create switch --bridge trunks
    plasmavmc network create inside --bridge trunks --vlan 30
    soon says 'switch .*gamma' plasmavmc network list
    tar -chf /srv/keepalived.tar /usr/sbin/keepalived /etc/keepalived $(ldd /usr/sbin/keepalived | grep -o '/[^ ]*'); truncate -s 32M /srv/keepalived.tar
    router() {
        micro router$1 --nic network=switch,vlans=30+40$2 --disk path=/srv/keepalived.tar,format=raw,size=32M,readonly
        guest router$1 "set -e; mkdir /jail; cd /jail; tar -xf /dev/vda; mkdir dev proc sys run tmp
            for it in dev proc sys; do mount -o bind /\$it \$it; done; sysctl -w net.ipv4.ip_forward=1
            for id in 30 40 50; do ip link add link eth0 name v\$id type vlan id \$id; ifconfig v\$id 192.168.\$id.1$1 up; done
            for id in 30 40; do printf 'vrrp_instance v%s {\ninterface v%s\nvirtual_router_id %s\npriority %s\nadvert_int 2\nuse_vmac\n
                virtual_ipaddress {\n192.168.%s.1/24\n}\n}\n' \$id \$id \$id $((200 - $1)) \$id; done >routers.conf
            chroot . /usr/sbin/keepalived --vrrp -f /routers.conf"
    }
    reaches_outside() { guest client 'ping -c 1 -W 5 192.168.40.9 && arp -n 192.168.30.1'; }
    micro client --nic network=inside
    guest client 'ifconfig eth0 192.168.30.20 up; route add default gw 192.168.30.1'
    router 1 ,any-mac; router 2 ,any-mac
    soon says 00:00:5e:00:01:1e reaches_outside
    says '100% packet loss' guest router1 'ping -c 1 -W 5 192.168.50.9'
    says '^$' guest router2 'ip address | grep "192.168.30.1/" || true'
    plasmavmc vm delete router1 --force --yes
    soon says 00:00:5e:00:01:1e reaches_outside
    plasmavmc vm delete router2 --force --yes
    # Without the permission, a router has its VLANs, but its virtual address is cut off.
    router 3
    soon guest router3 'ip address | grep "192.168.30.1/"'
    soon guest client 'ping -c 1 -W 5 192.168.30.13'
    # The client must learn the address from this router, not remember it from the others.
    guest client 'arp -d 192.168.30.1 || true'
    says '100% packet loss' reaches_outside
    plasmavmc vm delete router3 --force --yes; plasmavmc vm delete client --force --yes
}

# The kernel's WireGuard here, and wireguard-go on h1.
encrypted() {
    plasmavmc network create secret --encrypted --subnet 10.91.0.0/24
    micro far --host h1 --nic network=secret,address=10.91.0.11
    micro near --host gamma --nic network=secret,address=10.91.0.12
    soon guest near 'ping -c 1 -W 5 -s 1342 10.91.0.11'
    says 'pw[0-9a-f]{8}' ip link show type wireguard
    says 'latest handshake' wg show
    guest near '(ping -c 30 10.91.0.11 >/tmp/pings 2>&1 &)'
    systemctl restart server
    soon says 'packet loss' guest near 'cat /tmp/pings'
    says ' 0% packet loss' guest near 'cat /tmp/pings'
    plasmavmc vm delete near --force --yes; plasmavmc vm delete far --force --yes
}

before_power_cut() {
    bare wants --pci card,optional --host gamma --host h1
    bare needs --pci disk
    soon says 'card [^'$'\n'']*gamma +wants +attached' plasmavmc device list
    soon says 'needs .*requires device disk.*wants +h1 .*without device card' plasmavmc whatif --lose gamma
}
after_power_cut() {
    soon says 'running.*runs without device card: it is not in host h1' plasmavmc vm get wants
    says 'requires device disk' plasmavmc vm get needs
}
after_return() {
    soon says 'disk [^'$'\n'']*gamma +needs +attached' plasmavmc device list
    [[ $(driver $CARD) == e1000e ]]
}
