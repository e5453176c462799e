//! `plasmavmc vm clone`.

use plasmavmc_proto::api::{CloneVmRequest, Vm};

use super::create::shown;
use super::look::current;
use crate::args::CloneArgs;
use crate::context::Context;
use crate::failure::Failure;
use crate::progress;
use crate::show::vm_line;

pub async fn run(context: &Context, args: CloneArgs) -> Result<(), Failure> {
    let doing = format!("clone vm {}", args.vm);
    let request = CloneVmRequest {
        id: args.vm,
        name: args.name,
        count: args.count,
        powered_off: args.stopped,
        wait: false,
        request_id: context.request_id(),
    };
    let operation = context.client.ask(&doing, request).await?;
    if args.wait.no_wait {
        return progress::detach(context, &operation);
    }
    let mut vms = Vec::new();
    for item in progress::to_end(context, operation)
        .await?
        .items
        .iter()
        .filter(|item| item.action == "create")
    {
        vms.push(current(context, &format!("get vm {}", item.subject), &item.vm_id).await?);
    }
    let screen = &context.screen;
    let line = |vm: &Vm| if screen.quiet { vm.id.clone() } else { vm_line(vm) };
    match vms.as_slice() {
        [vm] => shown(context, vm),
        vms => screen.list(vms, || vms.iter().map(line).collect::<Vec<_>>().join("\n")),
    }
}
