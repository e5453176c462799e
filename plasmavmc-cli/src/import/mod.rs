//! `plasmavmc import`: moves a VM here from another system.
//!
//! ```text
//!   the cluster accepts the VM --> copy while it runs --> shut it down --> send what has changed --> it starts here
//! ```
//! Must never: stop the original for a VM that the cluster refuses; let both run.

mod source;

use std::cell::Cell;
use std::future::ready;
use std::time::Duration;

use plasmavmc_proto::api::transfer_service_client::TransferServiceClient;
use plasmavmc_proto::api::{
    self, DiskData, DiskLocation, ImportVmRequest, ImportVmResponse, ListVmsRequest, Operation, Progress,
    disk_location::Location,
};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use crate::args::{ImportCommand, ProxmoxArgs};
use crate::context::Context;
use crate::convert::{Moving, moving};
use crate::failure::Failure;
use crate::progress::{StepLine, interruptible};
use crate::vm::{all_vms, confirm};
use source::{Read, Source, Volume};

/// The host writes to its pool, and flushes at the end.
const ANSWERS_WITHIN: Duration = Duration::from_secs(1200);
/// The variables of the firmware with 4 MB. Their volume may be larger.
const UEFI_VARS_BYTES: usize = 540_672;

pub async fn run(context: &Context, ImportCommand::Proxmox(args): ImportCommand) -> Result<(), Failure> {
    let source = Source {
        login: args.login.clone(),
        id: args.id,
    };
    let (there, screen) = (format!("VM {} on {}", args.id, args.login), &context.screen);
    let config = source.config().await?;
    let mut plan = moving(args.id, &config).map_err(|problem| Failure::Usage(format!("{there}: {problem}")))?;
    if !plan.devices.is_empty() && !args.without_devices {
        let devices = plan.devices.join(", ");
        return Err(Failure::Usage(format!(
            "{there} has what cannot come along: {devices}. Nothing was changed; --without-devices imports it all the same"
        )));
    }
    adapt(context, &mut plan, &args).await?;
    plan.notes
        .iter()
        .for_each(|note| screen.note(&format!("different here: {note}")));
    let runs = !source.is_stopped().await?;
    if runs && !args.yes {
        confirm(&format!("Copy {there}, then shut it down there?"))?;
    }
    let is_stopped = Cell::new(false);
    let remains = format!(
        "nothing remains here; 'qm status {}' there shows whether the VM runs",
        args.id
    );
    let copies = copy(
        context,
        &source,
        (&plan, args.host.unwrap_or_default()),
        (runs, &is_stopped),
    );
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
    let ended =
        ended.inspect_err(|_| screen.note(&format!("{there} is off. Start it only if there is no VM {name} here")))?;
    let state = if plan.vm.powered_off {
        "is here, switched off"
    } else {
        "starts here"
    };
    screen.one(&ended, || {
        format!("{name} {state}; {there} is off, and otherwise as it was")
    })?;
    if plan.starts_at_boot {
        screen.note(&format!(
            "it would start with its old host. Prevent that there: qm set {} --onboot 0",
            args.id
        ));
    }
    Ok(())
}

async fn start_again(context: &Context, source: &Source, there: &str) {
    let (screen, id) = (&context.screen, source.id);
    if source.is_stopped().await.unwrap_or(false) {
        screen.note(&format!("{there} is started again"));
        source.start().await.unwrap_or_else(|also| screen.failure(&also));
    } else {
        screen.note(&format!(
            "{there} was asked to shut down. If it does, start it there: qm start {id}"
        ));
    }
}

/// Applies the options.
async fn adapt(context: &Context, plan: &mut Moving, args: &ProxmoxArgs) -> Result<(), Failure> {
    let vm = &mut plan.vm;
    vm.name = args.name.clone().unwrap_or(vm.name.clone());
    vm.powered_off |= args.no_start;
    for disk in &mut vm.disks {
        let (pool, volume) = (args.pool.clone(), disk.name.clone());
        let location = Some(Location::Volume(api::Volume { pool, volume }));
        disk.location = Some(DiskLocation { location });
    }
    for (nic, network) in vm.nics.iter_mut().zip(args.network.iter().cycle()) {
        nic.network = Some(api::nic::Network::Named(network.clone()));
    }
    if all_vms(context, ListVmsRequest::default())
        .await?
        .iter()
        .any(|other| other.vmid == vm.vmid)
    {
        plan.notes.push(format!(
            "vmid {} is taken, so it gets another one",
            std::mem::take(&mut vm.vmid)
        ));
    }
    Ok(())
}

