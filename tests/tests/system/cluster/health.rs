//! However a VM is left down or unprotected, an alert with the cause reaches the receiver. Planned work raises none.

use plasmavmc_tests::lab::cluster::NamespaceCluster;
use plasmavmc_tests::snapshots::run_script;

use crate::cluster::snapshots::with;

#[test]
fn a_new_vm_that_is_too_large_for_a_replica_comes_with_a_note() {
    with(NamespaceCluster::build(3), async |cluster| {
        let script = "says 'gets no replica .* fewer than two hosts have space' \
            plasmavmc vm create large --vcpus 1 --memory 16M --agent none --stopped --disk size=102400G";
        run_script(cluster, 0, script).await.map(drop)
    });
}

#[test]
fn a_failing_drive_is_a_problem_that_names_its_pool_and_its_vms() {
    with(NamespaceCluster::build(1), async |cluster| {
        // No drive of a test machine has SMART, and its pool may be on none.
        let programs = r#"mkdir bin; program() { printf '#!/bin/sh\necho %s; exit %s\n' "'$2'" $3 | install -m 755 /dev/stdin bin/$1; }
            program smartctl '{"smart_status": {"passed": false}}' 8
            program lsblk '{"blockdevices": [{"path": "/dev/sdx", "type": "disk", "model": "Disk", "serial": "S7",
                "children": [{"maj:min": "'$(findmnt -nro MAJ:MIN -T $POOL | tail -1)'"}]}]}' 0
            echo -n $PWD/bin:$PATH"#;
        let path = run_script(cluster, 0, programs).await?;
        cluster.restart_server(0, &[("PATH", &path)]).await?;
        let script = "soon says 'h1: drive /dev/sdx .Disk, serial S7. is failing.* pool default, with no VM' plasmavmc cluster status
            plasmavmc vm create db --vcpus 1 --memory 16M --agent none --disk size=8M
            plasmavmc vm create diskless --vcpus 1 --memory 16M --agent none
            soon says 'is failing.* pool default, with VM db. Drain this host' plasmavmc cluster status";
        run_script(cluster, 0, script).await.map(drop)
    });
}

