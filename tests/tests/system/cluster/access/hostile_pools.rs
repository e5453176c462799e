//! No link in a pool makes anything open or change a file of the host. inotify is the witness.
//!
//! Each round makes a VM, replaces one kind of file with a link to a copy of it outside of the pool, and works with the
//! VM. A server that follows the link finds what it expects, and goes on. Each round also shows that the link was met:
//! an action is refused with its name, or removes it. Files that exist only for a moment have tests at their writers.

mod slow {
    use std::mem::MaybeUninit;
    use std::os::fd::OwnedFd;

    use anyhow::{Result, ensure};
    use plasmavmc_tests::lab::cluster::NamespaceCluster;
    use plasmavmc_tests::lab::hosts::HostDiskKind;
    use plasmavmc_tests::snapshots::run_script;
    use rustix::fs::inotify::{self, CreateFlags, WatchFlags};

    use crate::cluster::snapshots::with;

    const SETUP: &str = r#"
    decoy=$LAB/host-$vm tag=$(printf %032d 0) targets=()
    # For steps whose result proves nothing.
    try() { timeout 6 plasmavmc "$@" >/dev/null 2>&1 || true; }
    new() {
        id=$(plasmavmc vm create $vm "$@" --uefi --tpm --vcpus 1 --memory 128M --agent none --display none -q)
        volume=$POOL/$vm-d.$id
    }
    snapshots() { for name in one two; do plasmavmc vm snapshot create $vm $name; done; }
    off() { new --prefer-host $1 --replicas 1 --disk name=d,pool=default,size=8M$2; plasmavmc vm stop $vm --force; }
    # A stopped VM on this host, with layers and a backup.
    stopped() { off $HERE $1; snapshots; plasmavmc backup create $vm; }
    # The same with an image, and the files that a revert has replaced.
    reverted() {
        qemu-img create -q -f qcow2 $POOL/$vm 8M
        stopped ,from=default:$vm; plasmavmc vm snapshot revert $vm two --discard-undo
    }
    # A running VM on the other host, with its replica on this one.
    replicated() {
        new --prefer-host $OTHER --replicas 2 --disk name=d,pool=default,size=8M
        soon says 'replicas +protected' plasmavmc vm get $vm; snapshots
    }
    shared() { new --prefer-host $HERE --disk name=d,pool=shared,size=8M; }
    backing_tag() { grep -aoE -m1 'layer-[0-9a-zA-Z]{32}' $volume | cut -d- -f2; }
    copy_first() { local found=($1); rm -rf $decoy; cp -a ${found[0]} $decoy && targets=(${found[0]}); }
    # These choose what becomes a link: the first match of a pattern, or things that exist only at times.
    existing() { soon copy_first "$1"; }
    files() { touch $decoy; targets=("$@"); }
    directories() { mkdir $decoy; touch $decoy/{1,image,lock}; targets=("$@"); }
    "#;

    const ACTIONS: &str = r#"
    source $decoy.chosen
    named="/${targets[0]##*/}( is a symbolic link|: not a regular file)"
    link() { ln -sfT $decoy $decoy.link; [[ -L $1 || ! -d $1 ]] || rm -rf $1; mv -T $decoy.link $1; }
    plant() { for target in "${targets[@]}"; do soon link $target; done; }
    is_gone() { for target in "${targets[@]}"; do [[ ! -L $target ]] || { echo "$target is left" >&2; return 1; }; done; }
    problems() { plasmavmc cluster status; plasmavmc host get $HERE; }
    is_met() { is_gone || says "$named" problems; }

