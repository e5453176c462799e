# The actions of the matrix, for the VM `db`. $STORES lists where its guest keeps a word: disks, `uefi` and `tpm`.
field() { plasmavmc vm get ${2:-db} | awk -v key=$1 '$1 == key { print $2 }'; }
boot() { soon guest db 'micro boot-id'; }
protected() { [[ $DISK_POOL != default ]] || soon says '^replicas +protected' plasmavmc vm get db; soon guest db 'ls /run/booted'; }
put() {
    for store in ${2:-$STORES}; do
        case $store in
            uefi | tpm) guest db "firmware put $store $1" ;;
            *) soon guest db "test -b /dev/$store && echo $1 | dd of=/dev/$store bs=1M seek=${3:-1} conv=notrunc,sync,fsync" ;;
        esac
    done
}
has() {
    for store in ${2:-$STORES}; do
        case $store in
            uefi | tpm) soon says "^$1\$" guest ${VM:-db} "firmware get $store" ;;
            *) soon says "^$1\$" guest ${VM:-db} "dd if=/dev/$store bs=1M skip=${3:-1} count=1 iflag=direct | head -1" ;;
        esac
    done
}
# moves WORD COMMAND...: the VM runs on another host afterwards, with its data.
moves() { local from=$(field host); put $1; "${@:2}"; [[ $(field host) != $from ]]; has $1; }
moves_live() { local before=$(boot); moves "$@"; [[ $(boot) == $before ]]; }

create() {
    truncate -s 1M disc.iso; printf '\1CD001\1' | dd of=disc.iso bs=2048 seek=16 conv=notrunc
    [[ $KIND != iso ]] || plasmavmc image import disc.iso --name disc
    plasmavmc vm create db --vcpus 1 --memory 256M "$@"
    protected
}
branches() { for word in root left right; do put $word; plasmavmc vm snapshot create db $word; [[ $word != left ]] || plasmavmc vm snapshot revert db root --discard-undo; protected; done; }
has_branches() { for word in left right; do plasmavmc vm snapshot revert db $word --discard-undo; has $word; done; }

snapshot() { for word in one two; do put $word; plasmavmc vm snapshot create db $word; done; has two; }
backup() { put saved; plasmavmc backup create db; }
live_migration() { moves_live live plasmavmc vm migrate db; protected; moves_live paused while_paused; }
while_paused() {
    plasmavmc vm pause db; plasmavmc vm migrate db
    plasmavmc vm snapshot create db paused; plasmavmc vm snapshot delete db paused
    [[ $DISK_POOL != default ]] || soon says '^replicas +protected' plasmavmc vm get db
    says '^state +paused' plasmavmc vm get db; plasmavmc vm resume db
}
# To the host without a replica.
cold_migration() {
    local to=$(printf 'h%s\n' 1 2 3 | grep -vxF "$(plasmavmc vm get db | grep -E '^(host|replicas) ' | grep -o '\bh[1-3]\b')" | head -1)
    [[ $DISK_POOL != nas ]] || to=
    moves cold plasmavmc vm migrate db $to --cold
}
drain() { local from=$(field host); moves_live drained plasmavmc host drain $from; plasmavmc host activate $from; }
back_and_forth() { for word in one two; do plasmavmc vm snapshot revert db $word --discard-undo; has $word; done; }
restore() { plasmavmc backup restore db --discard-undo; has saved; }
grow_disk() {
    plasmavmc vm update db --size 32M
    # SATA cannot tell a guest.
    [[ $KIND != sata ]] || plasmavmc vm restart db
    protected; guest db 'echo 1 >/sys/block/sda/device/rescan || :'; put grown ${STORES%% *} 30
}
add_disk() {
    local before=$(boot)
    plasmavmc vm update db --disk name=brief,pool=$DISK_POOL,size=8M; protected; put brief $ADDED
    plasmavmc vm update db --remove brief; soon guest db "! test -e /dev/$ADDED"; protected
    plasmavmc vm update db --disk name=more,pool=$DISK_POOL,size=8M; protected; put added $ADDED
    [[ $(boot) == $before ]]
}
# There and back, with a snapshot. UEFI variables and a TPM move only while the VM is stopped.
move_disk() {
    plasmavmc vm snapshot delete db undo; put unmoved; plasmavmc vm snapshot create db unmoved
    [[ $KIND != iso ]] || refuses 'no longer fail over' plasmavmc vm move-disk db shared
    if [[ $DISK_POOL == ceph ]]; then
        [[ $STORES == *uefi* ]] || refuses 'snapshots cannot move into or out of Ceph' plasmavmc vm move-disk db shared
        plasmavmc vm snapshot delete db unmoved
    fi
    local other=spare; case $KIND in default | twodisks | uefi) other=shared ;; nfs*) other=default ;; esac
    # A QEMU that was started in a shared pool cannot get a replica, so it leaves that pool only without HA.
    [[ $KIND != ceph && $KIND != nfs ]] || plasmavmc vm update db --ha off
    for pool in $other $DISK_POOL; do
        local before=$(boot); put $pool
        if [[ $STORES =~ uefi|tpm ]]; then
            refuses 'only while the VM is stopped' plasmavmc vm move-disk db $pool; echo REFUSED
            plasmavmc vm stop db; plasmavmc vm move-disk db $pool; plasmavmc vm start db
        else
            plasmavmc vm move-disk db $pool; [[ $(boot) == $before ]]
        fi
        has $pool; has added $ADDED
    done
    [[ $KIND != ceph && $KIND != nfs ]] || plasmavmc vm update db --ha auto
    [[ $DISK_POOL == ceph ]] || { plasmavmc vm snapshot revert db unmoved --discard-undo; has unmoved; }
}
failover() { has last; has grown ${STORES%% *} 30; has added $ADDED; }
# A clone has new UEFI variables and a new TPM.
clone() {
    put cloned; plasmavmc vm clone db copy
    VM=copy has cloned "${STORES%% [ut]*}"; has cloned; plasmavmc vm delete copy --force
}
