//! Clients that call all the time: root on each host, and users with different roles. After each new key, they log in
//! again.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use plasmavmc_identity::{Authority, Fingerprint};
use plasmavmc_proto::api::cluster_service_client::ClusterServiceClient;
use plasmavmc_proto::api::user_service_client::UserServiceClient;
use plasmavmc_proto::api::vm_service_client::VmServiceClient;
use plasmavmc_proto::api::{
    CreateVmRequest, DeleteUserRequest, DeleteVmRequest, GetVmRequest, Limits, ListUsersRequest, ListVmsRequest, Role,
    SetSshKeysRequest,
};
use plasmavmc_types::HostId;
use tokio::time::timeout;
use tonic::{Code, Status};
use uuid::Uuid;

use super::{CALL_TIMEOUT, HIDDEN_VM, HOSTS, TlsTorture, is_transient};
use crate::lab::cluster::access::{RemoteUser, channel, invite_user};
use crate::lab::cluster::bare_vm_request;

/// How long a new key or the failure of another host may interrupt a client.
const MAX_INTERRUPTION: Duration = Duration::from_secs(60);
const CALL_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Debug, Clone, Copy)]
enum Call {
    List,
    Get,
    SshKeys,
    Create,
    Delete,
    Users,
}

impl Call {
    const ALL: [Call; 6] = [
        Call::List,
        Call::Get,
        Call::SshKeys,
        Call::Create,
        Call::Delete,
        Call::Users,
    ];

    /// The refusal that a caller must get, if there is one. Limited users see only VMs of their own.
    fn expected_refusal(self, role: Role, is_limited: bool) -> Option<Code> {
        let needs = match self {
            Call::List | Call::Get => Role::Viewer,
            Call::SshKeys | Call::Create | Call::Delete => Role::Operator,
            Call::Users => Role::Admin,
        };
        match self {
            _ if role < needs => Some(Code::PermissionDenied),
            Call::List | Call::Get if is_limited => Some(Code::NotFound),
            _ => None,
        }
    }

    /// Looks for a VM of root, or creates and deletes this one.
    async fn send(self, person: &RemoteUser, own: &str) -> Result<(), Status> {
        let mut vms = VmServiceClient::new(person.channel.clone());
        match self {
            Call::List => {
                let listed = vms.list_vms(person.request(ListVmsRequest::default())).await?;
                match listed.into_inner().vms.iter().any(|vm| vm.name == HIDDEN_VM) {
                    true => Ok(()),
                    false => Err(Status::not_found("it is not in the list")),
                }
            }
            Call::Get => {
                let request = GetVmRequest {
                    id: HIDDEN_VM.to_owned(),
                    stale: false,
                };
                vms.get_vm(person.request(request)).await.map(drop)
            }
            Call::SshKeys => {
                let mut cluster = ClusterServiceClient::new(person.channel.clone());
                let request = person.request(SetSshKeysRequest::default());
                cluster.set_ssh_keys(request).await.map(drop)
            }
            Call::Create => {
                let request = CreateVmRequest {
                    powered_off: true,
                    ..bare_vm_request(own)
                };
                let created = vms.create_vm(person.request(request)).await;
                ignore_code(Code::AlreadyExists, created.map(drop))
            }
            Call::Delete => {
                let request = DeleteVmRequest {
                    id: own.to_owned(),
                    ..DeleteVmRequest::default()
                };
                let deleted = vms.delete_vm(person.request(request)).await;
                ignore_code(Code::NotFound, deleted.map(drop))
            }
            Call::Users => {
                let mut users = UserServiceClient::new(person.channel.clone());
                users.list_users(person.request(ListUsersRequest {})).await.map(drop)
            }
        }
    }
}

/// With this code, an earlier attempt has succeeded, and its answer was lost.
fn ignore_code(done: Code, outcome: Result<(), Status>) -> Result<(), Status> {
    match outcome {
        Err(status) if status.code() == done => Ok(()),
        outcome => outcome,
    }
}

