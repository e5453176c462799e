//! A lane takes one VM after the other from its creation to its deletion, one action at a time.

use std::collections::BTreeMap;
use std::time::Duration;

use clap::ValueEnum;
use plasmavmc_proto::api::Vm;
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;

use super::Walk;
use super::actions::Action;
use super::disks::Phase;
use super::faults::Fault;
use super::judge::{self, Observation, Places};
use super::ledger::{Contents, Event, Ledger, Line, Violation};
use super::record::Category;
use super::weather::{Activity, pause};
use super::world::{Kind, Outcome};
use crate::replicas::in_sync_hosts;

/// How much a pair that has not met yet is preferred.
const NEW_PAIR_FACTOR: f64 = 6.0;
const RECOVERY_INTERVAL: Duration = Duration::from_millis(700);

/// The outcome of an action, unless the model was violated.
pub type Step = Result<Outcome, Violation>;

/// A VM, as the model knows it.
#[derive(Debug)]
pub struct Subject {
    pub name: String,
    /// Empty until the VM was seen.
    id: String,
    pub kind: Kind,
    /// What the user has asked for; none if that is not known.
    pub power_on: Option<bool>,
    /// Its guest was seen to run, and nothing has happened since that may make it boot again.
    pub is_steady: bool,
    /// If its guest was seen to run, and nothing was asked since that may make it boot: in which harmless time, and how
    /// often it had booted.
    pub unharmed: Option<(u32, u64)>,
    pub may_be_paused: bool,
    /// Nobody has asked for its deletion.
    pub is_wanted: bool,
    pub ledger: Ledger,
    last_line: Option<Line>,
    pub snapshots: BTreeMap<String, Contents>,
    pub backups: Vec<(String, Contents)>,
    /// Nothing was restored since the last backup.
    pub has_unread_backup: bool,
}

impl Subject {
    fn new(name: String, kind: Kind, ledger: Ledger) -> Self {
        Self {
            name,
            id: String::new(),
            kind,
            power_on: None,
            is_steady: false,
            unharmed: None,
            may_be_paused: false,
            is_wanted: true,
            last_line: None,
            ledger,
            snapshots: BTreeMap::new(),
            backups: Vec::new(),
            has_unread_backup: false,
        }
    }
}

pub struct Lane<'a> {
    pub walk: &'a Walk<'a>,
    pub random: StdRng,
    pub subject: Subject,
    index: usize,
    names: u32,
    /// The last calm in which it has seen its VM recover.
    recovered: u32,
    /// The term of the store at that time. An election is a fault that nobody has ordered.
    term: u64,
    /// The action of this step, and the VM as it was before.
    current: (Action, Vm),
    /// The names of VMs that this lane may have made beside its subject.
    others: Vec<String>,
}

impl<'a> Lane<'a> {
    pub fn new(walk: &'a Walk<'a>, index: usize, random: StdRng) -> Self {
        Self {
            walk,
            random,
            subject: Subject::new(String::new(), Kind::Diskless, Ledger::default()),
            index,
            names: 0,
            recovered: 0,
            term: 0,
            current: (Action::Create, Vm::default()),
            others: Vec::new(),
        }
    }

    pub fn run(mut self) {
        let weather = &self.walk.weather;
        while !weather.is_over() {
            self.wait_for_healing();
            let outcome = self.recover().and_then(|()| self.step());
            weather.set_activity(self.index, None);
            if outcome.is_err() {
                self.give_up_vm(outcome);
            }
        }
        let _ = weather.wait(|| weather.calm().ok_or_else(String::new));
        self.wait_for_healing();
        let outcome = self.recover().and_then(|()| self.check_data());
        self.give_up_vm(outcome);
        weather.set_recovered(self.index, u32::MAX);
    }

    /// The fault that has struck the VM's disks sets the deadline, and reports what is not healed.
    fn wait_for_healing(&mut self) {
        while self.walk.phase(&self.subject.id) == Phase::Healing && !self.walk.weather.was_cut_short() {
            pause(RECOVERY_INTERVAL);
        }
        if self.walk.phase(&self.subject.id) == Phase::Unhealed {
            self.give_up_vm(Ok(()));
        }
    }

    /// Reports a violation, and deletes the VMs of this lane: the model no longer knows what they hold.
    fn give_up_vm(&mut self, outcome: Result<(), Violation>) {
        if self.walk.weather.was_cut_short() {
            return;
        }
        if let Err((category, text)) = outcome {
            self.walk.report(category, &self.subject.name, &text);
        }
        self.others.push(self.subject.name.clone());
        if let Err((category, text)) = self.delete_others() {
            self.walk.report(category, &self.subject.name, &text);
        }
        self.subject = Subject::new(String::new(), Kind::Diskless, Ledger::default());
    }

