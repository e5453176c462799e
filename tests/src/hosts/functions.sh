# What the cases run on a machine.
trap 'echo "failed on $HOSTNAME: $BASH_COMMAND"' ERR

# The times in the guides are for hardware.
timeout() { command timeout $(($1 * 3)) "${@:2}"; }
sleep() { command sleep 3; }
export -f sleep
soon() {
    local end=$((SECONDS + 240)) output
    until output=$("$@" 2>&1); do
        ((SECONDS < end)) || { echo "timed out: $*: $output"; return 1; }
        sleep
    done
}
says() { local output; output=$("${@:2}" 2>&1) || true; [[ $output =~ $1 ]] || { echo "not '$1' in: $output"; return 1; }; }
field() { plasmavmc vm get "$1" | sed -n "s/^$2  *//p"; }
guest() { plasmavmc guest exec "$1" -- sh -c "$2"; }
qemu_of() { pgrep -f "^[^ ]*qemu-system.*guest=plasmavmc/[^ ]*/$1,"; }
micro() {
    plasmavmc vm create "$@" --vcpus 1 --memory 192M --display none --wait=agent --timeout 10min \
        --kernel /srv/guests/guest-kernel --initrd /srv/guests/guest-initrd --cmdline "$(cat /srv/guests/guest-cmdline)"
}
bare() { plasmavmc vm create "$@" --vcpus 1 --memory 32M --agent none --display none; }
fences() { plasmavmc events --host $1 | grep -c 'and was fenced' || true; }
is_protected() { soon says 'replicas +protected' plasmavmc vm get db; soon guest db true; }

# It has a file system on vda, and writes its journal to vdb.
create_db() {
    micro db --replicas 2 --nic network=private,queues=2 --disk pool=default,size=16M --disk pool=default,size=8M
    mkfs.ext4 -qF data.img 4M
    guest db "echo $(gzip <data.img | base64 -w0) | base64 -d | gunzip >/dev/vda; micro mount; touch /data/file; sync"
    is_protected
}

# The links and disks of emulated machines are slow enough for warnings.
drill() {
    plasmavmc cluster drill | tee drill.txt
    says '(KVM +ok.*){3}(migration +ok.*){3}killed QEMU +ok.*snapshot +ok' cat drill.txt
    [[ $(plasmavmc vm list; plasmavmc volume list) != *drill* ]]
}

check_qemu() {
    local pid cgroup
    pid=$(qemu_of db)
    cgroup=/sys/fs/cgroup$(cut -d: -f3 /proc/$pid/cgroup)
    says 'kvm-vcpu' ls -l /proc/$pid/fd
    says "vhost-$pid" ps -eLo comm
    says 'Uid:.[12][0-9]{9}.*CapEff:.0{16}.*Seccomp:.2' cat /proc/$pid/status
    says 'vms/vm-.* 100 [0-9]+$' echo $cgroup $(cat $cgroup/cpu.weight $cgroup/memory.max)
    # Debian's kernel has an older Landlock. No other limitation may be reported.
    [[ ! $(plasmavmc host get $HOSTNAME) =~ server.s.user|no.Landlock|cannot.filter|not.enforced|without.vhost|run.as.root ]]
    useradd --groups plasmavmc member
    [[ ! $(runuser -u member -- plasmavmc doctor) =~ TCG|not.root ]]
    runuser -u member -- plasmavmc guest exec db -- true
    soon says "member on $HOSTNAME" plasmavmc events
    systemctl restart plasmavmc-server
    is_protected
    [[ $(qemu_of db) == $pid && -z $(journalctl -b | grep -E 'left-over|remains running' || true) ]]
    says '^1000$' cat /sys/fs/cgroup/plasmavmc.slice/cpu.weight
}

exceed_memory_limit() {
    bare greedy --host $HOSTNAME --restart never --tpm --replicas 1 --disk pool=default,size=8M
    echo 1M >/sys/fs/cgroup$(cut -d: -f3 /proc/$(qemu_of greedy)/cgroup)/memory.max
    soon says 'failed.*of memory' plasmavmc vm get greedy
    plasmavmc vm delete greedy --force
}

# The server stands still, so that only the guard freezes the VM.
count_frames_while_frozen() {
    frames() { cat /sys/class/net/pv*/statistics/rx_packets; }
    sends() { (($(frames) > before + 20)); }
    local before server
    before=$(frames) server=$(systemctl show --value -p MainPID plasmavmc-server)
    guest db 'setsid ping -i 0.1 10.90.1.1 </dev/null >/dev/null 2>&1 &'
    soon sends
    kill -STOP $server
    # Not cgroup.events: before Linux 6.4, vhost's kernel thread keeps the group from being reported as frozen.
    soon says '^1$' cat /sys/fs/cgroup$(cut -d: -f3 /proc/$(qemu_of db)/cgroup)/cgroup.freeze
    before=$(frames)
    command sleep 20
    echo "frames while frozen: $(($(frames) - before))."
    kill -CONT $server
}

simulate_empty_battery() {
    cd /etc/nut
    echo MODE=standalone >nut.conf
    printf '[ups]\ndriver = dummy-ups\nport = ups.dev\n' >ups.conf
    echo 'ups.status: OB LB' >ups.dev
    printf '[monitor]\npassword = secret\nupsmon primary\n' >upsd.users
    printf 'MONITOR ups@127.0.0.1 1 monitor secret primary\nFINALDELAY 0\n%s\n' "$1" >upsmon.conf
    systemd-tmpfiles --create --prefix=/run/nut
    /lib/nut/dummy-ups -a ups >/dev/null 2>&1
    systemctl start nut-server nut-monitor
}

