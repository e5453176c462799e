use plasmavmc_proto::api::failure_tolerance::Verdict;
use plasmavmc_proto::api::{
    CloudInit, ClusterMember, ClusterStatus, ClusterTimings, Condition, Decision, Disk, DiskLocation, Event,
    ExplainVmResponse, FailureTolerance, Host, HostLease, HostLoss, HostTimings, HostVerdict, Image, Nic, Operation,
    OperationError, OperationStep, Progress, ReadyWhen, SetTimingsResponse, Unprotected, Vm, VmSpec, disk_location,
    host, nic, operation, vm,
};

use super::*;

const NOW: u64 = 1_700_000_000_000;

fn check(shown: &str, expected: &str) {
    assert_eq!(shown, expected.trim_matches('\n'), "\n{shown}\n");
}

fn web() -> Vm {
    let disk = Disk {
        name: "root".to_owned(),
        location: Some(DiskLocation {
            location: Some(disk_location::Location::Path("/srv/web.qcow2".to_owned())),
        }),
        size_mb: 10_240,
        ..Disk::default()
    };
    let nic = Nic {
        name: "net0".to_owned(),
        network: Some(nic::Network::Named("private".to_owned())),
        address: "10.90.1.10".to_owned(),
        ..Nic::default()
    };
    let cloud_init = CloudInit {
        user: "debian".to_owned(),
        ssh_keys: vec!["ssh-ed25519 AAAA me".to_owned()],
        ..CloudInit::default()
    };
    let spec = VmSpec {
        name: "web".to_owned(),
        vcpus: 2,
        memory_mb: 4096,
        disks: vec![disk],
        nics: vec![nic],
        cloud_init: Some(cloud_init),
        priority: Some(200),
        ..VmSpec::default()
    };
    Vm {
        id: "7d0c0b5e-0000-4000-8000-000000000001".to_owned(),
        name: "web".to_owned(),
        vmid: 101,
        state: vm::State::Running.into(),
        host: "h1".to_owned(),
        power_on: true,
        spec: Some(spec),
        generation: 3,
        incarnation: 1,
        agent: "not_responding".to_owned(),
        pid: 4242,
        qemu_state: "running".to_owned(),
        conditions: vec![Condition {
            name: "tcg".to_owned(),
            text: "no KVM on h1".to_owned(),
        }],
        created_at_ms: NOW - 3_600_000,
        ..Vm::default()
    }
}

fn lost() -> Vm {
    Vm {
        id: "7d0c0b5e-0000-4000-8000-000000000002".to_owned(),
        name: "database".to_owned(),
        vmid: 7,
        state: vm::State::Unknown.into(),
        reason: "h2 was last heard of 12 s ago".to_owned(),
        host: "h2".to_owned(),
        heartbeat_age_ms: 12_000,
        spec: Some(VmSpec {
            vcpus: 16,
            memory_mb: 1000,
            ..VmSpec::default()
        }),
        ..Vm::default()
    }
}

fn stop_failed() -> Operation {
    Operation {
        id: "11111111-0000-4000-8000-000000000001".to_owned(),
        kind: "stop".to_owned(),
        vm_name: "web".to_owned(),
        state: operation::State::Failed.into(),
        step: "asking the agent".to_owned(),
        error: Some(OperationError {
            code: 9,
            reason: "AGENT_UNRESPONSIVE".to_owned(),
            message: "the agent is silent".to_owned(),
        }),
        created_at_ms: NOW - 90_000,
        host: "h1".to_owned(),
        ..Operation::default()
    }
}

#[test]
fn vms_in_a_table() {
    let expected = "
VMID  NAME      STATE              HOST  ADDRESS     VCPUS  MEMORY  AGENT           AGE
 101  web       running            h1    10.90.1.10      2      4G  not responding  60m
   7  database  unknown (12s ago)  h2    -              16   1000M  -               -
";
    check(&vms_table(&[web(), lost()], false, false, NOW), expected);
}

