//! The part of the API of Proxmox VE that reads, and switches VMs on and off, so that dashboards and inventories keep working.
//!
//! Each request becomes calls to this server's own API, on behalf of its caller.
//!
//! Must never: create or configure anything. Tools that do so expect a VM to stay on its node, and would replace it after
//! a failover.

mod login;
mod objects;

use std::time::Duration;

use axum::extract::{Request, State};
use axum::response::{IntoResponse, Response};
use http::header::CONTENT_TYPE;
use http::{Method, StatusCode};
use hyper::ext::ReasonPhrase;
use percent_encoding::percent_decode_str;
use plasmavmc_proto::api;
use plasmavmc_proto::api::backup_service_client::BackupServiceClient;
use plasmavmc_proto::api::cluster_service_client::ClusterServiceClient;
use plasmavmc_proto::api::guest_service_client::GuestServiceClient;
use plasmavmc_proto::api::operation_service_client::OperationServiceClient;
use plasmavmc_proto::api::snapshot_service_client::SnapshotServiceClient;
use plasmavmc_proto::api::user_service_client::UserServiceClient;
use plasmavmc_proto::api::vm_service_client::VmServiceClient;
use serde_json::{Value, json};
use tokio::time::timeout;
use tonic::{Code, Status};

use self::objects::ClusterState;
use super::in_process::InProcessChannel;

pub const ROUTE: &str = "/api2/json/{*path}";
const PATH_PREFIX: &str = "/api2/json/";
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// Clients choose what they send by it.
const RELEASE: &str = "8.4";

pub async fn handle(State(services): State<axum::Router>, request: Request) -> Response {
    let answer = timeout(RESPONSE_TIMEOUT, answer(services, request)).await;
    match answer.unwrap_or_else(|_| Err(Status::unavailable("timed out: try another host"))) {
        Ok(data) => json_response(&json!({"data": data})),
        Err(status) => error_response(&status),
    }
}

fn json_response(body: &Value) -> Response {
    ([(CONTENT_TYPE, "application/json;charset=UTF-8")], body.to_string()).into_response()
}

/// Clients look for words such as "does not exist" in the status line.
fn error_response(status: &Status) -> Response {
    let (code, message) = match status.code() {
        Code::Unauthenticated => (StatusCode::UNAUTHORIZED, status.message().to_owned()),
        Code::PermissionDenied => (StatusCode::FORBIDDEN, status.message().to_owned()),
        Code::InvalidArgument => (StatusCode::BAD_REQUEST, status.message().to_owned()),
        Code::Unimplemented => (StatusCode::NOT_IMPLEMENTED, status.message().to_owned()),
        _ => (
            StatusCode::INTERNAL_SERVER_ERROR,
            status.message().replace("not found", "does not exist"),
        ),
    };
    let mut response = (code, json_response(&json!({"data": null, "message": message}))).into_response();
    if let Ok(reason) = ReasonPhrase::try_from(message) {
        response.extensions_mut().insert(reason);
    }
    response
}

fn unsupported() -> Status {
    Status::unimplemented(
        "this is PlasmaVMC, whose Proxmox API only reads, and starts and stops VMs. For everything else, use its REST \
         API at /api/v1, its Ansible collection or its OpenTofu provider: see /docs",
    )
}

async fn answer(services: axum::Router, request: Request) -> Result<Value, Status> {
    let channel = InProcessChannel::new(services, &request).for_proxmox();
    let (uri, is_read) = (request.uri().clone(), request.method() == Method::GET);
    let path = percent_decode_str(uri.path().trim_start_matches(PATH_PREFIX)).decode_utf8_lossy();
    let path: Vec<&str> = path.split('/').filter(|part| !part.is_empty()).collect();
    if request.method() == Method::POST && path == ["access", "ticket"] {
        return login::create_ticket(channel, request).await;
    }
    let channel = channel.with_login(login::authorization(&request)?);
    // Also for the answers that need no other call.
    let caller = UserServiceClient::new(channel.clone())
        .who_am_i(api::WhoAmIRequest {})
        .await?
        .into_inner();
    match (request.method(), path.as_slice()) {
        (&Method::POST, ["nodes", node, "qemu", vmid, "status", action]) => {
            let operation = switch_vm(channel, vmid, action).await?;
            Ok(objects::task_id(node, vmid, action, &operation).into())
        }
        (_, ["nodes", _, "qemu", vmid, rest @ ..]) if is_read => read_vm(channel, vmid, rest).await,
        (_, ["nodes", _, "tasks", task, part]) if is_read => {
            let id = objects::operation_id(task).to_owned();
            let operation = OperationServiceClient::new(channel)
                .get_operation(api::GetOperationRequest { id })
                .await?;
            objects::task(task, part, operation.get_ref()).ok_or_else(unsupported)
        }
        (_, ["access", "permissions"]) if is_read => Ok(objects::permissions(caller.role())),
        (_, path) if is_read => read_cluster(channel, path, uri.query().unwrap_or_default()).await,
        _ => Err(unsupported()),
    }
}

