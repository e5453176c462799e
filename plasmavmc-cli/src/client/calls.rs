//! Maps each request to its call, and marks the requests that carry a request id.

use plasmavmc_proto::api::{BalanceHostsRequest, PatchGuestsRequest, PowerVmsRequest, UpgradeClusterRequest};
use plasmavmc_proto::api::{GetVmDefaultsRequest, VmDefaults};
use std::time::Duration;

use plasmavmc_proto::api::alert_service_client::AlertServiceClient;
use plasmavmc_proto::api::backup_service_client::BackupServiceClient;
use plasmavmc_proto::api::cluster_service_client::ClusterServiceClient;
use plasmavmc_proto::api::environment_service_client::EnvironmentServiceClient;
use plasmavmc_proto::api::event_service_client::EventServiceClient;
use plasmavmc_proto::api::guest_service_client::GuestServiceClient;
use plasmavmc_proto::api::host_service_client::HostServiceClient;
use plasmavmc_proto::api::image_service_client::ImageServiceClient;
use plasmavmc_proto::api::network_service_client::NetworkServiceClient;
use plasmavmc_proto::api::operation_service_client::OperationServiceClient;
use plasmavmc_proto::api::snapshot_service_client::SnapshotServiceClient;
use plasmavmc_proto::api::transfer_service_client::TransferServiceClient;
use plasmavmc_proto::api::upgrade_service_client::UpgradeServiceClient;
use plasmavmc_proto::api::user_service_client::UserServiceClient;
use plasmavmc_proto::api::vm_service_client::VmServiceClient;
use plasmavmc_proto::api::volume_service_client::VolumeServiceClient;
use plasmavmc_proto::api::{
    ActivateHostRequest, CancelOperationRequest, ClusterStatus, ClusterStatusRequest, CreateNetworkRequest,
    CreateTokenRequest, CreateTokenResponse, CreateVmRequest, DeleteImageRequest, DeleteImageResponse,
    DeleteNetworkRequest, DeleteNetworkResponse, DeleteVmRequest, DrainHostRequest, Event, ExplainVmRequest,
    ExplainVmResponse, GetHostRequest, GetOperationRequest, GetVmRequest, Host, InitRequest, JoinRequest,
    ListHostsRequest, ListHostsResponse, ListImagesRequest, ListImagesResponse, ListNetworksRequest,
    ListNetworksResponse, ListOffersRequest, ListOffersResponse, ListOperationsRequest, ListOperationsResponse,
    ListVmsRequest, ListVmsResponse, MigrateVmRequest, Network, Operation, PauseVmRequest, PredictHostLossRequest,
    PredictHostLossResponse, PrepareHostShutdownRequest, PullImageRequest, RebootVmRequest, RecoverVmRequest,
    RemoveHostRequest, ResetVmRequest, RestartVmRequest, ResumeVmRequest, SetTimingsRequest, SetTimingsResponse,
    StartVmRequest, StopVmRequest, UpdateNetworkRequest, UpdateVmRequest, Vm, WatchEventsRequest, WatchVmsRequest,
    WatchVmsResponse,
};
use plasmavmc_proto::api::{
    AddBackupTargetRequest, AddBackupTargetResponse, BackupPlan, BackupSettings, BackupTarget,
    CheckBackupTargetRequest, ConfirmBackupKeyRequest, CreateBackupRequest, CreateSnapshotRequest,
    DeleteBackupPlanRequest, DeleteBackupRequest, DeleteBackupResponse, DeleteSnapshotRequest, DeleteSnapshotResponse,
    ExportVmRequest, ExportVmResponse, GetBackupSettingsRequest, ListBackupStatesRequest, ListBackupStatesResponse,
    ListBackupsRequest, ListBackupsResponse, ListSnapshotsRequest, ListSnapshotsResponse, RemoveBackupTargetRequest,
    RestoreBackupRequest, RestoreSettingsRequest, RestoreSettingsResponse, RevertSnapshotRequest, TestBackupRequest,
};
use plasmavmc_proto::api::{Alerts, GetAlertsRequest, SetAlertsRequest, TestAlertsRequest, TestAlertsResponse};
use plasmavmc_proto::api::{
    ApplyEnvironmentRequest, ApplyEnvironmentResponse, EnvironmentPlan, ForgetEnvironmentRequest,
    ForgetEnvironmentResponse, ListEnvironmentsRequest, ListEnvironmentsResponse, PlanEnvironmentRequest,
};
use plasmavmc_proto::api::{BackupRequest, BackupResponse, BalancePlan, PlanBalanceRequest, SetBalancingRequest};
use plasmavmc_proto::api::{
    CheckGuestRequest, DescribeGuestRequest, ExecInGuestRequest, ExecInGuestResponse, GuestHealth, GuestInfo,
};
use plasmavmc_proto::api::{CloneVmRequest, CreateImageRequest};
use plasmavmc_proto::api::{CreateLoginLinkRequest, LoginLink, SetPasswordRequest, SetPasswordResponse};
use plasmavmc_proto::api::{
    CreateUserRequest, CreateUserResponse, DeleteUserRequest, DeleteUserResponse, ListUsersRequest, ListUsersResponse,
    WhoAmIRequest, WhoAmIResponse,
};
use plasmavmc_proto::api::{DeleteVolumeRequest, DeleteVolumeResponse, ListVolumesRequest, ListVolumesResponse};
use plasmavmc_proto::api::{GetVmTelemetryRequest, agent::Telemetry};
use plasmavmc_proto::api::{HostPackage, PackageRequest};
use plasmavmc_proto::api::{ReadGuestFileRequest, ReadGuestFileResponse};
use plasmavmc_proto::api::{RotateAuthorityRequest, RotateAuthorityResponse, SetSshKeysRequest, SetSshKeysResponse};
use tonic::{Request, Status, Streaming};

