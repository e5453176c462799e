//! Kills the client and the server after each write of an operation, for every kind that the engine runs.
//! `torture failpoints` does the same for the actions on one VM, and `prose/upgrade.rs` for an upgrade.

mod interactions;

use anyhow::{Context, Result, bail, ensure};
use plasmavmc_proto::api::ListOperationsRequest;
use plasmavmc_proto::api::operation::State;
use plasmavmc_tests::lab::cluster::NamespaceCluster;

use super::{ADDRESS_FILES, boot_guest, run, with_hosts};

const FAILPOINT_ENV: &str = "PLASMAVMC_FAILPOINT";
const MAX_STEPS: u32 = 40;
/// What must be the same before and after a case. The layers of disks are merged at their own pace, and the directory
/// of their checksums stays for as long as its VM has a disk.
const INVENTORY: &str = r#"inventory() {
    plasmavmc vm list | awk '{ print $1, $2, $3 }'
    plasmavmc image list 2>&1 | awk '{ print $1 }'
    for file in $(ls -A "$POOL" | grep -vE '\.layer-|^\.download-tiny-' || true); do
        [[ $file == .copy.* ]] && compgen -G "$POOL/*.${file#.copy.}" >/dev/null || echo $file
    done
}
unchanged() { diff before <(inventory) >&2; }"#;

struct OperationCase {
    kind: &'static str,
    prepare: &'static str,
    command: &'static str,
    /// It has to succeed in spite of the crash. The others may also fail with `HOST_LOST`.
    resumes: bool,
    /// Checks the result of a success.
    when_done: &'static str,
    /// Removes what the user has asked for.
    undo: &'static str,
}

const IMAGES: &[OperationCase] = &[
    OperationCase {
        kind: "pull",
        prepare: "",
        command: "plasmavmc image pull tiny",
        resumes: false,
        when_done: "says tiny plasmavmc image list",
        undo: "plasmavmc image delete tiny || true",
    },
    OperationCase {
        kind: "create",
        prepare: "",
        command: "plasmavmc image create golden --vm off",
        resumes: false,
        when_done: "says golden plasmavmc image list",
        undo: "plasmavmc image delete golden || true",
    },
    OperationCase {
        kind: "apply",
        prepare: "echo '{environment: shop, vms: {shop: {vcpus: 1, memory_mb: 64}}}' >shop.yaml",
        command: "plasmavmc apply --yes -f shop.yaml",
        resumes: false,
        when_done: "is running shop",
        undo: "delete shop",
    },
];

const NEW_VMS: &[OperationCase] = &[
    OperationCase {
        kind: "create",
        prepare: "",
        command: "plasmavmc vm create new --memory 64M --vcpus 1 --disk pool=default,image=tiny",
        resumes: true,
        when_done: "is running new",
        undo: "delete new; plasmavmc image delete tiny",
    },
    OperationCase {
        kind: "clone",
        prepare: "",
        command: "plasmavmc vm clone off twin",
        resumes: true,
        when_done: "is running twin",
        undo: "delete twin",
    },
];

const POWER: &[OperationCase] = &[
    OperationCase {
        kind: "stop",
        prepare: "",
        command: "plasmavmc vm stop a b --force",
        resumes: true,
        when_done: "is stopped a b",
        undo: "plasmavmc vm start a b",
    },
    OperationCase {
        kind: "start",
        prepare: "plasmavmc vm stop a b --force",
        command: "plasmavmc vm start a b",
        resumes: true,
        when_done: "is running a b",
        undo: "",
    },
    OperationCase {
        kind: "restart",
        prepare: "",
        command: "plasmavmc vm restart a b --force",
        resumes: true,
        when_done: "",
        undo: "",
    },
];

/// The apply may be lost, but not the workflow that it has begun: the VM runs afterwards.
const ADDRESSES: &[OperationCase] = &[OperationCase {
    kind: "apply",
    prepare: "",
    command: "plasmavmc apply --yes --restart --force -f 21.yaml",
    resumes: false,
    when_done: "says 10.90.1.21 plasmavmc vm get web",
    undo: "is running web; plasmavmc apply --yes --restart --force -f 20.yaml",
}];

const PATCH_REBOOTS: &[OperationCase] = &[OperationCase {
    kind: "patch",
    prepare: r#"soon guest guest true; guest guest "$(<apt.sh); touch /run/reboot-required""#,
    command: "plasmavmc patch guest --reboot if-needed",
    resumes: true,
    when_done: "guest guest 'test ! -e /run/reboot-required'",
    undo: r#"guest guest "$(<apt.sh)""#,
}];

const PATCHES: &[OperationCase] = &[OperationCase {
    kind: "patch",
    prepare: "soon guest guest 'echo bash >/updates'",
    command: "plasmavmc patch guest --snapshot",
    resumes: true,
    when_done: "guest guest 'test ! -s /updates'",
    undo: "plasmavmc vm snapshot delete guest $(plasmavmc vm snapshot list guest | grep -o 'patch-[0-9-]*')",
}];