    refused() { refuses "$named" timeout 120 plasmavmc "$@"; }
    removes() { timeout 120 plasmavmc "$@"; soon is_gone; }
    # A start either fails, or waits and says why.
    refuses_start() {
        refuses "$named" timeout 6 plasmavmc vm start $vm || soon says "$named" plasmavmc vm get $vm
    }
    refuses_seals() { refused vm snapshot create $vm three; refused backup create $vm; }
    refuses_merge() { plasmavmc vm snapshot delete $vm one; soon says "cannot seal or merge .*$named" problems; }
    refuses_resync() { plasmavmc vm update $vm --replicas 2; soon says "cannot sync: .*$named" problems; }
    # A host that has met the link in a listing of its layers has reported the snapshot as damaged.
    refuses_revert() {
        refuses "$named|two .* damaged on its host" timeout 120 plasmavmc vm snapshot revert $vm two --discard-undo
    }
    refuses_move() { refused vm move-disk $vm shared; }
    restore_replaces() { removes backup restore $vm --yes --discard-undo; }
    delete_removes() { removes vm delete $vm --force --yes; }
    # The replica is opened again for a new QEMU. The VM can do without it.
    replica_meets() { plasmavmc vm restart $vm --force; soon is_met; plasmavmc vm snapshot create $vm three; }
    # After the link was met, the witness also watches the actions that need not meet it.
    try_others() {
        try vm start $vm; try vm snapshot create $vm four; try vm snapshot delete $vm one
        try vm update $vm --replicas 2; try vm scrub $vm; try backup create $vm
        try vm stop $vm --force; try vm snapshot revert $vm undo; try vm snapshot revert $vm two --discard-undo
        try backup restore $vm --yes --discard-undo; try vm update $vm --replicas 1; try vm move-disk $vm shared
        try vm delete $vm --force --yes
    }
    "#;

    const REPAIR: &str = r#"
    for target in "${targets[@]}"; do
        if [[ -L $target ]]; then rm -f $target; cp -aT $decoy $target || true; fi
    done
    try vm delete $vm --force --yes
    "#;

    /// What has happened to the watched file, or in the watched directory.
    fn events(witness: &OwnedFd) -> Vec<String> {
        let mut buffer = [MaybeUninit::uninit(); 4096];
        let mut reader = inotify::Reader::new(witness, &mut buffer);
        let mut events = Vec::new();
        while let Ok(event) = reader.next() {
            events.push(format!("{:?} {:?}", event.events(), event.file_name()));
        }
        events
    }

