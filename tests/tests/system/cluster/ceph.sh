# The cases of ceph.rs.
create() { plasmavmc vm create "$@" "${BOOT[@]}"; soon guest $1 'ls /run/booted'; }
# put WORD [MiB], has WORD [MiB]
put() { guest ${VM:-db} "echo $1 | dd of=/dev/vda bs=1M seek=${2:-1} conv=notrunc,sync,fsync"; }
has() { soon says "^$1\$" guest ${VM:-db} "dd if=/dev/vda bs=1M skip=${2:-1} count=1 iflag=direct | head -1"; }
images() { rbd ls vms; rbd trash ls --all vms; }
is_empty() { [[ -z $(images) ]] || { images >&2; false; }; }
used_mib() { echo $(($(rbd du vms/$(rbd ls vms | grep "^$1") --format json | grep -oP '"used_size":\K\d+' | tail -1) >> 20)); }
import_image() {
    truncate -s 16M base.raw; echo base | dd of=base.raw bs=1M seek=9 conv=notrunc
    plasmavmc image import base.raw --name base --format raw "$@"
}

bad_input() {
    printf '[client.vms]\nkey = %s\n' $(ceph-authtool --gen-print-key) >wrong.keyring
    refuses 'must contain one client' add_ceph_pool fast $CEPH/keyring
    refuses 'Ceph refuses user client.vms' add_ceph_pool fast wrong.keyring
    refuses "lacks permission to fence clients: run .ceph auth caps client.weak" add_ceph_pool fast $CEPH/weak.keyring
    refuses 'Ceph has no pool other' plasmavmc pool add fast --ceph other --monitors $MONITORS --keyring $CEPH/vms.keyring
    MONITORS=10.77.0.99 refuses 'cannot reach Ceph' add_ceph_pool fast
    MONITORS=nas refuses 'IP addresses' add_ceph_pool fast
    rados -p vms setomapval plasmavmc owner 'pool fast (1)'
    refuses 'another cluster, as its pool fast.*rados -p vms rm plasmavmc' add_ceph_pool fast
    rados -p vms rm plasmavmc
    rados -p vms put filler /bin/bash; ceph osd pool set-quota vms max_bytes 1000; soon says full ceph osd pool ls detail
    refuses 'is full' add_ceph_pool fast
    ceph osd pool set-quota vms max_bytes 0; soon refuses '' sh -c 'ceph osd pool ls detail | grep full'

    says 'such as rbd-mirror' add_ceph_pool fast; add_ceph_pool fast
    refuses 'already pool fast' add_ceph_pool twin
    refuses '' sh -c "plasmavmc pool add fast --ceph vms --monitors $MONITORS --keyring $CEPH/vms.keyring --output json | grep AQ"

    # A VM does not start while its last QEMU cannot be fenced.
    create db --disk pool=fast,size=16M; put word
    ceph auth caps client.vms mon 'allow r' osd 'profile rbd pool=vms'
    kill -KILL $(pidof qemu-system-x86_64)
    soon says 'lacks permission to fence' plasmavmc vm get db
    ceph auth caps client.vms mon 'profile rbd' osd 'profile rbd pool=vms'
    has word

    MONITORS=10.77.0.99 refuses 'cannot be changed' add_ceph_pool fast
    plasmavmc export >all.yaml; says 'pool: vms' cat all.yaml; says 'nothing to do' plasmavmc diff -f all.yaml

    plasmavmc vm delete db --force; soon is_empty
    import_image --pool fast; soon says '^image-[0-9a-f]*$' rbd ls vms
    plasmavmc pool remove fast
    create local --image base --size 64M; VM=local has base 9
    printf '%s\n' $(ceph auth get-key client.vms) >ceph.key
    printf 'pools:\n  twin:\n    ceph:\n      pool: vms\n      monitors: ["%s"]\n      user: vms\n      key: !file ceph.key\n' $MONITORS >pool.yaml
    plasmavmc apply -f pool.yaml --yes; says '^twin ' plasmavmc pool list
}

new_key() {
    add_ceph_pool fast; create db --disk pool=fast,size=16M; put before
    local qemu=$(pidof qemu-system-x86_64)
    printf '[client.vms]\nkey = %s\n' $(ceph-authtool --gen-print-key) >wrong.keyring
    plasmavmc pool update fast --keyring wrong.keyring
    soon says 'Ceph refuses user client.vms' sh -c 'plasmavmc pool list 2>&1'
    put during

    ceph auth get-or-create client.next mon 'profile rbd' osd 'profile rbd pool=vms' >next.keyring
    plasmavmc pool update fast --keyring next.keyring
    soon refuses '' sh -c 'plasmavmc pool list 2>&1 | grep unavailable'
    has during; [[ $(pidof qemu-system-x86_64) == "$qemu" ]]
    says 'pool fast' rados -p vms getomapval plasmavmc owner /dev/stdout

    plasmavmc vm stop db --force; ceph auth del client.vms; plasmavmc vm start db
    has during
}

