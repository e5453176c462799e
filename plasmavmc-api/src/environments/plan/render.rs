//! Converts the steps of a plan into what the client is shown, and into the requests that `apply` makes.

use plasmavmc_core::access::scope::Scope;
use plasmavmc_core::environments::plan;
use plasmavmc_core::environments::plan::{GoneVm, Power, Step, Update};
use plasmavmc_core::view::ClusterView;
use plasmavmc_core::vms::volumes::{Owner, owner_of};
use plasmavmc_proto::api;
use plasmavmc_proto::api::planned_change::Action;
use plasmavmc_proto::api::{CreateVmRequest, PlannedChange};
use plasmavmc_types::{Disk, ShortName, VmId, VmRecord, VmSpec};
use prost::Message;
use sha2::{Digest, Sha256};

use super::parse::{ApiRequests, references, secret_of};
use super::{Change, ChangedVm, NewVm, Plan, Work};
use crate::error::ApiError;
use crate::networks::update_between;

pub fn render(scope: &Scope, requests: &ApiRequests, name: ShortName, plan: plan::Plan) -> Result<Plan, ApiError> {
    let mut renderer = Renderer {
        scope,
        requests,
        draft: plan.draft,
        pulled: Vec::new(),
        hash: Sha256::new(),
    };
    let mut changes = Vec::new();
    for plan::Change {
        step,
        after,
        reason,
        needs,
    } in plan.changes
    {
        let (mut shown, work) = renderer.step(step)?;
        let mut reasons = vec![reason, shown.reason];
        reasons.retain(|reason| !reason.is_empty());
        shown.reason = reasons.join("; ");
        shown.needs = needs.to_owned();
        renderer.hash.update(shown.encode_length_delimited_to_vec());
        changes.push(Change { shown, work, after });
    }
    Ok(Plan {
        name,
        changes,
        unchanged: plan.unchanged,
        digest: format!("{:x}", renderer.hash.finalize()),
        creates: plan.creates,
        notes: plan.notes,
    })
}

struct Renderer<'a> {
    scope: &'a Scope,
    requests: &'a ApiRequests,
    draft: ClusterView,
    /// The images that the plan pulls.
    pulled: Vec<String>,
    /// Of the changes, and of the versions and secrets that they depend on.
    hash: Sha256,
}

/// A change as people see it.
fn shown(kind: &str, name: impl ToString, action: Action) -> PlannedChange {
    PlannedChange {
        kind: kind.to_owned(),
        name: name.to_string(),
        action: action.into(),
        ..Default::default()
    }
}

