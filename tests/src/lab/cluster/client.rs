//! The public API of one node, every call with a deadline.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use chainfire::proto as store;
use plasmavmc_proto::api::cluster_service_client::ClusterServiceClient;
use plasmavmc_proto::api::guest_service_client::GuestServiceClient;
use plasmavmc_proto::api::host_service_client::HostServiceClient;
use plasmavmc_proto::api::image_service_client::ImageServiceClient;
use plasmavmc_proto::api::network_service_client::NetworkServiceClient;
use plasmavmc_proto::api::operation_service_client::OperationServiceClient;
use plasmavmc_proto::api::user_service_client::UserServiceClient;
use plasmavmc_proto::api::vm_service_client::VmServiceClient;
use plasmavmc_proto::api::{
    ActivateHostRequest, ClusterStatus, ClusterStatusRequest, ClusterTimings, CreateTokenRequest, CreateVmRequest,
    DeleteVmRequest, DrainHostRequest, GetOperationRequest, GetVmRequest, Host, ListHostsRequest,
    ListOperationsRequest, ListVmsRequest, Operation, RemoveHostRequest, SetTimingsRequest, SetTimingsResponse,
    StartVmRequest, StopVmRequest, Vm, operation, vm,
};
use plasmavmc_proto::node::ListeningRequest;
use plasmavmc_proto::node::node_client::NodeClient;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};
use tonic_types::StatusExt;

use super::node::CLUSTER_PORT;
use super::{tls, until};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Long enough for calls that wait for a guest to boot under TCG on a busy machine.
const CALL_TIMEOUT: Duration = Duration::from_secs(120);

const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(60);

/// A client of one node.
#[derive(Debug, Clone)]
pub struct Client {
    channel: Channel,
    /// The connection to the port that other members use.
    member_channel: Channel,
}

impl Client {
    /// `authority`: the directory with the cluster CA on the server's host.
    pub fn new(address: &str, authority: &Path) -> Result<Self> {
        Self::with_timeout(address, authority, CALL_TIMEOUT)
    }

    pub fn with_timeout(address: &str, authority: &Path, timeout: Duration) -> Result<Self> {
        let endpoint = |address: &str| {
            let endpoint = Endpoint::from_shared(format!("http://{address}"))?;
            anyhow::Ok(endpoint.connect_timeout(CONNECT_TIMEOUT).timeout(timeout))
        };
        let (host, _) = address.rsplit_once(':').context("an address without a port")?;
        let api = endpoint(address)?;
        Ok(Self {
            // Only clients on the same machine may connect without encryption.
            channel: match host.starts_with("127.") {
                true => api.connect_lazy(),
                false => tls::connect(&api, authority),
            },
            member_channel: tls::connect(&endpoint(&format!("{host}:{CLUSTER_PORT}"))?, authority),
        })
    }

    pub fn vms(&self) -> VmServiceClient<Channel> {
        VmServiceClient::new(self.channel.clone())
    }

    pub fn guests(&self) -> GuestServiceClient<Channel> {
        GuestServiceClient::new(self.channel.clone())
    }

    pub fn hosts(&self) -> HostServiceClient<Channel> {
        HostServiceClient::new(self.channel.clone())
    }

    pub fn cluster(&self) -> ClusterServiceClient<Channel> {
        ClusterServiceClient::new(self.channel.clone())
    }

    pub fn networks(&self) -> NetworkServiceClient<Channel> {
        NetworkServiceClient::new(self.channel.clone())
    }

    pub fn images(&self) -> ImageServiceClient<Channel> {
        ImageServiceClient::new(self.channel.clone())
    }

    pub fn operations(&self) -> OperationServiceClient<Channel> {
        OperationServiceClient::new(self.channel.clone())
    }

    pub fn users(&self) -> UserServiceClient<Channel> {
        UserServiceClient::new(self.channel.clone())
    }

    /// Changes a stored JSON value as a cluster member could, for example a timestamp. This node must be the leader.
    pub async fn edit_stored(&self, key: &str, edit: impl FnOnce(&mut serde_json::Value)) -> Result<()> {
        let get = store::GetRequest {
            key: key.to_owned().into(),
            stale: false,
        };
        let row = store::kv_client::KvClient::new(self.channel.clone())
            .get(get)
            .await?
            .into_inner()
            .kv
            .context("no such key")?;
        let mut value = serde_json::from_slice(&row.value)?;
        edit(&mut value);
        let put = store::PutCommand {
            key: row.key,
            value: serde_json::to_vec(&value)?.into(),
        };
        let put = store::OpCommand {
            op: Some(store::op_command::Op::Put(put)),
        };
        let txn = store::TxnCommand {
            success: vec![put],
            ..Default::default()
        };
        let mut members = store::cluster_client::ClusterClient::new(self.member_channel.clone());
        let status = members.status(store::StatusRequest {}).await?.into_inner();
        let request = store::ProposeRequest {
            cluster_id: status.cluster_id,
            to: status.leader_id,
            commands: vec![store::Command {
                command: Some(store::command::Command::Txn(txn)),
            }],
        };
        store::raft_client::RaftClient::new(self.member_channel.clone())
            .propose(request)
            .await?;
        Ok(())
    }