/// What an outcome means for a caller.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum CallVerdict {
    Right,
    WronglyAllowed,
    WronglyRefused,
    /// It has to try again.
    Interrupted,
    Failed,
}

impl CallVerdict {
    fn classify(refusal: Option<Code>, outcome: &Result<(), Status>) -> Self {
        let status = match (outcome, refusal) {
            (Ok(()), None) => return CallVerdict::Right,
            (Ok(()), Some(_)) => return CallVerdict::WronglyAllowed,
            (Err(status), _) => status,
        };
        match status.code() {
            code if Some(code) == refusal => CallVerdict::Right,
            _ if is_transient(status) => CallVerdict::Interrupted,
            Code::PermissionDenied | Code::Unauthenticated | Code::NotFound => CallVerdict::WronglyRefused,
            _ => CallVerdict::Failed,
        }
    }
}

/// One client, which uses one host.
struct Caller<'a> {
    world: &'a TlsTorture<'a>,
    host: usize,
    name: String,
    role: Role,
    only: Option<Limits>,
    /// With the key of the cluster that it is for.
    login: Option<(Fingerprint, RemoteUser)>,
}

/// Lets all clients call until the time is over.
pub async fn run_callers(world: &TlsTorture<'_>) -> Result<()> {
    let of_root = (0..HOSTS).map(|host| (format!("root-{host}"), Role::Admin, None));
    let own = Limits {
        key: "owner".to_owned(),
        value: "limited".to_owned(),
        ..Limits::default()
    };
    let users = [
        ("viewer".to_owned(), Role::Viewer, None),
        ("operator".to_owned(), Role::Operator, None),
        ("limited".to_owned(), Role::Operator, Some(own)),
    ];
    let callers = of_root.chain(users).enumerate().map(|(number, (name, role, only))| {
        let caller = Caller {
            world,
            host: number % HOSTS,
            name,
            role,
            only,
            login: None,
        };
        caller.run()
    });
    futures::future::join_all(callers).await;
    Ok(())
}

