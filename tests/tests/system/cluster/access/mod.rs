//! Authentication and authorization.

pub mod callers;
pub mod flooded_failover;
pub mod floods;
pub mod hostile_disks;
pub mod hostile_pools;
pub mod hostile_qemu;
pub mod identity;
pub mod rotate;

use plasmavmc_tests::lab::cluster::NamespaceCluster;
use plasmavmc_tests::snapshots::run_script;

use crate::cluster::snapshots::with;

#[test]
fn a_program_in_place_of_qemu_reaches_nothing() {
    let report = plasmavmc_tests::access::confinement::run().unwrap();
    assert!(report.attempts >= 25 && report.succeeded == 0, "{report:?}");
}

#[test]
fn vms_run_without_root_or_in_a_private_pool_and_the_host_says_what_is_missing() {
    with(NamespaceCluster::build(1), async |cluster| {
        // Other users might not reach the directories of the build and of the lab.
        let script = r#"cd $(dirname $SERVER); mount -t tmpfs work /srv; mkdir /srv/bin; mount -c --bind . /srv/bin; cd /srv
            unset ${!PLASMAVMC_*} TMPDIR; PATH=/srv/bin:$PATH
            check() {
                as_user="setpriv --reuid $1 --regid $1 --clear-groups env HOME=/srv/$1 PLASMAVMC_SERVER=127.0.0.1:${2}1"
                install -d -o $1 -m 700 $1.pool; install -d -o $1 $1
                printf '[[pool]]\nname = "private"\npath = "/srv/%s.pool"\n' $1 >$1/server.toml
                $as_user plasmavmc-server --dir /srv/$1 --name own --init --accel tcg --listen 127.0.0.1:${2}1 --cluster-listen 127.0.0.1:${2}2 &
                soon says "$3" $as_user plasmavmc host get own
                $as_user plasmavmc vm create vm --vcpus 1 --memory 16M --agent none --disk pool=private,size=8M
                says "^ *$4 +qemu-system" ps -eo uid:10,comm
                $as_user plasmavmc vm delete vm --force; kill $!
            }
            check 65534 2001 'the server does not run as root' 65534
            check 0 2002 'run as root in pool private' '[12][0-9]{9}'"#;
        run_script(cluster, 0, script).await.map(drop)
    });
}

#[test]
fn a_member_of_the_group_is_admin_and_a_container_with_the_same_ids_is_not() {
    with(NamespaceCluster::build(1), async |cluster| {
        let script = r#"cd $(dirname $SERVER); mount -t tmpfs work /srv; mkdir /srv/bin; mount -c --bind . /srv/bin; cd /srv
            unset ${!PLASMAVMC_*} TMPDIR; PATH=/srv/bin:$PATH; umask 022
            echo anna:x:1000:1000::/:/bin/sh >passwd; echo plasmavmc:x:990:anna >group
            unshare --mount sh -ec 'mount --bind passwd /etc/passwd; mount --bind group /etc/group
                exec plasmavmc-server --dir /srv/own --name own --init --accel tcg --listen 127.0.0.1:20031 --cluster-listen 127.0.0.1:20032' &
            export HOME=/srv/none PLASMAVMC_SERVER=127.0.0.1:20031 PLASMAVMC_AUTHORITY=/srv/own/tls
            soon says 'root on own' plasmavmc whoami
            anna='setpriv --reuid 1000 --regid 1000'
            says 'anna on own' $anna --groups 990 plasmavmc whoami
            refuses 'not logged in' $anna --clear-groups plasmavmc whoami
            refuses 'not logged in' setpriv --reuid 1001 --regid 1001 --groups 990 plasmavmc whoami
            refuses 'not logged in' unshare --mount sh -ec "mount -t tmpfs none /srv/own; exec $anna --groups 990 plasmavmc whoami"

            head -c 5 /dev/zero >request
            over_tcp() {
                "$@" curl -qsi --noproxy '*' --http2-prior-knowledge -H 'content-type: application/grpc' -H 'te: trailers' \
                    --data-binary @request http://127.0.0.1:20031/plasmavmc.UserService/WhoAmI | tr -d '\0' || true
            }
            says 'root on own' over_tcp env
            says 'grpc-status: 16' over_tcp $anna --groups 990
            kill $!"#;
        run_script(cluster, 0, script).await.map(drop)
    });
}

