# Runs the script $2 in a guest. If $1 names a file, it keeps the output, and only the end is printed.
run() {
    case $1 in
        '#!'*)
            # The interpreter is called by name, because the directory may not allow programs.
            file=$(mktemp) && printf %s "$1" >"$file" && $(sed -n '1s/^#!//p' "$file") "$file"
            status=$?
            rm -f "$file"
            ;;
        *)
            /bin/sh -c "$1"
            status=$?
            ;;
    esac
    [ $status = 0 ] || echo "exit status $status"
}

if [ -n "$1" ] && (umask 077 && mkdir -p "${1%/*}" && touch "$1") 2>/dev/null; then
    # A run goes on in the guest when its server dies. The next one waits for it.
    exec 9>>"$1"
    flock 9 2>/dev/null
    run "$2" >"$1" 2>&1 9>&-
    tail -c 4096 "$1"
else
    run "$2"
fi
exit $status