#[test]
fn a_report_has_the_logs_of_all_hosts_and_no_planted_secret() {
    with(NamespaceCluster::build(3), async |cluster| {
        let script = r#"
            printf '#cloud-config\npassword: PLANTED1\n' >user-data
            plasmavmc vm create db --vcpus 1 --memory 16M --agent none --stopped --user-data user-data --notes PLANTED2 \
                --label api-token=PLANTED3
            plasmavmc alert webhook http://me:PLANTED4@127.0.0.1:1/PLANTED5; plasmavmc alert test || true
            plasmavmc image pull a --url 'http://127.0.0.1:1/a.qcow2?signature=PLANTED6' --format qcow2 --sha256 $(printf %064d 0) --timeout 5s || true
            plasmavmc backup target add nas $LAB/nas >secrets 2>&1
            plasmavmc user add ann --role viewer >>secrets 2>&1; plasmavmc cluster token >>secrets 2>&1
            token=$(plasmavmc user add bea --role admin -q | cut -d. -f1,2)
            post() { curl -qsSik --noproxy '*' -H "content-type: application/$1" "${@:3}" https://$PLASMAVMC_SERVER/$2; }
            printf '\0\0\0\0\n\n\bPLANTED7' >login; says 'grpc-status: 16' post grpc plasmavmc.UserService/LogIn --data-binary @login
            says 'public key' post json api/v1/vms -H "authorization: Bearer $token" -d '{"name": "a", "cloud_init": {"ssh_keys": ["PLANTED8"]}}'
            grep -oE '[0-9a-zA-Z]{26,}' secrets >patterns; echo PLANTED >>patterns

            plasmavmc cluster drill --no-wait >id; soon says 'quorum: ok' plasmavmc op get $(<id); plasmavmc op cancel $(<id)

            plasmavmc report --to report.tar; mkdir report; tar xf report.tar -C report --strip-components 1
            says '^600$' stat -c %a report.tar
            for host in h1 h2 h3; do
                says INFO cat report/hosts/$host/log.txt; says 'QEMU emulator' cat report/hosts/$host/qemu.txt
            done
            says 'quorum +ok' cat report/drill.txt; says '"db"' cat report/vms.json; says '127.0.0.1:1/.removed' grep -r . report
            if grep -rFf patterns report; then exit 1; fi"#;
        run_script(cluster, 0, script).await?;
        cluster.server(2).expect("it runs").kill();
        let script = "plasmavmc report --to dead.tar; says 'hosts/h3: .*does not respond' tar xOf dead.tar --wildcards '*/missing.txt'
            says hosts/h2/log.txt tar tf dead.tar";
        run_script(cluster, 0, script).await.map(drop)
    });
}

mod slow {
    use std::time::Duration;

    use anyhow::{Result, ensure};
    use futures::future::try_join_all;
    use plasmavmc_proto::api::problem;
    use plasmavmc_tests::lab::cluster::{NamespaceCluster, until};
    use plasmavmc_tests::replicas::{journal_guest, primary_and_replica, until_protected};
    use plasmavmc_tests::snapshots::run_script;

    use crate::cluster::snapshots::with;
    use plasmavmc_tests::webhook::Receiver;

    /// Shorter than the five minutes after which any problem is an alert.
    const ALERT_TIMEOUT: Duration = Duration::from_secs(200);
    /// Twice the delay of the alert about a host that is offline.
    const ABSENCE_MS: u128 = 20_000;

    /// The VM, how it is created and broken, and what its alert says. Host h3 loses its power afterwards.
    const CASES: [(&str, &str, &str); 13] = [
        (
            "unplaced",
            "new --host h1 --apart-from anchor --no-wait",
            "cannot start: no suitable host: h1: anti-affinity rule with VM anchor",
        ),
        (
            "dependent",
            "plasmavmc vm create base $SMALL --stopped; new --depends-on base --no-wait",
            "cannot start: waiting for VM base",
        ),
        (
            "crashed",
            "new --host h1 --ha off --restart never; kill -KILL $(qemu)",
            "has failed: automatic restart is disabled; QEMU was killed by signal 9",
        ),
        (
            "diskless",
            "new --host h1 --ha off --disk size=8M; plasmavmc vm stop $vm --force; rm $POOL/$vm-*
             plasmavmc vm start $vm --no-wait",
            "is missing",
        ),
        (
            "full",
            "new --host h1 --ha off --disk pool=tiny,size=8M --no-wait",
            "waiting for disk space: pool tiny has",
        ),
        (
            "single",
            "new --prefer-host h1 --disk size=8M --replicas 1",
            "it has no replica, so it can run only on h1",
        ),
        (
            "lonely",
            "new --disk pool=solo,size=8M --replicas 2",
            "no other host holds a replica",
        ),
        (
            "unsynced",
            "new --prefer-host h1 --disk pool=tight,size=8M --replicas 2",
            "has insufficient space",
        ),
        (
            "resting",
            "new --prefer-host h1 --disk pool=tight,size=8M --replicas 2; plasmavmc vm stop $vm --force",
            "has insufficient space",
        ),
        (
            "cornered",
            "new --host h1 --host h2 --prefer-host h1 --disk size=8M
             plasmavmc vm create rival $SMALL --host h2 --ha off --apart-from $vm",
            "it cannot run where its replica is (h2: anti-affinity rule with VM rival)",
        ),
        ("stranded", "new --host h3 --ha off", "will stay down until h3 is back"),
        (
            "homeless",
            "new --host h3 --host h1 --apart-from anchor",
            "cannot start: its host was fenced; no suitable host: h1: anti-affinity rule with VM anchor",
        ),
        (
            "hung",
            "new --host h1 --ha off; kill -STOP $(qemu)",
            "QEMU is not responding",
        ),
    ];

    /// A pool of 32 MiB counts as full.
    const PREPARE: &str = r#"
    SMALL="--vcpus 1 --memory 16M --agent none --display none"
    new() { plasmavmc vm create $vm $SMALL "$@"; }
    qemu() { plasmavmc vm get $vm -o json | grep -oP '"pid": *\K\d+'; }
    mkdir $POOL/../tiny; mount -t tmpfs -o size=32M tiny $POOL/../tiny
    plasmavmc pool add tiny --host h1; plasmavmc pool add solo --host h1; plasmavmc pool add tight --host h1 --host h2
    plasmavmc vm create anchor $SMALL --host h1 --ha off
    "#;

    #[test]
    fn however_a_vm_is_left_down_or_unprotected_an_alert_says_why() {
        with(NamespaceCluster::build_rebootable(3), async |cluster| {
            let receiver = Receiver::start(cluster).await?;
            run_script(
                cluster,
                1,
                "mkdir $POOL/../tight; mount -t tmpfs -o size=32M tight $POOL/../tight",
            )
            .await?;
            let all = CASES.map(|(vm, breaks, _)| format!("vm={vm}\n{breaks}\n")).concat();
            run_script(cluster, 0, &format!("{PREPARE}{all}")).await?;
            cluster.lab()[2].power_cut()?;
            let mut expected = Vec::from(CASES.map(|(vm, _, words)| (format!("VM {vm} "), words)));
            expected.push(("host h3 ".to_owned(), "is offline"));
            receiver.expect(&expected, ALERT_TIMEOUT).await?;
            println!("{:#?}", receiver.alerts());

            // The host returns, and cannot prove that it is the same machine.
            cluster.reset_instance(2)?;
            cluster.boot_host(2)?;
            let script = "soon says 'h3 is running, but cannot manage VMs.*take-over' plasmavmc cluster status
                refuses 'h3 is running, but cannot manage VMs' plasmavmc doctor";
            run_script(cluster, 0, script).await.map(drop)
        });
    }

    #[test]
    fn a_qemu_that_hangs_is_killed_and_its_vm_starts_again() {
        with(NamespaceCluster::build(1), async |cluster| {
            // QEMU counts as hung after two minutes of silence.
            let script = r#"SOON_S=300 POLL_S=2
                plasmavmc vm create hung --vcpus 1 --memory 16M --agent none --display none --disk size=8M
                qemu() { plasmavmc vm get hung -o json | grep -oP '"pid": *\K[1-9]\d*'; }
                old=$(qemu); kill -STOP $old
                is_replaced() { local new; new=$(qemu) && ((new != old)); }
                soon is_replaced; soon says '^state +running' plasmavmc vm get hung"#;
            run_script(cluster, 0, script).await?;
            ensure!(cluster.qemus(0).len() == 1, "{:?}", cluster.qemus(0));
            Ok(())
        });
    }

    /// Waits until the status has shown this planned problem for longer than an alert would have taken.
    async fn until_it_has_lasted(cluster: &NamespaceCluster, text: &str) -> Result<()> {
        let client = cluster.client(0)?;
        let mut seen_at = None;
        until(text, ALERT_TIMEOUT, async || {
            let problems = client.status().await.map_err(|status| status.to_string())?.problems;
            let mut planned = problems.iter().filter(|it| it.kind() == problem::Kind::Planned);
            let is_shown = planned.any(|it| it.text == text);
            let lasted = is_shown.then(|| seen_at.get_or_insert_with(std::time::Instant::now).elapsed());
            let has_lasted = lasted.is_some_and(|lasted| lasted.as_millis() > ABSENCE_MS);
            has_lasted.then_some(()).ok_or_else(|| format!("{problems:#?}"))
        })
        .await
    }

    #[test]
    fn a_reboot_a_drain_and_a_shutdown_of_the_cluster_raise_no_alert() {
        let hosts = NamespaceCluster::build_rebootable(3).and_then(NamespaceCluster::with_power_command);
        with(hosts, async |cluster| {
            let client = cluster.client(0)?;
            let id = client.create_running(journal_guest("db")?).await?.id;
            let (primary, replica) = primary_and_replica(cluster, &until_protected(&client, &id).await?)?;
            let receiver = Receiver::start(cluster).await?;

            // The first host stays on, because the scripts run there.
            let host = primary.max(replica);
            let name = cluster.host_name(host);
            run_script(cluster, 0, &format!("plasmavmc host reboot {name} --no-wait")).await?;
            cluster.obey_power_command(host, "reboot").await?;
            until_it_has_lasted(cluster, &format!("host {name} is rebooting")).await?;
            cluster.boot_host(host)?;
            run_script(cluster, 0, "soon says 'reboot .* done' plasmavmc op list --all").await?;

            let name = until_protected(&client, &id).await?.host;
            run_script(cluster, 0, &format!("plasmavmc host drain {name}")).await?;
            until_protected(&client, &id).await?;
            let script = format!(
                "soon says 'planned +host {name} is ' plasmavmc cluster status; plasmavmc host activate {name}
                plasmavmc cluster shutdown --guest-timeout 10s --no-wait"
            );
            run_script(cluster, 0, &script).await?;
            try_join_all((0..3).map(|host| cluster.obey_power_command(host, "poweroff"))).await?;
            (0..2).try_for_each(|host| cluster.boot_host(host))?;
            until_it_has_lasted(cluster, "the cluster is starting after a shutdown").await?;
            cluster.boot_host(2)?;
            until_protected(&cluster.client(0)?, &id).await?;

            run_script(cluster, 0, "plasmavmc alert test").await?;
            receiver.expect(&[(String::new(), "test alert")], ALERT_TIMEOUT).await?;
            let alerts = receiver.alerts();
            ensure!(alerts.len() == 1, "{alerts:#?}");
            Ok(())
        });
    }
}