#[test]
fn no_vms_are_no_table() {
    assert_eq!(vms_table(&[], false, false, NOW), "");
}

#[test]
fn a_wide_table_has_ids_and_reasons() {
    let shown = vms_table(&[lost()], true, false, NOW);
    assert!(
        shown.contains("7d0c0b5e-0000-4000-8000-000000000002  -       h2 was last heard of 12 s ago"),
        "{shown}"
    );
}

#[test]
fn addresses_that_the_guest_reports_are_shown_once_and_long_ones_only_in_detail() {
    let vm = Vm {
        guest_addresses: ["10.90.1.10", "192.168.1.20", "2001:db8::1"].map(str::to_owned).into(),
        ..web()
    };
    let table = vms_table(std::slice::from_ref(&vm), false, false, NOW);
    assert!(table.contains(" 10.90.1.10,192.168.1.20 "), "{table}");
    let detail = vm_text(&vm, NOW);
    assert_eq!(detail.matches("10.90.1.10\n").count(), 2, "{detail}");
    assert!(detail.contains("2001:db8::1"), "{detail}");
}

#[test]
fn a_vm_that_says_when_it_is_ready_shows_since_when_it_is() {
    let mut vm = web();
    let line = |vm: &Vm| {
        let text = vm_text(vm, NOW);
        let mut lines = text.lines();
        lines.find(|line| line.starts_with("ready ")).map(str::to_owned)
    };
    assert_eq!(line(&vm), None);
    vm.spec.as_mut().unwrap().ready_when = Some(ReadyWhen {
        port: 80,
        ..ReadyWhen::default()
    });
    assert!(line(&vm).unwrap().ends_with("not yet"));
    vm.ready_since_ms = NOW - 60_000;
    assert!(line(&vm).unwrap().ends_with("(60s ago)"));
}

#[test]
fn colours_are_there_only_when_asked_for() {
    assert!(vms_table(&[web()], false, true, NOW).contains("\u{1b}["));
    assert!(!vms_table(&[web()], false, false, NOW).contains('\u{1b}'));
}

#[test]
fn what_a_server_says_cannot_move_the_cursor() {
    let vm = Vm {
        reason: "a\u{1b}[2Jb\nc".to_owned(),
        ..web()
    };
    for shown in [
        vms_table(std::slice::from_ref(&vm), true, false, NOW),
        vm_text(&vm, NOW),
        vm_line(&vm),
    ] {
        assert!(!shown.contains('\u{1b}') && shown.contains("a [2Jb c"), "{shown}");
    }
}

#[test]
fn one_vm() {
    let expected = "
name           web
vmid           101
id             7d0c0b5e-0000-4000-8000-000000000001
state          running
host           h1
address        10.90.1.10
desired state  running
agent          not responding
qemu           running (pid 4242)
conditions     tcg: no KVM on h1
generation     3
incarnation    1
created        2023-11-14T21:13:20Z (60m ago)
vcpus          2
memory         4G
cloud-init     user debian, 1 SSH key
firmware       bios
disks          name=root path=/srv/web.qcow2 format=qcow2 size_mb=10240 bus=virtio_blk cache=none aio=unspecified discard=unspecified
nics           name=net0 named=private model=virtio address=10.90.1.10
display        vnc
watchdog       none
agent policy   required
ha             auto
priority       200
";
    check(&vm_text(&web(), NOW), expected);
}

