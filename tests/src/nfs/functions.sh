# What the faults of mod.rs run on a machine, after hosts/functions.sh. Gamma is the NAS and the witness.
NAS=10.77.0.12

install_package() {
    dpkg -i plasmavmc.deb >/dev/null
    install -D --mode 644 --target-directory /srv/guests guest-*
    [[ $HOSTNAME == gamma ]] || return 0
    sed -i 's/^\[server\]$/[server]\nwitness = true/' /etc/plasmavmc/server.toml
    systemctl restart plasmavmc-server
}

# The exports have a file system of their own, which can be frozen.
create_nas() {
    truncate -s 4G /var/nas.img; mkfs.ext4 -q /var/nas.img; mkdir /srv/nas
    echo '/var/nas.img /srv/nas ext4 loop' >>/etc/fstab; mount /srv/nas
    mkdir /srv/nas/{vms,backups,read-only,taken}
    printf '/srv/nas/%s *(%s,no_root_squash,no_subtree_check)\n' vms rw backups rw taken rw read-only ro >/etc/exports
    mkdir -p /srv/nas/taken/plasmavmc-pool/.plasmavmc; printf 'pool old (1)' >/srv/nas/taken/plasmavmc-pool/.plasmavmc/owner
    systemctl -q enable nfs-server
    configure_nas vers4=n
}

configure_nas() {
    printf '%s\n' '[nfsd]' "$@" >/etc/nfs.conf.d/lab.conf
    systemctl restart nfs-server
}

refuses_export() { says "$1" plasmavmc pool add nas --nfs $2; }

client_dir() { dirname $(grep -l "name: .* $1\"" /proc/fs/nfsd/clients/*/info); }
has_lost_lease() { ! grep -q 'status: confirmed' $(client_dir $1)/info; }
expire_client() { echo expire >$(client_dir $1)/ctl || true; }

add_pool() {
    refuses_export 'export it with rw' $NAS:/srv/nas/read-only
    refuses_export 'check the path' $NAS:/srv/other
    refuses_export 'belongs to another cluster' $NAS:/srv/nas/taken
    refuses_export 'cannot reach the NFS server' 10.77.0.99:/srv/nas/vms
    plasmavmc pool add nas --nfs $NAS:/srv/nas/vms
    soon grep -qs "^$NAS:/srv/nas/vms .*nosymfollow" /proc/[0-9]*/mounts
    plasmavmc backup target add nas nfs:$NAS:/srv/nas/backups
}

add_guests() {
    echo "$(</srv/guests/guest-cmdline) micro.do=journal" >/srv/guests/guest-cmdline
    micro db --ha on --restart 100/1m --disk pool=nas,size=16M
    micro local --host alpha --replicas 1 --restart 100/1m --disk pool=default,size=16M
}

is_settled() {
    soon says '2 of 2 online' plasmavmc cluster status
    soon says 'nas +alpha +yes.*nas +beta +yes' plasmavmc pool list
    soon says '"leased": *true' plasmavmc vm get db --output json
    soon guest db true; soon guest local true
}

# What changes if a host is fenced, or if the VM on a local disk is restarted.
local_state() { fences alpha; fences beta; qemu_of local; }

use_local_pool() {
    guest local sync
    bare other --host alpha --replicas 1 --disk pool=default,size=8M --timeout 60s
    plasmavmc vm delete other --force
}

cut_cluster_port() {
    nft 'add table inet lab; add chain inet lab in { type filter hook input priority 0; }'
    nft 'add rule inet lab in iif != lo meta l4proto { tcp, udp } th dport 50052 drop'
    nft 'add rule inet lab in iif != lo meta l4proto { tcp, udp } th sport 50052 drop'
}

signal_all_but_qemu() { kill -$1 $(pidof plasmavmc-server plasmavmc-guard); }
