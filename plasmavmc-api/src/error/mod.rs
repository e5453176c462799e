//! Every error that a call can return, and the one table that maps them to their reasons and to gRPC.
//!
//! Each error has a code, a reason for programs (`ErrorInfo.reason`, domain `plasmavmc`), and a sentence for people
//! that says what to do. Invalid fields are listed as `BadRequest` violations.

mod environments;

pub use environments::EnvironmentError;

use plasmavmc_core::admission::AdmissionError;
use std::collections::HashMap;
use std::time::Duration;

use bytes::Bytes;
use chainfire::kv::KvError;
use plasmavmc_core::vms::lifecycle::Rejection;
use plasmavmc_types::{
    HostId, Operation, OperationError, OperationId, OperationState, PoolName, Reason, Role, ValidationError, Volume,
};
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt};

use crate::one_line::one_line;
use plasmavmc_store::{ChangeStreamError, StoreError, WriteError};

/// The longest sentence of an error, and the longest description of one field. They travel in headers, of which many
/// clients accept no more than 16 KiB.
const MAX_MESSAGE_BYTES: usize = 1024;
/// The longest description of all fields together.
const MAX_VIOLATIONS_BYTES: usize = 4096;
/// The domain of the reasons.
pub const ERROR_DOMAIN: &str = "plasmavmc";
const NO_QUORUM_REMEDY: &str = "start the servers that are down, or repair the network between them. Until then, only \
     a stale read shows this server's last known state";
/// When to retry a call to a server that has just started.
const STARTUP_RETRY_DELAY: Duration = Duration::from_millis(200);