/// Sends everything but the last message.
async fn copy(
    context: &Context,
    source: &Source,
    (plan, host): (&Moving, String),
    (runs, is_stopped): (bool, &Cell<bool>),
) -> Result<Upload, Failure> {
    let mut upload = Upload::begin(context, plan, host).await?;
    let mut line = StepLine::new(&context.screen);
    let mut disks = Vec::new();
    for ((_, volume), disk) in plan.volumes.iter().zip(&plan.vm.disks) {
        disks.push((disk, source.open(volume)?));
    }
    if runs {
        for (disk, volume) in &mut disks {
            line.say(format!("copies {} while the VM runs", disk.name));
            upload.pass(disk, volume, false, &mut line).await?;
        }
        upload.confirm().await?;
        line.say("shuts the VM down".to_owned());
        is_stopped.set(true);
        source.shut_down().await?;
    }
    for (disk, volume) in &mut disks {
        line.say(format!(
            "sends {} of {}",
            if runs { "what has changed" } else { "all" },
            disk.name
        ));
        upload.pass(disk, volume, true, &mut line).await?;
    }
    if let Some(volume) = &plan.uefi_vars {
        let uefi_vars = read_vars(source.open(volume)?).await?;
        upload
            .send(ImportVmRequest {
                uefi_vars,
                ..ImportVmRequest::default()
            })
            .await?;
    }
    if !source.is_stopped().await? {
        is_stopped.set(false);
        return Err(Failure::Usage(
            "somebody has started the VM there, so its copy is not complete".to_owned(),
        ));
    }
    let now = moving(source.id, &source.config().await?).ok();
    if now.is_none_or(|now| now.volumes != plan.volumes || now.uefi_vars != plan.uefi_vars) {
        return Err(Failure::Usage(
            "somebody has changed the disks of the VM there: import it again".to_owned(),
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

/// The call that creates the VM. Dropping it leaves nothing in the cluster.
struct Upload {
    messages: mpsc::Sender<ImportVmRequest>,
    answers: Streaming<ImportVmResponse>,
}

const DOING: &str = "import the VM";

impl Upload {
    /// Returns once the cluster has accepted the VM, and created its disks.
    async fn begin(context: &Context, plan: &Moving, host: String) -> Result<Self, Failure> {
        let (messages, queue) = mpsc::channel(4);
        let first = ImportVmRequest {
            vm: Some(plan.vm.clone()),
            uuid: plan.uuid.clone(),
            host,
            confirm: true,
            ..ImportVmRequest::default()
        };
        // The queue is empty.
        let _ = messages.try_send(first);
        let channel = context
            .client
            .go_round(DOING, None, |channel, _| ready(Ok(channel)))
            .await?;
        let called = TransferServiceClient::new(channel)
            .import_vm(ReceiverStream::new(queue))
            .await;
        let answers = called.map_err(|status| Failure::refused(DOING, &status))?.into_inner();
        let mut upload = Self { messages, answers };
        upload.answer().await.map(|_| upload)
    }

    async fn answer(&mut self) -> Result<Operation, Failure> {
        let answer = timeout(ANSWERS_WITHIN, self.answers.message())
            .await
            .unwrap_or(Ok(None));
        let answer = answer.map_err(|status| Failure::refused(DOING, &status))?;
        answer.and_then(|answer| answer.operation).ok_or_else(silent)
    }

    async fn send(&mut self, message: ImportVmRequest) -> Result<(), Failure> {
        tokio::select! {
            biased;
            Ok(()) = self.messages.send(message) => Ok(()),
            // The server has stopped reading, and says why.
            answer = timeout(ANSWERS_WITHIN, self.answers.message()) => match answer {
                Ok(Err(status)) => Err(Failure::refused(DOING, &status)),
                _ => Err(silent()),
            },
        }
    }

    async fn confirm(&mut self) -> Result<(), Failure> {
        self.send(ImportVmRequest {
            confirm: true,
            ..ImportVmRequest::default()
        })
        .await?;
        self.answer().await.map(drop)
    }

    async fn complete(mut self) -> Result<Operation, Failure> {
        self.send(ImportVmRequest {
            is_complete: true,
            ..ImportVmRequest::default()
        })
        .await?;
        self.answer().await
    }

    async fn pass(
        &mut self,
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
                        "disk {name} is larger than its VM says: run 'qm rescan' there"
                    )));
                }
            };
            line.advance(Progress {
                done_bytes: offset,
                total_bytes,
            });
            let data = (!data.is_empty()).then(|| DiskData {
                disk: disk.name.clone(),
                offset,
                data,
            });
            self.send(ImportVmRequest {
                data,
                ..ImportVmRequest::default()
            })
            .await?;
        }
    }
}

fn silent() -> Failure {
    Failure::BrokeOff {
        doing: "the import".to_owned(),
        why: "the server does not go on".to_owned(),
    }
}
