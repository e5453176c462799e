//! The problems of the cluster as this server sees them: the list of [`plasmavmc_core::health`], with its history and
//! with what calls to the other members have shown.

use std::time::{Duration, Instant};

use chainfire::types::WatchReceiver;
use futures::future::join_all;
use parking_lot::Mutex;
use plasmavmc_core::access::scope::Scope;
use plasmavmc_core::health::{
    self, Cause, Goal, History, Kind, ProbeAnswer, ProbeSchedule, Probes, Problem, Subject, UsedDelay,
};
use plasmavmc_core::problem::BySubject;
use plasmavmc_core::view::ClusterView;
use plasmavmc_proto::api;
use plasmavmc_proto::node::ListeningRequest;
use plasmavmc_store::clock::{millis, wall_ms};
use plasmavmc_store::peers::{self, NodeRpcClient};
use plasmavmc_types::{Address, HostId};

use crate::Member;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// A slow read or an election must not restart the delays of all alerts.
const FORGET_DELAY: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub struct Health {
    began: Instant,
    probes: Mutex<Probes>,
    history: Mutex<History>,
    quorum_lost_at: Mutex<Option<Instant>>,
}

impl Default for Health {
    fn default() -> Self {
        Self {
            began: Instant::now(),
            probes: Mutex::default(),
            history: Mutex::default(),
            quorum_lost_at: Mutex::default(),
        }
    }
}

impl Health {
    /// Records whether a member has just answered a call.
    pub fn set_reachable(&self, host: HostId, is_reachable: bool) {
        let mut probes = self.probes.lock();
        match is_reachable {
            true => probes.unreachable.remove(&host),
            false => probes.unreachable.insert(host),
        };
    }

    /// The members that have answered their last call, but cannot manage VMs or vote.
    pub fn refusing_members(&self) -> Vec<HostId> {
        self.probes.lock().refusals.keys().copied().collect()
    }

    /// See [`History::used_delays`].
    pub fn used_delays(&self) -> BySubject<UsedDelay> {
        self.history.lock().used_delays(millis(self.began.elapsed()))
    }

    /// See [`History::inherit`].
    pub fn inherit_delays(&self, used: BySubject<UsedDelay>) {
        self.history.lock().inherit(used);
    }

    /// Records whether a read has found a quorum. Without one the view may be outdated, so the history is then dropped.
    pub fn record_quorum(&self, has_quorum: bool) {
        let mut lost_at = self.quorum_lost_at.lock();
        *lost_at = (!has_quorum).then(|| lost_at.unwrap_or_else(Instant::now));
        if lost_at.is_some_and(|at| at.elapsed() >= FORGET_DELAY) {
            *self.history.lock() = History::default();
        }
    }
}

/// The current problems. Each call adds to their history.
pub fn problems(member: &Member) -> BySubject<Problem> {
    let (health, voters) = (&member.health, *member.backend.voters.borrow());
    let probes = health.probes.lock().clone();
    let found = member
        .backend
        .read_with_heartbeats(|view, ages| health::problems(view, ages, voters, &probes, wall_ms()));
    let mut history = health.history.lock();
    history.observe(found, millis(health.began.elapsed()), wall_ms())
}

/// Whether what this member has in its log is applied in time. A read is answered although writes wait for the disks.
pub async fn is_committing(local_member: &Member, timeout: Duration) -> bool {
    let Ok(member) = local_member.node.member() else {
        return false;
    };
    let last = member.raft().metrics().borrow_watched().last_log_index;
    member.state().wait_applied(last.unwrap_or(0), timeout).await.is_ok()
}

/// Calls the members whose turn it is.
pub async fn probe_members(member: &Member, schedule: &mut ProbeSchedule, reads_clocks: bool) {
    let due: Vec<(HostId, Address)> = member.backend.read_with_heartbeats(|view, ages| {
        let members = peers::member_addresses(view).map(|(id, ..)| id).collect();
        let round = schedule.next_round((view, ages), &members, &mut member.health.probes.lock(), reads_clocks);
        let due = peers::member_addresses(view).filter(|(id, ..)| round.contains(id));
        due.map(|(id, _, address)| (id, address.clone())).collect()
    });
    let own_revision = member.backend.read_view(|view| view.revision);
    let calls = due.iter().map(|(id, address)| async move {
        let call = |mut server: NodeRpcClient| async move { server.listening(ListeningRequest {}).await };
        let answer = peers::call(&member.tls.client_config, address, RESPONSE_TIMEOUT, call).await;
        let answer = answer.ok().map(|answer| ProbeAnswer {
            clock_offset_ms: answer.now_ms.wrapping_sub(wall_ms()).cast_signed(),
            refusal: answer.session_refusal,
            revision: answer.revision,
        });
        member.health.probes.lock().record(*id, own_revision, answer);
    });
    join_all(calls).await;
}

/// The problems that a caller may see, the gravest first.
pub fn to_api(view: &ClusterView, scope: &Scope, problems: BySubject<Problem>) -> Vec<api::Problem> {
    let is_visible = |problem: &Problem| scope.can_see_problem(view, problem);
    let redact = |problem: Problem| Problem {
        text: scope.redact_text(view, &problem.text),
        remedy: scope.redact_text(view, &problem.remedy),
        ..problem
    };
    let mut visible: Vec<Problem> = problems.into_values().filter(is_visible).map(redact).collect();
    visible.sort_by(|one, other| (one.kind, one.goal, &one.text).cmp(&(other.kind, other.goal, &other.text)));
    visible.into_iter().map(|it| problem_to_api(view, it)).collect()
}

fn problem_to_api(view: &ClusterView, problem: Problem) -> api::Problem {
    let (host, vm) = match problem.subject {
        Subject::Cluster => Default::default(),
        Subject::Host(host) => (view.host_name(host), String::new()),
        Subject::Vm(vm) => (String::new(), view.vm_name(vm)),
    };
    let kind = match problem.kind {
        Kind::NeedsPerson => api::problem::Kind::NeedsPerson,
        Kind::Healing => api::problem::Kind::Healing,
        Kind::Planned => api::problem::Kind::Planned,
    };
    let goal = match problem.goal {
        Goal::Online => api::problem::Goal::Online,
        Goal::Power => api::problem::Goal::Power,
        Goal::Protected => api::problem::Goal::Protected,
        Goal::Other => api::problem::Goal::Other,
    };
    api::Problem {
        host,
        vm,
        topic: match problem.cause {
            Cause::NoSpace | Cause::LowSpace => api::problem::Topic::Space,
            Cause::ReplicaDamaged | Cause::Damage => api::problem::Topic::Damage,
            Cause::BackupFailed => api::problem::Topic::Backups,
            _ => api::problem::Topic::Unspecified,
        }
        .into(),
        kind: kind.into(),
        goal: goal.into(),
        text: problem.text,
        remedy: problem.remedy,
        since_ms: problem.since_ms.unwrap_or_default(),
    }
}
