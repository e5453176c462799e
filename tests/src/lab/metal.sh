# Starts one emulated machine in a host of the lab, and gives it that host's place on the switch.
# Environment: IMAGE, EMULATOR, GUEST (directories), DISK (directory of the machine), INDEX, NAME
# The image of a guest is its second disk, because an upload by SSH takes minutes.
set -eu
cd "$DISK"
if [ ! -e disk.qcow2 ]; then
    qemu-img create -q -f qcow2 -F raw -b "$IMAGE/disk.raw" disk.qcow2
    mkfifo monitor.in
    touch monitor.out kernel-arguments devices
    ip address flush dev eth0
    ip tuntap add cable mode tap
    ip link add wire up type bridge
    ip link set eth0 master wire
    ip link set cable master wire up
fi
libraries=$EMULATOR/usr/lib/x86_64-linux-gnu
QEMU_MODULE_DIR=$libraries/qemu exec "$libraries/ld-linux-x86-64.so.2" --library-path "$libraries" \
    "$EMULATOR/usr/bin/qemu-system-x86_64" -L "$EMULATOR/usr/share/qemu" -L "$EMULATOR/usr/share/seabios" \
    -nodefaults -display none -serial stdio -monitor pipe:monitor -uuid "00000000-1ab0-4000-8000-00000000000$INDEX" \
    -machine q35,sata=off,smbus=off,i8042=off -accel tcg,tb-size=512 -cpu max -m 2048 \
    -kernel "$IMAGE/kernel" -initrd "$IMAGE/initrd" \
    -append "root=/dev/vda ro console=ttyS0 quiet mitigations=off nokaslr norandmaps no5lvl cryptomgr.notests systemd.hostname=$NAME $(cat kernel-arguments)" \
    -netdev tap,id=net,ifname=cable,script=no,downscript=no \
    -device "virtio-net-pci,netdev=net,addr=$(printf %x "1$INDEX"),romfile=,mac=52:54:00:77:00:0$INDEX" \
    -drive if=none,id=disk,format=qcow2,cache=unsafe,discard=unmap,file=disk.qcow2 \
    -device virtio-blk-pci,drive=disk,addr=3 -device virtio-rng-pci,addr=4 \
    -drive "if=none,id=image,format=raw,readonly=on,file=$GUEST/disk.qcow2" -device virtio-blk-pci,drive=image,addr=5 \
    $(cat devices)
