use std::sync::{Arc, Mutex};

use futures::{StreamExt, stream};
use plasmavmc_proto::api::{
    Condition, CreateVmRequest, DeleteVmRequest, Disk, GetOperationRequest, GuestHealth, ImageFormat,
    ImportImageRequest, ListVmsResponse, Operation, OperationError, SetSshKeysRequest, SetSshKeysResponse,
    SetTimingsRequest, SetTimingsResponse, StopVmRequest, UpdateVmRequest, Vm, VmSpec, operation, vm,
};
use prost::Message;
use tonic::{Code, Status};

use super::*;
use crate::fake::{FakeServer, single_response, unreachable_address};

const OP: &str = "6f1c1c5e-7a52-4a55-9d8b-0e6f5a3c2b11";

async fn plasmavmc(server: &str, line: &str) -> ExitKind {
    let words = ["plasmavmc", "--server", server]
        .into_iter()
        .chain(line.split_whitespace());
    run(words.map(OsString::from)).await
}

fn web() -> Vm {
    let spec = VmSpec {
        name: "web".to_owned(),
        vcpus: 1,
        memory_mb: 512,
        ..VmSpec::default()
    };
    Vm {
        id: "7d0c0b5e-0000-4000-8000-000000000001".to_owned(),
        name: "web".to_owned(),
        generation: 4,
        spec: Some(spec),
        operation: OP.to_owned(),
        ..Vm::default()
    }
}

fn op(state: operation::State, error: Option<Code>) -> Operation {
    let error = error.map(|code| OperationError {
        code: code as u32,
        ..OperationError::default()
    });
    Operation {
        id: OP.to_owned(),
        kind: "stop".to_owned(),
        state: state.into(),
        error,
        ..Operation::default()
    }
}

/// A cluster whose operations end in this state.
async fn ending(state: operation::State, error: Option<Code>) -> FakeServer {
    FakeServer::with_responses(move |call, _| match call {
        "ListVms" => single_response(&ListVmsResponse {
            vms: vec![web()],
            ..ListVmsResponse::default()
        }),
        "GetVm" | "CreateVm" | "UpdateVm" => single_response(&web()),
        "WatchOperation" => {
            let under_way = op(operation::State::Running, None);
            Ok([under_way, op(state, error)]
                .iter()
                .map(prost::Message::encode_to_vec)
                .collect())
        }
        _ => single_response(&op(operation::State::Pending, None)),
    })
    .await
}

#[tokio::test]
async fn what_an_operation_comes_to_is_the_exit_status() {
    let table = [
        (operation::State::Done, None, ExitKind::Ok),
        (
            operation::State::Failed,
            Some(Code::FailedPrecondition),
            ExitKind::Refused,
        ),
        (
            operation::State::Failed,
            Some(Code::DeadlineExceeded),
            ExitKind::TimedOut,
        ),
        (operation::State::Failed, Some(Code::Internal), ExitKind::Failed),
        (operation::State::Cancelled, None, ExitKind::Failed),
    ];
    for (state, error, exit) in table {
        let fake = ending(state, error).await;
        for line in [
            "vm stop web",
            "vm create web --vcpus 1 --memory 1G -q",
            "op wait 6f1c1c5e7a524a559d8b0e6f5a3c2b11",
        ] {
            assert_eq!(plasmavmc(&fake.address, line).await, exit, "{line} {state:?} {error:?}");
        }
    }
}

#[tokio::test]
async fn what_a_server_answers_is_the_exit_status() {
    let table = [
        (Code::NotFound, 3),
        (Code::FailedPrecondition, 4),
        (Code::Unavailable, 5),
        (Code::DeadlineExceeded, 6),
        (Code::AlreadyExists, 7),
        (Code::InvalidArgument, 2),
        (Code::Internal, 1),
    ];
    for (code, exit) in table {
        let fake = FakeServer::with_responses(move |_, _| Err(Status::new(code, "on purpose"))).await;
        for line in [
            "vm get web",
            "vm start web -o json",
            "vm list",
            "cluster status",
            "vm watch",
        ] {
            assert_eq!(plasmavmc(&fake.address, line).await as u8, exit, "{line} {code:?}");
        }
    }
    assert_eq!(
        plasmavmc(&unreachable_address(), "vm list").await,
        ExitKind::Unavailable
    );
}

