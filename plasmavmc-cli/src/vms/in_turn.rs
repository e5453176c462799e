//! Starts, stops and reboots one VM or several. Must never leave a VM switched off without saying so.

use std::time::{Duration, Instant};

use plasmavmc_proto::api::power_vms_request::Action;
use plasmavmc_proto::api::vm::State;
use plasmavmc_proto::api::{
    Operation, PowerVmsRequest, RebootVmRequest, RestartVmRequest, StartVmRequest, StopVmRequest, Vm, operation,
};

use super::look::current;
use super::power::{Deed, see_through};
use crate::args::{Milestone, PowerArgs};
use crate::context::Context;
use crate::failure::Failure;
use crate::parse::Check;
use crate::vms::milestone::forget_last_boot;
use crate::vms::reach;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Switch {
    Start,
    Stop { force: bool },
    Reboot,
    Restart { force: bool },
}

impl Switch {
    fn words(self) -> (&'static str, &'static str) {
        match self {
            Switch::Start => ("start", "started"),
            Switch::Stop { .. } => ("stop", "stopped"),
            Switch::Reboot => ("reboot", "rebooted"),
            Switch::Restart { .. } => ("restart", "restarted"),
        }
    }

    async fn ask(
        self,
        context: &Context,
        vm: &str,
        request_id: String,
        within: Option<Duration>,
    ) -> Result<Operation, Failure> {
        let (client, doing) = (&context.client, format!("{} {vm}", self.words().0));
        let (id, wait, timeout_s) = (vm.to_owned(), false, seconds(within));
        // The four requests have the same fields, but no common type.
        macro_rules! ask {
            ($request:ident $(, $force:ident)?) => {{
                let request = $request { id, $($force,)? wait, request_id, timeout_s };
                client.ask(&doing, request).await
            }};
        }
        match self {
            Switch::Start => ask!(StartVmRequest),
            Switch::Stop { force } => ask!(StopVmRequest, force),
            Switch::Reboot => ask!(RebootVmRequest),
            Switch::Restart { force } => ask!(RestartVmRequest, force),
        }
    }
}

/// 0 means the cluster's default.
fn seconds(within: Option<Duration>) -> u32 {
    within.map_or(0, |within| u32::try_from(within.as_secs()).unwrap_or(u32::MAX).max(1))
}

/// Does it to the VMs that the user named. Each guest has to reach `until` and pass `checks` before the next VM.
pub async fn run(
    context: &Context,
    switch: Switch,
    args: PowerArgs,
    until: Option<Milestone>,
    checks: &[Check],
) -> Result<(), Failure> {
    let begun = Instant::now();
    let (verb, past) = switch.words();
    let only = args.vms.first().filter(|_| args.vms.len() == 1 && checks.is_empty());
    let operation = match only {
        Some(vm) => switch.ask(context, vm, context.request_id(), args.within).await?,
        None => {
            context
                .client
                .ask(&format!("{verb} vms"), batch(context, switch, &args, until, checks))
                .await?
        }
    };
    let subject = only.unwrap_or(&operation.subject).clone();
    if let Err(failure) = see_through(context, Deed::new(verb, past, &subject), begun, operation, args.wait).await {
        if let Failure::Operation { operation } = &failure {
            name_those_off(context, switch, operation).await;
        }
        return Err(failure);
    }
    let Some((vm, milestone)) = only.zip(until) else {
        return Ok(());
    };
    if switch == Switch::Reboot {
        forget_last_boot(context, vm).await;
    }
    reach(context, vm, milestone).await
}

fn batch(
    context: &Context,
    switch: Switch,
    args: &PowerArgs,
    until: Option<Milestone>,
    checks: &[Check],
) -> PowerVmsRequest {
    let (action, force) = match switch {
        Switch::Start => (Action::Start, false),
        Switch::Stop { force } => (Action::Stop, force),
        Switch::Reboot => (Action::Reboot, false),
        Switch::Restart { force } => (Action::Restart, force),
    };
    let milestone = match until {
        None | Some(Milestone::Running) => None,
        Some(Milestone::Agent) => Some("agent"),
        Some(Milestone::Ip) => Some("ip"),
        Some(Milestone::CloudInit) => Some("cloud-init"),
    };
    let checks = checks.iter().map(|check| match check {
        Check::Port(port) => format!("port={port}"),
        Check::Service(unit) => format!("service={unit}"),
    });
    PowerVmsRequest {
        vms: args.vms.clone(),
        labels: args.labels.iter().cloned().collect(),
        action: action.into(),
        force,
        timeout_s: seconds(args.within),
        checks: milestone.map(str::to_owned).into_iter().chain(checks).collect(),
        check_timeout_s: seconds(context.timeout),
        wait: false,
        request_id: context.request_id(),
    }
}

/// Names the VMs that this command has switched off and not started again, and the command that starts them.
async fn name_those_off(context: &Context, switch: Switch, failed: &Operation) {
    let begun = failed
        .items
        .iter()
        .filter(|item| item.action == failed.kind && item.state() != operation::State::Pending);
    let touched: Vec<&String> = match switch {
        Switch::Start | Switch::Reboot => return,
        Switch::Restart { .. } if failed.items.is_empty() => vec![&failed.vm_id],
        Switch::Stop { .. } | Switch::Restart { .. } => begun.map(|item| &item.vm_id).collect(),
    };
    let mut vms = Vec::new();
    for name in touched {
        vms.extend(current(context, "get the VM", name).await);
    }
    if let Some(text) = how_to_start(&vms) {
        context.screen.note(&text);
    }
}

fn how_to_start(vms: &[Vm]) -> Option<String> {
    let is_off = |vm: &&Vm| !vm.power_on || matches!(vm.state(), State::Stopped | State::Failed);
    let off: Vec<&str> = vms.iter().filter(is_off).map(|vm| vm.name.as_str()).collect();
    let names = off.join(" ");
    (!off.is_empty()).then(|| format!("stopped and not restarted: {names}; plasmavmc vm start {names}"))
}

#[cfg(test)]
mod tests {

    use plasmavmc_proto::api::{Dependency, VmSpec};

    use super::*;

    fn vm(name: &str, needs: &[&str]) -> Vm {
        let dependency = |vm: &&str| Dependency {
            vm: (*vm).to_owned(),
            ..Dependency::default()
        };
        let spec = VmSpec {
            labels: [("app".to_owned(), "shop".to_owned())].into(),
            depends_on: needs.iter().map(dependency).collect(),
            ..VmSpec::default()
        };
        Vm {
            id: name.to_owned(),
            name: name.to_owned(),
            state: State::Running.into(),
            power_on: true,
            spec: Some(spec),
            ..Vm::default()
        }
    }

    #[test]
    fn vms_that_are_left_switched_off_are_named_with_the_command_that_starts_them() {
        let (mut stopped, mut failed) = (vm("db", &[]), vm("cache", &[]));
        stopped.power_on = false;
        failed.set_state(State::Failed);
        let text = how_to_start(&[stopped, vm("web", &[]), failed]).unwrap();
        assert!(text.ends_with("plasmavmc vm start db cache"), "{text}");
        assert_eq!(how_to_start(&[vm("web", &[])]), None);
    }
}
