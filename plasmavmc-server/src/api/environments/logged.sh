# Runs the script $2 in a guest, keeps its output in the file $1, and prints the end of it.
if ! (umask 077 && mkdir -p "${1%/*}" && touch "$1") 2>/dev/null; then
    exec /bin/sh -c "$2"
fi
# A run goes on in the guest when its server dies. The next one waits for it.
exec 9>>"$1"
flock 9 2>/dev/null
/bin/sh -c "$2" >"$1" 2>&1 9>&-
status=$?
tail -c 4096 "$1"
exit $status
