//! Starts, stops and reboots VMs. Several are handled one after the other, in the order of their dependencies, until
//! the first failure. Must never leave a VM switched off without saying so.

use std::time::{Duration, Instant};

use plasmavmc_proto::api::{
    ListVmsRequest, Operation, RebootVmRequest, RestartVmRequest, StartVmRequest, StopVmRequest, Vm, vm::State,
};

use super::look::{all_vms, current};
use super::power::{Deed, see_through, with_advice};
use crate::args::{Form, PowerArgs};
use crate::context::Context;
use crate::failure::Failure;
use crate::order::{Placed, in_order};
use crate::progress;
use crate::show::{milliseconds, print};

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

/// Does it to the VMs that the user named. `then` follows for each, before the next one.
pub async fn run(
    context: &Context,
    switch: Switch,
    args: PowerArgs,
    then: impl AsyncFn(&str) -> Result<(), Failure>,
) -> Result<(), Failure> {
    if let [vm] = args.vms.as_slice() {
        let begun = Instant::now();
        let (verb, past) = switch.words();
        let operation = switch.ask(context, vm, context.request_id(), args.within).await?;
        let done = see_through(context, Deed::new(verb, past, vm), begun, operation, args.wait).await;
        if let Err(failure) = done {
            name_those_off(context, switch, &failure, &[vm.as_str()]).await;
            return Err(failure);
        }
        return then(vm.as_str()).await;
    }
    if args.wait.no_wait {
        let problem = "--no-wait is for one VM: of several, each waits for the one before it";
        return Err(Failure::Usage(problem.to_owned()));
    }
    let mut vms: Vec<Vm> = chosen(context, &args.vms, &args.labels)
        .await?
        .into_iter()
        .map(|placed| placed.vm)
        .collect();
    if matches!(switch, Switch::Stop { .. }) {
        vms.reverse();
    }
    if switch != Switch::Start {
        let is_off = |vm: &Vm| vm.state() == State::Stopped;
        let off: Vec<&str> = vms.iter().filter(|vm| is_off(vm)).map(|vm| vm.name.as_str()).collect();
        if !off.is_empty() {
            context.screen.note(&format!("switched off already: {}", off.join(" ")));
        }
        vms.retain(|vm| !is_off(vm));
    }
    let mut ended = Vec::new();
    let outcome = one_by_one(context, switch, args.within, &vms, &mut ended, then).await;
    if context.screen.form != Form::Table {
        context.screen.list(&ended, String::new)?;
    }
    if let Err(failure) = &outcome {
        let touched = vms.iter().take(ended.len() + 1).map(|vm| vm.name.as_str());
        name_those_off(context, switch, failure, &touched.collect::<Vec<_>>()).await;
    }
    outcome
}

async fn one_by_one(
    context: &Context,
    switch: Switch,
    within: Option<Duration>,
    vms: &[Vm],
    ended: &mut Vec<Operation>,
    then: impl AsyncFn(&str) -> Result<(), Failure>,
) -> Result<(), Failure> {
    for vm in vms {
        let begun = Instant::now();
        let request_id = context.request_id_for(&vm.id);
        let operation = switch.ask(context, &vm.name, request_id, within).await?;
        let operation = progress::to_end(context, operation).await.map_err(with_advice)?;
        if context.screen.form == Form::Table && !context.screen.quiet {
            let took = u64::try_from(begun.elapsed().as_millis()).unwrap_or(u64::MAX);
            print(&format!("{} {} in {}", switch.words().1, vm.name, milliseconds(took)))?;
        }
        then(vm.name.as_str()).await?;
        ended.push(operation);
    }
    Ok(())
}

/// Names the VMs that this command has switched off and not started again, and the command that starts them.
async fn name_those_off(context: &Context, switch: Switch, failure: &Failure, touched: &[&str]) {
    // What still goes on may start them, and the failure says so.
    let has_ended = matches!(failure, Failure::Operation { .. });
    let is_meant = match switch {
        Switch::Start | Switch::Reboot => false,
        Switch::Stop { .. } => touched.len() > 1,
        Switch::Restart { .. } => has_ended,
    };
    if !is_meant {
        return;
    }
    let mut vms = Vec::new();
    for name in touched {
        vms.extend(current(context, "look at the vm", name).await);
    }
    if let Some(text) = how_to_start(&vms) {
        context.screen.note(&text);
    }
}