const DISKS: &[OperationCase] = &[
    OperationCase {
        kind: "snapshot",
        prepare: "",
        command: "plasmavmc vm snapshot create a new",
        resumes: false,
        when_done: "says new plasmavmc vm snapshot list a",
        undo: "plasmavmc vm snapshot delete a new || true",
    },
    OperationCase {
        kind: "revert",
        prepare: "",
        command: "plasmavmc vm snapshot revert a first --yes --discard-undo",
        resumes: false,
        when_done: "",
        undo: "plasmavmc vm snapshot delete a undo || true",
    },
    OperationCase {
        kind: "export",
        prepare: "",
        command: "plasmavmc vm export a exported",
        resumes: false,
        when_done: "",
        undo: "rm -rf exported",
    },
    OperationCase {
        kind: "import",
        prepare: "",
        command: "plasmavmc import file publisher/tiny.qcow2 --vcpus 1 --memory 64M --name imported",
        resumes: false,
        when_done: "plasmavmc vm get imported",
        undo: "delete imported",
    },
];

const BACKUPS: &[OperationCase] = &[
    OperationCase {
        kind: "backup",
        prepare: "",
        command: "plasmavmc backup create a",
        resumes: false,
        when_done: "",
        undo: "",
    },
    OperationCase {
        kind: "restore",
        prepare: "",
        command: "plasmavmc backup restore a --yes --discard-undo",
        resumes: false,
        when_done: "",
        undo: "plasmavmc vm snapshot delete a undo || true",
    },
    OperationCase {
        kind: "restore",
        prepare: "",
        command: "plasmavmc backup restore a --as restored",
        resumes: false,
        when_done: "is stopped restored",
        undo: "delete restored",
    },
    OperationCase {
        kind: "restore",
        prepare: "",
        command: "plasmavmc backup open guest",
        resumes: false,
        when_done: "",
        undo: "for vm in $(plasmavmc vm list | grep -o 'backup-[0-9a-f]*'); do delete $vm; done",
    },
    OperationCase {
        kind: "backup-test",
        prepare: "",
        command: "plasmavmc backup test guest",
        resumes: false,
        when_done: "",
        undo: "",
    },
    OperationCase {
        kind: "check",
        prepare: "",
        command: "plasmavmc backup target check nas",
        resumes: false,
        when_done: "",
        undo: "",
    },
];

/// No client starts a prune: the scheduler does, when the last one is a day old.
const PRUNES: &[OperationCase] = &[OperationCase {
    kind: "prune",
    prepare: "",
    command: r#"(soon says 'pruned_at_ms"?: *[1-9]' plasmavmc kv get /backup-targets/nas; soon idle)"#,
    resumes: false,
    when_done: "",
    undo: "plasmavmc backup create a; plasmavmc backup target check nas",
}];

const MIGRATIONS: &[OperationCase] = &[
    OperationCase {
        kind: "migrate",
        prepare: "soon guest guest true",
        command: "plasmavmc vm migrate guest --cold",
        resumes: true,
        when_done: "",
        undo: "",
    },
    OperationCase {
        kind: "balance",
        prepare: "plasmavmc vm migrate a h3",
        command: "plasmavmc cluster balance --apply",
        resumes: true,
        when_done: "says '^host +h2' plasmavmc vm get a",
        undo: "",
    },
];

/// Returns whether the server died, which it does not once `step` is beyond the last one.
async fn crash_at(cluster: &NamespaceCluster, case: &OperationCase, step: u32) -> Result<bool> {
    run(cluster, 0, case.prepare).await?;
    cluster
        .restart_server(0, &[(FAILPOINT_ENV, &format!("engine-after:{step}"))])
        .await?;
    let command = format!(
        r#"{} &
        while kill -0 $! 2>/dev/null; do
            : 2>/dev/null <"/dev/tcp/${{PLASMAVMC_SERVER/://}}" || break
            sleep 0.05
        done
        kill -9 $! 2>/dev/null || true"#,
        case.command
    );
    let began_ms = u64::try_from(std::time::UNIX_EPOCH.elapsed()?.as_millis())?;
    if case.kind == "prune" {
        cluster
            .client(0)?
            .edit_stored("/backup-targets/nas", |target| target["pruned_at_ms"] = 0.into())
            .await?;
    }
    let output = run(cluster, 0, &format!("exec 2>&1; {command}")).await?;
    let has_died = cluster.client(0)?.status().await.is_err();
    cluster.restart_server(0, &[]).await?;
    run(cluster, 0, "soon idle").await?;

    let request = ListOperationsRequest {
        include_ended: true,
        ..Default::default()
    };
    let operations = cluster
        .client(0)?
        .operations()
        .list_operations(request)
        .await?
        .into_inner()
        .operations;
    let ended = operations
        .iter()
        .rfind(|it| it.created_at_ms >= began_ms && it.kind == case.kind)
        .with_context(|| format!("no operation: {output}"))?;
    if ended.state() == State::Done {
        run(cluster, 0, case.when_done).await?;
    } else {
        ensure!(
            has_died && !case.resumes && ended.error.as_ref().is_some_and(|error| error.reason == "HOST_LOST"),
            "{ended:#?}"
        );
    }
    run(cluster, 0, &format!("{INVENTORY}\n{}\nsoon unchanged", case.undo)).await?;
    Ok(has_died)
}

