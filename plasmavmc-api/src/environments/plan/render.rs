//! Converts the steps of a plan into what the client is shown, and into the requests that `apply` makes.

use plasmavmc_core::access::scope::Scope;
use plasmavmc_core::environments::plan;
use plasmavmc_core::environments::plan::{ApplyAction, PlannedUpdate, PowerChange, VmDeletion};
use plasmavmc_core::stored::CephSource;
use plasmavmc_core::view::ClusterView;
use plasmavmc_core::vms::volumes::{VolumeOwner, owner_of};
use plasmavmc_proto::api;
use plasmavmc_proto::api::planned_change::Action;
use plasmavmc_proto::api::{CreateVmRequest, PlannedChange};
use plasmavmc_types::{Disk, PoolName, ShortName, VmId, VmRecord, VmSpec};
use prost::Message;
use sha2::{Digest, Sha256};

use super::parse::{ApiRequests, password_hash, vm_references};
use super::{ApiAction, CreateVmAction, RenderedChange, RenderedPlan, UpdateVmAction};
use crate::error::ApiError;
use crate::networks::update_request;

pub fn render(
    scope: &Scope,
    requests: &ApiRequests,
    name: ShortName,
    plan: plan::ApplyPlan,
) -> Result<RenderedPlan, ApiError> {
    let mut renderer = PlanRenderer {
        scope,
        requests,
        draft: plan.draft,
        pulled: Vec::new(),
        hash: Sha256::new(),
    };
    let mut changes = Vec::new();
    for change in plan.changes {
        let (mut rendered, action) = renderer.render_step(change.step)?;
        let mut reasons = vec![change.reason, rendered.reason];
        reasons.retain(|reason| !reason.is_empty());
        rendered.reason = reasons.join("; ");
        rendered.needs = change.required_option.to_owned();
        renderer.hash.update(rendered.encode_length_delimited_to_vec());
        changes.push(RenderedChange {
            summary: rendered,
            action,
            after: change.prerequisites,
        });
    }
    Ok(RenderedPlan {
        name,
        changes,
        unchanged: plan.unchanged,
        digest: hex::encode(renderer.hash.finalize()),
        creates: plan.creates,
        notes: plan.notes,
    })
}

struct PlanRenderer<'a> {
    scope: &'a Scope,
    requests: &'a ApiRequests,
    draft: ClusterView,
    /// The images that the plan pulls.
    pulled: Vec<String>,
    /// Of the changes, and of the versions and secrets that they depend on.
    hash: Sha256,
}

/// A change as people see it.
fn planned_change(kind: &str, name: impl ToString, action: Action) -> PlannedChange {
    PlannedChange {
        kind: kind.to_owned(),
        name: name.to_string(),
        action: action.into(),
        ..Default::default()
    }
}

fn render_update_network(old: &plasmavmc_types::Network, new: &plasmavmc_types::Network) -> (PlannedChange, ApiAction) {
    let mut change = planned_change("network", &new.name, Action::Update);
    let old = change.network_before.insert(old.into());
    let request = update_request(old, change.network_after.insert(new.into()));
    (change, ApiAction::UpdateNetwork(request))
}