#[tokio::test]
async fn an_ssh_key_is_removed_by_its_comment_if_there_is_one_like_this() {
    let key = "ssh-ed25519 AAAA me@home";
    let known = SetSshKeysResponse {
        ssh_keys: vec![key.to_owned()],
    };
    let fake = FakeServer::with_responses(move |_, _| single_response(&known)).await;
    let remove = async |comment: &str| {
        let line = format!("cluster ssh-keys --remove {comment}");
        plasmavmc(&fake.address, &line).await
    };
    assert_eq!(remove("me@home").await, ExitKind::Ok);
    assert_eq!(remove("you@home").await, ExitKind::Usage);
    let asked: Vec<SetSshKeysRequest> = fake.requests("SetSshKeys");
    let removed: Vec<&String> = asked.iter().flat_map(|request| &request.remove).collect();
    assert_eq!(removed, [key]);
}

#[tokio::test]
async fn of_timings_only_what_is_given_is_sent() {
    let fake = FakeServer::with_responses(|call, request| {
        assert_eq!(call, "SetTimings");
        let asked = <SetTimingsRequest as prost::Message>::decode(request).unwrap();
        let expected = SetTimingsRequest {
            heartbeat_ms: Some(500),
            failover_after_ms: Some(90_000),
            ..SetTimingsRequest::default()
        };
        assert_eq!(asked, expected);
        single_response(&SetTimingsResponse::default())
    })
    .await;
    let line = "cluster set-timings --heartbeat 500ms --failover-after 90s";
    assert_eq!(plasmavmc(&fake.address, line).await, ExitKind::Ok);
}

#[tokio::test]
async fn what_is_wrong_on_the_command_line_reaches_nobody() {
    let fake = ending(operation::State::Done, None).await;
    let both = format!("{},{}", fake.address, fake.address);
    let lines = [
        "vm stop",
        "vm delete",
        "vm create web",
        "vm update web",
        "vm update web --set vcpu=2",
        "vm get Web/1",
        "cluster set-timings",
        "image import disk.img",
        "image import disk.gz",
        "image pull mine --url https://nas/mine",
        "cluster join 3f2a.secret",
        "login 3f2a.secret",
    ];
    for line in lines {
        assert_eq!(plasmavmc(&fake.address, line).await, ExitKind::Usage, "{line}");
    }
    for line in ["cluster init", "cluster join 3f2a.secret"] {
        assert_eq!(plasmavmc(&both, line).await, ExitKind::Usage, "{line}");
    }
    assert_eq!(plasmavmc("h1", "vm list").await, ExitKind::Usage);
    assert_eq!(fake.calls(), Vec::<String>::new());
}

#[tokio::test]
async fn every_change_carries_a_request_id() {
    let fake = ending(operation::State::Done, None).await;
    for line in [
        "vm stop web --guest-timeout 90s",
        "vm delete web --force --request-id mine",
        "vm update web --vcpus 2",
    ] {
        assert_eq!(plasmavmc(&fake.address, line).await, ExitKind::Ok, "{line}");
    }
    assert_eq!(
        plasmavmc(&fake.address, "vm create web --vcpus 1 --memory 1G --stopped").await,
        ExitKind::Ok
    );
    let stop: Vec<StopVmRequest> = fake.requests("StopVm");
    assert!(
        stop[0].request_id.len() == 36 && stop[0].timeout_s == 90 && !stop[0].wait,
        "{stop:?}"
    );
    let delete: Vec<DeleteVmRequest> = fake.requests("DeleteVm");
    assert!(
        delete[0].request_id == "mine" && delete[0].force && delete[0].id == "web",
        "{delete:?}"
    );
    let create: Vec<CreateVmRequest> = fake.requests("CreateVm");
    assert!(!create[0].request_id.is_empty() && create[0].powered_off, "{create:?}");
    let update: Vec<UpdateVmRequest> = fake.requests("UpdateVm");
    let mask = update[0].update_mask.clone().unwrap().paths;
    assert_eq!(
        (update[0].generation, mask, update[0].spec.as_ref().unwrap().vcpus),
        (4, vec!["vcpus".to_owned()], 2)
    );
}

#[tokio::test]
async fn a_change_that_somebody_was_faster_with_is_looked_at_again() {
    let refused = Mutex::new(2);
    let fake = FakeServer::with_responses(move |call, _| match call {
        "UpdateVm" => {
            let mut left = refused.lock().unwrap();
            if *left > 0 {
                *left -= 1;
                return Err(Status::aborted("it is generation 5"));
            }
            single_response(&web())
        }
        _ => single_response(&web()),
    })
    .await;
    assert_eq!(
        plasmavmc(&fake.address, "vm update web --vcpus 2 --generation 4").await,
        ExitKind::Conflict
    );
    assert_eq!(plasmavmc(&fake.address, "vm update web --vcpus 2").await, ExitKind::Ok);
    let ids: Vec<String> = fake
        .requests::<UpdateVmRequest>("UpdateVm")
        .into_iter()
        .map(|sent| sent.request_id)
        .collect();
    assert!(
        ids.len() == 3 && ids[1] != ids[2],
        "another content needs another id: {ids:?}"
    );
}