    async fn play_round(cluster: &NamespaceCluster, vm: &str, setup: &str, actions: &str) -> Result<()> {
        let (here, other) = (cluster.host_name(0), cluster.host_name(1));
        let shared = cluster.shared_pool()?.display();
        let prelude = format!("vm={vm} HERE={here} OTHER={other} SHARED={shared}\n{SETUP}");
        let choose = format!("{prelude}{setup}\ndeclare -p id volume targets >$decoy.chosen");
        run_script(cluster, 0, &choose).await?;
        let decoy = cluster.lab().directory().join(format!("host-{vm}"));
        let witness = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)?;
        inotify::add_watch(&witness, &decoy, WatchFlags::ALL_EVENTS)?;
        let driven = run_script(cluster, 0, &format!("{prelude}{ACTIONS}plant\n{actions}")).await;
        let seen = events(&witness);
        std::fs::File::open(&decoy)?;
        ensure!(
            !events(&witness).is_empty(),
            "inotify has not seen a file that was opened"
        );
        run_script(cluster, 0, &format!("{prelude}{ACTIONS}{REPAIR}")).await?;
        ensure!(seen.is_empty(), "the host's file was accessed: {seen:?}");
        driven.map(drop)
    }

    /// Each round has a script that chooses the files, and one with the actions that must meet the links. A round that
    /// takes the pool out of service comes last.
    fn check(rounds: &[(&str, &str)]) {
        let cluster = NamespaceCluster::build_with_pool(2, HostDiskKind::Directory);
        with(cluster, async |cluster| {
            cluster.until_pool_shared().await?;
            let first = "plasmavmc backup target add nas $LAB/nas >/dev/null; truncate -s 1M small.raw";
            run_script(cluster, 0, first).await?;
            let mut failures = Vec::new();
            for (index, (setup, actions)) in rounds.iter().enumerate() {
                let vm = format!("vm{index}");
                if let Err(error) = play_round(cluster, &vm, setup, actions).await {
                    failures.push(format!("in the round `{setup}` with `{actions}`: {error:#}"));
                }
            }
            ensure!(failures.is_empty(), "{}", failures.join("\n"));
            Ok(())
        });
    }

    #[test]
    fn every_action_meets_a_link_in_place_of_a_volume_or_a_layer() {
        let (volume, layer) = (
            "stopped; existing $volume",
            "stopped; existing $volume.layer-$(backing_tag)*",
        );
        let refusals = "refuses_seals; refuses_merge; refuses_move; refused vm start $vm; delete_removes";
        check(&[
            (volume, refusals),
            (volume, "restore_replaces; plant; refuses_resync; delete_removes"),
            (layer, refusals),
            (layer, "refuses_resync; delete_removes"),
            (
                "reverted; existing $volume.layer-$(backing_tag)*",
                "refuses_revert; delete_removes",
            ),
            (
                "stopped; files $SHARED/$vm-d.$id",
                r#"refuses "$vm-d.$id exists" plasmavmc vm move-disk $vm shared
                rm -f $SHARED/$vm-d.$id; plasmavmc vm move-disk $vm shared; plasmavmc vm start $vm"#,
            ),
        ]);
    }

    #[test]
    fn no_link_in_place_of_another_part_of_a_disk_is_followed() {
        check(&[
            (
                "reverted; existing $POOL/$vm",
                "refused backup create $vm; refuses_start; try_others",
            ),
            (
                r#"reverted; existing "$POOL/.$id.replaced-*""#,
                "refused vm snapshot revert $vm undo; delete_removes",
            ),
            // An undo only renames it.
            (
                r#"reverted; existing "$POOL/.$id.replaced-*/$vm-d.$id""#,
                "plasmavmc vm snapshot revert $vm undo; refused vm start $vm; delete_removes",
            ),
            (
                "stopped; files $volume.{overlay,next,part}-$tag $POOL/.$vm-d.$id.overlay-$tag.partial.0",
                "plasmavmc vm snapshot create $vm three; removes vm snapshot delete $vm one
                plant; restore_replaces; plasmavmc vm start $vm; plant; delete_removes",
            ),
            ("off $HERE; files $volume.aside-1 $volume.sync-$tag", "delete_removes"),
            (
                "stopped; existing $POOL/.plasmavmc/pool.json",
                "refuses_seals; try_others",
            ),
        ]);
    }

    #[test]
    fn no_link_in_place_of_firmware_state_is_followed() {
        let refusals = "refuses_seals; refuses_start; delete_removes";
        check(&[
            (
                "stopped; existing $POOL/uefi-vars.$id",
                "refuses_seals; restore_replaces; plant; refuses_start; delete_removes",
            ),
            ("stopped; existing $POOL/tpm.$id.state", refusals),
            (r#"stopped; existing "$POOL/tpm.$id.state/tpm*""#, refusals),
            (
                "reverted; existing $POOL/firmware.$id.snapshot-$(backing_tag)",
                "refused vm snapshot revert $vm two --discard-undo; delete_removes",
            ),
            (
                "stopped; directories $POOL/tpm.$id.state.next-$tag $POOL/uefi-vars.$id.next-$tag",
                "restore_replaces; plant; delete_removes",
            ),
            ("stopped; existing $POOL/.plasmavmc", "refuses_seals; try_others"),
        ]);
    }

    #[test]
    fn no_link_in_place_of_a_file_of_a_replica_is_followed() {
        check(&[
            ("replicated; existing $volume", "replica_meets"),
            ("replicated; existing $POOL/.copy.$id", "replica_meets"),
            ("replicated; existing $POOL/.copy.$id/id", "replica_meets"),
            ("replicated; files $POOL/.copy.$id/switch", "replica_meets"),
            (
                "replicated; files $POOL/.copy.$id/{keys.psk,dh-params.pem,d.sock}",
                "removes vm restart $vm --force; soon says 'replicas +protected' plasmavmc vm get $vm",
            ),
            (
                r#"replicated; existing "$POOL/.copy.$id/*.checksums-*""#,
                "plasmavmc vm snapshot create $vm three; soon is_met; try vm scrub $vm",
            ),
            ("replicated; files $POOL/firmware.$id.received", "replica_meets"),
            (
                "off $OTHER; files $volume.{layer,overlay,part,sync}-$tag",
                "removes vm update $vm --replicas 2; soon says 'replicas +protected' plasmavmc vm get $vm",
            ),
            ("replicated; existing $POOL/.plasmavmc/stamp", "replica_meets"),
        ]);
    }

    #[test]
    fn no_link_in_place_of_a_file_of_a_shared_pool_is_followed() {
        check(&[
            // Only a VM with a lease reads its claims, and the tests of `claims` show that refusal.
            ("shared; directories $SHARED/$id.claims", "try_others"),
            (
                "shared; directories $POOL/.import-0",
                "refused image import small.raw --name $vm-new",
            ),
            (
                r#"shared; existing "$SHARED/.plasmavmc/*-????????????""#,
                r#"soon says "$named" plasmavmc host get $HERE; try_others"#,
            ),
        ]);
    }
}
