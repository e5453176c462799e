//! However a backup plan breaks, an alert reaches the receiver. The cases run side by side, each with a VM, a target and a plan.

mod slow {
    use std::time::Duration;

    use anyhow::ensure;
    use plasmavmc_tests::lab::cluster::NamespaceCluster;
    use plasmavmc_tests::snapshots::run_script;

    use crate::cluster::snapshots::with;
    use plasmavmc_tests::webhook::Receiver;

    /// A plan with an interval of a minute is overdue after two.
    const ALERT_TIMEOUT: Duration = Duration::from_secs(240);

    /// The name, what breaks it, and what the alert says. The first three once stopped backups by themselves. They no longer do,
    /// so their targets go away as well.
    const CASES: [(&str, &str, &str); 11] = [
        (
            "temporary",
            "id=$(plasmavmc vm create stuck --memory 64M --vcpus 1 --agent none --deletion-protection --stopped -q)
             plasmavmc vm update stuck --label backup-test=$id; backs_up_again $vm; mv $vm $vm.away",
            "VM temporary to temporary is overdue",
        ),
        (
            "second",
            "plasmavmc backup plan set a-$vm --target $vm --vm $vm --parallel 4 --no-test
             soon says a-$vm plasmavmc backup list $vm --target $vm
             backs_up_again $vm; mv $vm $vm.away",
            "The last backup of plan second was",
        ),
        (
            "renamed",
            "plasmavmc vm update $vm --set name=new-name; backs_up_again $vm; mv $vm $vm.away",
            "VM new-name to renamed is overdue",
        ),
        ("full", "! cat /dev/zero >$vm/filler", "VM full to full is overdue"),
        (
            "read-only",
            "soon mount -o remount,ro $vm",
            "VM read-only to read-only is overdue",
        ),
        (
            "hangs",
            "mkfifo $vm/index/$(printf %064d 0); rm $vm/config; mkfifo $vm/config",
            "VM hangs to hangs is overdue",
        ),
        ("key", "rm $vm/keys/*", "VM key to key is overdue"),
        ("volume", "rm $POOL/$vm-*", "VM volume to volume is overdue"),
        (
            "raw",
            "plasmavmc vm update $vm --disk pool=default,size=8M,format=raw,name=more; plasmavmc vm start $vm",
            "VM raw to raw is overdue",
        ),
        (
            "label",
            "plasmavmc vm update $vm --label plan=none",
            "backup plan label matches no VM",
        ),
        ("dead", "", "VM dead to dead is overdue"),
    ];

    const PREPARE: &str = r#"
    new() {
        vm=$1; mkdir $vm; [[ $vm != @(full|read-only) ]] || mount -t tmpfs -o size=8M $vm $vm
        plasmavmc vm create $vm --host $2 --memory 64M --vcpus 1 --agent none --replicas 1 --label plan=$vm --disk pool=default,size=8M
        plasmavmc vm stop $vm --force
        plasmavmc backup target add $vm $LAB/$vm --force >$vm.key; plasmavmc backup target confirm $vm <$vm.key
        [[ $vm == label ]] && which="--label plan=$vm" || which="--vm $vm"
        plasmavmc backup plan set $vm --target $vm $which --every 1m --parallel 4 --no-test
        soon bash -c "ls $vm/snapshots | grep -q ."
    }
    "#;

    const BREAK: &str = r#"
    backs_up_again() { touch $1.now; soon bash -c "find $1/snapshots -type f -newer $1.now | grep -q ."; }
    "#;

    #[test]
    fn however_a_plan_breaks_an_alert_reaches_the_receiver() {
        with(NamespaceCluster::build(3), async |cluster| {
            let receiver = Receiver::start(cluster).await?;
            let host_of = |case: &str| cluster.host_name(if case == "dead" { 2 } else { 0 });
            for (case, ..) in CASES {
                run_script(cluster, 0, &format!("{PREPARE}new {case} {}", host_of(case))).await?;
            }
            let early = receiver.alerts();
            ensure!(
                !early.iter().any(|alert| alert.contains("backup")),
                "a false alert: {early:#?}"
            );

            let all = CASES
                .map(|(case, breaks, _)| format!("(vm={case}\n{breaks}\n) & jobs+=($!)\n"))
                .concat();
            cluster.lab()[2].power_cut()?;
            run_script(
                cluster,
                0,
                &format!("{BREAK}{all}for job in ${{jobs[@]}}; do wait $job; done"),
            )
            .await?;
            let expected = CASES.map(|(.., words)| (String::new(), words));
            receiver.expect(&expected, ALERT_TIMEOUT).await
        });
    }
}