/// Why a call failed.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub enum ApiError {
    #[error("this server is not part of a cluster: create a cluster, or join one")]
    NotInACluster,
    #[error("this server is still starting: try again in a moment, or use another server")]
    Starting,
    #[error("{0}")]
    Invalid(#[from] ValidationError),
    #[error("{invalid_field} {problem}")]
    Field { invalid_field: String, problem: String },
    #[error("VM {0} not found")]
    VmNotFound(String),
    #[error("host {0} not found")]
    HostNotFound(String),
    #[error("operation {0} not found; finished operations are only kept for a limited time")]
    OperationNotFound(String),
    #[error("network {0} not found")]
    NetworkNotFound(String),
    #[error("network {0} already exists: update it, or choose another name")]
    NetworkNameTaken(String),
    #[error("network {network} is in use by VM {vm}: connect the VM to another network, or delete the VM first")]
    NetworkInUse { network: String, vm: String },
    #[error("request ID {0} was already used for a different request: use a new ID for each request")]
    RequestIdReused(String),
    #[error("the VM of request {0} has since been deleted")]
    RequestVmDeleted(String),
    #[error("{}", .0.message)]
    Rejected(Rejection),
    #[error(transparent)]
    Failed(#[from] OperationError),
    /// The refusal of the host that a call was forwarded to, with its encoded details.
    #[error("{0}")]
    Forwarded(OperationError, Bytes),
    #[error("pool {0} not found, or its host is unreachable")]
    PoolNotFound(PoolName),
    #[error("{}: {}", .0.title(), operation_error(.0).map_or("the operation was cancelled", |error| &error.message))]
    OperationEnded(Box<Operation>),
    #[error("operation {operation} is still in progress ({step}): wait for it to finish")]
    StillInProgress { operation: OperationId, step: String },
    #[error("conflict with concurrent changes after {tries} attempts: try again")]
    Contended { tries: u32 },
    #[error("{0}")]
    Kv(KvError),
    #[error("this server did not catch up with the cluster within {} ms: try again, or use another \
         server", .0.as_millis())]
    CacheBehind(Duration),
    #[error(
        "your calls, streams and unread responses need more than the {} MiB that this server has for you: \
         close some, send less at once, or use another server",
        .limit.div_ceil(1 << 20)
    )]
    AccountFull { limit: usize },
    #[error("your calls need more processor time than this server has for you: call less often, or use another server")]
    CallsTooFast,
    #[error("too many consoles on this server (limit per client: {limit}): close some, or use another server")]
    TooManyConsoles { limit: usize },
    #[error("too many connections to guests (limit per server: {limit}): close some")]
    TooManyConnections { limit: usize },
    #[error("too many requests on this server: try again in a moment, or use another server")]
    TooManyRequests,
    #[error("timed out after {} s waiting for the complete request", .0.as_secs())]
    RequestTimeout(Duration),
    #[error(
        "changes since revision {requested} are no longer available: watch again without a revision \
         to get the full state first"
    )]
    RevisionCompacted { requested: u64 },
    #[error(
        "revision {requested} does not exist yet (current revision: {current}): resume from a \
         revision returned by this cluster"
    )]
    RevisionAhead { requested: u64, current: u64 },
    #[error("the stream fell behind: resume from the last revision received")]
    FellBehind,
    #[error("this server is stopping: use another server, or try again in a moment")]
    Stopping,
    #[error(
        "{0} is not served on this port: use reflection to list the available methods; the store is read-only here"
    )]
    UnknownMethod(String),
    #[error("there is no route {0}: /api/v1/openapi.json lists all")]
    UnknownRoute(String),
    #[error(
        "the host name {0} is not allowed (DNS rebinding protection): use the server's IP \
         address, or add the name to `names` under [server] in its configuration file"
    )]
    HostHeaderNotAllowed(String),
    #[error(
        "cross-origin requests from {0} are not allowed. If this is your proxy, add its name to \
         `names` under [server] in the configuration file"
    )]
    CrossOrigin(String),
    #[error("remote connections require TLS: connect with TLS and log in")]
    NotEncrypted,
    #[error(
        "you are not logged in. On a host, use sudo, or join the group plasmavmc ('sudo adduser NAME plasmavmc') \
         and start a new session. Elsewhere, in a container, or with plain HTTP, log in as a user of the cluster"
    )]
    NotLoggedIn,
    #[error("this login is invalid or has been revoked: ask an admin for a new one")]
    LoginRefused,
    #[error("this invitation is for joining a host to the cluster: ask an admin for a user invitation")]
    LoginWithJoinToken,
    #[error("this login has expired: ask an admin for a new one")]
    LoginExpired,
    #[error(transparent)]
    Browser(#[from] BrowserLoginError),
    #[error("single sign-on has failed: {0}")]
    Oidc(String),
    #[error("{0}")]
    AlertNotSent(String),
    #[error(
        "permission denied: the role {needed} is required, but {who} has the role {role}. {}",
        missing_role_remedy(*needed, who)
    )]
    RoleTooLow { who: String, role: Role, needed: Role },
    #[error("user {0} not found")]
    UserNotFound(String),
    #[error("user {0} already exists: choose another name, or remove that user first")]
    UserNameTaken(String),
    #[error("cannot use the image name {name} because {what}: choose another name, or replace the image")]
    ImageNameTaken { name: String, what: &'static str },
    #[error("image {0} not found")]
    ImageNotFound(String),
    #[error(
        "image {name} is not in the catalogue: specify a URL or a file{}",
        did_you_mean(.nearest)
    )]
    NotInCatalogue { name: String, nearest: Vec<String> },
    #[error("pool {pool} is not on this host: upload the file to host {host}")]
    PoolOnOtherHost { pool: String, host: String },
    #[error("volume {volume} not found{}", unreachable_hosts_note(.unreachable_hosts))]
    VolumeNotFound {
        volume: String,
        unreachable_hosts: Vec<String>,
    },
    #[error("cannot delete {volume}: {why}")]
    VolumeNotDeletable { volume: Volume, code: Code, why: String },
    #[error("this host is a witness and only votes: use another server")]
    Witness,
    #[error("{0}")]
    Environment(#[from] EnvironmentError),
    /// A plain gRPC status from another server, or from a client that disconnected.
    #[error("{message}")]
    Remote { code: Code, message: String },
    #[error("the console of VM {vm} is unavailable right now: {why}")]
    NoConsole { vm: String, why: String },
    #[error("cannot connect to VM {vm} right now: {why}")]
    NoConnection { vm: String, why: String },
    #[error("no guest metrics are available for VM {vm}: {why}")]
    NoTelemetry { vm: String, why: String },
    #[error("host {host} of this VM cannot be reached: {why}")]
    HostUnreachable { host: String, why: String },
    #[error("failed to store the new cluster key on this host: {0}")]
    CannotStoreKey(String),
    #[error("host {0} was removed from the cluster: its certificate is no longer accepted")]
    HostRemoved(HostId),
    #[error(transparent)]
    Token(#[from] TokenError),
    #[error(transparent)]
    Cluster(#[from] ClusterError),
    #[error("{0}: this is a bug, please report it")]
    Internal(String),
}

/// Why a join token is refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    #[error("the invitation is not valid for this cluster: create a new join token")]
    Unknown,
    #[error("this invitation is for a user login: a host needs a join token")]
    UserInvitation,
    #[error("the invitation has expired: create a new join token")]
    Expired,
    #[error("the invitation has no uses left: create a new join token")]
    UsedUp,
}

/// Why creating, joining or changing a cluster fails.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ClusterError {
    #[error(
        "this server is already part of a cluster ({0}); its data directory cannot be used for a different cluster"
    )]
    AlreadyMember(String),
    #[error("this server is already creating or joining a cluster: wait for it to finish")]
    InProgress,
    #[error("host {name} already exists in the cluster ({host}): start this server with another --name")]
    HostNameTaken { name: String, host: HostId },
    #[error(
        "this host has the same ID as host {host} ({id}), which is already in the cluster. If its \
         disk was cloned from that host, join with an empty data directory. If it is the same \
         host and has lost its store, first remove it from the cluster as dead"
    )]
    HostIdTaken { host: String, id: HostId },
    #[error(
        "address {address} is already in use by host {host}: use another address, or, if {host} \
         is permanently lost, remove it from the cluster as dead"
    )]
    HostAddressTaken { address: String, host: String },
    #[error("{reason}")]
    CannotJoin { reason: String },
    #[error("failed to create the cluster: {reason}")]
    CannotCreate { reason: String },
    #[error("host {host} has VMs ({vms}): {remedy}")]
    HostHasVms {
        host: String,
        vms: String,
        remedy: &'static str,
    },
    #[error("host {host} is online: stop its server before removing it from the cluster")]
    HostAlive { host: String },
    #[error("host {host} is unreachable: bring it back online first, or confirm that it is permanently lost")]
    HostUnreachable { host: String },
    #[error("host {host} cannot remove itself: send the request to another server of the cluster")]
    CannotRemoveSelf { host: String },
    #[error(
        "a witness cannot create a cluster: create the cluster on a host that runs VMs, then join the witness to it"
    )]
    WitnessCannotCreate,
    #[error("{host} is a witness and has no VMs to drain: stop its server instead")]
    HostIsWitness { host: String },
    #[error("cannot prepare a shutdown: host {host} is offline. Its VMs are handled as after a host failure")]
    HostOffline { host: String },
    #[error(
        "host {host} was lost when the cluster was recovered: make sure that it runs no VMs, \
         remove it from the cluster as dead, and rejoin it with an empty data directory"
    )]
    HostUnconfirmed { host: String },
    #[error("failed to change the cluster membership: {reason}")]
    Membership { reason: String },
    #[error(
        "these hosts have not received the new cluster key: {hosts}. Start them, or remove them \
         from the cluster as dead; then rotate the CA again. Until then the old key stays valid"
    )]
    KeyNotReceived { hosts: String },
    #[error(
        "these hosts have the new cluster key but do not use it yet: {hosts}. Start them, or remove them from the \
         cluster as dead; then rotate the CA again. Until then the old key is accepted as well"
    )]
    OldKeyInUse { hosts: String },
    #[error("cluster key rotation is in progress: try again in a minute. If this persists, rotate the CA again")]
    KeyRotationInProgress,
}