#[test]
fn hosts_in_a_table() {
    let alive = Host {
        name: "h1".to_owned(),
        state: host::State::Alive.into(),
        mode: host::Mode::Active.into(),
        addresses: vec!["10.0.0.1:50051".to_owned()],
        vcpus: 8,
        vcpus_used: 2,
        memory_mb: 16_384,
        memory_used_mb: 4096,
        vms: 1,
        accelerator: "tcg: the probe hung".to_owned(),
        ..Host::default()
    };
    let silent = Host {
        name: "h2".to_owned(),
        state: host::State::Silent.into(),
        mode: host::Mode::Draining.into(),
        heartbeat_age_ms: 8_000,
        ..Host::default()
    };
    let expected = "
NAME  STATE               MODE      VMS  VCPUS  MEMORY  ACCELERATOR  ADDRESS
h1    online              active      1    2/8  4G/16G  tcg          10.0.0.1:50051
h2    unreachable (8.0s)  draining    0    0/0   0M/0M  -            -
";
    check(&hosts_table(&[alive.clone(), silent], false), expected);
    assert!(
        host_text(&alive).contains("memory       4G of 16G allocated"),
        "{}",
        host_text(&alive)
    );
}

fn a_cluster_of_two() -> ClusterStatus {
    let member = |id, name: &str, role: &str, is_reachable| ClusterMember {
        id,
        name: name.to_owned(),
        address: format!("10.0.0.{id}:50052"),
        role: role.to_owned(),
        is_reachable,
        is_witness: false,
    };
    ClusterStatus {
        is_store_slow: false,
        is_out_of_touch: false,
        feature_level: 1,
        hosts_feature_level: 1,
        previous_version: String::new(),
        tolerance: Some(FailureTolerance::default()),
        backups: None,
        witnesses: 0,
        cluster_id: "c-1".to_owned(),
        has_quorum: true,
        leader: "h1".to_owned(),
        term: 3,
        members: vec![member(1, "h1", "leader", true), member(2, "h2", "voter", false)],
        hosts_online: 1,
        hosts: 2,
        vms: 4,
        vms_running: 3,
        revision: 77,
        answered_by: "h1".to_owned(),
        warnings: vec!["h2 does not answer".to_owned()],
        problems: vec![plasmavmc_proto::api::Problem {
            kind: plasmavmc_proto::api::problem::Kind::NeedsPerson.into(),
            text: "host h2 is offline".to_owned(),
            remedy: "Check its power".to_owned(),
            ..Default::default()
        }],
        version: "0.1.0".to_owned(),
        commit_latency_ms: 1.25,
        freeze_after_ms: 4000,
        failover_after_ms: 6000,
        heartbeat_ms: 500,
        other_timings: vec![HostTimings {
            host: "h2".to_owned(),
            freeze_after_ms: 12_000,
            failover_after_ms: 15_000,
        }],
        leases: vec![HostLease {
            host: "h1".to_owned(),
            leased_vms: 2,
            left_ms: 3400,
        }],
        unprotected: vec![Unprotected {
            vm: "db".to_owned(),
            host: "h1".to_owned(),
            reason: "no other host can open its disk root".to_owned(),
        }],
        losses: vec![HostLoss {
            host: "h1".to_owned(),
            unplaceable: vec!["web".to_owned(), "mail".to_owned()],
        }],
    }
}

#[test]
fn the_status_of_a_cluster() {
    let expected = "
failover        tolerates a host failure: no, the cluster would lose its majority
cluster         c-1
quorum          yes
leader          h1
hosts           1 of 2 online
vms             3 of 4 running
commit latency  1.2 ms
timings         heartbeat 500ms, freeze after 4.0s, failover after 6.0s
other timings   h2: freeze after 12s, failover after 15s
HA vms          2 on h1, lease expires in 3.4s
reported by     h1
version         0.1.0
feature level   1
problems        host h2 is offline. Check its power
warnings        h2 does not answer

MEMBER  NAME  ROLE    REACHABLE  ADDRESS
     1  h1    leader  yes        10.0.0.1:50052
     2  h2    voter   no         10.0.0.2:50052
";
    check(&status_text(&a_cluster_of_two(), false), expected);
    let headless = status_text(&ClusterStatus::default(), false);
    assert!(
        headless.contains("NO: nothing can be changed") && headless.contains("none"),
        "{headless}"
    );
}

