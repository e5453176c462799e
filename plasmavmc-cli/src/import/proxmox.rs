//! `plasmavmc import proxmox`.
//!
//! ```text
//!   the cluster accepts the VM --> copy while it runs --> shut it down --> send what has changed --> it starts here
//! ```
//! Must never: stop the original for a VM that the cluster refuses; let both run.

use std::cell::Cell;

use plasmavmc_proto::api;
use plasmavmc_proto::api::Progress;

use super::proxmox_host::{Read, Source, Volume};
use super::upload::Upload;
use super::{UEFI_VARS_BYTES, adapt, arrived};
use crate::args::{ArrivalArgs, ProxmoxArgs};
use crate::context::Context;
use crate::convert::{Moving, moving};
use crate::failure::Failure;
use crate::progress::{StepLine, interruptible};
use crate::vms::confirm;

pub async fn run(context: &Context, args: ProxmoxArgs) -> Result<(), Failure> {
    let source = Source {
        login: args.login.clone(),
        id: args.id,
    };
    let (there, screen) = (format!("VM {} on {}", args.id, args.login), &context.screen);
    let config = source.config().await?;
    let mut plan = moving(args.id, &config).map_err(|problem| Failure::Usage(format!("{there}: {problem}")))?;
    adapt(
        context,
        &mut plan.vm,
        (&there, &plan.devices, &plan.notes),
        &args.arrival,
    )
    .await?;
    let runs = !source.is_stopped().await?;
    if runs && !args.yes {
        confirm(&format!("Copy {there}, then shut down the source VM?"))?;
    }
    let is_stopped = Cell::new(false);
    let remains = format!(
        "import cancelled, no VM was created; check the source VM with 'qm status {}' on the \
         Proxmox host",
        args.id
    );
    let copies = copy(context, &source, (&plan, &args.arrival), (runs, &is_stopped));
    let upload = match interruptible(context, &remains, copies).await {
        Ok(upload) => upload,
        Err(failure) if is_stopped.get() => {
            start_again(context, &source, &there).await;
            return Err(failure);
        }
        Err(failure) => return Err(failure),
    };
    let name = &plan.vm.name;
    // From here on it may exist, so the original is not started again.
    let ended = upload.complete().await;
    let ended = ended.inspect_err(|_| {
        screen.note(&format!(
            "{there} is stopped. Start it only if VM {name} does not exist in this cluster"
        ))
    })?;
    screen.one(&ended, || {
        format!("{}; {there} is stopped and otherwise unchanged", arrived(&plan.vm))
    })?;
    if plan.starts_at_boot {
        screen.note(&format!(
            "the source VM is still set to start at boot. Disable this on the Proxmox host: qm \
             set {} --onboot 0",
            args.id
        ));
    }
    Ok(())
}

async fn start_again(context: &Context, source: &Source, there: &str) {
    let (screen, id) = (&context.screen, source.id);
    if source.is_stopped().await.unwrap_or(false) {
        screen.note(&format!("restarting {there}"));
        source.start().await.unwrap_or_else(|also| screen.failure(&also));
    } else {
        screen.note(&format!(
            "shutdown of {there} was already requested. If the VM stops, start it on the Proxmox \
             host: qm start {id}"
        ));
    }
}

/// Sends everything but the last message.
async fn copy(
    context: &Context,
    source: &Source,
    (plan, args): (&Moving, &ArrivalArgs),
    (runs, is_stopped): (bool, &Cell<bool>),
) -> Result<Upload, Failure> {
    let mut upload = Upload::begin(context, &plan.vm, &plan.uuid, args).await?;
    let mut line = StepLine::new(&context.screen);
    let mut disks = Vec::new();
    for ((_, volume), disk) in plan.volumes.iter().zip(&plan.vm.disks) {
        disks.push((disk, source.open(volume)?));
    }
    if runs {
        for (disk, volume) in &mut disks {
            line.say(format!("copying {} while the VM is running", disk.name));
            pass(&mut upload, disk, volume, false, &mut line).await?;
        }
        upload.confirm().await?;
        line.say("shutting down the source VM".to_owned());
        is_stopped.set(true);
        source.shut_down().await?;
    }
    for (disk, volume) in &mut disks {
        line.say(format!(
            "copying {} of {}",
            if runs { "changed blocks" } else { "all" },
            disk.name
        ));
        pass(&mut upload, disk, volume, true, &mut line).await?;
    }
    if let Some(volume) = &plan.uefi_vars {
        upload.write_uefi_vars(read_vars(source.open(volume)?).await?).await?;
    }
    if !source.is_stopped().await? {
        is_stopped.set(false);
        return Err(Failure::Usage(
            "the source VM was started during the import, so the copy is incomplete".to_owned(),
        ));
    }
    let now = moving(source.id, &source.config().await?).ok();
    if now.is_none_or(|now| now.volumes != plan.volumes || now.uefi_vars != plan.uefi_vars) {
        return Err(Failure::Usage(
            "the disk configuration of the source VM changed during the import: import it again".to_owned(),
        ));
    }
    upload.confirm().await.map(|()| upload)
}

async fn read_vars(mut volume: Volume) -> Result<Vec<u8>, Failure> {
    let mut vars = vec![0; UEFI_VARS_BYTES];
    volume.begin_pass(true).await?;
    while let Read::Block { offset, data } = volume.next().await? {
        let rest = vars.iter_mut().skip(usize::try_from(offset).unwrap_or(usize::MAX));
        rest.zip(data).for_each(|(byte, read)| *byte = read);
    }
    Ok(vars)
}

async fn pass(
    upload: &mut Upload,
    disk: &api::Disk,
    volume: &mut Volume,
    is_last: bool,
    line: &mut StepLine,
) -> Result<(), Failure> {
    let total_bytes = disk.size_mb << 20;
    volume.begin_pass(is_last).await?;
    loop {
        let (offset, data) = match volume.next().await? {
            Read::Block { offset, data } => (offset, data),
            Read::End { size_bytes } if size_bytes <= total_bytes => return Ok(()),
            Read::End { .. } => {
                let name = &disk.name;
                return Err(Failure::Usage(format!(
                    "disk {name} is larger than its configured size: run 'qm rescan' on the \
                     Proxmox host"
                )));
            }
        };
        line.advance(Progress {
            done_bytes: offset,
            total_bytes,
        });
        upload.write(&disk.name, offset, data).await?;
    }
}