#[tokio::test]
async fn an_operation_is_followed_at_another_server_when_the_first_is_lost() {
    let losing = FakeServer::with_responses(|call, _| match call {
        "WatchOperation" => Err(Status::unavailable("going down")),
        _ => single_response(&op(operation::State::Running, None)),
    })
    .await;
    let good = ending(operation::State::Done, None).await;
    let both = format!("{},{}", losing.address, good.address);
    assert_eq!(plasmavmc(&both, "vm stop web").await, ExitKind::Ok);
    assert_eq!(good.requests::<GetOperationRequest>("WatchOperation")[0].id, OP);
}

#[tokio::test]
async fn whoever_stops_waiting_is_told_that_it_goes_on() {
    let fake = FakeServer::with_responses(|call, _| match call {
        "WatchOperation" => Ok(Vec::new()),
        _ => single_response(&op(operation::State::Running, None)),
    })
    .await;
    assert_eq!(
        plasmavmc(&fake.address, "vm stop web --timeout 600ms").await,
        ExitKind::TimedOut
    );
    assert_eq!(plasmavmc(&fake.address, "vm stop web --no-wait").await, ExitKind::Ok);
}

#[tokio::test]
async fn a_guest_that_is_not_far_enough_in_time_is_out_of_time() {
    let fake = ending(operation::State::Done, None).await;
    let line = "vm start web --wait=agent --timeout 600ms";
    assert_eq!(plasmavmc(&fake.address, line).await, ExitKind::TimedOut);
    assert!(fake.calls().ends_with(&["GetVm".to_owned()]), "{:?}", fake.calls());
    let both = "vm start web --wait=agent --no-wait";
    assert_eq!(plasmavmc(&fake.address, both).await, ExitKind::Usage);
}

#[test]
fn whoever_looks_for_a_command_of_the_server_is_told_where_it_is() {
    for (line, says) in [
        (
            "plasmavmc recover --dir D --name h1",
            "'plasmavmc-server recover --help'",
        ),
        ("plasmavmc recovery", "unrecognized subcommand"),
    ] {
        let words: Vec<OsString> = line.split_whitespace().map(OsString::from).collect();
        let error = parse_command_line(&words).unwrap_err().to_string();
        assert!(error.contains(says), "{error}");
    }
}

#[tokio::test]
async fn what_a_guest_said_before_its_reboot_does_not_count_afterwards() {
    let looks = Mutex::new(0);
    let fake = FakeServer::with_responses(move |call, _| match call {
        "GetVm" => {
            let mut looks = looks.lock().unwrap();
            *looks += 1;
            let mut web = web();
            web.set_state(vm::State::Running);
            // The first time, the cluster has not heard of the reboot yet.
            let agent = if *looks == 2 { "not_responding" } else { "responding" };
            web.agent = agent.to_owned();
            single_response(&web)
        }
        "CheckGuest" => single_response(&GuestHealth::default()),
        _ => single_response(&op(operation::State::Done, None)),
    })
    .await;
    assert_eq!(
        plasmavmc(&fake.address, "vm reboot web --wait=agent").await,
        ExitKind::Ok
    );
    assert_eq!(fake.calls(), ["RebootVm", "GetVm", "CheckGuest", "GetVm", "GetVm"]);
}

#[tokio::test]
async fn a_disk_that_the_guest_keeps_is_not_reported_as_removed() {
    let check = async |condition: &'static str, observed_generation, exit| {
        let fake = FakeServer::with_responses(move |_, _| {
            let mut web = web();
            let names = ["disk0", "disk1"].map(str::to_owned);
            let disks = names.map(|name| Disk {
                name,
                ..Disk::default()
            });
            web.spec.as_mut().unwrap().disks = disks.into();
            (web.power_on, web.observed_generation) = (true, observed_generation);
            web.set_state(vm::State::Running);
            web.conditions = vec![Condition {
                name: condition.to_owned(),
                text: "removing disk disk1 failed".to_owned(),
            }];
            single_response(&web)
        })
        .await;
        let line = "vm update web --remove disk1 --timeout 1s";
        assert_eq!(plasmavmc(&fake.address, line).await, exit, "{condition}");
    };
    check("next-start", 4, ExitKind::Ok).await;
    check("not-removed", 4, ExitKind::Refused).await;
    check("next-start", 3, ExitKind::TimedOut).await;
}