impl Renderer<'_> {
    fn step(&mut self, step: Step) -> Result<(PlannedChange, Work), ApiError> {
        Ok(match step {
            Step::PullImage { index, exists } => {
                let request = self.requests.images[index].clone();
                self.hash.update(&request.sha256);
                self.pulled.push(request.name.clone());
                let action = if exists { Action::Update } else { Action::Create };
                (shown("image", &request.name, action), Work::Pull(request))
            }
            Step::CreateNetwork(network) => {
                let mut change = shown("network", &network.name, Action::Create);
                change.network_after = Some((&network).into());
                (change, Work::CreateNetwork((&network).into()))
            }
            Step::UpdateNetwork(old, new) => {
                self.hash.update(old.revision.to_le_bytes());
                let mut change = shown("network", &new.name, Action::Update);
                let old = change.network_before.insert((&old.value).into());
                let request = update_between(old, change.network_after.insert((&new).into()));
                (change, Work::UpdateNetwork(request))
            }
            Step::CreateVm {
                index,
                id,
                spec,
                replaces,
            } => self.create_vm(index, id, &spec, replaces.as_deref()),
            Step::UpdateVm {
                index,
                update,
                power,
                at_next_start,
            } => {
                let (mut change, work) = self.update_vm(index, &update, power)?;
                change.at_next_start = at_next_start;
                (change, work)
            }
            Step::RunScript(script) => {
                self.hash.update(&script.declared.sha256);
                let name = format!("{}/{}", self.draft.vm_name(script.vm), script.declared.name);
                (shown("script", name, Action::Run), Work::Run(Box::new(script)))
            }
            Step::DeleteVm(gone, spec) => {
                self.hash.update(gone.generation.to_le_bytes());
                let mut change = shown("vm", &spec.name, Action::Delete);
                change.vm_before = Some(self.named(&spec));
                (change, Work::DeleteVm(gone))
            }
            Step::DeleteNetwork(name) => (shown("network", &name, Action::Delete), Work::DeleteNetwork(name)),
            Step::DeleteImage(name) => (shown("image", &name, Action::Delete), Work::DeleteImage(name)),
        })
    }

    fn vm_change(&mut self, index: usize, action: Action, old: Option<&Update>, spec: &VmSpec) -> PlannedChange {
        let old = old.map(|update| &update.before.value);
        self.hash
            .update(format!("{:?} {}", old.map(VmRecord::generation), secret_of(spec)));
        let old = old.map(VmRecord::spec);
        let request = &self.requests.vms[index];
        PlannedChange {
            vm_before: old.map(|spec| self.shown_spec(spec, request, old)),
            vm_after: Some(self.shown_spec(spec, request, old)),
            ..shown("vm", &spec.name, action)
        }
    }

    fn create_vm(&mut self, index: usize, id: VmId, spec: &VmSpec, replaces: Option<&Update>) -> (PlannedChange, Work) {
        let declared = self.requests.create_request(index, replaces);
        let request = with_addresses(declared.clone(), spec);
        let new = Box::new(NewVm { id, request, declared });
        let Some(old) = replaces.map(|update| &update.before.value) else {
            let mut change = self.vm_change(index, Action::Create, None, spec);
            change.reason = left_disks(&self.draft, spec);
            return (change, Work::CreateVm(new));
        };
        let gone = GoneVm {
            id: old.id(),
            generation: old.generation().get(),
            keeps_disks: false,
            stops: false,
        };
        (
            self.vm_change(index, Action::Rebuild, replaces, spec),
            Work::RebuildVm(gone, new),
        )
    }

    fn update_vm(&mut self, index: usize, update: &Update, power: Power) -> Result<(PlannedChange, Work), ApiError> {
        let record = &update.before.value;
        let is_changed = *record.spec() != update.spec;
        let mut change = self.vm_change(index, Action::Update, Some(update), &update.spec);
        change.restarts = matches!(power, Power::Restarts | Power::OffMeanwhile);
        change.reason = if is_changed && change.vm_before == change.vm_after {
            self.hidden_change(record.spec(), &update.spec)
        } else {
            left_volumes(record.spec(), &update.spec)
        };
        let changed = ChangedVm {
            id: record.id(),
            generation: record.generation().get(),
            wanted: is_changed.then_some(self.requests.update_spec(index, record.spec())?),
            power,
        };
        Ok((change, Work::UpdateVm(Box::new(changed))))
    }

    /// A spec with the names of other VMs instead of their ids.
    fn named(&self, spec: &VmSpec) -> api::VmSpec {
        let mut shown = api::VmSpec::from(spec);
        for (_, text, _) in references(&mut shown.depends_on, &mut shown.affinity) {
            if let Some(id) = text.parse().ok().filter(|id| self.scope.sees(&self.draft, *id)) {
                *text = self.draft.vm_name(id);
            }
        }
        shown
    }

    /// Why a VM changes whose specification looks the same.
    fn hidden_change(&self, old: &VmSpec, new: &VmSpec) -> String {
        let known = old.referenced_vms();
        let remade = new.referenced_vms().into_iter().filter(|vm| !known.contains(vm));
        let remade = remade.map(|vm| format!("refers to VM {}, which will be recreated", self.draft.vm_name(vm)));
        let password = (secret_of(old) != secret_of(new)).then(|| "the password changes".to_owned());
        let reasons: Vec<String> = password.into_iter().chain(remade).collect();
        match reasons.is_empty() {
            true => "some automatically assigned values are reassigned".to_owned(),
            false => reasons.join("; "),
        }
    }

    /// A specification for people, without what the cluster chooses only when it makes the change.
    fn shown_spec(&self, spec: &VmSpec, declared: &CreateVmRequest, before: Option<&VmSpec>) -> api::VmSpec {
        let mut shown = self.named(spec);
        let before = before.map(api::VmSpec::from).unwrap_or_default();
        for nic in &mut shown.nics {
            let asked = declared.nics.iter().find(|asked| asked.name == nic.name);
            let had = before.nics.iter().find(|had| had.name == nic.name);
            if asked.is_some_and(|asked| asked.mac.is_empty()) && had.is_none_or(|had| had.mac != nic.mac) {
                nic.mac.clear();
            }
            if asked.is_some_and(|asked| asked.address.is_empty()) && had.is_none_or(|had| had.address != nic.address) {
                nic.address.clear();
            }
        }
        let is_pulled = |image: &String| self.pulled.contains(image);
        for disk in shown.disks.iter_mut().filter(|disk| is_pulled(&disk.image)) {
            let asked = declared.disks.iter().find(|asked| asked.name == disk.name);
            let had = before.disks.iter().find(|had| had.name == disk.name);
            if had.is_none_or(|had| had.backing != disk.backing) {
                disk.backing.clear();
                disk.size_mb = asked.map_or(disk.size_mb, |asked| asked.size_mb);
            }
        }
        let is_new = |drive: &&mut api::Cdrom| !before.cdroms.contains(drive);
        for drive in shown
            .cdroms
            .iter_mut()
            .filter(is_new)
            .filter(|drive| is_pulled(&drive.iso))
        {
            drive.image = None;
        }
        shown
    }
}

