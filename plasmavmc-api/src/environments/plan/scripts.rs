//! The scripts of a plan: each runs once in a VM, and again if it changes.

use plasmavmc_core::environments::{Due, due};
use plasmavmc_proto::api;
use plasmavmc_proto::api::PlannedChange;
use plasmavmc_proto::api::planned_change::Action;
use plasmavmc_types::{ShortName, VmId};
use sha2::{Digest, Sha256};

use super::vms::Vm;
use super::{After, Planning, Script, Work, shown};

const USUAL_TRIES: u32 = 3;
const MOST_TRIES: u32 = 100;
const USUAL_S: u32 = 600;
const LONGEST_S: u32 = 24 * 3600;

impl Planning<'_> {
    pub(super) fn scripts(&mut self, vm: &Vm<'_>) {
        let field = |at: usize, part: &str| format!("{}.scripts[{at}].{part}", vm.field);
        if vm.request.agent() == api::AgentPolicy::None && !vm.scripts.is_empty() {
            let problem = "requires the guest agent, but the VM has `agent: none`";
            self.checks.refuse(field(0, "run"), problem);
        }
        let names = vm.scripts.iter().map(|script| &script.name);
        self.checks.require_unique(names, |at| field(at, "name"));
        let made = self.makers.get(&("vm", vm.name.to_string()));
        let mut after: Vec<After> = made
            .copied()
            .map(After::done)
            .into_iter()
            .chain(self.set_up_first(vm))
            .collect();
        for (at, script) in vm.scripts.iter().enumerate() {
            let name = ShortName::new(script.name.as_str());
            let Some(name) = self.checks.take(&field(at, "name"), name) else {
                continue;
            };
            if script.run.is_empty() {
                self.checks.refuse(field(at, "run"), "is required");
            }
            let (tries, timeout) = (field(at, "tries"), field(at, "timeout_s"));
            self.checks.require_range(tries, script.tries, 0..=MOST_TRIES);
            self.checks.require_range(timeout, script.timeout_s, 0..=LONGEST_S);
            let text = Sha256::new().chain_update(&script.run).chain_update([0]);
            let sha256 = format!("{:x}", text.chain_update(&script.check).finalize());
            let Some(due) = self.due(vm.id, &name, &sha256) else {
                continue;
            };
            let or_usual = |number, usual| if number == 0 { usual } else { number };
            let reason = match due {
                Due::First => "",
                Due::Changed => "changed since its last successful run",
            };
            let change = PlannedChange {
                reason: reason.to_owned(),
                ..shown("script", format!("{}/{name}", vm.name), Action::Run)
            };
            let work = Script {
                vm: vm.id,
                name,
                due,
                sha256: sha256.clone(),
                run: script.run.clone(),
                check: script.check.clone(),
                tries: or_usual(script.tries, USUAL_TRIES),
                timeout_s: or_usual(script.timeout_s, USUAL_S),
            };
            let at = self.push(change, Work::Run(Box::new(work)), after, &sha256);
            self.makers.insert(("scripts", vm.name.to_string()), at);
            after = vec![After::done(at)];
        }
    }

    /// The last scripts of the VMs that have to be ready before this one.
    pub(super) fn set_up_first<'a>(&'a self, vm: &'a Vm<'_>) -> impl Iterator<Item = After> {
        let needed = vm.request.depends_on.iter();
        let needed = needed.filter(|needed| needed.until() != api::DependencyReached::Running);
        let scripts = needed.filter_map(|needed| self.makers.get(&("scripts", needed.vm.clone())));
        scripts.copied().map(After::done)
    }

    /// Why a script has to run. One that is new to this environment may have succeeded in another, for example before
    /// the files got a new name.
    fn due(&self, vm: VmId, name: &ShortName, sha256: &str) -> Option<Due> {
        let mut all = self.view.environments.values();
        match due(self.known, vm, name, sha256) {
            Some(Due::First) if all.any(|other| due(Some(&other.value), vm, name, sha256).is_none()) => None,
            due => due,
        }
    }
}
