//! The states of the model, and the steps between them.

use super::voters::{self, Logs, MEMBERS, SetId};
use super::{Rule, Scope};

const MAX_ENTRIES: usize = 5;

/// How long a lease lasts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub enum Terms {
    #[default]
    Short,
    Long,
}

impl Terms {
    fn ticks(self) -> u8 {
        match self {
            Self::Short => 1,
            Self::Long => 2,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
enum SessionState {
    #[default]
    Open,
    /// With the revision of the closing.
    Closing(u8),
    Fenced,
    /// The host has been removed, with its records.
    Removed,
}

/// What the store says about the host at one revision.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
struct Stored {
    /// Sessions are counted from 0.
    session: u8,
    state: SessionState,
    terms: Terms,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
struct Member {
    applied: u8,
    /// It has made a linearizable read since its start, and since its last new set.
    is_ready: bool,
    /// The ticks until its last grant has run out, if short or if long terms are stored.
    waits: [u8; 2],
    /// The set under which it grants and answers.
    set: SetId,
    /// The host has its grant.
    has_granted: bool,
    /// The leader has its answer that its last grant has run out, under short and under long terms.
    has_answered: [bool; 2],
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Renewal {
    terms: Terms,
    ticks_left: u8,
    /// The server that has sent it has not restarted since.
    is_remembered: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
struct Host {
    renewal: Option<Renewal>,
    /// The terms that follow from the timings of the cluster.
    wanted: Terms,
    /// It may commit at any time.
    pending_write: Option<Terms>,
    /// The ticks until a server that has restarted may store shorter terms.
    wait: u8,
}

/// The lease and the fence that one search looks at. Grants and answers for any others are not recorded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Followed {
    session: u8,
    pub set_of_grants: SetId,
    pub set_of_answers: SetId,
}

impl Followed {
    pub fn all(scope: &Scope) -> Vec<Self> {
        let mut all = Vec::new();
        for session in 0..=u8::from(scope.changes_sessions) {
            for set_of_grants in scope.sets.ids().iter().copied() {
                for set_of_answers in scope.sets.ids().iter().copied() {
                    all.push(Self {
                        session,
                        set_of_grants,
                        set_of_answers,
                    });
                }
            }
        }
        all
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    Tick,
    Voters(voters::Step),

    ChangeTimings(Terms),
    SendRenewal(Terms),
    SendTerms(Terms),
    CommitTerms(Terms),
    RestartServer,
    OpenSession,

    Close,
    TakeClosingBack,
    Fence,
    RemoveHost,

    Grant(u8),
    /// The member grants a renewal with short terms, which the host may have sent at any time.
    GrantAnother(u8),
    Apply(u8),
    Restart(u8),
    Read(u8),
    /// Only without [`Rule::ToldOfAppend`].
    LearnSet(u8),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct World {
    followed: Followed,
    /// By revision.
    history: [Stored; MAX_ENTRIES + 1],
    committed: u8,
    /// The session that is followed has ended.
    has_ended: bool,
    logs: Logs,
    members: [Member; MEMBERS],
    host: Host,
}

impl World {
    pub fn new(followed: Followed) -> Self {
        let member = Member {
            is_ready: true,
            ..Member::default()
        };
        Self {
            followed,
            history: Default::default(),
            committed: 0,
            has_ended: false,
            logs: Logs::default(),
            members: [member; MEMBERS],
            host: Host::default(),
        }
    }

    pub fn has_ended(&self) -> bool {
        self.has_ended
    }

    pub fn has_lease(&self, scope: &Scope) -> bool {
        let has_granted = |member: usize| self.members[member].has_granted;
        scope.sets.is_quorum(self.followed.set_of_grants, has_granted)
    }

    fn stored(&self) -> Stored {
        self.history[usize::from(self.committed)]
    }

    fn seen_by(&self, member: &Member) -> Stored {
        self.history[usize::from(member.applied)]
    }

    /// All that can happen next.
    pub fn steps(&self, scope: &Scope) -> Vec<Step> {
        if !self.has_ended && !self.followed.set_of_answers.includes(self.logs.committed) {
            // The fence that is followed can no longer come.
            return Vec::new();
        }
        let mut steps = vec![Step::Tick];
        steps.extend(self.logs.steps(scope.sets).into_iter().map(Step::Voters));
        self.add_renewal(scope, &mut steps);
        if scope.changes_terms {
            self.add_changes_of_terms(scope, &mut steps);
        }
        if self.may_fence(scope) {
            steps.push(Step::Fence);
        }
        if self.committed < scope.entries {
            self.add_commits(scope, &mut steps);
        }
        for member in scope.sets.members() {
            self.add_steps_of_member(member, scope, &mut steps);
        }
        steps
    }

    fn add_renewal(&self, scope: &Scope, steps: &mut Vec<Step>) {
        let stored = self.stored();
        // The host may not know that its session has ended.
        if self.host.renewal.is_some() || stored.session < self.followed.session {
            return;
        }
        if scope.keeps(Rule::StoreBeforeUse) {
            steps.push(Step::SendRenewal(self.host.wanted.min(stored.terms)));
        } else {
            steps.push(Step::SendRenewal(self.host.wanted));
        }
    }

    fn add_changes_of_terms(&self, scope: &Scope, steps: &mut Vec<Step>) {
        let wanted = self.host.wanted;
        steps.push(Step::RestartServer);
        steps.push(Step::ChangeTimings(match wanted {
            Terms::Short => Terms::Long,
            Terms::Long => Terms::Short,
        }));
        let is_longer = |renewal: Renewal| renewal.is_remembered && renewal.terms > wanted;
        let has_longer_lease = self.host.renewal.is_some_and(is_longer) && scope.keeps(Rule::WaitBeforeShorter);
        let may_shorten = !has_longer_lease && self.host.wait == 0;
        let stored = self.stored().terms;
        if wanted > stored || (wanted < stored && may_shorten) {
            steps.push(Step::SendTerms(wanted));
        }
    }

    fn add_commits(&self, scope: &Scope, steps: &mut Vec<Step>) {
        steps.extend(self.host.pending_write.map(Step::CommitTerms));
        let stored = self.stored();
        let may_open = scope.changes_sessions && stored.session == 0;
        match stored.state {
            SessionState::Open if may_open && !scope.keeps(Rule::FenceBeforeReplacing) => {
                steps.push(Step::OpenSession);
            }
            SessionState::Open => steps.push(Step::Close),
            SessionState::Closing(_) => steps.push(Step::TakeClosingBack),
            SessionState::Fenced if may_open => steps.extend([Step::OpenSession, Step::RemoveHost]),
            SessionState::Removed if may_open => steps.push(Step::OpenSession),
            SessionState::Fenced | SessionState::Removed => {}
        }
    }

    fn may_fence(&self, scope: &Scope) -> bool {
        let stored = self.stored();
        if !matches!(stored.state, SessionState::Closing(_)) {
            return false;
        }
        if stored.session != self.followed.session {
            return self.committed < scope.entries;
        }
        if self.has_ended {
            return false;
        }
        // The fence is committed, and so is the set before it in the log.
        let set = self.followed.set_of_answers;
        let has_answered = |member: usize| {
            let answers = self.members[member].has_answered;
            if scope.keeps(Rule::TermsInFence) {
                answers[stored.terms as usize]
            } else {
                answers.contains(&true)
            }
        };
        set == self.logs.committed && scope.sets.is_quorum(set, has_answered)
    }

    fn add_steps_of_member(&self, index: usize, scope: &Scope, steps: &mut Vec<Step>) {
        let member = &self.members[index];
        let number = index as u8;
        steps.push(Step::Restart(number));
        if member.applied < self.committed {
            steps.push(Step::Apply(number));
        }
        if !member.is_ready {
            steps.push(Step::Read(number));
        }
        if member.set != self.logs.held[index] && !scope.keeps(Rule::ToldOfAppend) {
            steps.push(Step::LearnSet(number));
        }
        if !self.may_grant(member, scope) {
            return;
        }
        if scope.changes_terms {
            steps.push(Step::GrantAnother(number));
        }
        let set = self.followed.set_of_grants;
        let is_counted = member.set == set || !scope.keeps(Rule::SetInGrant);
        if self.host.renewal.is_some() && is_counted && scope.sets.is_voter(set, index) {
            steps.push(Step::Grant(number));
        }
    }

    fn may_grant(&self, member: &Member, scope: &Scope) -> bool {
        if !member.is_ready {
            return false;
        }
        let seen = self.seen_by(member);
        // It has not applied the revision of the session yet.
        if seen.session < self.followed.session {
            return true;
        }
        match seen.state {
            SessionState::Open => seen.session == self.followed.session || !scope.keeps(Rule::SessionInGrant),
            SessionState::Removed => !scope.keeps(Rule::RevisionInGrant),
            SessionState::Closing(_) | SessionState::Fenced => false,
        }
    }

    pub fn after(mut self, step: Step, scope: &Scope) -> Self {
        self.take(step, scope);
        for member in scope.sets.members() {
            if scope.entries == 1 && !self.members[member].is_ready {
                self.take(Step::Read(member as u8), scope);
            }
            self.answer(member, scope);
        }
        self
    }

    fn answer(&mut self, index: usize, scope: &Scope) {
        let member = self.members[index];
        let seen = self.seen_by(&member);
        let is_closing = matches!(seen.state, SessionState::Closing(_)) || !scope.keeps(Rule::ClosingBeforeAnswer);
        let is_same_closing = seen.state == self.stored().state || !scope.keeps(Rule::ClosingInFence);
        let set = self.followed.set_of_answers;
        let is_counted = member.set == set || !scope.keeps(Rule::SetInFence);
        if is_closing
            && is_same_closing
            && is_counted
            && scope.sets.is_voter(set, index)
            && seen.session == self.followed.session
            && member.waits[seen.terms as usize] == 0
        {
            self.members[index].has_answered[seen.terms as usize] = true;
        }
    }

    fn take(&mut self, step: Step, scope: &Scope) {
        let stored = self.stored();
        let with_state = |state| Stored { state, ..stored };
        match step {
            Step::Tick => self.tick(scope),
            Step::Voters(step) => self.change_voters(step, scope),

            Step::ChangeTimings(terms) => {
                self.host.wanted = terms;
                if scope.keeps(Rule::TimingsInWrite) {
                    self.host.pending_write = None;
                }
            }
            Step::SendRenewal(terms) => {
                self.host.renewal = Some(Renewal {
                    terms,
                    ticks_left: terms.ticks(),
                    is_remembered: true,
                });
            }
            Step::SendTerms(terms) => self.host.pending_write = Some(terms),
            Step::CommitTerms(terms) => {
                self.host.pending_write = None;
                self.commit(Stored { terms, ..stored });
            }
            Step::RestartServer => self.restart_server(scope),
            Step::OpenSession => {
                self.has_ended |= stored.session == self.followed.session;
                self.commit(Stored {
                    session: stored.session + 1,
                    ..with_state(SessionState::Open)
                });
            }

            Step::Close => self.commit(with_state(SessionState::Closing(self.committed + 1))),
            Step::TakeClosingBack => {
                self.commit(with_state(SessionState::Open));
                if scope.keeps(Rule::ClosingInFence) {
                    self.members.iter_mut().for_each(|it| it.has_answered = [false; 2]);
                }
            }
            Step::Fence => {
                self.has_ended |= stored.session == self.followed.session;
                // If the log is full, the members go on seeing the closing, under which they grant nothing either.
                if self.committed < scope.entries {
                    self.commit(with_state(SessionState::Fenced));
                }
            }
            Step::RemoveHost => self.commit(with_state(SessionState::Removed)),

            Step::Grant(member) => {
                let member = &mut self.members[usize::from(member)];
                member.has_granted = true;
                member.grant(self.host.renewal.map_or(Terms::Short, |it| it.terms), scope);
            }
            Step::GrantAnother(member) => self.members[usize::from(member)].grant(Terms::Short, scope),
            Step::Apply(member) => self.apply_next(member, scope),
            Step::Restart(member) => self.restart(member, scope),
            Step::Read(member) => {
                let member = &mut self.members[usize::from(member)];
                member.applied = self.committed;
                member.is_ready = true;
            }
            Step::LearnSet(member) => self.tell_of_set(member, scope),
        }
    }

    fn apply_next(&mut self, index: u8, scope: &Scope) {
        let member = &mut self.members[usize::from(index)];
        member.applied += 1;
        let state = self.history[usize::from(member.applied)].state;
        if state == SessionState::Removed && !scope.keeps(Rule::KeepAfterRemoval) {
            member.waits = [0; 2];
        }
    }

    fn restart(&mut self, index: u8, scope: &Scope) {
        let member = &mut self.members[usize::from(index)];
        member.applied = 0;
        member.waits = [0; 2];
        member.set = self.logs.held[usize::from(index)];
        member.is_ready = !scope.keeps(Rule::ReadAfterStart);
        if scope.keeps(Rule::WaitAfterStart) {
            member.wait_stored_terms(scope);
        }
    }

    fn restart_server(&mut self, scope: &Scope) {
        if let Some(renewal) = &mut self.host.renewal {
            renewal.is_remembered = false;
        }
        if scope.keeps(Rule::WaitAfterServerStart) {
            self.host.wait = self.stored().terms.ticks();
        }
    }

    fn commit(&mut self, stored: Stored) {
        self.committed += 1;
        self.history[usize::from(self.committed)] = stored;
    }

    fn tick(&mut self, scope: &Scope) {
        self.host.wait = self.host.wait.saturating_sub(1);
        for member in &mut self.members {
            member.waits = member.waits.map(|ticks| ticks.saturating_sub(1));
        }
        // Grants may be on their way for any time.
        if !scope.keeps(Rule::CountFromSending) {
            return;
        }
        if let Some(renewal) = &mut self.host.renewal {
            renewal.ticks_left -= 1;
        }
        if self.host.renewal.take_if(|renewal| renewal.ticks_left == 0).is_some() {
            self.members.iter_mut().for_each(|member| member.has_granted = false);
        }
    }

    fn change_voters(&mut self, step: voters::Step, scope: &Scope) {
        self.logs.take(step, scope.sets);
        match step {
            voters::Step::Append(member, _) if scope.keeps(Rule::ToldOfAppend) => self.tell_of_set(member, scope),
            voters::Step::Truncate(member) if scope.keeps(Rule::ToldOfTruncation) => self.tell_of_set(member, scope),
            _ => {}
        }
    }

    fn tell_of_set(&mut self, index: u8, scope: &Scope) {
        let member = &mut self.members[usize::from(index)];
        member.set = self.logs.held[usize::from(index)];
        if scope.keeps(Rule::WaitAfterNewSet) {
            member.wait_stored_terms(scope);
        }
        if scope.keeps(Rule::ReadAfterNewSet) {
            member.is_ready = false;
        }
    }
}

impl Member {
    fn grant(&mut self, terms: Terms, scope: &Scope) {
        if scope.keeps(Rule::KeepLatestEnd) {
            self.waits = self.waits.map(|ticks| ticks.max(terms.ticks()));
        } else {
            self.waits = [terms.ticks(); 2];
        }
    }

    /// Counts this moment as a grant under whatever terms it finds stored when it answers.
    fn wait_stored_terms(&mut self, scope: &Scope) {
        let longest = if scope.changes_terms { Terms::Long } else { Terms::Short };
        self.waits[0] = self.waits[0].max(Terms::Short.ticks());
        self.waits[1] = self.waits[1].max(longest.ticks());
    }
}