#[test]
fn the_status_names_the_command_that_removes_an_unreachable_host() {
    for (host, is_advised) in [("h1", false), ("h2", true)] {
        let mut status = a_cluster_of_two();
        status.problems[0].host = host.to_owned();
        status.problems[0].set_goal(plasmavmc_proto::api::problem::Goal::Online);
        let text = status_text(&status, false);
        let command = format!("plasmavmc cluster remove {host} --dead");
        assert_eq!(text.contains(&command), is_advised, "{text}");
    }
}

#[test]
fn the_status_begins_with_whether_a_host_may_die() {
    let mut status = a_cluster_of_two();
    status.tolerance = Some(FailureTolerance {
        verdict: Verdict::UnprotectedVms.into(),
        hosts: Vec::new(),
        vms: ["db", "web", "mail"].map(str::to_owned).into(),
    });
    let begins = |status: &ClusterStatus, expected: &str| {
        let text = status_text(status, false);
        assert!(text.lines().next().unwrap().ends_with(expected), "{text}");
    };
    begins(&status, "no, not protected: db, web, mail");
    status
        .tolerance
        .insert(FailureTolerance::default())
        .set_verdict(Verdict::Tolerant);
    begins(&status, "tolerates a host failure: yes");
}

#[test]
fn without_a_quorum_nothing_is_counted_as_dead() {
    let cut_off = ClusterStatus {
        has_quorum: false,
        hosts_online: 0,
        vms: 0,
        vms_running: 0,
        ..a_cluster_of_two()
    };
    let shown = status_text(&cut_off, false);
    let has = |name: &str, text: &str| shown.lines().any(|line| line.starts_with(name) && line.ends_with(text));
    assert!(
        has("hosts ", "unknown without a quorum; last known total: 2"),
        "{shown}"
    );
    assert!(has("vms ", "unknown without a quorum"), "{shown}");
}

#[test]
fn changed_timings_are_shown_beside_the_old_ones() {
    let timings = |heartbeat_ms, freeze_after_ms, failover_after_ms| ClusterTimings {
        heartbeat_ms,
        freeze_after_ms,
        failover_after_ms,
    };
    let answer = SetTimingsResponse {
        before: Some(timings(1000, 4000, 6000)),
        after: Some(timings(1000, 2500, 15_000)),
    };
    let expected = "
TIMING          OLD   NEW
heartbeat       1.0s  1.0s
freeze-after    4.0s  2.5s
failover-after  6.0s  15s
";
    check(&timings_table(&answer, false), expected);
}

#[test]
fn operations_in_a_table() {
    let pull = Operation {
        id: "22222222-0000-4000-8000-000000000002".to_owned(),
        kind: "pull".to_owned(),
        image: "debian-12".to_owned(),
        state: operation::State::Running.into(),
        step: "downloads it".to_owned(),
        progress: Some(Progress {
            done_bytes: 75 << 20,
            total_bytes: 300 << 20,
        }),
        parameters: [("pool".to_owned(), "nas".to_owned())].into(),
        created_at_ms: NOW - 5_000,
        host: "h1".to_owned(),
        ..Operation::default()
    };
    let expected = "
ID                                    KIND  NAME       STATE    HOST  AGE  STEP
11111111-0000-4000-8000-000000000001  stop  web        failed   h1    90s  the agent is silent (AGENT_UNRESPONSIVE)
22222222-0000-4000-8000-000000000002  pull  debian-12  running  h1    5s   downloads it: 25% of 300M
";
    check(&operations_table(&[stop_failed(), pull.clone()], false, NOW), expected);
    let expected = "
id          22222222-0000-4000-8000-000000000002
kind        pull
image       debian-12
parameters  pool: nas
state       running
step        downloads it: 25% of 300M
host        h1
created     2023-11-14T22:13:15Z (5s ago)
";
    check(&operation_text(&pull, NOW), expected);
}