fn how_to_start(vms: &[Vm]) -> Option<String> {
    let is_off = |vm: &&Vm| !vm.power_on || matches!(vm.state(), State::Stopped | State::Failed);
    let off: Vec<&str> = vms.iter().filter(is_off).map(|vm| vm.name.as_str()).collect();
    let names = off.join(" ");
    (!off.is_empty()).then(|| format!("switched off and not started again: {names}; plasmavmc vm start {names}"))
}

/// The VMs with these names, or with all of these labels, in the order of their dependencies. All, if neither is given.
pub async fn chosen(context: &Context, names: &[String], labels: &[(String, String)]) -> Result<Vec<Placed>, Failure> {
    let mut ids = Vec::new();
    for name in names {
        ids.push(current(context, &format!("look at vm {name}"), name).await?.id);
    }
    let all = all_vms(context, ListVmsRequest::default()).await?;
    let has = |vm: &Vm, (key, value): &(String, String)| {
        let spec = vm.spec.as_ref();
        spec.is_some_and(|spec| spec.labels.get(key) == Some(value))
    };
    let placed = in_order(&all, |vm| {
        let is_named = ids.is_empty() || ids.contains(&vm.id);
        is_named && labels.iter().all(|label| has(vm, label))
    });
    if placed.is_empty() && !labels.is_empty() {
        return Err(Failure::Usage(
            "no VM has these labels; see them: plasmavmc vm list --wide".to_owned(),
        ));
    }
    Ok(placed)
}

#[cfg(test)]
mod tests {
    use std::ffi::OsString;

    use plasmavmc_proto::api::{Dependency, GetVmRequest, ListVmsResponse, OperationError, VmSpec, operation};
    use prost::Message;
    use tonic::Code;

    use super::*;
    use crate::failure::Exit;
    use crate::fake::{Fake, one};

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

    /// A shop whose cache refuses everything.
    async fn shop() -> Fake {
        let vms = [vm("cache", &["db"]), vm("db", &[]), vm("web", &["cache"])];
        Fake::answering(move |call, request| match call {
            "ListVms" => one(&ListVmsResponse {
                vms: vms.to_vec(),
                ..ListVmsResponse::default()
            }),
            "GetVm" => {
                let id = GetVmRequest::decode(request).unwrap().id;
                one(vms.iter().find(|vm| vm.id == id).unwrap())
            }
            // The field with the id is the first one of all these requests.
            _ => {
                let is_refused = GetVmRequest::decode(request).is_ok_and(|asked| asked.id == "cache");
                let state = if is_refused {
                    operation::State::Failed
                } else {
                    operation::State::Done
                };
                one(&Operation {
                    state: state.into(),
                    error: is_refused.then(|| OperationError {
                        code: Code::FailedPrecondition as u32,
                        ..OperationError::default()
                    }),
                    ..Operation::default()
                })
            }
        })
        .await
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

    #[tokio::test]
    async fn several_vms_are_switched_in_the_order_of_their_dependencies_until_one_fails() {
        for (line, call, expected) in [
            ("vm stop --label app=shop", "StopVm", ["web", "cache"]),
            ("vm start web db cache", "StartVm", ["db", "cache"]),
            ("vm restart --label app=shop", "RestartVm", ["db", "cache"]),
            ("vm reboot cache db -o json", "RebootVm", ["db", "cache"]),
        ] {
            let fake = shop().await;
            let words = ["plasmavmc", "--server", &fake.address];
            let words = words.into_iter().chain(line.split_whitespace());
            assert_eq!(
                crate::run::run(words.map(OsString::from)).await,
                Exit::Refused,
                "{line}"
            );
            let asked: Vec<GetVmRequest> = fake.requests(call);
            let asked: Vec<&str> = asked.iter().map(|request| request.id.as_str()).collect();
            assert_eq!(asked, expected, "{line}");
        }
    }
}
