//! The API calls, on a cluster of simulated hosts.

mod backups;
mod environments;
mod exposed;
mod images;
mod limited;
mod networks;
mod operations;
mod refusals;
mod requests;
mod ssh_keys;
mod storeless;
mod streams;
mod unknown;
mod updates;
mod watching;

use std::fmt::Debug;
use std::time::Duration;

use plasmavmc_proto::api;
use plasmavmc_types::OperationKind;
use tonic::{Code, Status};
use tonic_types::StatusExt;

use crate::ERROR_DOMAIN;
use crate::caller::Caller;
use crate::error::ApiError;
use crate::requests::IdempotencyKey;
use crate::simulated::SimulatedCluster;
use crate::vms::action::{VmActionRequest, run_action};
use crate::vms::create;

const STOP: OperationKind = OperationKind::Stop { force: false };
/// An id that does not exist.
const NOBODY: &str = "00000000-0000-4000-8000-00000000dead";
const PATIENCE: Duration = Duration::from_secs(60);

fn patient() -> Caller {
    Caller::admin_with_timeout(PATIENCE)
}

/// Checks that a call is refused with this code, this reason for programs, and these words in the remedy for people.
#[track_caller]
fn check<T: Debug>(answered: Result<T, ApiError>, code: Code, reason: &str, remedy: &str) {
    let status = Status::from(answered.expect_err("it is not refused"));
    let details = status.get_error_details();
    let info = details.error_info().expect("every refusal has a reason");
    assert_eq!((status.code(), info.reason.as_str()), (code, reason), "{status:?}");
    assert_eq!(info.domain, ERROR_DOMAIN);
    assert!(
        status.message().contains(remedy),
        "{:?} does not say {remedy:?}",
        status.message()
    );
}

/// Checks that a request is refused for these fields, all of which are reported at once.
#[track_caller]
fn check_fields<T: Debug>(answered: Result<T, ApiError>, fields: &[&str]) {
    let status = Status::from(answered.expect_err("it is not refused"));
    assert_eq!(status.code(), Code::InvalidArgument, "{status:?}");
    let details = status.get_error_details();
    let violations = &details.bad_request().expect("what is wrong is listed").field_violations;
    let found: Vec<&str> = violations.iter().map(|violation| violation.field.as_str()).collect();
    assert_eq!(found, fields, "{violations:#?}");
    for violation in violations {
        let (field, description) = (&violation.field, &violation.description);
        assert!(
            !description.is_empty() && status.message().contains(description.as_str()),
            "{field}"
        );
    }
}

fn small(name: &str) -> api::CreateVmRequest {
    api::CreateVmRequest {
        name: name.to_owned(),
        vcpus: 1,
        memory_mb: 64,
        ..Default::default()
    }
}

/// A VM that is never started.
async fn made(cluster: &SimulatedCluster, name: &str) -> api::Vm {
    let request = api::CreateVmRequest {
        powered_off: true,
        ..small(name)
    };
    create::create(&cluster.backend, request, patient()).await.unwrap()
}

/// A running VM.
async fn running(cluster: &SimulatedCluster, name: &str) -> api::Vm {
    let request = api::CreateVmRequest {
        wait: true,
        ..small(name)
    };
    let vm = create::create(&cluster.backend, request, patient()).await.unwrap();
    assert_eq!(vm.state(), api::vm::State::Running, "{vm:#?}");
    vm
}

fn anonymous() -> IdempotencyKey {
    IdempotencyKey::new("Any", "", &()).unwrap()
}

async fn order(cluster: &SimulatedCluster, vm: &str, kind: OperationKind) -> Result<api::Operation, ApiError> {
    let order = VmActionRequest::new(vm.to_owned(), kind, false, 0);
    run_action(&cluster.backend, order, anonymous(), patient()).await
}

/// Like [`order`], but waits until it is done.
async fn done(cluster: &SimulatedCluster, vm: &str, kind: OperationKind) -> api::Operation {
    let order = VmActionRequest::new(vm.to_owned(), kind, true, 0);
    run_action(&cluster.backend, order, anonymous(), patient())
        .await
        .unwrap()
}

async fn delete(
    cluster: &SimulatedCluster,
    vm: &str,
    force: bool,
    generation: u64,
) -> Result<api::Operation, ApiError> {
    let mut order = VmActionRequest::new(vm.to_owned(), OperationKind::Delete, false, 0);
    order.force_delete = force;
    order.generation = generation;
    run_action(&cluster.backend, order, anonymous(), patient()).await
}