#[tokio::test]
async fn a_change_that_the_host_keeps_retrying_is_not_reported_as_made() {
    let fake = FakeServer::with_responses(|_, _| {
        let mut web = web();
        (web.power_on, web.observed_generation) = (true, 3);
        web.set_state(vm::State::Running);
        web.conditions = vec![Condition {
            name: "retrying".to_owned(),
            text: "adding disk data failed and will be retried".to_owned(),
        }];
        single_response(&web)
    })
    .await;
    for (option, exit) in [("--timeout 500ms", ExitKind::TimedOut), ("--no-wait", ExitKind::Ok)] {
        let line = format!("vm update web --cores 4 {option}");
        assert_eq!(plasmavmc(&fake.address, &line).await, exit, "{option}");
    }
}

/// A file for an image, longer than what a server takes before it has to read.
fn image_file() -> (tempfile::TempDir, String, Vec<u8>) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("disk-1.raw").display().to_string();
    let content: Vec<u8> = (0..5_000_000_u32).map(|at| (at / 1000) as u8).collect();
    std::fs::write(&path, &content).unwrap();
    (dir, path, content)
}

#[tokio::test]
async fn the_file_of_an_image_arrives_whole() {
    let (_dir, path, content) = image_file();
    let received: Arc<Mutex<Vec<ImportImageRequest>>> = Arc::default();
    let noted = Arc::clone(&received);
    let fake = FakeServer::with_stream_handler(move |mut requests| {
        let noted = Arc::clone(&noted);
        let answer = async move {
            while let Some(request) = requests.message().await? {
                let request = ImportImageRequest::decode(request.as_slice()).unwrap();
                noted.lock().unwrap().push(request);
            }
            Ok::<_, Status>(op(operation::State::Running, None).encode_to_vec())
        };
        Ok(stream::once(answer).boxed())
    })
    .await;
    let line = format!("image import {path} --no-wait --replace");
    assert_eq!(plasmavmc(&fake.address, &line).await, ExitKind::Ok);
    let received = received.lock().unwrap();
    let file = received[0].file.as_ref().unwrap();
    assert_eq!((file.name.as_str(), file.source.as_str()), ("disk-1", "disk-1.raw"));
    assert_eq!(
        (file.format(), file.file_bytes, file.replace),
        (ImageFormat::Raw, content.len() as u64, true)
    );
    let arrived: Vec<u8> = received.iter().flat_map(|request| request.data.clone()).collect();
    assert!(arrived == content, "{} of {} bytes", arrived.len(), content.len());
}

#[tokio::test]
async fn a_file_that_the_server_refuses_is_not_sent_to_its_end() {
    let (_dir, path, _) = image_file();
    let fake = FakeServer::with_responses(|_, _| Err(Status::failed_precondition("the pool is on another host"))).await;
    let line = format!("image import {path}");
    assert_eq!(plasmavmc(&fake.address, &line).await, ExitKind::Refused);
}

#[tokio::test]
async fn nothing_at_all_teaches_the_first_steps() {
    assert_eq!(run([OsString::from("plasmavmc")]).await, ExitKind::Ok);
    assert_eq!(run(["plasmavmc", "--help"].map(OsString::from)).await, ExitKind::Ok);
    assert_eq!(run(["plasmavmc", "vm"].map(OsString::from)).await, ExitKind::Usage);
}

#[test]
fn a_quota_is_removed_by_none_and_not_by_zero() {
    let is_accepted = |line: &str| parse_command_line(&Vec::from_iter(line.split(' ').map(OsString::from))).is_ok();
    assert!(is_accepted("plasmavmc user set con --max-vcpus none"));
    assert!(!is_accepted("plasmavmc user set con --max-vcpus 0"));
    assert!(!is_accepted("plasmavmc user set con --max-vcpus 4 --no-limits"));
}

#[test]
fn a_habit_of_qm_is_taken_or_answered_with_our_command() {
    let parse = |line: &str| super::parse_command_line(&Vec::from_iter(line.split(' ').map(Into::into)));
    for line in [
        "vm rename a b",
        "vm snapshot rollback a b",
        "vm create a --cores 2 --nic lan",
        "vm set a --size +1G",
        "vm create a --kernel built-in:tiny",
    ] {
        parse(&format!("plasmavmc {line}")).unwrap();
    }
    for (line, tip) in [
        ("list", "'plasmavmc vm list'"),
        ("start 100", "'plasmavmc vm start'"),
        ("vm rollback a b", "'plasmavmc vm snapshot revert"),
        ("cluster rollback", "'plasmavmc cluster upgrade --back'"),
        ("host strat", "unrecognized subcommand"),
    ] {
        let error = parse(&format!("plasmavmc {line}")).unwrap_err().to_string();
        assert!(error.contains(tip), "{line}: {error}");
    }
}