async fn crash_at_each_step(cluster: &NamespaceCluster, setup: &str, cases: &[OperationCase]) -> Result<()> {
    run(cluster, 0, &format!("{INVENTORY}\n{setup}\ninventory >before")).await?;
    'cases: for case in cases {
        for step in 1..=MAX_STEPS {
            if !crash_at(cluster, case, step)
                .await
                .with_context(|| format!("{} at step {step}", case.command))?
            {
                // Every operation is stored, claimed and ended.
                ensure!(step > 3, "{} had only {step} steps", case.command);
                println!("{}: {} crashes", case.command, step - 1);
                continue 'cases;
            }
        }
        bail!("{} has no last step", case.command);
    }
    Ok(())
}

const STOPPED_VM: &str = "create off --disk pool=default,size=8M; plasmavmc vm stop off --force";

#[test]
fn images_and_environments() {
    with_hosts(1, async |cluster| {
        crash_at_each_step(&cluster, STOPPED_VM, IMAGES).await
    });
}

#[test]
fn new_vms() {
    with_hosts(1, async |cluster| {
        crash_at_each_step(&cluster, STOPPED_VM, NEW_VMS).await
    });
}

#[test]
fn several_vms() {
    with_hosts(1, async |cluster| {
        crash_at_each_step(&cluster, "create a; create b", POWER).await
    });
}

#[test]
fn address_changes() {
    let setup = format!("{ADDRESS_FILES}; plasmavmc apply --yes -f 20.yaml");
    with_hosts(1, async |cluster| crash_at_each_step(&cluster, &setup, ADDRESSES).await);
}

#[test]
fn patches() {
    with_hosts(1, async |cluster| {
        boot_guest(&cluster, "guest").await?;
        crash_at_each_step(&cluster, "", PATCHES).await
    });
}

#[test]
fn patch_reboots() {
    with_hosts(1, async |cluster| {
        boot_guest(&cluster, "guest").await?;
        crash_at_each_step(&cluster, "", PATCH_REBOOTS).await
    });
}

#[test]
fn disks() {
    let setup = "create a --disk pool=default,size=8M; plasmavmc vm snapshot create a first";
    with_hosts(1, async |cluster| crash_at_each_step(&cluster, setup, DISKS).await);
}

#[test]
fn backups() {
    let setup = "create a --disk pool=default,size=8M
        plasmavmc backup target add nas $LAB/nas; plasmavmc backup create guest";
    with_hosts(1, async |cluster| {
        boot_guest(&cluster, "guest").await?;
        crash_at_each_step(&cluster, setup, BACKUPS).await
    });
}

#[test]
fn prunes() {
    let setup = "create a --disk pool=default,size=8M
        plasmavmc backup target add nas $LAB/nas; plasmavmc backup create a";
    with_hosts(1, async |cluster| crash_at_each_step(&cluster, setup, PRUNES).await);
}

/// The VMs stay off the host that dies, because a migration ends with the server of either side. A live migration has
/// two processes, so the sampler cannot watch this test.
#[test]
fn migrations() -> Result<()> {
    let cluster = NamespaceCluster::build_with_failpoints(3)?;
    cluster.run(async || {
        cluster.form().await?;
        run(&cluster, 0, "plasmavmc host drain h1").await?;
        cluster
            .client(0)?
            .create_running(super::micro_request("guest", "")?)
            .await?;
        crash_at_each_step(&cluster, "create a --prefer-host h2", MIGRATIONS).await
    })
}

#[test]
fn another_host_continues_a_workflow_whose_host_dies() {
    with_hosts(3, async |cluster| {
        run(&cluster, 0, "create a --host h2; create b --host h3").await?;
        cluster.restart_server(0, &[(FAILPOINT_ENV, "engine-after:4")]).await?;
        run(&cluster, 0, "plasmavmc vm restart a b --force --no-wait || true").await?;
        let check = "soon says 'restart +2 VMs +done +h[23]' plasmavmc op list --all
            is running a b; [[ $(plasmavmc op list --all | grep -cE 'restart +[ab] ') == 2 ]]";
        run(&cluster, 1, check).await.map(drop)
    });
}
