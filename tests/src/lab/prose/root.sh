# Gives a host a root of its own: what this machine has, and above it what the host changes. $DISK is a file system of
# its own, $LAB stays where it is. Runs in the host's mount namespace, whose other processes change root as well.
set -e
mkdir -p "$DISK"/{upper,work,root}
mount -t overlay own -o "lowerdir=/,upperdir=$DISK/upper,workdir=$DISK/work" "$DISK/root"
cd "$DISK/root"
mount -t proc proc proc
mount --rbind /dev dev
mount --rbind /sys sys
mount -t tmpfs run run
mount -t tmpfs tmp tmp
# The overlay has no other file systems, such as a /home of its own, and /tmp is hidden. $VISIBLE has a path on each line.
number=0
while read -r path; do
    [[ -z $(ls -A ".$path" 2>/dev/null) ]] || continue
    layer=$DISK/visible-$((number += 1))
    mkdir -p "$layer"/{upper,work} ".$path"
    mount -t overlay own -o "lowerdir=$path,upperdir=$layer/upper,workdir=$layer/work" ".$path"
done <<<"$VISIBLE"
mkdir -p ".$LAB"
mount --rbind "$LAB" ".$LAB"
mkdir -p tmp/before
pivot_root . tmp/before
cd /
umount -l /tmp/before
rmdir /tmp/before
# As systemd has it, for maintainer scripts that look.
mkdir -p /run/systemd/system /usr/local/bin
# Where maintainer scripts find them, too.
rm -f /usr/bin/systemctl
install -m 755 "$LAB/systemctl" /usr/bin/systemctl
# The real one would look up the name of the host, which has no name server.
printf '#!/bin/sh\nexec "$@"\n' >/usr/local/bin/sudo
chmod 755 /usr/local/bin/*
# A host that was off and has its unit installed and enabled starts it.
if [[ -e /lib/systemd/system/plasmavmc-server.service && -e /var/lib/plasmavmc-enabled ]]; then
    systemctl start plasmavmc-server
fi
