# The steps of samples.rs. $SAMPLE is an archive with a backup repository, its key, a pool, and the disk as a raw file.
word() { printf %s "$1" | dd of=sample/disk.raw bs=1M seek=$2 conv=notrunc status=none; }
volume() { ls $POOL/disk0.* | grep -v layer-; }
has_disk() { rm -rf out; plasmavmc vm export old out; cmp out/*.raw sample/disk.raw; }
tpm() { md5sum <$1/tpm.*.state/tpm2-00.permall; }

make_sample() {
    mkdir sample; truncate -s 16M sample/disk.raw; word 'the first layer' 1
    plasmavmc import file sample/disk.raw --name old --memory 64M --no-start
    plasmavmc vm update old --set tpm=true; plasmavmc vm start old; plasmavmc vm stop old --force
    plasmavmc backup target add nas $LAB/sample/backups >sample/key
    plasmavmc vm snapshot create old one; plasmavmc backup create old
    word XXXX 9; qemu-io -c 'write -P 88 9M 4' $(volume)
    plasmavmc backup create old; plasmavmc vm scrub old; has_disk
    cp -a $POOL sample/pool; tar --create --sparse --xz --file $SAMPLE sample
}

restore_backup() {
    tar --extract --file $SAMPLE
    plasmavmc backup take-over --from $LAB/sample/backups --key-file sample/key --cluster-is-dead --copy-first --yes
    has_disk; [[ $(tpm $POOL) == $(tpm sample/pool) ]]
    plasmavmc backup target check $(plasmavmc backup target list -o json | grep -oPm1 '"name": "\K[^"]+') --read-data
}

# While the server is stopped. With an argument, a sealed layer is damaged, which only its old checksums can show.
put_pool() {
    rm -rf $POOL; cp -a sample/pool $POOL
    grep -oP '"id": ?"\K[^"]+' $POOL/.plasmavmc/pool.json >$(find $POOL/../.. -path '*/pool-ids/default')
    if [[ ${1-} ]]; then sed -i 's/the first layer/the worst layer/' $POOL/*.layer-*; fi
}

pool_is_read() { soon plasmavmc vm scrub old; has_disk; plasmavmc vm start old; plasmavmc vm stop old --force; }
damage_is_found() { soon refuses '64 KiB damaged' plasmavmc vm scrub old; }
