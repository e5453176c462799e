#!/bin/sh
# The steps of installing plasmavmc-agent. Runs through the guest agent of QEMU.
#
#   look           prints what is there, as NAME=VALUE
#   swap SHA256    checks the program that was sent, puts it in place, and keeps the one before it
#   start UNIT     starts the program that is in place, now and at every boot
#   keep           removes the program before it
#   undo [remove]  goes back to the program before it; if there was none, removes it when told to
set -e
export LC_ALL=C PATH="$PATH:/usr/sbin:/usr/bin:/sbin:/bin"
sent=/run/plasmavmc-agent
program=/usr/local/sbin/plasmavmc-agent
service=plasmavmc-agent.service
# Not in /etc, where the owner of the guest masks or replaces it.
unit=/usr/local/lib/systemd/system/$service

refuse() {
    rm -f "$program.new"
    echo "$1" >&2
    exit 3
}

digest() {
    sha256sum <"$1" | cut -d ' ' -f 1
}

case $1 in
    look)
        [ -d /run/systemd/system ] || exit 0
        echo init=systemd
        echo "enabled=$(systemctl is-enabled $service 2>/dev/null)"
        echo "active=$(systemctl is-active $service 2>/dev/null)"
        [ ! -e $program ] || echo "sha256=$(digest $program)"
        ;;
    swap)
        mkdir -p "${program%/*}"
        mv -f $sent $program.new
        [ "$(digest $program.new)" = "$2" ] || refuse 'checksum mismatch in the uploaded program'
        $program.new --version >/dev/null 2>&1 || refuse 'this guest cannot execute the program'
        sync $program.new
        # If an earlier one is still kept, the one in place has never reported.
        [ ! -e $program ] || [ -e $program.old ] || ln $program $program.old
        mv -f $program.new $program
        ;;
    start)
        mkdir -p "${unit%/*}"
        printf %s "$2" >$unit
        systemctl --quiet enable $service
        systemctl restart $service
        ;;
    keep) rm -f $program.old ;;
    undo)
        if [ -e $program.old ]; then
            mv -f $program.old $program
            systemctl reset-failed $service
            systemctl restart $service
        elif [ "$2" = remove ]; then
            systemctl stop $service
            systemctl --quiet disable $service
            rm -f $program $unit
            systemctl daemon-reload
            systemctl reset-failed $service 2>/dev/null || true
        fi
        ;;
esac