    /// Begins with the letter of the lane. Nothing else has that name.
    pub fn new_vm_name(&mut self) -> String {
        let letter = ('a'..='z').cycle().nth(self.index).unwrap_or('a');
        let name = self.new_name(&letter.to_string());
        self.others.push(name.clone());
        name
    }

    pub fn new_name(&mut self, prefix: &str) -> String {
        self.names += 1;
        format!("{prefix}{}", self.names)
    }

    /// Once in each calm: waits until the VM is as it should be.
    fn recover(&mut self) -> Result<(), Violation> {
        if let Some(calm) = self.walk.weather.calm().filter(|calm| *calm > self.recovered) {
            self.settle()?;
            self.recovered = calm;
            self.walk.weather.set_recovered(self.index, calm);
        }
        Ok(())
    }

    fn step(&mut self) -> Result<(), Violation> {
        let (action, vm) = match self.fetch()? {
            // Mostly, a user waits. The next action might repair what the cluster has to repair by itself.
            Some(vm) if judge::is_recovering(&vm) && self.random.random_ratio(4, 5) => {
                while self.walk.weather.calm().is_none() && self.fetch()?.as_ref().is_some_and(judge::is_recovering) {
                    pause(RECOVERY_INTERVAL);
                }
                return self.settle();
            }
            Some(vm) => (self.choose_action(&vm), vm),
            None => {
                let (name, kind) = (self.new_vm_name(), self.choose_kind());
                // An unanswered request may create it later.
                self.others.pop();
                self.others.push(std::mem::take(&mut self.subject.name));
                self.subject = Subject::new(name, kind, Ledger::default());
                (Action::Create, Vm::default())
            }
        };
        self.walk.coverage.count(self.subject.kind, action);
        self.current = (action, vm.clone());
        self.listen()?;
        self.subject.unharmed.take_if(|_| action.may_boot());
        self.subject.ledger.begin_point();
        let outcome = self.perform(action, &vm)?;
        self.walk.weather.set_activity(self.index, None);
        self.walk.record.count(|report| {
            report.steps += u64::from(action != Action::Rest);
            *report.outcomes.entry(outcome.name()).or_default() += 1;
        });
        // The next action meets either a VM at rest, or what this one has left to do.
        if self.walk.weather.calm().is_some() && self.random.random_ratio(1, 4) {
            self.settle()?;
        }
        Ok(())
    }

    fn choose_kind(&mut self) -> Kind {
        let weight = |kind: &Kind| {
            let is_new = |action: &&Action| action.suits(*kind) && !self.walk.coverage.has_met(kind, action);
            let weight = 2 + Action::value_variants().iter().filter(is_new).count();
            // Without KVM, its firmware takes as long as thirty other boots.
            weight * if *kind == Kind::Uefi { 1 } else { 3 }
        };
        let kinds = self.walk.world.kinds();
        let weights: Vec<_> = kinds.iter().map(|kind| (*kind, weight(kind))).collect();
        let chosen = weights.choose_weighted(&mut self.random, |(_, weight)| *weight);
        chosen.map_or(Kind::Replicated, |(kind, _)| *kind)
    }

    fn choose_action(&mut self, vm: &Vm) -> Action {
        let (coverage, is_storm) = (&self.walk.coverage, self.walk.weather.calm().is_none());
        let is_struck = self.walk.phase(&vm.id) != Phase::Healed;
        let weight = |action: Action| {
            if is_struck && !action.keeps_replicas() {
                return 0.0;
            }
            let faults = Fault::all(self.walk).filter(|fault| fault.suits(action));
            let new_faults = faults.filter(|fault| is_storm && !coverage.has_met(action, fault));
            // A VM that is deleted at once would meet nothing else.
            let is_new = !coverage.has_met(self.subject.kind, action) && action != Action::Delete;
            let novelty = 1.0 + new_faults.count().min(3) as f64;
            action.weight(self, vm) * novelty * if is_new { NEW_PAIR_FACTOR } else { 1.0 }
        };
        let weights: Vec<_> = Action::value_variants().iter().map(|it| (*it, weight(*it))).collect();
        let chosen = weights.choose_weighted(&mut self.random, |(_, weight)| *weight);
        chosen.map_or(Action::Update, |(action, _)| *action)
    }

    /// Lets faults aim at the VM.
    fn announce(&self) {
        let activity = Activity::new(self.current.0, &self.current.1, self.walk.world);
        self.walk.weather.set_activity(self.index, Some(activity));
    }

    pub fn rest(&mut self) -> Outcome {
        self.announce();
        self.subject.is_steady = false;
        while self.walk.weather.calm().is_none() {
            pause(RECOVERY_INTERVAL);
        }
        Outcome::Done(serde_json::Value::Null)
    }