impl TokenError {
    const fn reason(self) -> Reason {
        match self {
            TokenError::Unknown => Reason::TokenUnknown,
            TokenError::UserInvitation => Reason::TokenOfUser,
            TokenError::Expired => Reason::TokenExpired,
            TokenError::UsedUp => Reason::TokenUsedUp,
        }
    }
}

impl ClusterError {
    const fn reason(&self) -> Reason {
        match self {
            ClusterError::AlreadyMember(_) => Reason::InACluster,
            ClusterError::InProgress => Reason::ClusterChangeInProgress,
            ClusterError::HostNameTaken { .. } => Reason::HostNameTaken,
            ClusterError::HostIdTaken { .. } => Reason::HostIdTaken,
            ClusterError::HostAddressTaken { .. } => Reason::HostAddressTaken,
            ClusterError::CannotJoin { .. } => Reason::CannotJoin,
            ClusterError::CannotCreate { .. } => Reason::CannotInit,
            ClusterError::HostHasVms { .. } => Reason::HostHasVms,
            ClusterError::HostAlive { .. } => Reason::HostAlive,
            ClusterError::HostUnreachable { .. } => Reason::HostUnresponsive,
            ClusterError::CannotRemoveSelf { .. } => Reason::HostIsThisOne,
            ClusterError::WitnessCannotCreate => Reason::WitnessCannotInit,
            ClusterError::HostIsWitness { .. } => Reason::HostIsWitness,
            ClusterError::HostOffline { .. } => Reason::HostIsNotHere,
            ClusterError::HostUnconfirmed { .. } => Reason::HostUnconfirmed,
            ClusterError::Membership { .. } => Reason::Membership,
            ClusterError::KeyNotReceived { .. } => Reason::KeyNotTaken,
            ClusterError::OldKeyInUse { .. } => Reason::OldKeyInUse,
            ClusterError::KeyRotationInProgress => Reason::KeyRotationInProgress,
        }
    }
}