overload() {
    all_fences() { echo $(($(fences alpha) + $(fences beta) + $(fences gamma))); }
    local vm=db
    if [[ $(field db host) != $HOSTNAME ]]; then
        vm=hog
        micro hog --host $HOSTNAME --replicas 1 --disk pool=default,size=16M
    fi
    guest $vm 'for job in "dd if=/dev/zero of=/dev/null count=99999" "dd if=/dev/zero of=/dev/vda bs=64k seek=64 oflag=direct"; do
        setsid timeout 300 sh -c "while :; do $job; done" </dev/null >/dev/null 2>&1 &
    done'
    echo "fenced before: $(all_fences)."
    systemd-run --wait --quiet -p OOMPolicy=continue stress-ng --timeout 300 --temp-path /var/tmp \
        --cpu 16 --vm 2 --vm-bytes 98% --vm-keep --hdd 2 --hdd-bytes 512M --hdd-opts fsync || true
    is_protected
    echo "fenced after: $(all_fences)."
    [[ $vm == db ]] || plasmavmc vm delete $vm --force
}

use_other_file_systems() {
    for kind in xfs btrfs; do
        truncate -s 2G /var/$kind.img
        mkfs.$kind -q /var/$kind.img
        mkdir /mnt/$kind
        echo "/var/$kind.img /mnt/$kind $kind loop" >>/etc/fstab
        printf '[[pool]]\nname = "%s"\npath = "/mnt/%s"\n' $kind $kind >>/etc/plasmavmc/server.toml
    done
    systemctl restart plasmavmc-server
    soon says '/mnt/xfs is in /etc/fstab' plasmavmc host get $HOSTNAME
    [[ -z $(find /mnt -mindepth 2) ]]
    mount -a
    soon says 'btrfs.*xfs' plasmavmc pool list
    micro files --replicas 1 --disk pool=xfs,size=8M --disk pool=btrfs,size=8M
    guest files 'echo one | tee /dev/vda /dev/vdb; sync'
    plasmavmc backup target add local /mnt/xfs/backups --force
    plasmavmc backup create files
    guest files 'echo two | tee /dev/vda /dev/vdb; sync'
    plasmavmc backup restore files
    soon says 'one.one' guest files 'head -qn 1 /dev/vda /dev/vdb'
    plasmavmc vm delete files --force
}

# The guest gets out once the rules that `host get` prints are added.
add_firewalls() {
    ufw allow 22/tcp
    ufw allow PlasmaVMC
    ufw --force enable
    systemctl start docker
    soon says 'typical of Docker' plasmavmc host get $HOSTNAME
    plasmavmc host get $HOSTNAME | grep -o 'nft insert.*' | sh -ex
    guest db 'udhcpc -nq -i eth0 -s /etc/udhcpc.script && ping -c 1 -W 20 10.77.0.13'
    is_protected
}

switch_to_networkd() {
    printf '[Match]\nName=enp*\n[Network]\nAddress=%s/24\nGateway=10.77.0.1\n' $1 >/etc/systemd/network/lan.network
    : >/etc/network/interfaces
    systemctl enable --now systemd-networkd
    soon says configured networkctl
}

switch_to_dhcp() {
    printf 'allow-hotplug enp0s12\niface enp0s12 inet dhcp\n' >interfaces
    # Later, so that this connection ends first.
    systemd-run --on-active=3 --timer-property=AccuracySec=1 --remain-after-exit \
        sh -c 'ifdown enp0s12; cp /root/interfaces /etc/network; ifup enp0s12'
}

bridge_with_dhcpcd() {
    says 'is from DHCP' plasmavmc doctor
    plasmavmc-server setup-bridge
    soon says 'br0: leased 10.77.0.52' journalctl -b -t dhcpcd
    [[ $(ip -4 address) != *enp* && $(pgrep -a dhcpcd) != *enp* ]]
    plasmavmc-server remove-bridge
    soon says 'br0: leased.*enp0s12: leased 10.77.0.52' journalctl -b -t dhcpcd
    [[ $(pgrep -a dhcpcd) != *br0* ]]
    is_protected
}

reach_guest_in_vlan() {
    ip link add link $(basename /sys/class/net/enp*) name tagged up type vlan id 30
    ip address add 192.168.30.1/24 dev tagged
    plasmavmc network create iot --vlan 30
    plasmavmc vm update db --nic network=iot,queues=2
    soon guest db 'ifconfig eth1 192.168.30.2 up && ping -c 1 -W 10 192.168.30.1'
    ip link delete tagged
}

log_in_to_debian() {
    ssh-keygen -q -t ed25519 -N '' -f .ssh/id_ed25519
    dd if=/dev/vdb of=debian.qcow2 bs=4M iflag=direct oflag=direct
    plasmavmc image import debian.qcow2 --name debian
    plasmavmc vm create real --image debian --user debian --size 4G --vcpus 1 --memory 512M --replicas 1 --host $HOSTNAME
    soon says bookworm plasmavmc vm ssh real --timeout 20min -- cat /etc/os-release
    plasmavmc vm delete real --force
}

allow_unsigned_upgrade() {
    sed -i 's/^#allow_unsigned/allow_unsigned/' /etc/plasmavmc/server.toml
    systemctl restart plasmavmc-server
    is_protected
}

upgrade_cluster() {
    plasmavmc cluster upgrade next.deb --yes
    says plasmavmc.slice systemctl show -p ControlGroup plasmavmc-server
}
