//! No link in a pool makes anything open or change a file of the host. inotify is the witness.
//!
//! Each round makes a VM, replaces one kind of file with a link to a copy of it outside of the pool, and works with the
//! VM. A server that follows the link finds what it expects, and goes on.

mod slow {
    use std::mem::MaybeUninit;
    use std::os::fd::OwnedFd;

    use anyhow::{Context, Result, ensure};
    use plasmavmc_tests::lab::cluster::NamespaceCluster;
    use plasmavmc_tests::lab::hosts::HostDiskKind;
    use plasmavmc_tests::snapshots::run_script;
    use rustix::fs::inotify::{self, CreateFlags, WatchFlags};

    use crate::cluster::snapshots::with;

    const PRELUDE: &str = r#"
    decoy=$LAB/host-$vm
    # The result does not matter: the witness sees what was opened.
    try() { timeout 6 plasmavmc "$@" >/dev/null 2>&1 || true; }
    new() {
        plasmavmc vm create $vm "$@" --uefi --tpm --vcpus 1 --memory 128M --agent none --display none -q >/dev/null
    }
    find_volume() { volume=$(ls $1/$vm-d.*-????????????); id=${volume##*.}; }
    snapshots() { for name in one two; do plasmavmc vm snapshot create $vm $name; done; }
    # A stopped VM on this host, with an image, layers, a backup, and the files that a revert has replaced.
    stopped() {
        qemu-img create -q -f qcow2 $POOL/$vm 8M
        new --prefer-host $HERE --replicas 1 --disk name=d,pool=default,size=8M,from=default:$vm
        plasmavmc vm stop $vm --force; find_volume $POOL; snapshots; plasmavmc backup create $vm
        plasmavmc vm snapshot revert $vm two --discard-undo
    }
    # A running VM on the other host, with its replica on this one.
    replicated() {
        new --prefer-host $OTHER --replicas 2 --disk name=d,pool=default,size=8M
        soon says 'replicas +protected' plasmavmc vm get $vm; find_volume $POOL; snapshots
    }
    shared() { new --prefer-host $HERE --disk name=d,pool=shared,size=8M; find_volume $SHARED; }
    choose() { echo "$1" >$decoy.target; }
    copy_first() { local found=($1); rm -rf $decoy; cp -a ${found[0]} $decoy && choose ${found[0]}; }
    # These choose what becomes a link: the first match of a pattern, or something that exists only at times.
    existing() { soon copy_first "$1"; }
    file() { touch $decoy; choose $1; }
    directory() { mkdir $decoy; touch $decoy/{1,image,lock}; choose $1; }
    "#;

    const PLANT: &str = r#"
    target=$(cat $decoy.target); ln -s $decoy $decoy.link
    plant() { [[ -L $target || ! -d $target ]] || rm -rf $target; mv -T $decoy.link $target; }
    soon plant
    "#;

    const DRIVE: &str = r#"
    try vm start $vm; try vm snapshot create $vm three; try vm snapshot delete $vm one
    try vm update $vm --replicas 2; try vm scrub $vm; try backup create $vm; try image import small.raw --name $vm-new
    try vm stop $vm --force; try vm snapshot revert $vm undo; try vm snapshot revert $vm two --discard-undo
    try backup restore $vm --yes --discard-undo; try vm update $vm --replicas 1; try vm move-disk $vm shared
    try vm start $vm; try vm delete $vm --force --yes
    "#;

    const REPAIR: &str = r#"
    target=$(cat $decoy.target)
    if [[ -L $target ]]; then rm -f $target; cp -aT $decoy $target || true; fi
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

    async fn play_round(cluster: &NamespaceCluster, vm: &str, setup: &str, expectation: &str) -> Result<()> {
        let (here, other) = (cluster.host_name(0), cluster.host_name(1));
        let shared = cluster.shared_pool()?.display();
        let prelude = format!("vm={vm} HERE={here} OTHER={other} SHARED={shared}\n{PRELUDE}");
        run_script(cluster, 0, &format!("{prelude}{setup}")).await?;
        let decoy = cluster.lab().directory().join(format!("host-{vm}"));
        let witness = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)?;
        inotify::add_watch(&witness, &decoy, WatchFlags::ALL_EVENTS)?;
        run_script(cluster, 0, &format!("{prelude}{PLANT}{expectation}{DRIVE}")).await?;
        let seen = events(&witness);
        ensure!(seen.is_empty(), "the host's file was accessed: {seen:?}");
        std::fs::File::open(&decoy)?;
        ensure!(
            !events(&witness).is_empty(),
            "inotify has not seen a file that was opened"
        );
        run_script(cluster, 0, &format!("{prelude}{REPAIR}")).await.map(drop)
    }

    /// Each round has a script that chooses the file, and one that checks the refusal. A round that takes the pool out of
    /// service comes last.
    fn check(rounds: &[(&str, &str)]) {
        let cluster = NamespaceCluster::build_with_pool(2, HostDiskKind::Directory);
        with(cluster, async |cluster| {
            cluster.until_pool_shared().await?;
            let first = "plasmavmc backup target add nas $LAB/nas >/dev/null; truncate -s 1M small.raw";
            run_script(cluster, 0, first).await?;
            for (index, (setup, expectation)) in rounds.iter().enumerate() {
                let vm = format!("vm{index}");
                let played = play_round(cluster, &vm, setup, expectation).await;
                played.with_context(|| format!("in the round `{setup}`"))?;
            }
            Ok(())
        });
    }

    const START_IS_REFUSED: &str = r#"refuses "${target##*/} is a symbolic link" plasmavmc vm start $vm"#;

    #[test]
    fn no_link_in_place_of_a_part_of_a_disk_is_followed() {
        check(&[
            ("stopped; existing $volume", START_IS_REFUSED),
            (r#"stopped; existing "$volume.layer-*""#, ""),
            ("stopped; existing $POOL/$vm", ""),
            (r#"stopped; existing "$POOL/.$id.replaced-*""#, ""),
            (r#"stopped; existing "$POOL/.$id.replaced-*/$vm-d.$id""#, ""),
            ("stopped; file $volume.part-$(printf %032d 0)", ""),
            ("stopped; existing $POOL/.plasmavmc/pool.json", ""),
        ]);
    }

    #[test]
    fn no_link_in_place_of_firmware_state_is_followed() {
        check(&[
            ("stopped; existing $POOL/uefi-vars.$id", ""),
            ("stopped; existing $POOL/tpm.$id.state", ""),
            (r#"stopped; existing "$POOL/tpm.$id.state/tpm*""#, ""),
            (r#"stopped; existing "$POOL/firmware.$id.snapshot-*""#, ""),
            ("stopped; directory $POOL/tpm.$id.state.next-$(printf %032d 0)", ""),
            ("stopped; existing $POOL/.plasmavmc", ""),
        ]);
    }

    #[test]
    fn no_link_in_place_of_a_file_of_a_replica_is_followed() {
        check(&[
            ("replicated; existing $volume", ""),
            ("replicated; existing $POOL/.copy.$id", ""),
            ("replicated; existing $POOL/.copy.$id/id", ""),
            ("replicated; existing $POOL/.copy.$id/keys.psk", ""),
            (r#"replicated; existing "$POOL/.copy.$id/d.checksums-*""#, ""),
            ("replicated; file $POOL/firmware.$id.received", ""),
            ("replicated; existing $POOL/.plasmavmc/stamp", ""),
        ]);
    }

    #[test]
    fn no_link_in_place_of_a_file_of_a_shared_pool_is_followed() {
        check(&[
            ("shared; directory $SHARED/$id.claims", ""),
            ("shared; directory $POOL/.import-0", ""),
            (
                r#"shared; existing "$SHARED/.plasmavmc/*-????????????""#,
                r#"soon says "${target##*/} is a symbolic link" plasmavmc host get $HERE"#,
            ),
        ]);
    }
}