/// The remedy for a missing role. Nobody has to become an admin for a single call.
fn missing_role_remedy(role: Role, who: &str) -> String {
    match role {
        Role::Admin => "Ask an admin, or run this as root on a host".to_owned(),
        role => format!("An admin can give {who} the role {role}"),
    }
}

fn did_you_mean(nearest: &[String]) -> String {
    match nearest {
        [] => String::new(),
        nearest => format!(". Did you mean {}?", nearest.join(", ")),
    }
}

/// Names the unreachable hosts on which the object might exist.
fn unreachable_hosts_note(unreachable_hosts: &[String]) -> String {
    match unreachable_hosts {
        [] => String::new(),
        unreachable_hosts => format!(
            " on the reachable hosts, but it might exist on others ({})",
            unreachable_hosts.join("; ")
        ),
    }
}

fn failure_code_and_reason(error: &OperationError) -> (Code, &str) {
    (code_from_number(error.code), &error.reason)
}

fn operation_code_and_reason(operation: &Operation) -> (Code, &str) {
    let cancelled = (Code::Aborted, Reason::OperationCancelled.as_str());
    operation_error(operation).map_or(cancelled, failure_code_and_reason)
}

fn operation_error(operation: &Operation) -> Option<&OperationError> {
    match &operation.state {
        OperationState::Failed(error) => Some(error),
        _ => None,
    }
}

/// The table of the store's errors: what they mean for an API call.
fn kv_reason(error: &KvError) -> Reason {
    match error {
        KvError::NoLeader { .. } => Reason::NoQuorum,
        KvError::Unavailable { .. } => Reason::StoreUnavailable,
        KvError::Timeout { .. } => Reason::StoreTimeout,
        KvError::OutcomeUnknown { .. } => Reason::OutcomeUnknown,
        KvError::DiskFull { .. } => Reason::DiskFull,
        KvError::Overloaded { .. } => Reason::Overloaded,
        KvError::TooMany { .. } => Reason::TooMany,
        KvError::Compacted { .. } => Reason::RevisionCompacted,
        KvError::FutureRevision { .. } => Reason::RevisionAhead,
        KvError::SlowWatcher { .. } => Reason::FellBehind,
        KvError::ValueTooLarge { .. } | KvError::TxnTooLarge { .. } | KvError::TxnTooManyOps { .. } => Reason::TooLarge,
        _ => Reason::StoreError,
    }
}

pub type RpcResult<T> = Result<tonic::Response<T>, Status>;

pub fn to_rpc_result<T>(result: Result<T, impl Into<Status>>) -> RpcResult<T> {
    result.map(tonic::Response::new).map_err(Into::into)
}

impl ApiError {
    pub fn invalid_field(invalid_field: impl Into<String>, problem: impl Into<String>) -> Self {
        let (invalid_field, problem) = (invalid_field.into(), problem.into());
        Self::Field { invalid_field, problem }
    }