use super::Channel;

/// A page of VMs with large specifications can exceed gRPC's default limit of 4 MiB.
pub const MAX_RESPONSE_BYTES: usize = 64 * 1024 * 1024;

/// A request with one response.
pub trait UnaryCall: Clone {
    type Answer: 'static;

    /// The id that makes a retry safe, if the call changes anything.
    fn request_id(&self) -> Option<&str>;

    /// Tells the server how long the client waits.
    fn send(self, channel: Channel, within: Duration) -> impl Future<Output = Result<Self::Answer, Status>>;
}

/// A request with a stream of responses.
pub trait StreamingCall: Clone {
    type Item: 'static;

    fn open(self, channel: Channel) -> impl Future<Output = Result<Streaming<Self::Item>, Status>>;
}

macro_rules! asks {
    ($($request:ident => $answer:ident, $client:ident::$call:ident $(, $id:ident)?;)*) => {$(
        impl UnaryCall for $request {
            type Answer = $answer;

            fn request_id(&self) -> Option<&str> {
                asks!(@id self $($id)?)
            }

            async fn send(self, channel: Channel, within: Duration) -> Result<$answer, Status> {
                let mut request = Request::new(self);
                request.set_timeout(within);
                let mut client = $client::new(channel).max_decoding_message_size(MAX_RESPONSE_BYTES);
                Ok(client.$call(request).await?.into_inner())
            }
        }
    )*};
    (@id $self:ident) => { None };
    (@id $self:ident $id:ident) => { Some($self.$id.as_str()) };
}

macro_rules! follows {
    ($($request:ident => $item:ident, $client:ident::$call:ident;)*) => {$(
        impl StreamingCall for $request {
            type Item = $item;

            async fn open(self, channel: Channel) -> Result<Streaming<$item>, Status> {
                let mut client = $client::new(channel).max_decoding_message_size(MAX_RESPONSE_BYTES);
                Ok(client.$call(self).await?.into_inner())
            }
        }
    )*};
}

