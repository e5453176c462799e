//! `plasmavmc patch`: begins the operation that updates guests, and prints a line for each of them.

use std::path::Path;

use plasmavmc_proto::api::operation::State;
use plasmavmc_proto::api::patch_guests_request::Reboot;
use plasmavmc_proto::api::{ListVmsRequest, Operation, OperationItem, PatchGuestsRequest, Vm};

use crate::args::{PatchArgs, RebootWhen};
use crate::context::Context;
use crate::failure::Failure;
use crate::progress;
use crate::show::{Cell, CellStyle, Table};
use crate::vms::all_vms;

pub async fn run(context: &Context, args: PatchArgs) -> Result<(), Failure> {
    let own = all_vms(context, ListVmsRequest::default())
        .await?
        .into_iter()
        .find(is_this_machine)
        .unwrap_or_default();
    let reboot = match args.reboot {
        RebootWhen::IfNeeded => Reboot::IfNeeded,
        RebootWhen::Never => Reboot::Never,
        RebootWhen::Always => Reboot::Always,
    };
    let request = PatchGuestsRequest {
        vms: args.vms,
        labels: args.labels.into_iter().collect(),
        dry_run: args.dry_run,
        parallel: args.parallel.into(),
        snapshot: args.snapshot,
        reboot: reboot.into(),
        client_vm: own.id.clone(),
        wait: false,
        request_id: context.request_id(),
    };
    let operation = context.client.call("patch guests", request).await?;
    if operation.items.iter().any(|item| item.vm_id == own.id) {
        context.screen.print_note(&format!(
            "this command is running in {}, so that VM is patched last and is not rebooted",
            own.name
        ));
    }
    if args.wait.no_wait {
        return progress::detach(context, &operation);
    }
    let print = |ended: &Operation| {
        context
            .screen
            .print_one(ended, || table(&ended.items, args.dry_run, context.screen.colours))
    };
    let ended = progress::wait_for(context, operation).await;
    if let Err(Failure::Operation { operation }) = &ended {
        print(operation)?;
    }
    print(&ended?)
}

fn table(items: &[OperationItem], is_dry_run: bool, colours: bool) -> String {
    let mut table = Table::new(&["VM", "RESULT", "UPDATES", "REBOOT", "NOTE"]);
    for item in items {
        let (result, tone) = match (item.state(), item.patch) {
            (State::Done, None) => ("skipped", CellStyle::Faint),
            (State::Done, Some(patch)) if patch.updates == 0 && !patch.rebooted => ("up to date", CellStyle::Good),
            (State::Done, _) if is_dry_run => ("has updates", CellStyle::Warning),
            (State::Done, _) => ("patched", CellStyle::Good),
            (State::Failed, _) => ("failed", CellStyle::Bad),
            (State::Cancelled, _) => ("cancelled", CellStyle::Warning),
            _ => ("not started", CellStyle::Warning),
        };
        let reboot = match item.patch {
            Some(patch) if patch.rebooted => "done",
            Some(patch) if patch.needs_reboot => "needed",
            _ => "",
        };
        let note = item.error.as_ref().map_or(&item.result, |error| &error.message);
        table.add_row(vec![
            item.subject.as_str().into(),
            Cell::styled(result, tone),
            item.patch
                .map_or_else(|| "".into(), |patch| Cell::number(patch.updates)),
            reboot.into(),
            note.as_str().into(),
        ]);
    }
    table.render(colours)
}

/// Whether this command runs in that VM. Only root may read the id that QEMU gives to the machine.
fn is_this_machine(vm: &Vm) -> bool {
    if let Ok(id) = std::fs::read_to_string("/sys/class/dmi/id/product_uuid") {
        return id.trim().eq_ignore_ascii_case(&vm.id);
    }
    let mut nics = vm.spec.iter().flat_map(|spec| &spec.nics);
    nics.any(|nic| !nic.mac.is_empty() && has_nic(Path::new("/sys/class/net"), &nic.mac))
}

fn has_nic(links: &Path, mac: &str) -> bool {
    let links = std::fs::read_dir(links).into_iter().flatten().flatten();
    let mut macs = links.filter_map(|link| std::fs::read_to_string(link.path().join("address")).ok());
    macs.any(|found| found.trim().eq_ignore_ascii_case(mac))
}