    /// The table: the reason of each error, and its code where that is not the usual one of the reason.
    fn code_and_reason(&self) -> (Code, &str) {
        let reason = match self {
            ApiError::NotInACluster => Reason::NotInACluster,
            ApiError::Starting => Reason::Starting,
            ApiError::Invalid(_) | ApiError::Field { .. } => Reason::InvalidArgument,
            ApiError::VmNotFound(_) | ApiError::RequestVmDeleted(_) => Reason::VmNotFound,
            ApiError::HostNotFound(_) => Reason::HostNotFound,
            ApiError::OperationNotFound(_) => Reason::OperationNotFound,
            ApiError::NetworkNotFound(_) => Reason::NetworkNotFound,
            ApiError::NetworkNameTaken(_) | ApiError::UserNameTaken(_) => Reason::NameTaken,
            ApiError::NetworkInUse { .. } => Reason::NetworkInUse,
            ApiError::RequestIdReused(_) => Reason::RequestIdReused,
            ApiError::Rejected(rejection) => return (grpc_code(rejection.code), rejection.reason.as_str()),
            ApiError::OperationEnded(operation) => return operation_code_and_reason(operation),
            ApiError::PoolNotFound(_) => Reason::PoolNotFound,
            ApiError::Failed(error) | ApiError::Forwarded(error, _) => return failure_code_and_reason(error),
            ApiError::StillInProgress { .. } => Reason::StillInProgress,
            ApiError::Contended { .. } => Reason::Contended,
            ApiError::Kv(error) => kv_reason(error),
            ApiError::CacheBehind(_) => Reason::Behind,
            ApiError::TooManyConsoles { .. } => Reason::TooManyConsoles,
            ApiError::TooManyConnections { .. } => Reason::TooManyConnections,
            ApiError::TooManyRequests | ApiError::AccountFull { .. } | ApiError::CallsTooFast => {
                Reason::TooManyRequests
            }
            ApiError::RequestTimeout(_) => Reason::RequestLate,
            ApiError::RevisionCompacted { .. } => Reason::RevisionCompacted,
            ApiError::RevisionAhead { .. } => Reason::RevisionAhead,
            ApiError::FellBehind => Reason::FellBehind,
            ApiError::Stopping => Reason::Stopping,
            ApiError::UnknownMethod(_) => Reason::NoSuchMethod,
            ApiError::UnknownRoute(_) => return (Code::NotFound, Reason::NoSuchMethod.as_str()),
            ApiError::HostHeaderNotAllowed(_) => Reason::UnknownName,
            ApiError::CrossOrigin(_) => Reason::ForeignPage,
            ApiError::NotEncrypted => Reason::NotEncrypted,
            ApiError::NotLoggedIn => Reason::NotLoggedIn,
            ApiError::LoginRefused => Reason::LoginRefused,
            ApiError::LoginWithJoinToken => Reason::LoginOfHost,
            ApiError::LoginExpired => Reason::LoginExpired,
            ApiError::Browser(error) => error.reason(),
            ApiError::Oidc(_) => Reason::OidcRefused,
            ApiError::AlertNotSent(_) => Reason::AlertNotSent,
            ApiError::RoleTooLow { .. } => Reason::RoleTooLow,
            ApiError::UserNotFound(_) => Reason::UserNotFound,
            ApiError::ImageNameTaken { .. } => Reason::ImageNameTaken,
            ApiError::ImageNotFound(_) => Reason::ImageNotFound,
            ApiError::NotInCatalogue { .. } => Reason::ImageUnknown,
            ApiError::PoolOnOtherHost { .. } => Reason::PoolElsewhere,
            ApiError::VolumeNotFound { unreachable_hosts, .. } if unreachable_hosts.is_empty() => {
                Reason::VolumeNotFound
            }
            ApiError::VolumeNotFound { .. } => Reason::HostsUnresponsive,
            ApiError::VolumeNotDeletable { code, .. } => return (*code, Reason::VolumeNotDeletable.as_str()),
            ApiError::Witness => Reason::Witness,
            ApiError::Environment(error) => error.reason(),
            ApiError::Remote { code, .. } => return (*code, Reason::Elsewhere.as_str()),
            ApiError::NoConsole { .. } => Reason::NoConsole,
            ApiError::NoConnection { .. } => Reason::NoConnection,
            ApiError::NoTelemetry { .. } => Reason::NoTelemetry,
            ApiError::HostUnreachable { .. } => Reason::HostUnreachable,
            ApiError::CannotStoreKey(_) => Reason::KeyNotStored,
            ApiError::HostRemoved(_) => Reason::HostRemoved,
            ApiError::Token(error) => error.reason(),
            ApiError::Cluster(error) => error.reason(),
            ApiError::Internal(_) => Reason::Internal,
        };
        (grpc_code(reason.code()), reason.as_str())
    }

