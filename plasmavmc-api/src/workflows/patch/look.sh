# Says in lines NAME=VALUE what the updates of this guest depend on. Changes nothing.
export LC_ALL=C PATH="$PATH:/usr/sbin:/sbin"
[ -d /run/systemd/system ] || { echo packages=none; exit 0; }
systemctl is-active --quiet plasmavmc-patch.service && { echo work=yes; exit 0; }

blockers() {
    systemctl is-system-running 2>/dev/null | grep -Ex 'initializing|starting' | sed 's/.*/the guest is still booting/'
    for file in /var/lib/dpkg/lock-frontend /var/lib/dpkg/lock /var/lib/apt/lists/lock; do
        inode=$(stat -c %i "$file" 2>/dev/null) &&
            sed -n "s/.* POSIX .* \([0-9]*\) [0-9a-f:]*:$inode [0-9]* .*/process \1 locked the packages/p" /proc/locks
    done
    cat /proc/[0-9]*/comm 2>/dev/null | grep -Ex 'apt-get|apt|aptitude|dpkg|dnf|dnf5|yum|rpm' | sed 's/$/ is at work/'
}
blocked=$(blockers | head -n 1)
[ -z "$blocked" ] || { echo "blocked=$blocked"; exit 0; }

systemctl list-units --state=failed --no-legend --plain | sed 's/ .*//; s/^/failed=/'
df -Pk / /var /boot 2>/dev/null | sed 1d | awk '{ print "room=" int($4 / 1024) " " $6 }'
if command -v apt-get >/dev/null; then
    echo packages=apt
    planned=$(apt-get -s -y -o Debug::NoLocking=1 upgrade --with-new-pkgs | grep '^Inst ')
    unfinished=$(dpkg-query -W -f '${db:Status-Status}\n' | grep -Ec '^(half|unpacked|triggers)')
    echo "updates=$(($(echo "$planned" | grep -c '^Inst ') + unfinished))"
    echo "$planned" | grep -q '^Inst linux-image' && echo reboot=expected
    # The cloud kernel of Debian does not make the file.
    running=$(uname -r)
    newest=$(ls /boot/vmlinuz-*"-${running##*[0-9]-}" 2>/dev/null | sed 's/.*vmlinuz-//' | sort -V | tail -n 1)
    if [ -e /run/reboot-required ] || [ "${newest:-$running}" != "$running" ]; then echo reboot=needed; fi
elif command -v dnf >/dev/null; then
    echo packages=dnf
    echo "updates=$(dnf -C -q check-update | sed '/^Obsoleting/,$d' | grep -c '^[^ ]')"
    dnf -C needs-restarting -r 2>/dev/null | grep -q 'Reboot is required' && echo reboot=needed
else
    echo packages=none
fi
exit 0
