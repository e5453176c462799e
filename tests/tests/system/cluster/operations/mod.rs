//! Long work belongs to the cluster: one call begins it, and it ends whatever happens to the client and the server.

mod slow;

use std::sync::Arc;

use anyhow::Result;
use plasmavmc_tests::failover::with_watched_cluster;
use plasmavmc_tests::lab::cluster::{
    NamespaceCluster, PUBLISHER_ADDRESS, Publisher, catalogue_entry, micro_request, small_images,
};
use plasmavmc_tests::snapshots::run_script;

const FUNCTIONS: &str = r#"
create() { plasmavmc vm create --vcpus 1 --memory 64M --agent none --replicas 1 "$@"; }
delete() { for vm; do plasmavmc vm delete "$vm" --force --yes || [[ $? == 3 ]]; done; }
is() { for vm in "${@:2}"; do says "^state +$1" plasmavmc vm get "$vm"; done; }
idle() { says 'no operations in progress' plasmavmc op list; }
"#;

async fn run(cluster: &NamespaceCluster, host: usize, text: &str) -> Result<String> {
    run_script(cluster, host, &format!("{FUNCTIONS}{text}")).await
}

/// Runs a test on hosts with failpoints, whose catalogue has the image `tiny`, and `slow`, whose pull never ends.
fn with_hosts(hosts: usize, test: impl AsyncFnOnce(Arc<NamespaceCluster>) -> Result<()> + Send) {
    let catalogue = catalogue_entry("tiny", "tiny.qcow2") + &catalogue_entry("slow", "slow.qcow2");
    let cluster = NamespaceCluster::build_with_images(hosts, &catalogue).and_then(NamespaceCluster::with_failpoints);
    with_watched_cluster(cluster, &[], |cluster, _| async move {
        let files = small_images(cluster.lab().directory(), &["tiny", "slow"])?;
        let _publisher = Publisher::start(&files, PUBLISHER_ADDRESS).await?;
        test(cluster).await
    });
}

/// Boots a guest with a disk that can be patched.
async fn boot_guest(cluster: &NamespaceCluster, name: &str) -> Result<()> {
    std::fs::write(cluster.lab().directory().join("apt.sh"), include_str!("apt.sh"))?;
    cluster
        .client(0)?
        .create_running(super::snapshots::with_disk(name, "default")?)
        .await?;
    run(
        cluster,
        0,
        &format!("soon guest {name} true; guest {name} \"$(<apt.sh)\""),
    )
    .await
    .map(drop)
}

#[test]
fn grpcurl_pulls_and_creates_clones_and_patches_with_one_call_each() {
    let mut exported = String::new();
    with_hosts(1, async |cluster| {
        boot_guest(&cluster, "guest").await?;
        let grpcurl = std::env::var("PLASMAVMC_GRPCURL")?;
        let steps = r#"
            call() { "$GRPCURL" -insecure -H "authorization: Bearer $token" -d "$2" "$PLASMAVMC_SERVER" "plasmavmc.$1"; }
            token=$(plasmavmc user add robot --role operator 2>&1 | grep -om1 'robot\.[[:alnum:]_-]\+')
            disk='"disks": [{"name": "root", "image": "tiny", "location": {"volume": {"pool": "default", "volume": "web-root"}}}]'
            refuses 'VM guest already' call VmService/CreateVm "{\"name\": \"guest\", \"vcpus\": 1, \"memory_mb\": 64, $disk}"
            says 'no images' plasmavmc image list
            says RUNNING call VmService/CreateVm "{\"name\": \"web\", \"vcpus\": 1, \"memory_mb\": 64, $disk, \"wait\": true}"

            refuses SNAPSHOT_NOT_FOUND call VmService/CloneVm '{"id": "web", "snapshot": "none", "name": "twin"}'
            says DONE call VmService/PowerVms '{"vms": ["web"], "action": "STOP", "force": true, "wait": true}'
            for repeated in no yes; do
                says '"requested_?[bB]y": "robot"' call VmService/CloneVm '{"id": "web", "name": "twin", "wait": true, "request_id": "a"}'
            done
            is running twin

            guest guest 'echo bash >/updates; touch /broken'
            says 'guest +has updates +1' plasmavmc patch --dry-run guest
            refuses 'halted at guest.*a package is broken' plasmavmc patch guest
            guest guest 'rm /broken'
            says '"updates": 1' call GuestService/PatchGuests '{"vms": ["guest", "web"], "wait": true}'
            guest guest 'test ! -s /updates'
            says 'service sshd is ready' call VmService/PowerVms \
                '{"vms": ["guest"], "action": "START", "checks": ["agent", "service=sshd"], "wait": true}'

            others=$(plasmavmc op list --all | awk '$2 == "clone" { print $1 }')
            token=$(plasmavmc user add bob --role operator --only owner=bob 2>&1 | grep -om1 'bob\.[[:alnum:]_-]\+')
            refuses VM_NOT_FOUND call VmService/PowerVms '{"vms": ["guest"], "action": "STOP"}'
            says '"0 VMs"' call GuestService/PatchGuests '{}'
            refuses OPERATION_NOT_FOUND call OperationService/GetOperation "{\"id\": \"$others\"}"
            plasmavmc export vm twin image tiny"#;
        exported = run(&cluster, 0, &format!("GRPCURL='{grpcurl}'{steps}")).await?;
        Ok(())
    });
    with_hosts(1, async |other| {
        std::fs::write(other.lab().directory().join("twin.yaml"), &exported)?;
        run(&other, 0, "plasmavmc apply --yes -f twin.yaml; is running twin")
            .await
            .map(drop)
    });
}

/// Writes 20.yaml, 21.yaml and 22.yaml, which differ in the address of the VM `web`.
const ADDRESS_FILES: &str = r#"for host in 20 21 22; do
    nic="{named: private, address: 10.90.1.$host}"
    echo "{environment: shop, vms: {web: {vcpus: 1, memory_mb: 64, nics: {net0: $nic}}}}" >$host.yaml
done"#;

#[test]
fn a_vm_that_apply_has_stopped_for_another_address_starts_although_the_server_dies() {
    with_hosts(1, async |cluster| {
        run(&cluster, 0, ADDRESS_FILES).await?;
        let steps = "plasmavmc apply --yes -f 20.yaml; plasmavmc apply --yes --restart --force -f 21.yaml
            is running web; says 10.90.1.21 plasmavmc vm get web";
        run(&cluster, 0, steps).await?;
        let dies = [("PLASMAVMC_FAILPOINT", "update-after:1")];
        cluster.restart_server(0, &dies).await?;
        let steps = "if plasmavmc apply --yes --restart --force -f 22.yaml; then exit 1; fi";
        run(&cluster, 0, steps).await?;
        cluster.restart_server(0, &[]).await?;
        let steps = "soon idle; is running web; says 'nothing to do' plasmavmc apply --yes -f 22.yaml";
        run(&cluster, 0, steps).await.map(drop)
    });
}
