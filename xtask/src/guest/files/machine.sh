# Builds the disk of a machine for `prove machines`: Debian with its own kernel, systemd and sshd. Runs in mount and PID
# namespaces of its own. Arguments: SUITE MIRROR ROOT OUTPUT
set -euo pipefail
suite=$1 mirror=$2 root=$3 output=$4
export DEBIAN_FRONTEND=noninteractive LC_ALL=C
inside() { chroot "$root" "$@"; }
install_packages() { inside apt-get -qy --no-install-recommends -o Dpkg::Options::=--force-unsafe-io install "$@"; }

debootstrap --variant=minbase "$suite" "$root" "$mirror"
printf '#!/bin/sh\nexit 101\n' | install -m 755 /dev/stdin "$root/usr/sbin/policy-rc.d"
echo MODULES=list | install -D -m 644 /dev/stdin "$root/etc/initramfs-tools/conf.d/lab"
cp /etc/resolv.conf /etc/hosts "$root/etc/"
mount -t proc proc "$root/proc"
inside apt-get -q update
install_packages systemd-sysv dbus udev kmod initramfs-tools zstd e2fsprogs ifupdown openssh-server sudo adduser tzdata \
    qemu-system-x86 qemu-utils procps iproute2 nftables dnsmasq-base ca-certificates swtpm
printf '%s\n' virtio_pci virtio_blk ext4 >"$root/etc/initramfs-tools/modules"
install_packages linux-image-amd64
if [[ $suite == bookworm ]]; then
    # A newer QEMU, for the upgrade under running guests.
    echo "deb $mirror $suite-backports main" >>"$root/etc/apt/sources.list"
    inside sh -ec 'apt-get clean; apt-get -q update; mkdir /srv/qemu'
    install_packages --download-only -t "$suite-backports" qemu-system-x86 qemu-utils
    mv "$root"/var/cache/apt/archives/*.deb "$root/srv/qemu"
else
    install_packages stress-ng ufw docker.io xfsprogs btrfs-progs nut-server nut-client dhcpcd-base \
        usbredirect pci.ids ovmf keepalived nfs-kernel-server
    inside systemctl -q --root / disable docker.service docker.socket containerd.service ufw.service nut.target keepalived.service \
        nfs-server.service nfs-client.target nfs-blkmap.service rpcbind.service rpcbind.socket
    rm -f "$root"/etc/systemd/system/multi-user.target.wants/{nut,xfs}*
fi
inside sh -ec 'apt-get clean; rm -r /var/lib/apt/lists/* /usr/sbin/policy-rc.d /etc/hostname /var/lib/dbus/machine-id'
umount "$root/proc"

# Each program that starts at boot takes a second or more.
inside systemctl -q --root / mask {apt-daily,apt-daily-upgrade,dpkg-db-backup,e2scrub_all,fstrim}.timer \
    {e2scrub_reap,modprobe@,ldconfig,systemd-journal-catalog-update,getty@,getty-static,serial-getty@}.service
# Emulated, these instructions are slower than plain code.
printf 'blacklist %s\n' aesni_intel ghash_clmulni_intel sha{1,256,512}_ssse3 crct10dif_pclmul crc32_pclmul \
    >"$root/etc/modprobe.d/lab.conf"
ssh-keygen -q -t ed25519 -N '' -C lab -f "$output/key"
install -D -m 600 "$output/key.pub" "$root/root/.ssh/authorized_keys"
echo '/dev/vda / ext4 errors=remount-ro 0 1' >"$root/etc/fstab"
echo '127.0.0.1 localhost alpha beta gamma' >"$root/etc/hosts"
echo 'nameserver 10.77.0.1' >"$root/etc/resolv.conf"
: >"$root/etc/machine-id"
# The name of the card differs by machine, so that one disk serves all.
for n in 0 1 2; do
    printf 'allow-hotplug enp0s1%s\niface enp0s1%s inet static\n    address 10.77.0.1%s/24\n    gateway 10.77.0.1\n' $n $n $n
done >"$root/etc/network/interfaces"

cp -L "$root/vmlinuz" "$output/kernel"
cp -L "$root/initrd.img" "$output/initrd"
mke2fs -q -t ext4 -E lazy_itable_init=0,lazy_journal_init=0 -d "$root" "$output/disk.raw" 16G
# The machines run with this QEMU, whose emulation of AMD-V is known to work.
[[ $suite == bookworm ]] || (cd "$root" && cp -a --parents usr/{bin/qemu-system-x86_64,lib/x86_64-linux-gnu,share/{qemu,seabios}} "$output")