    /// Details for programs: ids, and what would have been valid.
    fn metadata(&self) -> Vec<(String, String)> {
        let fact = |key: &str, value: &dyn ToString| (key.to_owned(), one_line(&value.to_string(), MAX_MESSAGE_BYTES));
        match self {
            ApiError::Kv(KvError::NoLeader { .. }) => vec![fact("remedy", &NO_QUORUM_REMEDY)],
            ApiError::Rejected(rejection) => rejection
                .operation
                .iter()
                .map(|operation| fact("operation", operation))
                .chain(rejection.details.iter().map(|(key, value)| fact(key, value)))
                .collect(),
            ApiError::OperationEnded(operation) => {
                let vm = operation.vm().map(|vm| fact("vm", &vm));
                [fact("operation", &operation.id)].into_iter().chain(vm).collect()
            }
            ApiError::StillInProgress { operation, .. }
            | ApiError::Environment(EnvironmentError::InProgress { operation, .. }) => {
                vec![fact("operation", operation)]
            }
            ApiError::NoConsole { vm, .. } | ApiError::NoConnection { vm, .. } | ApiError::NoTelemetry { vm, .. } => {
                vec![fact("vm", vm)]
            }
            ApiError::NotInCatalogue { name, .. } => vec![fact("image", name)],
            ApiError::PoolOnOtherHost { host, .. }
            | ApiError::Cluster(
                ClusterError::HostIdTaken { host, .. }
                | ClusterError::HostAddressTaken { host, .. }
                | ClusterError::HostHasVms { host, .. }
                | ClusterError::HostUnconfirmed { host }
                | ClusterError::HostUnreachable { host },
            ) => vec![fact("host", host)],
            ApiError::RevisionAhead { current, .. } => vec![fact("revision", current)],
            _ => Vec::new(),
        }
    }

    fn violations(&self) -> Vec<(String, String)> {
        match self {
            ApiError::Invalid(invalid) => invalid
                .problems()
                .iter()
                .map(|problem| (problem.field.clone(), problem.problem.clone()))
                .collect(),
            ApiError::Field { invalid_field, problem } => vec![(invalid_field.clone(), problem.clone())],
            _ => Vec::new(),
        }
    }
}

fn grpc_code(code: plasmavmc_types::Code) -> Code {
    code_from_number(code.grpc_number())
}

fn code_from_number(number: u32) -> Code {
    i32::try_from(number).map_or(Code::Unknown, Code::from_i32)
}

/// Why a browser is not logged in.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum BrowserLoginError {
    #[error("your login is no longer valid: log in again")]
    Ended,
    #[error("this link has expired or was already used: create a new link")]
    LinkRefused,
    #[error("incorrect user name or password")]
    WrongPassword,
    #[error("enter the code from your authenticator app")]
    TotpRequired,
    #[error("the code is incorrect or was already used: wait for the next one")]
    WrongTotpCode,
    #[error("too many incorrect codes for this user: try again in {minutes} min, or ask an admin for a new password")]
    TooManyCodes { minutes: u64 },
    #[error("too many failed login attempts from your address or for this user: try again in a minute")]
    TooManyAttempts,
}

impl BrowserLoginError {
    fn reason(self) -> Reason {
        match self {
            Self::Ended => Reason::LoginEnded,
            Self::LinkRefused => Reason::LinkRefused,
            Self::WrongPassword => Reason::WrongPassword,
            Self::TotpRequired => Reason::TotpRequired,
            Self::WrongTotpCode => Reason::WrongTotpCode,
            Self::TooManyCodes { .. } => Reason::TooManyCodes,
            Self::TooManyAttempts => Reason::TooManyPasswords,
        }
    }
}

