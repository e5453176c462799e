# Gives a guest a repository with version 2 of a package, and installs version 1.
set -e
mkdir -p /srv/packages /root/probe/DEBIAN
cd /root
for version in 1 2; do
    cat >probe/DEBIAN/control <<END
Package: probe
Version: $version
Architecture: all
Maintainer: nobody <root@localhost>
Description: a test
END
    dpkg-deb --build probe "/srv/packages/probe-$version.deb"
    # Version 2 takes its time, and restarts the guest agent, as an update of the agent does. In guest-3 it fails
    # once; guest-2 has to be rebooted.
    cat >probe/DEBIAN/postinst <<'END'
#!/bin/sh
systemctl restart qemu-guest-agent
sleep 10
case $(hostname) in
guest-2) touch /run/reboot-required ;;
guest-3) [ -e /root/tried ] || { touch /root/tried; exit 1; } ;;
esac
END
    chmod 755 probe/DEBIAN/postinst
done
cd /srv/packages
{
    cat /root/probe/DEBIAN/control
    echo "Filename: ./probe-2.deb"
    echo "Size: $(stat -c %s probe-2.deb)"
    echo "SHA256: $(sha256sum probe-2.deb | cut -d ' ' -f 1)"
} >Packages
rm -rf /etc/apt/sources.list /etc/apt/sources.list.d/*
echo 'deb [trusted=yes] file:/srv/packages ./' >/etc/apt/sources.list.d/probe.list
dpkg -i probe-1.deb
