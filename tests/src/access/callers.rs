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

use super::{ANSWERS_TIMEOUT, HOSTS, VM, World, is_passing};
use crate::lab::cluster::access::{RemoteUser, channel, invite};
use crate::lab::cluster::bare;

/// How long a new key or the failure of another host may interrupt a client.
const MINUTE: Duration = Duration::from_secs(60);
const BETWEEN: Duration = Duration::from_millis(250);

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
    fn refusal(self, role: Role, is_limited: bool) -> Option<Code> {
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
    async fn make(self, person: &RemoteUser, own: &str) -> Result<(), Status> {
        let mut vms = VmServiceClient::new(person.channel.clone());
        match self {
            Call::List => {
                let listed = vms.list_vms(person.request(ListVmsRequest::default())).await?;
                match listed.into_inner().vms.iter().any(|vm| vm.name == VM) {
                    true => Ok(()),
                    false => Err(Status::not_found("it is not in the list")),
                }
            }
            Call::Get => {
                let request = GetVmRequest {
                    id: VM.to_owned(),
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
                    ..bare(own)
                };
                let created = vms.create_vm(person.request(request)).await;
                accepting(Code::AlreadyExists, created.map(drop))
            }
            Call::Delete => {
                let request = DeleteVmRequest {
                    id: own.to_owned(),
                    ..DeleteVmRequest::default()
                };
                let deleted = vms.delete_vm(person.request(request)).await;
                accepting(Code::NotFound, deleted.map(drop))
            }
            Call::Users => {
                let mut users = UserServiceClient::new(person.channel.clone());
                users.list_users(person.request(ListUsersRequest {})).await.map(drop)
            }
        }
    }
}

/// With this code, an earlier attempt has succeeded, and its answer was lost.
fn accepting(done: Code, outcome: Result<(), Status>) -> Result<(), Status> {
    match outcome {
        Err(status) if status.code() == done => Ok(()),
        outcome => outcome,
    }
}

/// What an outcome means for a caller.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Verdict {
    Right,
    WronglyAllowed,
    WronglyRefused,
    /// It has to try again.
    Interrupted,
    Failed,
}

impl Verdict {
    fn of(refusal: Option<Code>, outcome: &Result<(), Status>) -> Self {
        let status = match (outcome, refusal) {
            (Ok(()), None) => return Verdict::Right,
            (Ok(()), Some(_)) => return Verdict::WronglyAllowed,
            (Err(status), _) => status,
        };
        match status.code() {
            code if Some(code) == refusal => Verdict::Right,
            _ if is_passing(status) => Verdict::Interrupted,
            Code::PermissionDenied | Code::Unauthenticated | Code::NotFound => Verdict::WronglyRefused,
            _ => Verdict::Failed,
        }
    }
}

/// One client, which uses one host.
struct Caller<'a> {
    world: &'a World<'a>,
    host: usize,
    name: String,
    role: Role,
    only: Option<Limits>,
    /// With the key of the cluster that it is for.
    login: Option<(Fingerprint, RemoteUser)>,
}

/// Lets all clients call until the time is over.
pub async fn call(world: &World<'_>) -> Result<()> {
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
        caller.work()
    });
    futures::future::join_all(callers).await;
    Ok(())
}

impl Caller<'_> {
    async fn work(mut self) {
        let mut round = 0;
        while !self.world.is_over() {
            let own = format!("of-{}-{round}", self.name);
            for call in Call::ALL {
                self.call(call, &own).await;
                self.world.pause(BETWEEN).await;
            }
            round += 1;
        }
    }

    /// Makes a call, and repeats it as long as it is interrupted.
    async fn call(&mut self, call: Call, own: &str) {
        let refusal = call.refusal(self.role, self.only.is_some());
        let mut begun = Instant::now();
        while !self.world.is_over() {
            let outcome = self.attempt(call, own).await;
            let verdict = Verdict::of(refusal, &outcome);
            let is_final = match verdict {
                Verdict::Right | Verdict::WronglyAllowed => true,
                // While its host is down, and shortly after, it can expect nothing.
                _ if !self.world.has_settled(self.host) => {
                    begun = Instant::now();
                    false
                }
                Verdict::Interrupted => begun.elapsed() > MINUTE,
                Verdict::WronglyRefused | Verdict::Failed => true,
            };
            if is_final {
                return self.count(call, verdict, &outcome);
            }
            self.world.pause(BETWEEN).await;
        }
    }

    fn count(&self, call: Call, verdict: Verdict, outcome: &Result<(), Status>) {
        self.world.count(|report| {
            report.calls += 1;
            match verdict {
                Verdict::Right => {}
                Verdict::WronglyAllowed => report.wrongly_allowed += 1,
                Verdict::WronglyRefused => report.wrongly_refused += 1,
                Verdict::Interrupted | Verdict::Failed => report.failed_calls += 1,
            }
        });
        if verdict != Verdict::Right {
            let (name, host) = (&self.name, self.world.cluster.name(self.host));
            self.world
                .problem(format!("{name} on {host}, {call:?}: {verdict:?}, {outcome:?}"));
        }
    }

    async fn attempt(&mut self, call: Call, own: &str) -> Result<(), Status> {
        let attempt = async {
            let person = self.person().await;
            let person = person.map_err(|error| Status::unavailable(format!("no login: {error:#}")))?;
            call.make(person, own).await
        };
        let late = |_| Err(Status::deadline_exceeded("no answer"));
        timeout(ANSWERS_TIMEOUT, attempt).await.unwrap_or_else(late)
    }

    /// Logs in again if the key of the cluster was replaced.
    async fn person(&mut self) -> Result<&RemoteUser> {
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
        let root = self.world.cluster.client_with_timeout(self.host, ANSWERS_TIMEOUT)?;
        let name = self.name.clone();
        let removed = root.users().delete_user(DeleteUserRequest { name }).await;
        accepting(Code::NotFound, removed.map(drop))?;
        let invitation = invite(&root, &self.name, self.role, self.only.clone()).await?;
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
            assert_eq!(call.refusal(Role::Viewer, false), viewer, "{call:?}");
            assert_eq!(call.refusal(Role::Operator, false), operator, "{call:?}");
            assert_eq!(call.refusal(Role::Operator, true), limited, "{call:?}");
            assert_eq!(call.refusal(Role::Admin, false), None, "{call:?}");
        }
    }

    #[test]
    fn every_outcome_that_does_not_fit_the_role_is_noticed() {
        let refused = |code| Err(Status::new(code, ""));
        let denied = Some(Code::PermissionDenied);
        for (refusal, outcome, expected) in [
            (None, Ok(()), Verdict::Right),
            (denied, Ok(()), Verdict::WronglyAllowed),
            (denied, refused(Code::PermissionDenied), Verdict::Right),
            (denied, refused(Code::Unauthenticated), Verdict::WronglyRefused),
            (None, refused(Code::PermissionDenied), Verdict::WronglyRefused),
            (None, refused(Code::Unauthenticated), Verdict::WronglyRefused),
            (None, refused(Code::Unavailable), Verdict::Interrupted),
            (denied, refused(Code::Aborted), Verdict::Interrupted),
            (None, refused(Code::Internal), Verdict::Failed),
        ] {
            assert_eq!(Verdict::of(refusal, &outcome), expected, "{refusal:?} {outcome:?}");
        }
    }
}
