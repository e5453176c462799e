# Gives the micro guest as much of systemd and apt as the patch scripts use. /updates has the packages to upgrade, and
# with /broken the upgrade fails. `cargo xtask torture patch` has real Debian guests.
program() { rm -f "/bin/$1"; printf '#!/bin/sh\n%s\n' "$2" >"/bin/$1"; chmod +x "/bin/$1"; }
mkdir -p /run/systemd/system /var/log
program dpkg-query 'echo install ok installed'
# BusyBox would run its own dpkg.
program systemd-run 'sed -i "s/) dpkg /) true /" "$5"; shift 3; "$@"'
program systemctl 'case $* in
    *is-active*patch*) exit 3 ;;
    is-active*) echo active ;;
    is-enabled*target) echo static ;;
    *ActiveState*) echo inactive ;;
esac'
program apt-get 'case $* in
    -s*) sed "s/^/Inst /" /updates ;;
    *upgrade*) [ ! -e /broken ] || { echo "E: a package is broken"; exit 100; }; : >/updates ;;
esac'
: >/updates
