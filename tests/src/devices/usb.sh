# Runs on the witness h3, whose USB bus is played. $GUEST is the directory of the micro guest.
on_h1() { PLASMAVMC_SERVER=10.77.0.10:50051 plasmavmc "$@"; }

play_usb_bus() {
    mkdir dev; mount -t tmpfs -o mode=755 dev dev; cp -a /dev/{null,zero,random,urandom,fd} dev; mount --move dev /dev
    mount -t tmpfs -o mode=755 bus /sys/bus
    mkdir -p /dev/bus/usb/001 /sys/bus/usb/devices
    mount -t tmpfs -o mode=755 programs /usr/local/bin
    install stick.pl /usr/local/bin/usbredirect
}
# plug PORT NUMBER [SERIAL]
plug() { touch /dev/bus/usb/001/00$2; list_stick "$@"; }
list_stick() {
    local device=/sys/bus/usb/new
    mkdir $device
    for pair in idVendor=1209 idProduct=0001 busnum=1 devnum=$2 serial=$3 product=Stick; do echo ${pair#*=} >$device/${pair%=*}; done
    mv $device /sys/bus/usb/devices/$1
}
unplug() { mv /sys/bus/usb/devices/$1 /sys/bus/usb/old; rm -r /sys/bus/usb/old; }
sessions() { cat /dev/bus/usb/001/* | grep -c '^opened'; }
micro() {
    plasmavmc vm create "$@" --vcpus 1 --memory 192M --kernel $GUEST/kernel --initrd $GUEST/initrd-drivers --cmdline "$(cat $GUEST/cmdline)"
}
# Prints how long it takes, once the guest is up.
talks() {
    soon guest home 'ls /run/booted' >/dev/null
    local began=$(date +%s%3N)
    soon says "${1^^}" guest home "set -e; tty=\$(ls /dev/ttyACM*); exec 3<>\$tty; stty raw -echo <&3; echo $1 >&3; timeout 1 head -n 1 <&3"
    echo "back after $(($(date +%s%3N) - began)) ms"
    soon says 'zigbee .* home +attached' plasmavmc device list
}

attach() {
    refuses 'was not found' plasmavmc device add zigbee --usb 1209:0001
    plug 1-1 2; plug 1-2 3
    soon says 'h3 +usb 1209:0001 +1-2 .*Stick +free' plasmavmc device list
    refuses 'is there 2 times .*serial number' plasmavmc device add zigbee --usb 1209:0001
    unplug 1-1; unplug 1-2; plug 1-1 4 A1
    soon says ' A1 ' plasmavmc device list
    echo 'devices: {zigbee: {usb: "1209:0001"}}' >devices.yaml
    on_h1 apply -f devices.yaml --yes
    on_h1 apply -f devices.yaml --yes
    micro home --usb zigbee --replicas 2 --disk pool=default,size=8M
    talks first
    says 'opened by [12][0-9]{9}' cat /dev/bus/usb/001/004
    refuses 'belongs to VM home' micro other --usb zigbee
    refuses 'VM home has device zigbee' plasmavmc device remove zigbee
    says 'home .*without device zigbee' plasmavmc whatif --lose h3
}
migrate() {
    soon says '^replicas +protected' plasmavmc vm get home
    local before=$(guest home 'micro boot-id')
    plasmavmc vm migrate home
    talks migrated
    [[ $(guest home 'micro boot-id') == $before ]]
    soon says '^replicas +protected' plasmavmc vm get home
}
replug() {
    unplug 1-1
    soon says 'without device zigbee: it is not plugged into any host' plasmavmc vm get home
    soon guest home '! ls /dev/ttyACM*'
    plug 1-3.1 5 A1
    talks replugged
}
twin() {
    local before=$(sessions)
    plug 1-4 6 B2
    soon says ' B2 ' plasmavmc device list
    talks undisturbed
    [[ $(sessions) == $before ]]
    unplug 1-4
}
wait_for_device() {
    plasmavmc vm stop home --force
    unplug 1-3.1
    soon says 'zigbee .*not in any host' plasmavmc device list
    plasmavmc vm start home --no-wait
    soon says 'required device zigbee is not plugged' plasmavmc vm get home
    plug 1-1 7 A1
    talks awaited
}
clone_and_detach() {
    on_h1 vm clone home copy
    [[ $(plasmavmc vm get copy -o yaml) != *zigbee* ]]
    plasmavmc vm delete copy --force --yes
    plasmavmc vm update home --remove zigbee
    soon guest home '! ls /dev/ttyACM*'
    soon says '^0$' stat -c %u /dev/bus/usb/001/007
    plasmavmc vm update home --usb zigbee,optional
    talks again
}
