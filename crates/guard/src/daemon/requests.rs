//! Dispatches orders to their handlers.

use std::ops::Bound;
use std::os::fd::OwnedFd;

use plasmavmc_types::VmId;

use super::Guard;
use super::child::Child;
use super::clients::RequestOrigin;
use crate::wire::{
    ChildInfo, ChildKey, GuardRefusal, GuardRequest, GuardResponse, GuardStatus, LIST_PAGE_SIZE, LeaseStatus,
};

/// The result of an order, if it is already known.
type HandlerResult = Result<Option<(GuardResponse, Option<OwnedFd>)>, GuardRefusal>;

fn reply_now(answer: GuardResponse) -> HandlerResult {
    Ok(Some((answer, None)))
}

impl Guard {
    pub(super) fn serve_request(&mut self, requester: RequestOrigin, order: GuardRequest, descriptors: Vec<OwnedFd>) {
        if self.lacks_sentinel_for(&order) {
            return self.defer_request(requester, order);
        }
        let outcome = match order {
            GuardRequest::Status => reply_now(GuardResponse::Status(Box::new(self.status()))),
            GuardRequest::List { after } => reply_now(self.list_children(after)),
            GuardRequest::Spawn(order) => self
                .spawn(requester, *order, &descriptors)
                .map(|held| held.map(|held| (GuardResponse::Held(held), None))),
            GuardRequest::Kill(key) => self
                .kill_child(key)
                .and_then(|held| reply_now(GuardResponse::Held(held))),
            GuardRequest::Collect(key) => self
                .collect_exited_child(key)
                .and_then(|held| reply_now(GuardResponse::Held(held))),
            GuardRequest::Pidfd(key) => self
                .copy_pidfd(key)
                .map(|(held, pidfd)| Some((GuardResponse::Held(held), Some(pidfd)))),
            GuardRequest::Subscribe => {
                self.clients.subscribe(requester.client);
                reply_now(GuardResponse::Done)
            }
            GuardRequest::Lease {
                epoch,
                until_boottime_ms,
            } => self
                .extend_lease(epoch, until_boottime_ms)
                .and_then(|()| reply_now(GuardResponse::Done)),
            GuardRequest::Thaw { key, epoch } => self
                .thaw(key, epoch)
                .and_then(|held| reply_now(GuardResponse::Held(held))),
            GuardRequest::SetLease { key, lease, number } => self
                .set_lease(key, lease, number)
                .and_then(|held| reply_now(GuardResponse::Held(held))),
            GuardRequest::Upgrade { program } => self.request_upgrade(requester, program),
        };
        match outcome {
            Ok(Some((answer, descriptor))) => self.clients.send_response(requester, answer, descriptor),
            Ok(None) => {}
            Err(refusal) => self
                .clients
                .send_response(requester, GuardResponse::Refused(refusal), None),
        }
    }

    pub(super) fn child(&self, key: ChildKey) -> Result<&Child, GuardRefusal> {
        match self.children.get(&key.vm) {
            Some(child) if child.record.key == key => Ok(child),
            other => Err(GuardRefusal::Unknown {
                key,
                instead: other.map(|child| Box::new(child.info())),
            }),
        }
    }

    fn status(&self) -> GuardStatus {
        GuardStatus {
            pid: rustix::process::getpid().as_raw_nonzero().get(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            upgrades: self.upgrades,
            last_upgrade_problem: self.last_upgrade_problem.clone(),
            children: self.children.len(),
            clients: self.clients.len(),
            memory_not_locked: self.priority.memory_not_locked.clone(),
            not_realtime: self.priority.not_realtime(),
            stale: self.stale.clone(),
            lease: self.deadman.epoch().map(|epoch| LeaseStatus {
                epoch,
                until_boottime_ms: self.deadman.until_ms(),
            }),
            leased: self.children.values().filter(|child| child.is_leased()).count(),
            frozen: self.children.values().filter(|child| child.is_frozen()).count(),
        }
    }

    fn list_children(&self, after: Option<VmId>) -> GuardResponse {
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        let mut rest = self
            .children
            .range((from, Bound::Unbounded))
            .map(|(_, child)| child.info());
        let held: Vec<ChildInfo> = rest.by_ref().take(LIST_PAGE_SIZE).collect();
        let more = rest.next().is_some();
        GuardResponse::List { held, more }
    }

    fn kill_child(&mut self, key: ChildKey) -> Result<ChildInfo, GuardRefusal> {
        let child = self.child(key)?;
        if !child.is_exited() {
            child.kill().map_err(|errno| GuardRefusal::Failed {
                problem: format!("cannot send SIGKILL to pid {}: {errno}", child.record.pid),
            })?;
        }
        let held = child.info();
        if let Some(child) = self.children.get_mut(&key.vm) {
            child.kill_ordered = true;
        }
        Ok(held)
    }

    fn copy_pidfd(&self, key: ChildKey) -> Result<(ChildInfo, OwnedFd), GuardRefusal> {
        let child = self.child(key)?;
        let gone = || GuardRefusal::Unknown {
            key,
            instead: Some(Box::new(child.info())),
        };
        let pidfd = child.pidfd().ok_or_else(gone)?.try_clone();
        let pidfd = pidfd.map_err(|error| GuardRefusal::Failed {
            problem: format!("cannot get the pidfd of pid {}: {error}", child.record.pid),
        })?;
        Ok((child.info(), pidfd))
    }

    fn request_upgrade(&mut self, requester: RequestOrigin, program: Option<String>) -> HandlerResult {
        if !self.upgrade.is_idle() {
            return Err(GuardRefusal::Upgrading);
        }
        self.begin_upgrade(program, Some(requester));
        Ok(None)
    }
}