#[test]
fn root_of_a_container_cannot_pose_as_the_server() {
    with(NamespaceCluster::build(1), async |cluster| {
        let script = r#"cd $(dirname $SERVER); mount -t tmpfs work /srv; mkdir /srv/bin; mount -c --bind . /srv/bin; cd /srv
            unset ${!PLASMAVMC_*} TMPDIR; PATH=/srv/bin:$PATH
            export HOME=/srv/none PLASMAVMC_SERVER=127.0.0.1:20041
            impostor='use Socket; $| = 1; socket(my $door, AF_UNIX, SOCK_STREAM, 0);
                bind($door, pack("Sa*", AF_UNIX, "\0plasmavmc/127.0.0.1:20041")) && listen($door, 9) or die; print "listening\n";
                while (accept(my $link, $door)) { print sysread($link, my $heard, 1) ? "heard a call\n" : "heard nothing\n" }'
            unshare --mount setpriv --bounding-set=-all --inh-caps=-all perl -e "$impostor" >said &
            soon says listening cat said
            refuses 'may be in a container' plasmavmc whoami

            unshare --mount plasmavmc-server --dir /srv/own --name own --init --accel tcg --advertise 127.0.0.1:20041 --listen 0.0.0.0:20041 --cluster-listen 127.0.0.1:20042 &
            soon says 'root on own' plasmavmc whoami
            says 'heard nothing' cat said; refuses '' grep 'heard a call' said
            kill $(jobs -p)"#;
        run_script(cluster, 0, script).await.map(drop)
    });
}

#[test]
fn many_lists_of_backups_at_once_start_few_workers() {
    with(NamespaceCluster::build(1), async |cluster| {
        // The previous worker may still be exiting when the next one starts.
        let script = r#"plasmavmc backup target add nas $LAB/nas >/dev/null
            for list in {1..8}; do { plasmavmc backup list && echo ok >>ended || echo failed >>ended; } & done
            touch ended; most=0
            while (($(wc -l <ended) < 8)); do
                now=$(pgrep --ns $$ --nslist net -cx plasmavmc-backu || true)
                most=$((now > most ? now : most)); sleep 0.02
            done
            says '^8$' grep -c ok ended; says '^[123] workers' echo $most workers at once"#;
        run_script(cluster, 0, script).await.map(drop)
    });
}

#[test]
fn a_limited_user_clones_his_vm_and_cannot_read_the_disk_of_another_through_its_image() {
    with(NamespaceCluster::build(1), async |cluster| {
        let script = r#"as() { HOME=$LAB/$1 XDG_CONFIG_HOME=$LAB/$1 env -u PLASMAVMC_SERVER plasmavmc "${@:2}"; }
            for user in bob eve; do
                mkdir $user; plasmavmc user add $user --role operator --only owner=$user -q >$user/invitation
                as $user login $(<$user/invitation)
            done
            as bob vm create his --vcpus 1 --memory 16M --agent none --disk pool=default,size=8M; as bob vm stop his --force
            as bob vm clone his twin --stopped; as bob image create bobs --vm his
            digest=$(as eve image list -o json | grep -oE '[0-9a-f]{64}' | sed -n 1p)
            file='{"location": {"volume": {"pool": "default", "volume": "image-'${digest:0:40}'"}}}'
            create() {
                curl -qsSk --noproxy '*' -H "authorization: Bearer $(cut -d. -f1,2 $1/invitation)" https://$PLASMAVMC_SERVER/api/v1/vms \
                    -d '{"name": "by-'$1'", "vcpus": 1, "memory_mb": 16, "powered_off": true, "disks": [{"name": "d", "size_mb": 8, "backing": ['"$file"']}]}'
            }
            says 'belongs to another user' create eve; create bob; as bob vm get by-bob"#;
        run_script(cluster, 0, script).await.map(drop)
    });
}
