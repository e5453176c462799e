//! Makes a VM of a Proxmox container.
//!
//! ```text
//!   a VM from the cloud image of the same release --> shut the container down --> its files replace those of the VM,
//!   except for kernel and boot loader (container.sh) --> the VM gets the container's network cards, and restarts
//! ```
//! Must never: stop the container before the cluster has accepted the final VM; let both have the MAC address.

use std::cell::Cell;

use plasmavmc_proto::api;

use super::proxmox::restart_source;
use super::proxmox_host::ProxmoxVm;
use super::{apply_options, imported_message, preview};
use crate::args::{BootMilestone, ProxmoxArgs};
use crate::context::Context;
use crate::convert::{ContainerImport, prepare_container};
use crate::failure::{ExitKind, Failure};
use crate::parse::DiskArg;
use crate::progress::{ProgressLine, run_until_ctrl_c, wait_for_operation, wait_silently};
use crate::vms::{confirm, create_and_start, fetch_vm, open_tunnel_when_listening, relay, wait_for_milestone};

const SCRIPT: &str = include_str!("container.sh");
/// Where the script receives the archive.
const PORT: u16 = 50099;
/// Only an unfinished VM has it. Its value is from [`source_state`].
const UNFINISHED_LABEL: &str = "unfinished-import";
const COPY_TIMEOUT_S: u32 = 24 * 3600;

pub async fn run(context: &Context, source: &ProxmoxVm, config: &str, args: &ProxmoxArgs) -> Result<(), Failure> {
    let label = format!("container {} on {}", args.id, args.login);
    let refuse = |problem| Failure::Usage(format!("{label}: {problem}. Nothing was changed"));
    let mut plan = prepare_container(args.id, config).map_err(refuse)?;
    if !args.arrival.dry_run {
        undo_killed_import(
            context,
            source,
            &label,
            args.arrival.name.as_ref().unwrap_or(&plan.vm.name),
        )
        .await?;
    }
    let is_running = !source.is_stopped().await?;
    let image = image_for(&source.os_release(is_running).await?).map_err(refuse)?;
    let root = DiskArg::root_disk(image, Some(plan.disk_mb), None);
    plan.vm.disks = vec![root.into_disk(&plan.vm.name, 0, None)];
    apply_options(
        context,
        &mut plan.vm,
        (&label, &plan.left_out, &plan.notes),
        &args.arrival,
    )
    .await?;
    for what in &plan.left_out {
        context.print_note(&format!("note: {what} is left out"));
    }
    if args.arrival.dry_run {
        // The cluster checks an import, which has no image.
        plan.vm.disks.iter_mut().for_each(|disk| disk.image.clear());
        return preview(context, &plan.vm, "", &args.arrival).await;
    }
    if is_running && !args.yes {
        confirm(&format!("Prepare a VM, then shut down {label} and copy it?"))?;
    }
    let vm = fill_vm(context, (source, &label, is_running), &plan, args).await?;
    if !plan.vm.powered_off {
        let start = api::StartVmRequest {
            id: vm.id.clone(),
            ..Default::default()
        };
        wait_for_operation(context, context.call("start the VM", start).await?).await?;
    }
    context.print(&vm, || {
        format!(
            "{}; {label} is stopped and otherwise unchanged",
            imported_message(&plan.vm)
        )
    })?;
    if plan.starts_at_boot {
        let id = args.id;
        context.print_note(&format!(
            "the container is still set to start at boot. Disable this on the Proxmox host: pct set {id} --onboot 0"
        ));
    }
    Ok(())
}

fn source_state(source: &ProxmoxVm, is_running: bool) -> String {
    format!("{}-{}", source.id, if is_running { "running" } else { "stopped" })
}

/// Deletes the VM that an earlier run has left, and lets the container run if it did then.
async fn undo_killed_import(context: &Context, source: &ProxmoxVm, label: &str, name: &str) -> Result<(), Failure> {
    let vm = match fetch_vm(context, "look for an unfinished import", name).await {
        Err(failure) if failure.exit_kind() == ExitKind::NotFound => return Ok(()),
        found => found?,
    };
    let state = vm.spec.as_ref().and_then(|spec| spec.labels.get(UNFINISHED_LABEL));
    let Some(was_running) = [true, false]
        .into_iter()
        .find(|it| state == Some(&source_state(source, *it)))
    else {
        return Ok(());
    };
    context.print_note(&format!("an earlier import was interrupted: deleting its VM {name}"));
    // First, because the VM is the only record of that.
    if was_running && source.is_stopped().await? {
        context.print_note(&format!("restarting {label}"));
        source.start().await?;
    }
    wait_silently(context, delete_unfinished_vm(context, vm.id).await?)
        .await
        .map(drop)
}

/// It has no card of the container yet, or is off.
async fn delete_unfinished_vm(context: &Context, id: String) -> Result<api::Operation, Failure> {
    let delete = api::DeleteVmRequest {
        id,
        force: true,
        ..Default::default()
    };
    context.call("delete the unfinished VM", delete).await
}