impl PlanRenderer<'_> {
    fn render_step(&mut self, step: ApplyAction) -> Result<(PlannedChange, ApiAction), ApiError> {
        Ok(match step {
            ApplyAction::CreatePool(name, pool) => {
                self.hash.update(format!("{pool:?}"));
                let change = planned_change("pool", &name, Action::Create);
                (change, ApiAction::CreatePool(name, pool))
            }
            ApplyAction::UpdatePool(name, changes) => self.render_update_pool(name, changes),
            ApplyAction::CreateDevice(name, device) => {
                self.hash.update(format!("{device:?}"));
                let change = planned_change("device", &name, Action::Create);
                (change, ApiAction::CreateDevice(name, device))
            }
            ApplyAction::PullImage { index, exists } => {
                let request = self.requests.images[index].clone();
                self.hash.update(&request.sha256);
                self.pulled.push(request.name.clone());
                let action = if exists { Action::Update } else { Action::Create };
                let change = planned_change("image", &request.name, action);
                (change, ApiAction::PullImage(request))
            }
            ApplyAction::CreateNetwork(network) => {
                let mut change = planned_change("network", &network.name, Action::Create);
                change.network_after = Some((&network).into());
                (change, ApiAction::CreateNetwork((&network).into()))
            }
            ApplyAction::UpdateNetwork(old, new) => {
                self.hash.update(old.revision.to_le_bytes());
                render_update_network(&old.value, &new)
            }
            ApplyAction::CreateVm {
                index,
                id,
                spec,
                replaces,
            } => self.render_create_vm(index, id, &spec, replaces.as_deref()),
            ApplyAction::UpdateVm {
                index,
                update,
                power,
                pending_fields,
            } => {
                let (mut change, work) = self.render_update_vm(index, &update, power)?;
                change.at_next_start = pending_fields;
                (change, work)
            }
            ApplyAction::RunScript(script) => {
                self.hash.update(&script.declared.sha256);
                let name = format!("{}/{}", self.draft.vm_name(script.vm), script.declared.name);
                let change = planned_change("script", name, Action::Run);
                (change, ApiAction::RunScript(Box::new(script)))
            }
            ApplyAction::DeleteVm(deletion, spec) => {
                self.hash.update(deletion.generation.to_le_bytes());
                let mut change = planned_change("vm", &spec.name, Action::Delete);
                change.vm_before = Some(self.with_vm_names(&spec));
                (change, ApiAction::DeleteVm(deletion))
            }
            ApplyAction::DeleteNetwork(name) => (
                planned_change("network", &name, Action::Delete),
                ApiAction::DeleteNetwork(name),
            ),
            ApplyAction::DeleteImage(name) => (
                planned_change("image", &name, Action::Delete),
                ApiAction::DeleteImage(name),
            ),
        })
    }

    fn render_update_pool(&mut self, name: PoolName, changes: CephSource) -> (PlannedChange, ApiAction) {
        self.hash.update(format!("{changes:?}"));
        let change = planned_change("pool", &name, Action::Update);
        (change, ApiAction::UpdatePool(name, changes))
    }

    fn vm_change(&mut self, index: usize, action: Action, old: Option<&PlannedUpdate>, spec: &VmSpec) -> PlannedChange {
        let old = old.map(|update| &update.before.value);
        self.hash
            .update(format!("{:?} {}", old.map(VmRecord::generation), password_hash(spec)));
        let old = old.map(VmRecord::spec);
        let request = &self.requests.vms[index];
        PlannedChange {
            vm_before: old.map(|spec| self.display_spec(spec, request, old)),
            vm_after: Some(self.display_spec(spec, request, old)),
            ..planned_change("vm", &spec.name, action)
        }
    }

    fn render_create_vm(
        &mut self,
        index: usize,
        id: VmId,
        spec: &VmSpec,
        replaces: Option<&PlannedUpdate>,
    ) -> (PlannedChange, ApiAction) {
        let declared = self.requests.create_request(index, replaces);
        let request = with_addresses(declared.clone(), spec);
        let new = Box::new(CreateVmAction { id, request, declared });
        let Some(old) = replaces.map(|update| &update.before.value) else {
            let mut change = self.vm_change(index, Action::Create, None, spec);
            change.reason = kept_disks_hint(&self.draft, spec);
            return (change, ApiAction::CreateVm(new));
        };
        let deletion = VmDeletion {
            id: old.id(),
            generation: old.generation().get(),
            keeps_disks: false,
            shuts_down_first: false,
        };
        (
            self.vm_change(index, Action::Rebuild, replaces, spec),
            ApiAction::RebuildVm(deletion, new),
        )
    }

    fn render_update_vm(
        &mut self,
        index: usize,
        update: &PlannedUpdate,
        power: PowerChange,
    ) -> Result<(PlannedChange, ApiAction), ApiError> {
        let record = &update.before.value;
        let is_changed = *record.spec() != update.spec;
        let mut change = self.vm_change(index, Action::Update, Some(update), &update.spec);
        change.restarts = matches!(power, PowerChange::Restart | PowerChange::StopUpdateStart);
        change.reason = if is_changed && change.vm_before == change.vm_after {
            self.hidden_change_note(record.spec(), &update.spec)
        } else {
            detached_volumes_note(record.spec(), &update.spec)
        };
        let changed = UpdateVmAction {
            id: record.id(),
            generation: record.generation().get(),
            desired: is_changed.then_some(self.requests.update_spec(index, record.spec())?),
            index,
            volumes: update.spec.own_volumes(),
            power,
        };
        Ok((change, ApiAction::UpdateVm(Box::new(changed))))
    }

    /// A spec with the names of other VMs instead of their ids.
    fn with_vm_names(&self, spec: &VmSpec) -> api::VmSpec {
        let mut rendered = api::VmSpec::from(spec);
        for (_, text, _) in vm_references(&mut rendered.depends_on, &mut rendered.affinity) {
            if let Some(id) = text.parse().ok().filter(|id| self.scope.can_see_vm(&self.draft, *id)) {
                *text = self.draft.vm_name(id);
            }
        }
        rendered
    }

    /// Why a VM changes whose specification looks the same.
    fn hidden_change_note(&self, old: &VmSpec, new: &VmSpec) -> String {
        let known = old.referenced_vms();
        let remade = new.referenced_vms().into_iter().filter(|vm| !known.contains(vm));
        let remade = remade.map(|vm| format!("refers to VM {}, which will be recreated", self.draft.vm_name(vm)));
        let password = (password_hash(old) != password_hash(new)).then(|| "the password changes".to_owned());
        let reasons: Vec<String> = password.into_iter().chain(remade).collect();
        match reasons.is_empty() {
            true => "some automatically assigned values are reassigned".to_owned(),
            false => reasons.join("; "),
        }
    }

    /// A specification for display, without the values that the cluster assigns only when it applies the change.
    fn display_spec(&self, spec: &VmSpec, declared: &CreateVmRequest, before: Option<&VmSpec>) -> api::VmSpec {
        let mut rendered = self.with_vm_names(spec);
        let before = before.map(api::VmSpec::from).unwrap_or_default();
        for nic in &mut rendered.nics {
            let requested = declared.nics.iter().find(|requested| requested.name == nic.name);
            let previous = before.nics.iter().find(|previous| previous.name == nic.name);
            if requested.is_some_and(|requested| requested.mac.is_empty())
                && previous.is_none_or(|previous| previous.mac != nic.mac)
            {
                nic.mac.clear();
            }
            if requested.is_some_and(|requested| requested.address.is_empty())
                && previous.is_none_or(|previous| previous.address != nic.address)
            {
                nic.address.clear();
            }
        }
        // The name of the image says more than its file.
        for disk in rendered
            .disks
            .iter_mut()
            .filter(|disk| before.disks.is_empty() && !disk.image.is_empty())
        {
            disk.backing.clear();
        }
        let is_pulled = |image: &String| self.pulled.contains(image);
        for disk in rendered.disks.iter_mut().filter(|disk| is_pulled(&disk.image)) {
            let requested = declared.disks.iter().find(|requested| requested.name == disk.name);
            let previous = before.disks.iter().find(|previous| previous.name == disk.name);
            if previous.is_none_or(|previous| previous.backing != disk.backing) {
                disk.backing.clear();
                disk.size_mb = requested.map_or(disk.size_mb, |requested| requested.size_mb);
            }
        }
        let is_new = |drive: &&mut api::Cdrom| !before.cdroms.contains(drive);
        for drive in rendered
            .cdroms
            .iter_mut()
            .filter(is_new)
            .filter(|drive| is_pulled(&drive.iso))
        {
            drive.image = None;
        }
        rendered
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
fn kept_disks_hint(view: &ClusterView, spec: &VmSpec) -> String {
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
            options.contains(&option) && matches!(owner_of(view, &volume, *old), VolumeOwner::Kept(_))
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

/// Says which volumes will be detached from the VM, but not deleted.
fn detached_volumes_note(old: &VmSpec, new: &VmSpec) -> String {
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
            "the current volumes of disks {} will be detached: they remain in their pools with their data",
            lost.join(", ")
        ),
    }
}