/// Asks for the addresses that were chosen, so that a VM that is created at the same time does not get one that another
/// VM declares.
fn with_addresses(mut request: CreateVmRequest, spec: &VmSpec) -> CreateVmRequest {
    for nic in &mut request.nics {
        let chosen = spec.nics.iter().find(|chosen| chosen.name.as_str() == nic.name);
        if let Some(address) = chosen.and_then(|chosen| chosen.address) {
            nic.address = address.to_string();
        }
    }
    request
}

/// Says how a new VM gets the disks that were kept when one of its name was deleted.
fn left_disks(view: &ClusterView, spec: &VmSpec) -> String {
    let kept = view
        .kept_disks
        .iter()
        .filter(|(_, kept)| kept.value.vm_name == spec.name);
    let Some((old, kept)) = kept.max_by_key(|(_, kept)| kept.value.at_ms) else {
        return String::new();
    };
    let options = &kept.value.options;
    let is_left = |disk: &&Disk| {
        let volume = disk.own_volume().filter(|_| disk.kept_from.is_none());
        volume.is_some_and(|volume| {
            let option = format!("pool={},volume={},", volume.pool, volume.volume);
            options.contains(&option) && matches!(owner_of(view, &volume, *old), Owner::Kept(_))
        })
    };
    let disks = spec.disks.iter().filter(is_left);
    let disks: Vec<String> = disks.map(|disk| format!("disks.{}", disk.name)).collect();
    if disks.is_empty() {
        return String::new();
    }
    format!(
        "the VM gets new disks, empty or created from images. To reuse the disks of the deleted \
         VM {}, add `kept_from: {old}` in {}",
        spec.name,
        disks.join(" and ")
    )
}

/// Says which volumes the VM gives up, although nothing is deleted.
fn left_volumes(old: &VmSpec, new: &VmSpec) -> String {
    let kept = new.own_volumes();
    let is_lost = |disk: &&Disk| disk.own_volume().is_some_and(|volume| !kept.contains(&volume));
    let lost: Vec<&str> = old
        .disks
        .iter()
        .filter(is_lost)
        .map(|disk| disk.name.as_str())
        .collect();
    match lost.is_empty() {
        true => String::new(),
        false => format!(
            "the current volumes of disks {} will be detached: they remain in their pools with \
             their data",
            lost.join(", ")
        ),
    }
}