images_and_space() {
    add_ceph_pool fast; import_image
    truncate -s 1M disc.iso; printf '\1CD001\1' | dd of=disc.iso bs=2048 seek=16 conv=notrunc
    plasmavmc image import disc.iso --name disc --pool fast
    soon says 'fast .* yes +[0-9]+M +[0-9]+M +Ceph pool vms' plasmavmc pool list
    create db --image base --pool fast --size 64M
    says 'parent: vms/image-.*@base' rbd info vms/$(rbd ls vms | grep '^db')
    has base 9

    guest db 'dd if=/dev/urandom of=/dev/vda bs=1M seek=32 count=32 conv=fsync'; (($(used_mib db) >= 32))
    guest db 'blkdiscard -o 33554432 /dev/vda'; (($(used_mib db) < 32))
    says '^fast +db-root.* 64M ' plasmavmc volume list

    refuses 'all disks in shared pools' plasmavmc vm update db --replicas 2
    put own; plasmavmc vm clone db copy; VM=copy has own; VM=copy has base 9
    plasmavmc vm create installer --disk pool=fast,size=8M --iso disc --agent none --memory 64M
    plasmavmc vm delete installer --force
    plasmavmc vm delete copy --force --keep-disks
    soon plasmavmc volume delete fast/$(rbd ls vms | grep '^copy') --yes
    # An interrupted removal leaves an image that is listed, but cannot be opened.
    local half=half.$(</proc/sys/kernel/random/uuid); rbd create vms/$half --size 8M
    rados -p vms rm rbd_header.$(rbd info vms/$half | awk '$1 == "id:" { print $2 }')
    plasmavmc volume delete fast/$half --yes
    # A deletion does not wait for a removal that takes long. Here a client delays that of a former image.
    local slow=slow.$(</proc/sys/kernel/random/uuid); local former=$slow.former-1
    rbd create vms/$slow --size 8M; rbd create vms/$former --size 8M
    mkfifo hold; rbd watch vms/$former <>hold & local holder=$!
    soon says watcher= rbd status vms/$former
    plasmavmc volume delete fast/$slow --yes; refuses '' says slow rbd ls vms
    echo >hold; wait $holder
    # The caretaker finishes what a crash has interrupted.
    rbd create vms/plasmavmc.deleted-1 --size 8M

    plasmavmc vm delete db --force --keep-disks
    create heir $(plasmavmc volume list --output json | grep -oP '"\K--disk [^"]*' | head -1)
    VM=heir has own
    plasmavmc vm delete heir --force
    for image in $(plasmavmc image list | awk 'NR > 1 { print $1 }'); do plasmavmc image delete $image; done
    soon is_empty
}

# Ceph renames an image in three steps. Between them, the image has a second name that `rbd ls` does not show.
interrupted_renames() {
    second_name() { rados -p vms get rbd_id.$1 id; rados -p vms put rbd_id.$2 id; }
    add_ceph_pool fast; plasmavmc backup target add nas $LAB/nas
    create db --disk name=data,pool=fast,size=8M; put one; plasmavmc backup create db
    local volume; volume=$(rbd ls vms)
    plasmavmc vm delete db --force; soon is_empty
    # A name that is listed is taken, even if its image is half removed.
    rbd create vms/$volume --size 8M; rados -p vms rm rbd_id.$volume
    refuses 'already exists' plasmavmc backup restore db --timeout 90s; plasmavmc volume delete fast/$volume --yes
    rbd create vms/other --size 8M; second_name other $volume
    plasmavmc backup restore db --timeout 90s; plasmavmc vm start db; has one

    # A kept disk that is half handed over must not stay in the list under its old name, where it counts as unused.
    put two; plasmavmc vm delete db --force --keep-disks
    local disk id; disk=$(plasmavmc volume list --output json | grep -oP '"\K--disk [^"]*' | head -1)
    plasmavmc host drain h1
    id=$(plasmavmc vm create heir $disk --disk name=more,pool=fast,size=8M "${BOOT[@]}" --no-wait --quiet)
    second_name $volume ${volume%.*}.$id; second_name other heir-more.$id.new
    plasmavmc host activate h1; VM=heir has two
    says "^${volume%.*}.$id\$" rbd ls vms; says "^heir-more.$id\$" rbd ls vms; rbd info vms/other
}
snapshots_and_backups() {
    data_info() { rbd info vms/$(rbd ls vms | grep -x 'db-data\.[0-9a-f-]*'); }
    add_ceph_pool fast; plasmavmc backup target add nas $LAB/nas
    create db --disk name=data,pool=fast,size=128M --disk name=logs,pool=default,size=8M
    guest db 'dd if=/dev/urandom of=/dev/vda bs=1M seek=64 count=64 conv=fsync'
    put one; plasmavmc vm snapshot create db one
    says ': 68.0 MiB read' plasmavmc backup create db
    put two; says ': 4.0 MiB read' plasmavmc backup create db
    plasmavmc vm snapshot revert db one; has one
    put three; plasmavmc vm snapshot revert db undo; has two
    says '^fast +db-data' plasmavmc volume list
    plasmavmc vm stop db --force
    # The disk has one ancestor, and each revert adds one.
    for ancestors in {2..9}; do
        says parent: data_info
        plasmavmc vm snapshot create db link$ancestors; plasmavmc vm snapshot revert db link$ancestors --discard-undo
    done
    local info; info=$(data_info); [[ $info != *parent:* ]]
    plasmavmc vm snapshot create db off; plasmavmc vm start db; has two
    soon put four; plasmavmc backup restore db --live --discard-undo; has two
    plasmavmc backup test db

    plasmavmc vm snapshot delete db undo
    plasmavmc backup create db
    soon sh -c 'rbd ls -l vms; [ $(rbd ls vms | wc -l) = 1 ]'
    has two
    plasmavmc vm delete db --force; soon is_empty
}

