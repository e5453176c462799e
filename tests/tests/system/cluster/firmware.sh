# The steps of firmware.rs, for the VM `db`. Its guest keeps a word on its disk, in a UEFI variable and in its TPM.
host() { plasmavmc vm get db | awk '$1 == "host" { print $2 }'; }
boot() { soon guest db 'micro boot-id'; }
protected() { soon says '^replicas +protected' plasmavmc vm get db; soon guest db 'ls /run/booted'; }
put() {
    soon guest db "test -b /dev/vda && echo $1 | dd of=/dev/vda bs=1M seek=1 conv=notrunc,sync,fsync"
    for store in uefi tpm; do guest db "firmware put $store $1"; done
}
has() {
    soon says "^$1\$" guest db 'dd if=/dev/vda bs=1M skip=1 count=1 iflag=direct | head -1'
    for store in uefi tpm; do soon says "^$1\$" guest db "firmware get $store"; done
}

before_failover() {
    plasmavmc backup target add nas $LAB/nas
    plasmavmc vm create db --vcpus 1 --memory 256M --disk name=data,pool=default,size=16M --uefi --tpm "$@"; protected
    put one; plasmavmc vm snapshot create db one; protected
    put saved; plasmavmc backup create db; protected
    local from=$(host) before=$(boot)
    put live; plasmavmc vm migrate db; has live
    [[ $(host) != $from && $(boot) == $before ]]; protected
    # Reading the words takes longer than the delay of the firmware state.
    put last; has last
}

after_failover() {
    has last; protected
    plasmavmc vm snapshot revert db one --discard-undo; has one; protected
    plasmavmc backup restore db --discard-undo; has saved; protected
    plasmavmc vm snapshot delete db undo; put moved
    refuses 'only while the VM is stopped. Stop it, or move only its other disks' plasmavmc vm move-disk db spare
    plasmavmc vm stop db; plasmavmc vm move-disk db spare --allow-unprotected; plasmavmc vm start db; has moved
}
