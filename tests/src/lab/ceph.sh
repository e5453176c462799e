# Starts Ceph on one machine, with BlueStore. $COPIES OSDs, $MONITORS monitors and a manager run in $DISK, which also
# gets a keyring for each client. Their programs are below $ROOT. With an argument, it restarts that daemon instead.
cd "$DISK"
export CEPH_CONF=$DISK/ceph.conf PATH=$ROOT/usr/bin:$PATH LIB=$(echo "$ROOT"/usr/lib/*-linux-gnu)
export LD_LIBRARY_PATH=$LIB:$LIB/ceph
start() { ceph-${1%.*} -i ${1#*.} -f >>$1.out 2>&1 & echo $! >$1.pid; }
if [[ $1 ]]; then start $1; exit; fi

fsid=$(</proc/sys/kernel/random/uuid)
monitors=$(seq -s, -f "[v2:$ADDRESS:%g]" 3300 $((3299 + MONITORS)))
cat >ceph.conf <<END
[global]
fsid = $fsid
mon_host = $monitors
public_addr = $ADDRESS
keyring = $DISK/keyring
run_dir = $DISK
log_file = $DISK/\$name.log
mon_cluster_log_file = /dev/null
crash_dir = $DISK
mon_data = $DISK/\$name
osd_data = $DISK/\$name
mgr_data = $DISK/\$name
erasure_code_dir = $LIB/ceph/erasure-code
plugin_dir = $LIB/ceph
osd_class_dir = $LIB/rados-classes
mgr_module_path = $DISK/no-modules
mon_data_avail_crit = 1
mon_data_avail_warn = 1
mon_warn_on_pool_no_redundancy = false
mgr_stats_period = 1
mgr_tick_period = 1
bluestore_block_size = 4G
osd_pool_default_size = $COPIES
osd_pool_default_min_size = 1
osd_crush_chooseleaf_type = 0
osd_op_num_shards = 1
auth_allow_insecure_global_id_reclaim = false
END
user() { ceph-authtool keyring --gen-key -n "$@"; }
mkdir no-modules; touch keyring
user mon. --cap mon 'allow *'
user client.admin --cap mon 'allow *' --cap osd 'allow *' --cap mgr 'allow *'
user mgr.x --cap mon 'allow profile mgr' --cap osd 'allow *'
user client.vms --cap mon 'profile rbd' --cap osd 'profile rbd pool=vms'
user client.weak --cap mon 'allow r' --cap osd 'profile rbd pool=vms'
for osd in $(seq $COPIES); do user osd.$((osd - 1)) --cap mon 'allow profile osd' --cap osd 'allow *' --cap mgr 'allow profile osd'; done
for client in vms weak; do printf '[client.%s]\n\tkey = %s\n' $client $(ceph-authtool keyring -p -n client.$client) >$client.keyring; done

monmaptool --create --fsid $fsid $(for n in $(seq $MONITORS); do echo --addv m$n "[v2:$ADDRESS:$((3299 + n))]"; done) map
for n in $(seq $MONITORS); do
    printf '[mon.m%s]\npublic_addr = v2:%s:%s\n' $n $ADDRESS $((3299 + n)) >>ceph.conf
    ceph-mon -i m$n --mkfs --monmap map; start mon.m$n
done
for osd in $(seq 0 $((COPIES - 1))); do
    uuid=$(</proc/sys/kernel/random/uuid)
    ceph osd create $uuid; mkdir osd.$osd; ceph-osd -i $osd --mkfs --osd-uuid $uuid; start osd.$osd
done
mkdir mgr.x; start mgr.x
for check in MGR_MODULE_ERROR BLUESTORE_NO_COMPRESSION; do ceph health mute $check --sticky & done
ceph osd pool create vms 4
rbd pool init vms
