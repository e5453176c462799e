# Starts the script on standard input as a unit of its own, unless one runs: then that one is followed.
# The guest agent, which runs this, may be replaced by an update, and would take its children with it.
set -e
directory=/run/plasmavmc-patch
mkdir -p "$directory"
cat >"$directory/new.$$"
mv "$directory/new.$$" "$directory/work.sh"
systemctl is-active --quiet plasmavmc-patch.service ||
    systemd-run --quiet --collect --unit=plasmavmc-patch /bin/sh "$directory/work.sh" "$1"