impl Caller<'_> {
    async fn run(mut self) {
        let mut round = 0;
        while !self.world.is_finished() {
            let own = format!("of-{}-{round}", self.name);
            for call in Call::ALL {
                self.call_with_retries(call, &own).await;
                self.world.sleep(CALL_INTERVAL).await;
            }
            round += 1;
        }
    }

    /// Makes a call, and repeats it as long as it is interrupted.
    async fn call_with_retries(&mut self, call: Call, own: &str) {
        let refusal = call.expected_refusal(self.role, self.only.is_some());
        let mut begun = Instant::now();
        while !self.world.is_finished() {
            let outcome = self.call_once(call, own).await;
            let verdict = CallVerdict::classify(refusal, &outcome);
            let is_final = match verdict {
                CallVerdict::Right | CallVerdict::WronglyAllowed => true,
                // While its host is down, and shortly after, it can expect nothing.
                _ if !self.world.has_caught_up(self.host) => {
                    begun = Instant::now();
                    false
                }
                CallVerdict::Interrupted => begun.elapsed() > MAX_INTERRUPTION,
                CallVerdict::WronglyRefused | CallVerdict::Failed => true,
            };
            if is_final {
                return self.record_verdict(call, verdict, &outcome);
            }
            self.world.sleep(CALL_INTERVAL).await;
        }
    }

    fn record_verdict(&self, call: Call, verdict: CallVerdict, outcome: &Result<(), Status>) {
        self.world.update_report(|report| {
            report.calls += 1;
            match verdict {
                CallVerdict::Right => {}
                CallVerdict::WronglyAllowed => report.wrongly_allowed += 1,
                CallVerdict::WronglyRefused => report.wrongly_refused += 1,
                CallVerdict::Interrupted | CallVerdict::Failed => report.failed_calls += 1,
            }
        });
        if verdict != CallVerdict::Right {
            let (name, host) = (&self.name, self.world.cluster.host_name(self.host));
            self.world
                .add_problem(format!("{name} on {host}, {call:?}: {verdict:?}, {outcome:?}"));
        }
    }

    async fn call_once(&mut self, call: Call, own: &str) -> Result<(), Status> {
        let attempt = async {
            let person = self.logged_in_user().await;
            let person = person.map_err(|error| Status::unavailable(format!("no login: {error:#}")))?;
            call.send(person, own).await
        };
        let late = |_| Err(Status::deadline_exceeded("no answer"));
        timeout(CALL_TIMEOUT, attempt).await.unwrap_or_else(late)
    }

    /// Logs in again if the key of the cluster was replaced.
    async fn logged_in_user(&mut self) -> Result<&RemoteUser> {
        let authority = self.world.authority(self.host)?;
        let is_valid = |(key, _): &(Fingerprint, RemoteUser)| *key == authority.fingerprint();
        if !self.login.as_ref().is_some_and(is_valid) {
            self.login = Some(self.log_in(&authority).await?);
        }
        let (_, person) = self.login.as_ref().context("a login")?;
        Ok(person)
    }

    async fn log_in(&self, authority: &Authority) -> Result<(Fingerprint, RemoteUser)> {
        let api = self.world.cluster.api_address(self.host);
        if self.role == Role::Admin {
            // As root on a host, which has the key.
            let tls = authority.host_tls(HostId::from_uuid(Uuid::nil()), &[])?.client_config;
            let person = RemoteUser {
                channel: channel(&api, Some(tls))?,
                bearer: None,
            };
            return Ok((authority.fingerprint(), person));
        }
        let root = self.world.cluster.client_with_timeout(self.host, CALL_TIMEOUT)?;
        let name = self.name.clone();
        let removed = root.users().delete_user(DeleteUserRequest { name }).await;
        ignore_code(Code::NotFound, removed.map(drop))?;
        let invitation = invite_user(&root, &self.name, self.role, self.only.clone()).await?;
        Ok((invitation.authority, RemoteUser::with_server(&api, &invitation)?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn everybody_may_do_what_the_role_allows_and_limited_users_see_no_vms_of_others() {
        let denied = Some(Code::PermissionDenied);
        for (call, viewer, operator, limited) in [
            (Call::List, None, None, Some(Code::NotFound)),
            (Call::Get, None, None, Some(Code::NotFound)),
            (Call::SshKeys, denied, None, None),
            (Call::Create, denied, None, None),
            (Call::Delete, denied, None, None),
            (Call::Users, denied, denied, denied),
        ] {
            assert_eq!(call.expected_refusal(Role::Viewer, false), viewer, "{call:?}");
            assert_eq!(call.expected_refusal(Role::Operator, false), operator, "{call:?}");
            assert_eq!(call.expected_refusal(Role::Operator, true), limited, "{call:?}");
            assert_eq!(call.expected_refusal(Role::Admin, false), None, "{call:?}");
        }
    }

    #[test]
    fn every_outcome_that_does_not_fit_the_role_is_noticed() {
        let refused = |code| Err(Status::new(code, ""));
        let denied = Some(Code::PermissionDenied);
        for (refusal, outcome, expected) in [
            (None, Ok(()), CallVerdict::Right),
            (denied, Ok(()), CallVerdict::WronglyAllowed),
            (denied, refused(Code::PermissionDenied), CallVerdict::Right),
            (denied, refused(Code::Unauthenticated), CallVerdict::WronglyRefused),
            (None, refused(Code::PermissionDenied), CallVerdict::WronglyRefused),
            (None, refused(Code::Unauthenticated), CallVerdict::WronglyRefused),
            (None, refused(Code::Unavailable), CallVerdict::Interrupted),
            (denied, refused(Code::Aborted), CallVerdict::Interrupted),
            (None, refused(Code::Internal), CallVerdict::Failed),
        ] {
            assert_eq!(
                CallVerdict::classify(refusal, &outcome),
                expected,
                "{refusal:?} {outcome:?}"
            );
        }
    }
}