asks! {
    CreateSnapshotRequest => Operation, SnapshotServiceClient::create_snapshot, request_id;
    ListSnapshotsRequest => ListSnapshotsResponse, SnapshotServiceClient::list_snapshots;
    RevertSnapshotRequest => Operation, SnapshotServiceClient::revert_snapshot, request_id;
    DeleteSnapshotRequest => DeleteSnapshotResponse, SnapshotServiceClient::delete_snapshot;
    AddBackupTargetRequest => AddBackupTargetResponse, BackupServiceClient::add_backup_target;
    ConfirmBackupKeyRequest => BackupTarget, BackupServiceClient::confirm_backup_key;
    RemoveBackupTargetRequest => BackupSettings, BackupServiceClient::remove_backup_target;
    CheckBackupTargetRequest => Operation, BackupServiceClient::check_backup_target;
    BackupPlan => BackupSettings, BackupServiceClient::set_backup_plan;
    DeleteBackupPlanRequest => BackupSettings, BackupServiceClient::delete_backup_plan;
    GetBackupSettingsRequest => BackupSettings, BackupServiceClient::get_backup_settings;
    ListBackupStatesRequest => ListBackupStatesResponse, BackupServiceClient::list_backup_states;
    CreateBackupRequest => Operation, BackupServiceClient::create_backup, request_id;
    ListBackupsRequest => ListBackupsResponse, BackupServiceClient::list_backups;
    DeleteBackupRequest => DeleteBackupResponse, BackupServiceClient::delete_backup;
    TestBackupRequest => Operation, BackupServiceClient::test_backup, request_id;
    RestoreBackupRequest => Operation, BackupServiceClient::restore_backup, request_id;
    RestoreSettingsRequest => RestoreSettingsResponse, BackupServiceClient::restore_settings;
    CreateVmRequest => Vm, VmServiceClient::create_vm, request_id;
    PowerVmsRequest => Operation, VmServiceClient::power_vms, request_id;
    PatchGuestsRequest => Operation, GuestServiceClient::patch_guests, request_id;
    BalanceHostsRequest => Operation, HostServiceClient::balance_hosts, request_id;
    UpgradeClusterRequest => Operation, UpgradeServiceClient::upgrade_cluster, request_id;
    CloneVmRequest => Operation, VmServiceClient::clone_vm, request_id;
    GetVmDefaultsRequest => VmDefaults, VmServiceClient::get_vm_defaults;
    GetVmRequest => Vm, VmServiceClient::get_vm;
    ListVmsRequest => ListVmsResponse, VmServiceClient::list_vms;
    UpdateVmRequest => Vm, VmServiceClient::update_vm, request_id;
    DeleteVmRequest => Operation, VmServiceClient::delete_vm, request_id;
    StartVmRequest => Operation, VmServiceClient::start_vm, request_id;
    StopVmRequest => Operation, VmServiceClient::stop_vm, request_id;
    RebootVmRequest => Operation, VmServiceClient::reboot_vm, request_id;
    RestartVmRequest => Operation, VmServiceClient::restart_vm, request_id;
    ResetVmRequest => Operation, VmServiceClient::reset_vm, request_id;
    PauseVmRequest => Operation, VmServiceClient::pause_vm, request_id;
    ResumeVmRequest => Operation, VmServiceClient::resume_vm, request_id;
    MigrateVmRequest => Operation, VmServiceClient::migrate_vm, request_id;
    RecoverVmRequest => Vm, VmServiceClient::recover_vm;
    ExplainVmRequest => ExplainVmResponse, VmServiceClient::explain_vm;
    CheckGuestRequest => GuestHealth, GuestServiceClient::check_guest;
    DescribeGuestRequest => GuestInfo, GuestServiceClient::describe_guest;
    GetVmTelemetryRequest => Telemetry, VmServiceClient::get_vm_telemetry;
    ListHostsRequest => ListHostsResponse, HostServiceClient::list_hosts;
    PredictHostLossRequest => PredictHostLossResponse, HostServiceClient::predict_host_loss;
    GetHostRequest => Host, HostServiceClient::get_host;
    // Idempotent: a drained host stays drained.
    DrainHostRequest => Host, HostServiceClient::drain_host;
    ActivateHostRequest => Host, HostServiceClient::activate_host;
    // A repeated request only restarts the time limit.
    PrepareHostShutdownRequest => Host, HostServiceClient::prepare_host_shutdown;
    PlanBalanceRequest => BalancePlan, HostServiceClient::plan_balance;
    // Idempotent: it is a setting.
    SetBalancingRequest => BalancePlan, HostServiceClient::set_balancing;
    PackageRequest => HostPackage, UpgradeServiceClient::get_package;
    ListNetworksRequest => ListNetworksResponse, NetworkServiceClient::list_networks;
    // Idempotent: an existing network, or one that is already as requested, is not changed again.
    CreateNetworkRequest => Network, NetworkServiceClient::create_network;
    UpdateNetworkRequest => Network, NetworkServiceClient::update_network;
    DeleteNetworkRequest => DeleteNetworkResponse, NetworkServiceClient::delete_network;
    ListImagesRequest => ListImagesResponse, ImageServiceClient::list_images;
    ListOffersRequest => ListOffersResponse, ImageServiceClient::list_offers;
    // A repeated request joins the pull that is under way.
    PullImageRequest => Operation, ImageServiceClient::pull_image;
    // The same.
    CreateImageRequest => Operation, ImageServiceClient::create_image;
    DeleteImageRequest => DeleteImageResponse, ImageServiceClient::delete_image;
    ListVolumesRequest => ListVolumesResponse, VolumeServiceClient::list_volumes;
    DeleteVolumeRequest => DeleteVolumeResponse, VolumeServiceClient::delete_volume;
    ClusterStatusRequest => ClusterStatus, ClusterServiceClient::status;
    // These two go to one specific server: see `Client::only_server`.
    InitRequest => ClusterStatus, ClusterServiceClient::init;
    JoinRequest => ClusterStatus, ClusterServiceClient::join;
    // If the response is lost, the token stays unknown to everyone, and expires.
    CreateTokenRequest => CreateTokenResponse, ClusterServiceClient::create_token;
    RemoveHostRequest => ClusterStatus, ClusterServiceClient::remove_host;
    // A retry continues. If only the response was lost, the key is replaced once more, which does no harm.
    RotateAuthorityRequest => RotateAuthorityResponse, ClusterServiceClient::rotate_authority;
    // Idempotent: timings that are already set are not changed again.
    SetTimingsRequest => SetTimingsResponse, ClusterServiceClient::set_timings;
    // Idempotent: a key is added or removed once.
    SetSshKeysRequest => SetSshKeysResponse, ClusterServiceClient::set_ssh_keys;
    // If the response is lost, nobody knows the secret: the user has to be removed and added again.
    CreateUserRequest => CreateUserResponse, UserServiceClient::create_user;
    ListUsersRequest => ListUsersResponse, UserServiceClient::list_users;
    DeleteUserRequest => DeleteUserResponse, UserServiceClient::delete_user;
    SetPasswordRequest => SetPasswordResponse, UserServiceClient::set_password;
    CreateLoginLinkRequest => LoginLink, UserServiceClient::create_login_link;
    GetAlertsRequest => Alerts, AlertServiceClient::get_alerts;
    SetAlertsRequest => Alerts, AlertServiceClient::set_alerts;
    TestAlertsRequest => TestAlertsResponse, AlertServiceClient::test_alerts;
    WhoAmIRequest => WhoAmIResponse, UserServiceClient::who_am_i;
    PlanEnvironmentRequest => EnvironmentPlan, EnvironmentServiceClient::plan_environment;
    ListEnvironmentsRequest => ListEnvironmentsResponse, EnvironmentServiceClient::list_environments;
    ForgetEnvironmentRequest => ForgetEnvironmentResponse, EnvironmentServiceClient::forget_environment;
    GetOperationRequest => Operation, OperationServiceClient::get_operation;
    ListOperationsRequest => ListOperationsResponse, OperationServiceClient::list_operations;
    CancelOperationRequest => Operation, OperationServiceClient::cancel_operation;
}

follows! {
    ExportVmRequest => ExportVmResponse, TransferServiceClient::export_vm;
    WatchVmsRequest => WatchVmsResponse, VmServiceClient::watch_vms;
    GetOperationRequest => Operation, OperationServiceClient::watch_operation;
    WatchEventsRequest => Event, EventServiceClient::watch_events;
    ReadGuestFileRequest => ReadGuestFileResponse, GuestServiceClient::read_guest_file;
    BackupRequest => BackupResponse, ClusterServiceClient::backup;
    ExecInGuestRequest => ExecInGuestResponse, GuestServiceClient::exec_in_guest;
    // If it is sent twice, the second one finds nothing to do, or a plan that is no longer valid.
    ApplyEnvironmentRequest => ApplyEnvironmentResponse, EnvironmentServiceClient::apply_environment;
}