#[test]
fn the_steps_of_an_operation_have_their_times() {
    let step = |at_ms, text: &str| OperationStep {
        at_ms,
        text: text.to_owned(),
    };
    let restart = Operation {
        steps: vec![
            step(NOW - 90_000, "contacting the guest agent"),
            step(NOW - 77_500, "QEMU exited; starting the VM again"),
        ],
        ..stop_failed()
    };
    let shown = operation_text(&restart, NOW);
    let expected = "
steps       0ms  contacting the guest agent
            12s  QEMU exited; starting the VM again";
    assert!(shown.ends_with(expected), "{shown}");
}

#[test]
fn images_in_a_table() {
    let image = Image {
        name: "debian-12".to_owned(),
        size_mb: 3072,
        file_bytes: (331 << 20) - 7,
        source: "https://cloud.debian.org/debian-12.qcow2".to_owned(),
        user: "debian".to_owned(),
        created_at_ms: NOW - 300_000,
        vms: vec!["db".to_owned(), "web".to_owned()],
        ..Image::default()
    };
    let expected = "
NAME       SIZE  FILE  USER    VMS  AGE  SOURCE
debian-12    3G  331M  debian    2  5m   https://cloud.debian.org/debian-12.qcow2
";
    check(&images_table(&[image], false, NOW), expected);
}

#[test]
fn a_vm_is_explained() {
    let verdict = |host: &str, fits, reasons: &[&str]| HostVerdict {
        host: host.to_owned(),
        fits,
        reasons: reasons.iter().map(|reason| (*reason).to_owned()).collect(),
        score: 40,
    };
    let explained = ExplainVmResponse {
        vm: Some(lost()),
        summary: "Its host is silent.".to_owned(),
        decisions: vec![Decision {
            revision: 12,
            at_ms: NOW - 300_000,
            kind: "place".to_owned(),
            text: "on h2".to_owned(),
            evidence: vec!["h2 had 4096 MiB free at revision 11".to_owned()],
        }],
        hosts: vec![
            verdict("h1", false, &["needs 1000 MiB, 512 free", "is draining"]),
            verdict("h3", true, &[]),
        ],
        operations: vec![stop_failed()],
    };
    let expected = "
database (vmid 7) is unknown (12s ago) on h2: h2 was last heard of 12 s ago

Its host is silent.

Placement candidates:
HOST  FITS  REASON
h1    no    needs 1000 MiB, 512 free; is draining
h3    yes   -

Decisions:
   5m ago  place: on h2 (revision 12)
           because h2 had 4096 MiB free at revision 11

Operations:
ID                                    KIND  NAME  STATE   HOST  AGE  STEP
11111111-0000-4000-8000-000000000001  stop  web   failed  h1    90s  the agent is silent (AGENT_UNRESPONSIVE)
";
    check(&explain_text(&explained, false, NOW), expected);
}

#[test]
fn events_are_lines() {
    let event = Event {
        revision: 5,
        at_ms: NOW,
        kind: "vm.state".to_owned(),
        vm_name: "web".to_owned(),
        host: "h1".to_owned(),
        text: "running".to_owned(),
        ..Event::default()
    };
    check(
        &event_line(&event),
        "2023-11-14T22:13:20Z  vm.state           web@h1               running",
    );
}

#[test]
fn json_and_yaml_of_a_list() {
    let member = ClusterMember {
        id: 1,
        name: "h1".to_owned(),
        ..ClusterMember::default()
    };
    let list = [to_node(&member)];
    check(
        &serialize(OutputFormat::Json, &list),
        "[\n  {\n    \"id\": 1,\n    \"name\": \"h1\",\n    \"address\": \"\",\n    \"role\": \"\",\n    \
         \"is_reachable\": false,\n    \"is_witness\": false\n  }\n]",
    );
    check(
        &serialize(OutputFormat::Yaml, &list),
        "- id: 1\n  name: h1\n  address: ''\n  role: ''\n  is_reachable: false\n  is_witness: false",
    );
}

#[test]
fn a_note_cannot_control_the_terminal() {
    assert_eq!(super::without_escapes("a\u{1b}[2J\r\u{9b}b\nc"), "a [2J  b\nc");
}