    /// Runs a command, waits until what it has begun has ended, and judges the outcome.
    pub fn act(&mut self, command: &str) -> Step {
        let (walk, action) = (self.walk, self.current.0);
        let calm = walk.weather.calm().filter(|calm| *calm == self.recovered);
        let places = calm.map(|_| self.places()).unwrap_or_default();
        self.announce();
        self.subject.unharmed.take_if(|_| action.may_boot());

        let outcome = walk.world.command(&self.subject.name, command);
        let was_calm = calm.is_some() && calm == walk.weather.calm();
        self.subject.is_steady &= was_calm && !action.may_boot();
        if matches!(outcome, Outcome::Failed(_) | Outcome::Unanswered(_)) {
            walk.weather.set_activity(self.index, None);
            self.wait_until_idle()?;
        }
        let boots = self.subject.ledger.boots;
        self.listen()?;
        if self.subject.is_steady
            && self.subject.ledger.boots > boots
            && !walk.world.has_short_timings
            && self.has_same_leader()
        {
            return Err((
                Category::Failed,
                format!("its guest has booted anew during `{command}`"),
            ));
        }
        let name = &self.subject.name;
        let changes_disks = matches!(action, Action::AddDisk | Action::GrowDisk | Action::RemoveDisk);
        if changes_disks
            && self.subject.is_steady
            && judge::is_protected(&self.current.1)
            && !walk.world.has_short_timings
            && let Ok(Some(after)) = walk.world.read(async |client| client.get_vm(name).await)
            && in_sync_hosts(&after).len() < 2
            && calm == walk.weather.calm()
            && self.has_same_leader()
        {
            walk.report(Category::Failed, name, &format!("`{command}` has ended its protection"));
        }
        // A guest releases a disk only while it executes.
        let needs_guest = action == Action::RemoveDisk && (!self.subject.is_steady || self.subject.may_be_paused);
        let is_false_fence = walk.world.has_short_timings && judge::has_lost_contact(&outcome);
        let is_excused = needs_guest || is_false_fence || judge::is_overtaken(&outcome, &places, || self.places());
        match judge::blame(action, &outcome, was_calm && !is_excused) {
            Some(Category::Failed) if !self.has_same_leader() => {
                walk.record.note(name, "", "an election explains that")
            }
            Some(category) => walk.report(category, name, &format!("`{command}` {outcome}")),
            None => {}
        }
        Ok(outcome)
    }

    /// Empty if no server answers. Every VM may then have moved.
    fn places(&self) -> Places {
        let open = self.walk.world.read(async |client| client.open_operations().await);
        match (self.walk.world.read(async |client| client.list_vms().await), open) {
            (Ok(Some(vms)), Ok(Some(open))) => judge::places(&vms, &open),
            _ => Places::new(),
        }
    }

    fn has_same_leader(&self) -> bool {
        let status = self.walk.world.read(async |client| client.status().await);
        status.is_ok_and(|status| status.is_some_and(|status| status.term == self.term))
    }

    /// Gives the model what the guest has said.
    fn listen(&mut self) -> Result<(), Violation> {
        let ledger = &mut self.subject.ledger;
        let before = (ledger.acked, ledger.boots);
        let lines = self.walk.consoles.take(&self.subject.id);
        for line in &lines {
            let last = self.subject.last_line.replace(line.clone());
            if line.event == Event::Boot {
                let last = last.map(|last| format!("{last}, and then ")).unwrap_or_default();
                self.walk
                    .record
                    .note(&self.subject.name, "", &format!("{}: {last}{line}", self.subject.name));
            }
        }
        let verdict = ledger.observe(lines);
        self.walk.record.count(|report| {
            report.acked += ledger.acked - before.0;
            report.boots += ledger.boots - before.1;
        });
        self.check_unharmed();
        verdict
    }

    fn check_unharmed(&mut self) {
        let (walk, subject) = (self.walk, &mut self.subject);
        let now = walk.weather.harmless_time();
        subject.unharmed.take_if(|(time, _)| Some(*time) != now);
        let has_booted = subject.unharmed.take_if(|(_, boots)| subject.ledger.boots > *boots);
        if has_booted.is_some() && walk.judges_harm() {
            walk.report(Category::Needless, &subject.name, "has booted anew");
        }
    }

    fn try_fetch(&mut self) -> Result<Option<Vm>, String> {
        let name = &self.subject.name;
        if name.is_empty() {
            return Ok(None);
        }
        let vm = self.walk.world.read(async |client| client.get_vm(name).await)?;
        match &vm {
            Some(vm) if vm.deleting => return Err(format!("it is still being deleted: {}", vm.reason)),
            Some(vm) => self.subject.id.clone_from(&vm.id),
            None => {}
        }
        Ok(vm)
    }

