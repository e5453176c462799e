# Refreshes the lists of packages, or installs the updates. Repeating it finishes what was interrupted.
result=/run/plasmavmc-patch/result
rm -f "$result"
exec >/var/log/plasmavmc-patch.log 2>&1 </dev/null
export LC_ALL=C DEBIAN_FRONTEND=noninteractive PATH="$PATH:/usr/sbin:/sbin"

apt() {
    apt-get -q -y -o DPkg::Lock::Timeout=300 -o APT::Update::Error-Mode=any \
        -o Dpkg::Options::=--force-confdef -o Dpkg::Options::=--force-confold "$@"
}

if command -v apt-get >/dev/null; then
    case $1 in
    refresh) apt update ;;
    upgrade) dpkg --force-confdef --force-confold --configure -a && apt -f install && apt upgrade --with-new-pkgs ;;
    esac
else
    case $1 in
    refresh) dnf -q makecache --refresh ;;
    upgrade) dnf -y upgrade ;;
    esac
fi
echo $? >"$result"
