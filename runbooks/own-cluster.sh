# shellcheck shell=bash
# For scripts that lose hosts for good: three servers of their own on this machine, in a directory that goes with the
# script. Other clusters are not touched; a server of NODES that runs here, or the search path, lends its programs.
#
# PORT     the first of six ports on loopback that nobody uses
# DISK_MB  for a script: each server gets a disk of that size for itself, which takes root

PORT=${PORT:-50251}
OWN=$(mktemp -d)
SERVER=(plasmavmc-server)

address() { echo "127.0.0.1:$((PORT + 2 * $1))"; }
directory_of() { echo "$OWN/${1##*:}"; }

find_programs() {
    local running guard
    running=$(server_of "${NODES[0]}" 2>/dev/null) || return 0
    mapfile -d '' SERVER < <(head -z -n 1 "/proc/$running/cmdline")
    guard=$(argument "/proc/$running/cmdline" --guard)
    [[ -z $guard ]] || SERVER+=(--guard "$guard")
    SERVER+=(--allow-files /)
}

# mount_disk DIRECTORY: as on a real host, the sockets of the VMs are not on the disk.
mount_disk() {
    mkfs.ext4 -q -m 0 -N 1024 -J size=4 -b 4096 "$1.img" "${DISK_MB}M" >/dev/null && mount -o loop "$1.img" "$1" &&
        rmdir "$1/lost+found" && mkdir "$1/run" && mount -t tmpfs -o mode=755 plasmavmc-runbook "$1/run"
}

# begin NODE NAME ARGUMENT...: the server of a host of its own.
begin() {
    local node=$1 name=$2 port=${1##*:}
    shift 2
    mkdir -p "$(directory_of "$node")"
    [[ -z ${DISK_MB:-} ]] || mount_disk "$(directory_of "$node")" ||
        fail "no disk of its own could be mounted: this script takes root"
    setsid "${SERVER[@]}" --dir "$(directory_of "$node")" --name "$name" --cluster-listen "127.0.0.1:$((port + 1))" "$@" \
        --listen "$node" </dev/null >>"$(directory_of "$node").log" 2>&1 &
    # Its end is no news.
    disown
}

# found_cluster ARGUMENT...: h1, h2 and h3, the last one with these arguments; their servers are NODES.
found_cluster() {
    local first invitation
    find_programs
    mapfile -t NODES < <(address 0; address 1; address 2)
    first=${NODES[0]}
    begin "$first" h1 --init
    until_true "the first server leads" 60 leads "$first"
    invitation=$(call "$first" ClusterService/CreateToken '{"uses":2}' | field invitation)
    begin "${NODES[1]}" h2 --join "$invitation"
    begin "${NODES[2]}" h3 --join "$invitation" "$@"
    until_true "all three vote" 60 votes "$first"
}

# lost_for_good NODE...: their servers will not be started again, and their directories are gone as well.
lost_for_good() {
    local node
    lose_power "$@"
    for node in "$@"; do rm -rf "$(directory_of "$node")"; done
}

# In the place of what shared.sh does at the end: nothing of this cluster is needed any more.
end_cluster() {
    local status=$? index directory
    set +e
    for index in 0 1 2; do
        directory=$(directory_of "$(address "$index")")
        # No process can end while it waits for a disk that stands still.
        [[ -z ${DISK_MB:-} ]] || fsfreeze --unfreeze "$directory" 2>/dev/null
        if ((status != 0)) && [[ -e $directory.log ]]; then
            echo "--- last words of the server in $directory" >&2
            tail -n 15 "$directory.log" >&2
        fi
        (until_true "nothing of $directory is left" 10 has_none "$directory")
        [[ -z ${DISK_MB:-} ]] || umount --lazy "$directory"
    done
    rm -rf "$OWN" "$KEPT"
    exit "$status"
}
trap end_cluster EXIT