/// Returns the stopped VM. After a failure there is no VM, and the container runs if it did before.
async fn fill_vm(
    context: &Context,
    (source, label, is_running): (&ProxmoxVm, &str, bool),
    plan: &ContainerImport,
    args: &ProxmoxArgs,
) -> Result<api::Vm, Failure> {
    let (id, is_stopped) = (Cell::new(None), Cell::new(false));
    let work = async {
        let mut first = first_boot(&plan.vm, args);
        first
            .labels
            .insert(UNFINISHED_LABEL.to_owned(), source_state(source, is_running));
        let vm = create_and_start(context, first).await?;
        id.set(Some(vm.id.clone()));
        wait_for_milestone(context, &vm.name, BootMilestone::CloudInit).await?;
        check_update(context, final_update(&vm, plan)).await?;
        if is_running {
            context.print_note(&format!("shutting down {label}"));
            is_stopped.set(true);
            source.shut_down().await?;
        }
        copy_files(context, source, &vm.id, plan).await?;
        let stop = api::StopVmRequest {
            id: vm.id.clone(),
            force: true,
            ..Default::default()
        };
        wait_silently(context, context.call("stop the VM", stop).await?).await?;
        if !source.is_stopped().await? {
            is_stopped.set(false);
            return Err(Failure::Usage(format!(
                "{label} was started during the import, so the copy is incomplete"
            )));
        }
        context.call("connect the VM", final_update(&vm, plan)).await
    };
    match run_until_ctrl_c(context, "import cancelled", work).await {
        Ok(vm) => Ok(vm),
        Err(failure) => {
            if let Some(id) = id.take()
                && let Err(also) = delete_unfinished_vm(context, id).await
            {
                context.screen.print_error(&also);
            }
            if is_stopped.get() {
                restart_source(context, source, label).await;
            }
            Err(failure)
        }
    }
}

/// The cloud image of the same release.
fn image_for(os_release: &str) -> Result<String, String> {
    let value = |key| {
        let found = os_release.lines().find_map(|line| line.strip_prefix(key));
        found.unwrap_or_default().trim_matches('"')
    };
    match (value("ID="), value("VERSION_ID=")) {
        (id @ ("debian" | "ubuntu"), version) if !version.is_empty() => Ok(format!("{id}-{version}")),
        _ => Err(format!(
            "it runs {:?}, but only releases of Debian and Ubuntu can be imported: create a VM, and install its services there",
            value("PRETTY_NAME=")
        )),
    }
}

/// The VM as it receives the files: in the private network, where it can install its guest agent.
fn first_boot(vm: &api::CreateVmRequest, args: &ProxmoxArgs) -> api::CreateVmRequest {
    let card = api::Nic {
        name: "import".to_owned(),
        network: Some(api::nic::Network::Named("private".to_owned())),
        ..api::Nic::default()
    };
    api::CreateVmRequest {
        nics: vec![card],
        cloud_init: Some(api::CloudInit::default()),
        affinity: Some(api::Affinity {
            prefer_hosts: args.arrival.host.iter().cloned().collect(),
            ..api::Affinity::default()
        }),
        powered_off: false,
        deletion_protection: false,
        ..vm.clone()
    }
}

fn final_update(vm: &api::Vm, plan: &ContainerImport) -> api::UpdateVmRequest {
    let paths = ["nics", "cloud_init", "deletion_protection", "labels"]
        .map(str::to_owned)
        .into();
    api::UpdateVmRequest {
        id: vm.id.clone(),
        spec: Some(api::VmSpec {
            nics: plan.vm.nics.clone(),
            labels: plan.vm.labels.clone(),
            deletion_protection: plan.vm.deletion_protection,
            ..api::VmSpec::default()
        }),
        update_mask: Some(prost_types::FieldMask { paths }),
        ..api::UpdateVmRequest::default()
    }
}

async fn check_update(context: &Context, update: api::UpdateVmRequest) -> Result<(), Failure> {
    let action = "check the network cards";
    let mut client = api::vm_service_client::VmServiceClient::new(context.client.connect(action).await?);
    let preview = client.preview_vm_update(update).await;
    preview
        .map(drop)
        .map_err(|status| Failure::from_status(action, &status))
}

async fn copy_files(context: &Context, source: &ProxmoxVm, vm: &str, plan: &ContainerImport) -> Result<(), Failure> {
    let action = "copy the files of the container";
    let cards = plan
        .interfaces
        .iter()
        .zip(&plan.vm.nics)
        .map(|(name, nic)| format!("{name}={}", nic.mac));
    let arguments = ["-c", SCRIPT, "container.sh", &PORT.to_string()].map(str::to_owned);
    let request = api::ExecInGuestRequest {
        id: vm.to_owned(),
        program: "/bin/bash".to_owned(),
        arguments: arguments.into_iter().chain(cards).collect(),
        timeout_s: COPY_TIMEOUT_S,
        ..api::ExecInGuestRequest::default()
    };
    let unpack = async {
        let (mut output, mut errors) = (context.open_stream(action, request).await?, Vec::new());
        while let Some(part) = output
            .message()
            .await
            .map_err(|status| Failure::from_status(action, &status))?
        {
            errors.extend(part.stderr);
            if part.end.and_then(|end| end.end) == Some(api::exec_end::End::ExitCode(0)) {
                return Ok(());
            }
        }
        Err(Failure::action_failed(
            action,
            String::from_utf8_lossy(&errors).trim().escape_debug(),
        ))
    };
    let send = async {
        let tunnel = open_tunnel_when_listening(&context.client, vm, PORT).await?;
        let (mut dump, archive) = source.dump_container()?;
        let (mut line, mut sent) = (ProgressLine::new(&context.screen), 0);
        let archive = tokio_util::io::InspectReader::new(archive, |data| {
            sent += data.len() as u64;
            line.set_progress(sent, plan.disk_mb << 20);
        });
        context.print_note("copying the files");
        relay(tunnel, archive, tokio::io::sink()).await?;
        match dump.wait().await {
            Ok(status) if status.success() => Ok(()),
            _ => Err(Failure::action_failed(action, "vzdump has failed on the Proxmox host")),
        }
    };
    tokio::try_join!(unpack, send).map(drop)
}
