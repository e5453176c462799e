//! No header in a volume, a layer or an image makes a program open another file. strace is the witness.

mod slow {
    use std::process::{Child, Command};

    use anyhow::{Context, Result, ensure};
    use plasmavmc_tests::lab::cluster::{NamespaceCluster, until};
    use plasmavmc_tests::lab::hosts::HostDiskKind;
    use plasmavmc_tests::snapshots::run_script;

    use crate::cluster::SOON;
    use crate::cluster::snapshots::with;

    /// Makes the headers `data-file` and `backing-file`, which both name the file `secret`.
    const PRELUDE: &str = r#"
    truncate -s 8M secret control
    qemu-img create -q -f qcow2 -o data_file=$LAB/stolen,data_file_raw=on data-file 8M
    LC_ALL=C sed -i s/stolen/secret/ data-file
    qemu-img create -q -f qcow2 -u -b $LAB/secret -F raw backing-file 8M
    # The result does not matter: the witness sees what was opened.
    try() { timeout 60 plasmavmc "$@" >/dev/null 2>&1 || true; }
    new() { plasmavmc vm create "$@" --vcpus 1 --memory 64M --agent none --display none -q >/dev/null; }
    plant() { [[ -f $2 ]]; dd if=$1 of=$2 conv=notrunc,fsync status=none; }
    "#;

    const OFF: &str = r#"
    plasmavmc backup target add nas $LAB/nas >/dev/null
    for header in data-file backing-file; do
        cp $header $header.iso; try image import $header.iso --name $header
        for kind in raw volume layer image; do
            vm=$kind-$header
            case $kind in
            raw) disk=format=raw ;;
            image) qemu-img create -q -f qcow2 $POOL/$vm 8M; disk=from=default:$vm ;;
            *) disk=format=qcow2 ;;
            esac
            new $vm --host $HERE --replicas 1 --disk name=d,pool=default,size=8M,$disk; plasmavmc vm stop $vm --force
            volume=$(ls $POOL/$vm-d.*)
            if [[ $kind != raw ]]; then
                for snapshot in one two three; do plasmavmc vm snapshot create $vm $snapshot; done
                plasmavmc backup create $vm
            fi
            case $kind in
            layer) plant $header $(ls -tr $volume.layer-* | head -1) ;;
            image) plant $header $POOL/$vm ;;
            *) plant $header $volume ;;
            esac
            try vm update $vm --set 'disks[d].format=qcow2'
            try vm snapshot delete $vm one; try vm export $vm out-$vm; try vm snapshot create $vm four
            try backup create $vm; try vm clone $vm clone-$vm --stopped; try image create $vm --vm $vm
            try vm update $vm --size 16M; try vm start $vm; try vm stop $vm --force
            try vm snapshot revert $vm two --discard-undo; try vm export $vm again-$vm; try backup restore $vm --yes --discard-undo
            try vm delete $vm --force --yes
        done
        for file in $POOL/image-*; do
            try vm create on-$header --memory 64M --host $HERE --disk pool=default,size=8M,from=default:${file##*/}
            try vm export on-$header out-on; try vm delete on-$header --force --yes
        done
    done"#;

    const RUNNING: &str = r#"
    for header in data-file backing-file; do
        new plug --host $HERE --replicas 1 --disk name=d,pool=default,size=8M; plasmavmc vm stop plug --force
        plasmavmc vm update plug --remove d; plasmavmc vm start plug; plant $header $POOL/plug-d.*
        says 'adding disk d failed' plasmavmc vm update plug --disk name=d,pool=default,volume=plug-d,size=8M
        plasmavmc vm delete plug --force --yes

        new moves --disk name=d,pool=shared,size=8M; plant $header $SHARED/moves-d.*
        refuses . plasmavmc vm migrate moves --timeout 30s || [[ $header == backing-file ]]
        plasmavmc vm delete moves --force --yes

        # The replica is on this host, and is compared and opened again at the next start. The pattern omits its layers.
        new copied --prefer-host $OTHER --replicas 2 --disk name=d,pool=default,size=8M
        soon says 'replicas +protected' plasmavmc vm get copied; soon test -e $POOL/copied-d.*-????????????
        plasmavmc vm stop copied --force
        plant $header $POOL/copied-d.*-????????????
        try vm start copied; try vm migrate copied $HERE --timeout 10s; try vm migrate copied $HERE --cold --timeout 10s
        plasmavmc vm delete copied --force --yes
    done"#;

    /// Follows the servers and guards, and all programs that they start.
    struct FileOpenTracer(Child);

    impl Drop for FileOpenTracer {
        fn drop(&mut self) {
            let _ = self.0.kill();
            let _ = self.0.wait();
        }
    }

    async fn watch(cluster: &NamespaceCluster, log: &std::path::Path) -> Result<FileOpenTracer> {
        let programs = |host| ["plasmavmc-server", "plasmavmc-guard"].map(|name| cluster.program_pids(host, name));
        let hosts = cluster.lab().hosts().len();
        let pids = until("one server and one guard on each host", SOON, async || {
            let pids: Vec<u32> = (0..hosts).flat_map(programs).flatten().collect();
            (pids.len() == 2 * hosts).then_some(pids).ok_or("one is still starting")
        })
        .await?;
        let mut strace = Command::new("strace");
        strace.args([
            "-f",
            "-qq",
            "-e",
            "trace=open,openat,openat2",
            "-e",
            "signal=none",
            "-o",
        ]);
        strace.arg(log).args(pids.iter().map(|pid| format!("--attach={pid}")));
        let witness = FileOpenTracer(strace.spawn().context("starting strace")?);
        let is_traced = |pid: &u32| {
            let status = std::fs::read_to_string(format!("/proc/{pid}/status"));
            status.is_ok_and(|status| !status.contains("TracerPid:\t0\n"))
        };
        until("strace", SOON, async || {
            pids.iter().all(is_traced).then_some(()).ok_or("not attached")
        })
        .await?;
        Ok(witness)
    }

    fn check(hosts: usize, steps: &'static str) {
        with(
            NamespaceCluster::build_with_pool(hosts, HostDiskKind::Directory),
            async |cluster| {
                match hosts {
                    1 => cluster.until_heartbeats(0, 0).await?,
                    _ => cluster.until_pool_shared().await?,
                }
                let log = cluster.lab().directory().join("strace.log");
                let witness = watch(cluster, &log).await?;
                let (here, other) = (cluster.host_name(0), cluster.host_name(hosts - 1));
                let shared = cluster.shared_pool()?.display();
                let control = "new control --host $HERE --disk path=$LAB/control,format=raw,size=8M";
                let text = format!("HERE={here} OTHER={other} SHARED={shared}\n{PRELUDE}{steps}\n{control}");
                run_script(cluster, 0, &text).await?;
                drop(witness);
                let log = std::fs::read_to_string(log)?;
                ensure!(log.contains("/control\""), "strace has not seen a file that was opened");
                let opened: Vec<&str> = log.lines().filter(|line| line.contains("/secret\"")).collect();
                ensure!(opened.is_empty(), "{opened:#?}");
                Ok(())
            },
        );
    }

    #[test]
    fn nothing_that_opens_the_disk_of_a_stopped_vm_follows_a_header() {
        check(1, OFF);
    }

    #[test]
    fn neither_hot_plug_nor_a_migration_nor_a_replica_follows_a_header() {
        check(2, RUNNING);
    }
}