async fn switch_vm(channel: InProcessChannel, vmid: &str, action: &str) -> Result<api::Operation, Status> {
    let (mut vms, id) = (VmServiceClient::new(channel), vmid.to_owned());
    macro_rules! request {
        ($message:ident $(, $field:ident: $value:expr)?) => {
            api::$message { id, $($field: $value,)? ..Default::default() }
        };
    }
    let begun = match action {
        "start" => vms.start_vm(request!(StartVmRequest)).await,
        "shutdown" | "stop" => vms.stop_vm(request!(StopVmRequest, force: action == "stop")).await,
        // In Proxmox, a reboot also applies pending changes.
        "reboot" => vms.restart_vm(request!(RestartVmRequest)).await,
        "reset" => vms.reset_vm(request!(ResetVmRequest)).await,
        "suspend" => vms.pause_vm(request!(PauseVmRequest)).await,
        "resume" => vms.resume_vm(request!(ResumeVmRequest)).await,
        _ => return Err(unsupported()),
    };
    Ok(begun?.into_inner())
}

/// VMs change their hosts, so the node in the path does not matter.
async fn read_vm(channel: InProcessChannel, vmid: &str, path: &[&str]) -> Result<Value, Status> {
    let (mut vms, id) = (VmServiceClient::new(channel.clone()), vmid.to_owned());
    let vm = vms.get_vm(api::GetVmRequest { id, stale: false }).await?.into_inner();
    let id = vm.id.clone();
    Ok(match path {
        ["config"] => objects::vm_config(&vm),
        ["status", "current"] => {
            // A VM that does not run has none.
            let usage = vms
                .get_vm_telemetry(api::GetVmTelemetryRequest { id, from_host: true })
                .await;
            objects::vm_status(&vm, usage.ok().and_then(|usage| usage.into_inner().current).as_ref())
        }
        ["snapshot"] => {
            let listed = SnapshotServiceClient::new(channel)
                .list_snapshots(api::ListSnapshotsRequest { id })
                .await?;
            objects::snapshots(&listed.get_ref().snapshots)
        }
        ["agent", "network-get-interfaces"] => {
            let guest = GuestServiceClient::new(channel)
                .describe_guest(api::DescribeGuestRequest { id })
                .await?;
            objects::interfaces(guest.get_ref())
        }
        _ => return Err(unsupported()),
    })
}

async fn read_cluster(channel: InProcessChannel, path: &[&str], query: &str) -> Result<Value, Status> {
    let state = async || cluster_state(channel.clone()).await;
    Ok(match path {
        ["version"] | ["nodes", _, "version"] => {
            json!({"version": format!("{RELEASE}.0"), "release": RELEASE, "repoid": "plasmavmc"})
        }
        ["pools"] | ["nodes", _, "lxc" | "replication" | "tasks"] | ["nodes", _, "apt", "update"] => json!([]),
        ["nodes", _, "disks", "list"] => json!([]),
        ["cluster", "config", "qdevice"] => json!({}),
        ["nodes", _, "subscription"] => json!({"status": "notfound"}),
        ["cluster", "status"] => state().await?.members(),
        ["cluster", "resources"] => {
            let kind = form_urlencoded::parse(query.as_bytes()).find(|(name, _)| name == "type");
            state().await?.resources(kind.as_ref().map(|(_, kind)| kind.as_ref()))
        }
        ["cluster", "backup-info", "not-backed-up"] => {
            let request = api::ListBackupStatesRequest::default();
            let backups = BackupServiceClient::new(channel.clone())
                .list_backup_states(request)
                .await?;
            state().await?.vms_without_plan(&backups.get_ref().states)
        }
        ["nodes"] => state().await?.resources(Some("node")),
        ["nodes", node, part @ ("qemu" | "storage" | "status" | "network")] => {
            let found = state().await?.of_node(node, part);
            found.ok_or_else(|| Status::not_found(format!("node {node} not found")))?
        }
        _ => return Err(unsupported()),
    })
}

/// Reads the overview until it is complete. Like Proxmox, it also answers without a quorum.
async fn cluster_state(channel: InProcessChannel) -> Result<ClusterState, Status> {
    let mut cluster = ClusterServiceClient::new(channel).max_decoding_message_size(usize::MAX);
    let mut overview = cluster.watch_overview(api::WatchOverviewRequest {}).await?.into_inner();
    let mut state = ClusterState::default();
    while let Some(message) = overview.message().await? {
        if state.update(message) {
            return Ok(state);
        }
    }
    Err(Status::unavailable("this server is stopping: try another host"))
}
