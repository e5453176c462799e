#!/bin/sh
# Prints as NAME=VALUE how well this guest can be controlled. Runs through the guest agent, also with busybox. What is
# not printed is not known.
exec 2>/dev/null
export LC_ALL=C PATH="$PATH:/usr/sbin:/usr/bin:/sbin:/bin"

has() {
    command -v "$1" >/dev/null
}

echo "boot_id=$(cat /proc/sys/kernel/random/boot_id)"

# A system may have the tools of another distribution, which know nothing of its packages.
package=
for tool in dpkg-query rpm pacman apk; do
    has "$tool" || continue
    case $tool in
        dpkg-query) said=$(dpkg-query -W -f '${Status}' qemu-guest-agent) ;;
        # Nothing is said where the agent may not run it.
        rpm)
            said=$(rpm -q qemu-guest-agent)
            said=${said:-unclear}
            ;;
        pacman) said=$(pacman -Q qemu-guest-agent) ;;
        apk) said=$(apk info -e qemu-guest-agent) ;;
    esac
    case $said in
        *' ok installed' | qemu-guest-agent*) package=yes && break ;;
        '' | *' config-files' | *' not-installed' | *'is not installed') package=no ;;
    esac
done
echo "package=$package"

if [ -x /sbin/shutdown ]; then
    echo shutdown=yes
elif [ -x /sbin/poweroff ]; then
    echo shutdown=unsure
else
    echo shutdown=no
fi

[ -d /run/systemd/system ] || exit 0
echo init=systemd

# This script is a child of the agent, so it belongs to the same service.
service=$(sed -n 's|.*/\(qemu-g[^/]*\.service\)$|\1|p' /proc/self/cgroup | head -n 1)
echo "running=$service"
service=${service:-qemu-guest-agent.service}
enabled=$(systemctl is-enabled "$service")
# udev starts it too, once the port is there.
if [ "$enabled" = disabled ] &&
    grep -qs 'SYSTEMD_WANTS.*qemu-g' /etc/udev/rules.d/* /lib/udev/rules.d/* /usr/lib/udev/rules.d/*; then
    enabled=by-udev
fi
echo "service=$service"
echo "enabled=$enabled"
echo "poweroff=$(systemctl is-enabled poweroff.target)"

systemctl list-units --state=failed --plain --no-legend --full | head -n 10 | while read -r unit _; do
    echo "failed=$unit"
done
systemctl show --property=NeedDaemonReload '*.service' '*.socket' '*.timer' '*.mount' | grep -q =yes && echo reload=yes
exit 0