    fn fetch(&mut self) -> Result<Option<Vm>, Violation> {
        let vm = self.walk.weather.wait(|| self.try_fetch());
        match vm.map_err(|text| (Category::Stuck, text))? {
            None if self.subject.is_wanted && !self.subject.id.is_empty() => {
                Err((Category::LostWrite, "the VM has vanished".to_owned()))
            }
            vm => Ok(vm),
        }
    }

    fn check_idle(&self) -> Result<(), String> {
        let open = self.walk.world.read(async |client| client.open_operations().await)?;
        let names: Vec<&String> = self.others.iter().chain([&self.subject.name]).collect();
        let mut open = open.into_iter().flatten();
        match open.find(|it| names.iter().any(|name| judge::is_about(it, name))) {
            Some(it) => Err(format!("its {} does not end: {}", it.kind, it.step)),
            None => Ok(()),
        }
    }

    pub fn wait_until_idle(&self) -> Result<(), Violation> {
        let idle = self.walk.weather.wait(|| self.check_idle());
        idle.map_err(|text| (Category::Stuck, text))
    }

    /// Waits until the cluster is whole, and the VM is as it should be or has a good excuse. A storm ends the wait.
    fn settle(&mut self) -> Result<(), Violation> {
        self.listen()?;
        let (walk, acked) = (self.walk, self.subject.ledger.acked);
        let verdict = walk.weather.wait(|| {
            if let Err(violation) = self.listen() {
                return Ok(Err(violation));
            }
            if walk.weather.calm().is_none() {
                return Ok(Ok(()));
            }
            let status = walk
                .world
                .read(async |client| client.status().await)?
                .unwrap_or_default();
            judge::check_cluster(&status)?;
            self.term = status.term;
            let Some(vm) = self.try_fetch()? else { return Ok(Ok(())) };
            self.check_idle()?;
            let all = walk.world.read(async |client| client.list_vms().await)?;
            let ledger = &self.subject.ledger;
            let observation = Observation {
                vm: &vm,
                all: &all.unwrap_or_default(),
                status: &status,
                power_on: self.subject.power_on,
                may_be_paused: self.subject.may_be_paused,
                has_data: ledger.has_data(),

                written: (ledger.acked > acked).then_some(&ledger.written),
            };
            observation.check()?;
            self.subject.is_steady = ledger.acked > acked;
            let time = walk.weather.harmless_time().filter(|_| self.subject.is_steady);
            self.subject.unharmed = time.map(|time| (time, ledger.boots));
            Ok(Ok(()))
        });
        verdict.map_err(|text| (Category::Stuck, text))?
    }

    /// Lets a new guest read the disks, and then one of the backups.
    fn check_data(&mut self) -> Result<(), Violation> {
        let Some(vm) = self.fetch()? else { return Ok(()) };
        let action = if vm.power_on { Action::Restart } else { Action::Start };
        self.current = (action, vm.clone());
        self.perform(action, &vm)?;
        self.settle()?;
        if !self.subject.backups.is_empty() {
            self.current.0 = Action::Restore;
            self.perform(Action::Restore, &vm)?;
        }
        self.settle()
    }

    /// Goes on with a VM that an action has made from these contents, and deletes the old one. Or sees the new one boot and
    /// deletes that. Whatever is left by an action that has failed is deleted unseen.
    pub fn adopt_copy(&mut self, name: String, contents: Contents, outcome: &Outcome) -> Result<(), Violation> {
        self.walk.weather.set_activity(self.index, None);
        if outcome.is_done() {
            let copy = Subject::new(name, self.subject.kind, self.subject.ledger.fork(contents));
            let original = std::mem::replace(&mut self.subject, copy);
            self.walk
                .record
                .note(&self.subject.name, "", &format!("made from {}", original.name));
            self.others.retain(|name| *name != self.subject.name);
            self.others.push(original.name.clone());
            let vm = self.fetch()?;
            let vm = vm.ok_or_else(|| (Category::Failed, "it was made, but does not exist".to_owned()))?;
            if vm.power_on && self.random.random_ratio(2, 3) {
                self.settle()?;
                if self.subject.ledger.boots > 0 {
                    self.others.pop();
                    self.others.push(std::mem::replace(&mut self.subject, original).name);
                }
            }
        }
        self.delete_others()
    }

    fn delete_others(&mut self) -> Result<(), Violation> {
        let world = self.walk.world;
        for name in std::mem::take(&mut self.others)
            .into_iter()
            .filter(|name| !name.is_empty())
        {
            let deleted = self.walk.weather.wait(|| {
                let Some(vm) = world.read(async |client| client.get_vm(&name).await)? else {
                    return Ok(());
                };
                match vm.deleting {
                    true => Err(format!("{name} is still being deleted: {}", vm.reason)),
                    false => Err(world.command(&name, &format!("vm delete {name} --force")).to_string()),
                }
            });
            deleted.map_err(|text| (Category::Stuck, text))?;
        }
        Ok(())
    }
}