impl From<ApiError> for Status {
    fn from(error: ApiError) -> Self {
        if matches!(error, ApiError::Internal(_)) {
            tracing::error!(%error, "request failed with an internal error");
        }
        let (code, reason) = error.code_and_reason();
        if let ApiError::Forwarded(refusal, details) = &error {
            return Status::with_details(code, &refusal.message, details.clone());
        }
        let metadata: HashMap<_, _> = error.metadata().into_iter().collect();
        let mut details = ErrorDetails::with_error_info(reason, ERROR_DOMAIN, metadata);
        if matches!(error, ApiError::Starting) {
            details.set_retry_info(Some(STARTUP_RETRY_DELAY));
        }
        let mut remaining = MAX_VIOLATIONS_BYTES;
        for (field, problem) in error.violations() {
            let field = one_line(&field, MAX_MESSAGE_BYTES);
            let problem = one_line(&problem, MAX_MESSAGE_BYTES);
            remaining = remaining.saturating_sub(field.len() + problem.len());
            if remaining == 0 {
                break;
            }
            details.add_bad_request_violation(field, problem);
        }
        Status::with_error_details(code, one_line(&error.to_string(), MAX_MESSAGE_BYTES), details)
    }
}

impl From<KvError> for ApiError {
    fn from(error: KvError) -> Self {
        ApiError::Kv(error)
    }
}

/// For transactions whose caller does not handle a race.
impl From<WriteError> for ApiError {
    fn from(error: WriteError) -> Self {
        match error {
            WriteError::Kv(error) => ApiError::Kv(error),
            WriteError::Conflict => ApiError::Contended { tries: 1 },
            error @ WriteError::Unguarded { .. } => ApiError::Internal(error.to_string()),
        }
    }
}

impl From<AdmissionError> for ApiError {
    fn from(error: AdmissionError) -> Self {
        match error {
            AdmissionError::Invalid(invalid) => Self::Invalid(invalid),
            AdmissionError::Field {
                field: invalid_field,
                problem,
            } => Self::Field { invalid_field, problem },
            AdmissionError::Rejected(rejection) => Self::Rejected(rejection),
        }
    }
}

impl From<Rejection> for ApiError {
    fn from(rejection: Rejection) -> Self {
        ApiError::Rejected(rejection)
    }
}

impl From<Status> for ApiError {
    fn from(status: Status) -> Self {
        let (code, message) = (status.code(), status.message().to_owned());
        match status.get_details_error_info() {
            Some(info) => ApiError::Forwarded(
                OperationError {
                    code: code as u32,
                    reason: info.reason,
                    message,
                },
                Bytes::copy_from_slice(status.details()),
            ),
            None => ApiError::Remote { code, message },
        }
    }
}

impl ApiError {
    /// The error of a call to another server, with the reason that this server gave.
    pub fn from_host_status(host: &str, status: Status) -> Self {
        match Self::from(status) {
            ApiError::Remote { message, .. } => ApiError::Remote {
                code: Code::Unavailable,
                message: format!("host {host}: {message}"),
            },
            answered => answered,
        }
    }
}

impl From<ChangeStreamError> for ApiError {
    fn from(error: ChangeStreamError) -> Self {
        match error {
            ChangeStreamError::Lagged { .. } => ApiError::FellBehind,
            ChangeStreamError::Stopped => ApiError::Stopping,
        }
    }
}

impl From<StoreError> for ApiError {
    fn from(error: StoreError) -> Self {
        match error {
            StoreError::Contended { attempts } => ApiError::Contended { tries: attempts },
            StoreError::Behind(waited) => ApiError::CacheBehind(waited),
            StoreError::Stopping => ApiError::Stopping,
            StoreError::FeatureLevel(message) => Reason::FeatureLevel.error(message).into(),
            StoreError::Write(error) => error.into(),
        }
    }
}

impl From<ApiError> for OperationError {
    fn from(error: ApiError) -> Self {
        let (code, reason) = error.code_and_reason();
        Self {
            code: code as u32,
            reason: reason.to_owned(),
            message: one_line(&error.to_string(), MAX_MESSAGE_BYTES),
        }
    }
}
