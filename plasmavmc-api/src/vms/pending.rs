//! The changes that a running VM gets only at its next start, and how to take them back.

use std::time::Duration;

use plasmavmc_core::vms::devices::SpecDiff;
use plasmavmc_envfile::differences::differences;
use plasmavmc_proto::api;
use plasmavmc_proto::node::GetRunningSpecRequest;
use plasmavmc_types::{VmRecord, VmSpec};

use super::update::take_over;
use crate::Member;
use crate::backend::Backend;
use crate::error::ApiError;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

pub async fn get(member: &Member, backend: &Backend, vm: &str) -> Result<api::PendingChanges, ApiError> {
    backend.catch_up().await?;
    let (record, host) = backend.read_view(|view| {
        let id = backend.find_vm(view, vm)?;
        let stored = view.vms.get(&id);
        let has_qemu = stored.and_then(|it| it.current_status()?.value.process).is_some();
        let host = stored.and_then(|it| it.host()).filter(|_| has_qemu);
        let record = view.vm_record(id).ok_or_else(|| ApiError::VmNotFound(vm.to_owned()))?;
        Ok::<_, ApiError>((record.clone(), host.map(|host| (host, view.host_name(host)))))
    })?;
    let Some((host, name)) = host else {
        return Ok(api::PendingChanges::default());
    };
    let vm = record.id().to_string();
    let answer = member.call_host(host, None, RESPONSE_TIMEOUT, |mut server| async move {
        server.get_running_spec(GetRunningSpecRequest { vm }).await
    });
    let running = answer.await.map_err(|status| ApiError::HostUnreachable {
        host: name,
        why: status.message().to_owned(),
    })?;
    let running = running.json.map(|json| serde_json::from_str(&json)).transpose();
    let running = running.map_err(|error| ApiError::Internal(format!("cannot read what the VM runs with: {error}")))?;
    Ok(running.map(|running| compare(&running, &record)).unwrap_or_default())
}

pub(crate) fn compare(running: &VmSpec, record: &VmRecord) -> api::PendingChanges {
    let paths = SpecDiff::between(running, record.spec()).needs_restart;
    let (running, desired) = (api::VmSpec::from(running), api::VmSpec::from(record.spec()));
    let all = differences(Some(&running), Some(&desired));
    let mut undo = api::UpdateVmRequest {
        id: record.id().to_string(),
        generation: record.generation().get(),
        ..Default::default()
    };
    let (spec, mask) = (
        undo.spec.insert(desired.clone()),
        &mut undo.update_mask.insert(Default::default()).paths,
    );
    let mut changes = Vec::new();
    for path in &paths {
        let before = changes.len();
        changes.extend(all.iter().filter(|it| it.concerns(path)).map(|it| api::PendingChange {
            field: it.field.clone(),
            text: it.text.clone(),
        }));
        // A password is never shown.
        if changes.len() == before {
            let (field, text) = (path.clone(), "changed".to_owned());
            changes.push(api::PendingChange { field, text });
        }
        let (field, device) = path.split_once('.').unwrap_or((path, ""));
        match field {
            "disks" => put_back(&mut spec.disks, &running.disks, |it| it.name == device),
            "nics" => put_back(&mut spec.nics, &running.nics, |it| it.name == device),
            "cdroms" => put_back(&mut spec.cdroms, &running.cdroms, |it| it.name == device),
            _ => drop(take_over(field, &running, spec)),
        }
        if !mask.iter().any(|known| known == field) {
            mask.push(field.to_owned());
        }
    }
    // A disk cannot shrink.
    for disk in &mut spec.disks {
        let current = desired.disks.iter().find(|it| it.location == disk.location);
        disk.size_mb = disk.size_mb.max(current.map_or(0, |it| it.size_mb));
    }
    api::PendingChanges {
        undo: (*spec != desired).then_some(undo),
        changes,
    }
}

/// Makes one device as it is in `running`, and leaves the others alone.
fn put_back<T: Clone>(devices: &mut Vec<T>, running: &[T], is_meant: impl Fn(&T) -> bool) {
    let place = devices.iter().position(&is_meant);
    devices.retain(|device| !is_meant(device));
    if let Some(at) = running.iter().position(&is_meant) {
        devices.insert(place.unwrap_or(at.min(devices.len())), running[at].clone());
    }
}