moves() {
    add_ceph_pool fast; import_image
    create db --image base --size 64M
    soon says '^replicas +protected' plasmavmc vm get db
    refuses 'only while the VM is stopped' plasmavmc vm move-disk db fast
    guest db 'dd if=/dev/urandom of=/dev/vda bs=1M seek=32 count=32 conv=fsync'
    # The move has to read a sealed layer, too.
    plasmavmc vm scrub db
    local sum=$(guest db 'dd if=/dev/vda bs=1M skip=8 iflag=direct | md5sum') pool
    for pool in fast default fast; do
        put $pool; plasmavmc vm stop db --force; plasmavmc vm move-disk db $pool --allow-unprotected; plasmavmc vm start db
        has $pool; has base 9
        [[ $(guest db 'dd if=/dev/vda bs=1M skip=8 iflag=direct | md5sum') == $sum ]]
    done
    plasmavmc vm snapshot create db moved; plasmavmc vm snapshot delete db moved
    plasmavmc vm update db --size 80M; soon put grown 70
    plasmavmc vm migrate db; has grown 70
    refuses '' sh -c 'plasmavmc volume list | grep ^default'
}

firmware_moves() {
    add_ceph_pool fast
    plasmavmc vm create db --vcpus 1 --memory 128M --agent none --tpm --disk name=root,size=16M --disk name=data,size=16M
    state() { find $POOL/../.. -path '*/tpm.*.state/tpm2-00.permall' -exec md5sum {} + | cut -c1-32; }
    plasmavmc vm stop db --force; plasmavmc vm update db --set tpm=false
    local sum=$(state) firmware; [[ $sum ]]
    # A TPM that is switched off keeps its state, also if the other disk stays in the old pool.
    for firmware in bios uefi; do
        plasmavmc vm update db --set firmware=$firmware; plasmavmc vm start db; plasmavmc vm stop db --force
        plasmavmc vm move-disk db fast --disk root; plasmavmc vm start db; plasmavmc vm stop db --force
        [[ $(state) == $sum ]]
        plasmavmc vm move-disk db default --allow-unprotected; [[ $(state) == $sum ]]
    done
    plasmavmc vm start db
}

lost_access() {
    add_ceph_pool fast; create db --disk pool=fast,size=16M; put word
    local boot=$(guest db 'micro boot-id')
    ceph osd blocklist add $(rbd status vms/$(rbd ls vms) | grep -oP 'watcher=\K\S+')
    is_restarted() { timeout 5 plasmavmc guest exec db -- dd if=/dev/zero of=/dev/vda count=1 conv=fsync || true; says . guest db 'micro boot-id' && [[ $(guest db 'micro boot-id') != $boot ]]; }
    soon is_restarted; has word
    soon says blocklist plasmavmc events

    ceph osd pool set-quota vms max_objects 1
    soon says 'waiting for disk space' plasmavmc vm get db
    ceph osd pool set-quota vms max_objects 0
    soon says '^state +running' plasmavmc vm get db; has word

    # Another client on the VM's host is not fenced with its QEMU.
    plasmavmc vm stop db --force
    watchers() { rbd status vms/$(rbd ls vms) | grep -oP 'watcher=\K\S+'; }
    soon refuses '' watchers
    mkfifo enter; rbd watch vms/$(rbd ls vms) <>enter & local watch=$!
    soon watchers; local bystander=$(watchers)
    plasmavmc vm start db; has word; boot=$(guest db 'micro boot-id')
    kill -KILL $(pidof qemu-system-x86_64); soon is_restarted
    [[ $(ceph osd blocklist ls) != *"$bystander "* ]]
    # Nor does it count as QEMU if it has a disk open that is plugged in.
    plasmavmc vm stop db --force
    plasmavmc vm update db --disk pool=fast,volume=extra,size=8M; plasmavmc vm start db
    plasmavmc vm stop db --force; plasmavmc vm update db --remove disk1; plasmavmc vm start db; has word
    extra_watchers() { rbd status vms/$(rbd ls vms | grep ^extra) | grep -oP 'watcher=\K\S+'; }
    soon refuses '' extra_watchers
    rbd watch vms/$(rbd ls vms | grep ^extra) <>enter & watch="$watch $!"
    soon extra_watchers; bystander=$(extra_watchers)
    plasmavmc vm update db --disk pool=fast,volume=extra,size=8M
    (($(extra_watchers | wc -l) == 2)); [[ $(plasmavmc kv list /ceph-clients/) != *"$bystander"* ]]
    kill $watch
}