    pub async fn status(&self) -> Result<ClusterStatus, Status> {
        let answer = self.cluster().status(ClusterStatusRequest {}).await;
        Ok(answer?.into_inner())
    }

    /// Creates an invitation with which this many hosts can join.
    pub async fn create_invitation(&self, uses: u32) -> Result<String, Status> {
        let request = CreateTokenRequest { valid_s: 600, uses };
        Ok(self.cluster().create_token(request).await?.into_inner().invitation)
    }

    pub async fn list_hosts(&self) -> Result<Vec<Host>, Status> {
        let answer = self.hosts().list_hosts(ListHostsRequest::default()).await;
        Ok(answer?.into_inner().hosts)
    }

    /// Drains a host: it gets no new VMs, and its stopped VMs can move.
    pub async fn drain_host(&self, host: &str) -> Result<(), Status> {
        let request = DrainHostRequest {
            id: host.to_owned(),
            migrations: Some(0),
            ..Default::default()
        };
        self.hosts().drain_host(request).await.map(drop)
    }

    pub async fn activate_host(&self, host: &str) -> Result<(), Status> {
        let request = ActivateHostRequest { id: host.to_owned() };
        self.hosts().activate_host(request).await.map(drop)
    }

    /// Removes a host that is permanently off.
    pub async fn remove_dead_host(&self, host: &str) -> Result<(), Status> {
        let request = RemoveHostRequest {
            id: host.to_owned(),
            dead: true,
        };
        self.cluster().remove_host(request).await.map(drop)
    }

    pub async fn set_timings(&self, wanted: ClusterTimings) -> Result<SetTimingsResponse, Status> {
        let request = SetTimingsRequest {
            heartbeat_ms: Some(wanted.heartbeat_ms),
            freeze_after_ms: Some(wanted.freeze_after_ms),
            failover_after_ms: Some(wanted.failover_after_ms),
        };
        Ok(self.cluster().set_timings(request).await?.into_inner())
    }

    pub async fn create_vm(&self, request: CreateVmRequest) -> Result<Vm, Status> {
        Ok(self.vms().create_vm(request).await?.into_inner())
    }

    /// Creates a VM and waits until it runs.
    pub async fn create_running(&self, mut request: CreateVmRequest) -> Result<Vm> {
        request.wait = true;
        let name = request.name.clone();
        let vm = self
            .create_vm(request)
            .await
            .with_context(|| format!("creating {name}"))?;
        ensure!(vm.state() == vm::State::Running, "{}", describe_vm(&vm));
        ensure!(!vm.host.is_empty() && vm.pid > 0, "{vm:?}");
        Ok(vm)
    }

    pub async fn get_vm(&self, id: &str) -> Result<Vm, Status> {
        let request = GetVmRequest {
            id: id.to_owned(),
            stale: false,
        };
        Ok(self.vms().get_vm(request).await?.into_inner())
    }

    /// Returns all VMs, page by page.
    pub async fn list_vms(&self) -> Result<Vec<Vm>, Status> {
        let mut all = Vec::new();
        let mut request = ListVmsRequest::default();
        loop {
            let page = self.vms().list_vms(request.clone()).await?.into_inner();
            all.extend(page.vms);
            if page.next_page_token.is_empty() {
                return Ok(all);
            }
            request.page_token = page.next_page_token;
        }
    }

    /// Starts the VM and returns the finished operation.
    pub async fn start_vm(&self, id: &str) -> Result<Operation, Status> {
        let request = StartVmRequest {
            id: id.to_owned(),
            wait: true,
            ..StartVmRequest::default()
        };
        Ok(self.vms().start_vm(request).await?.into_inner())
    }

    /// Stops the VM and returns the finished operation.
    pub async fn stop_vm(&self, id: &str, force: bool) -> Result<Operation, Status> {
        let request = StopVmRequest {
            id: id.to_owned(),
            force,
            wait: true,
            ..StopVmRequest::default()
        };
        Ok(self.vms().stop_vm(request).await?.into_inner())
    }

    /// Deletes the VM and returns the finished operation.
    pub async fn delete_vm(&self, id: &str, force: bool) -> Result<Operation, Status> {
        let request = DeleteVmRequest {
            id: id.to_owned(),
            force,
            wait: true,
            ..DeleteVmRequest::default()
        };
        Ok(self.vms().delete_vm(request).await?.into_inner())
    }

    pub async fn operation(&self, id: &str) -> Result<Operation, Status> {
        let request = GetOperationRequest { id: id.to_owned() };
        Ok(self.operations().get_operation(request).await?.into_inner())
    }

    /// The operations that have not ended.
    pub async fn open_operations(&self) -> Result<Vec<Operation>, Status> {
        let answer = self
            .operations()
            .list_operations(ListOperationsRequest::default())
            .await;
        Ok(answer?.into_inner().operations)
    }

    /// Asks as a member whether this server has caught up with the store since it started.
    pub async fn has_joined(&self) -> Result<bool, String> {
        let answer = NodeClient::new(self.member_channel.clone())
            .listening(ListeningRequest {})
            .await;
        Ok(answer
            .map_err(|status| status.to_string())?
            .into_inner()
            .since_revision
            .is_some())
    }

    /// Waits until this server receives the next heartbeat of a host. From then on the server has seen that host alive.
    pub async fn until_heartbeats(&self, host: &str) -> Result<()> {
        // A starting server first replays old heartbeats, which look like new ones.
        until("it to listen", HEARTBEAT_TIMEOUT, async || {
            let has_joined = self.has_joined().await?;
            has_joined.then_some(()).ok_or_else(|| "it replays".to_owned())
        })
        .await?;
        let before = std::cell::Cell::new(0);
        until(&format!("a heartbeat of {host}"), HEARTBEAT_TIMEOUT, async || {
            let hosts = self.list_hosts().await.map_err(|status| status.to_string())?;
            let known = hosts.into_iter().find(|known| known.name == host);
            let ago_ms = known.map(|known| known.heartbeat_age_ms).unwrap_or_default();
            if before.replace(ago_ms) > ago_ms {
                Ok(())
            } else {
                Err(format!("the last one was {ago_ms} ms ago"))
            }
        })
        .await
    }

    /// Waits until the VM is in a state, and returns it.
    pub async fn until_vm_state(&self, id: &str, state: vm::State, timeout: Duration) -> Result<Vm> {
        self.until_vm(id, &format!("{id} to be {state:?}"), timeout, |vm| vm.state() == state)
            .await
    }

    /// Waits until the VM meets a condition, and returns it.
    pub async fn until_vm(&self, id: &str, what: &str, timeout: Duration, wanted: impl Fn(&Vm) -> bool) -> Result<Vm> {
        until(what, timeout, async || {
            let vm = self.get_vm(id).await.map_err(|status| status.to_string())?;
            if wanted(&vm) { Ok(vm) } else { Err(describe_vm(&vm)) }
        })
        .await
    }

    /// Waits until an operation has ended, and returns it.
    pub async fn until_operation_ends(&self, id: &str, timeout: Duration) -> Result<Operation> {
        until(&format!("operation {id} to end"), timeout, async || {
            let operation = self.operation(id).await.map_err(|status| status.to_string())?;
            if is_finished(&operation) {
                Ok(operation)
            } else {
                Err(format!("{operation:?}"))
            }
        })
        .await
    }
}

/// Whether this many hosts form one cluster, are alive, and have their voters. A new member does not vote at first, and if the
/// cluster loses another member then, it may have no quorum.
pub fn is_formed(status: &ClusterStatus, hosts: usize) -> bool {
    let voters = status.members.iter().filter(|member| member.role != "learner").count();
    // A witness is not a host, and sends no heartbeats.
    let is_alive = usize::try_from(status.hosts_online + status.witnesses) == Ok(hosts)
        && status
            .members
            .iter()
            .all(|member| member.is_reachable || !member.is_witness);
    status.has_quorum
        && status.members.len() == hosts
        && voters == if hosts == 4 { 3 } else { hosts.min(5) }
        && is_alive
}

pub fn is_finished(operation: &Operation) -> bool {
    use operation::State;
    matches!(operation.state(), State::Done | State::Failed | State::Cancelled)
}

/// Describes a VM in one line, for messages about failures.
pub fn describe_vm(vm: &Vm) -> String {
    format!(
        "{} is {:?} ({}), host {:?}, power {}, agent {:?}, qemu {:?}, conditions {:?}",
        vm.name,
        vm.state(),
        vm.reason,
        vm.host,
        vm.power_on,
        vm.agent,
        vm.qemu_state,
        vm.conditions
    )
}

/// The machine-readable parts of an error status.
pub fn code_and_reason(status: &Status) -> (Code, String) {
    let reason = status.get_details_error_info().map(|info| info.reason);
    (status.code(), reason.unwrap_or_default())
}

/// Errors that do not show whether the call was executed.
pub fn is_outcome_unknown(status: &Status) -> bool {
    matches!(
        status.code(),
        Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled | Code::Unknown
    )
}
