//! `--wait`: follows a VM until its guest has got as far as the user wants.

use std::time::Duration;

use plasmavmc_proto::api::vm::State;
use plasmavmc_proto::api::{AgentPolicy, CheckGuestRequest, GuestPart, Vm, guest_part, nic};
use tokio::time::{sleep, timeout};

use super::look::current;
use super::proxy::{BOOTS_WITHIN, accepts};
use crate::args::Milestone;
use crate::context::Context;
use crate::failure::{Exit, Failure};
use crate::progress::StepLine;
use crate::show::{addresses, vm_line};

const LOOK_EVERY: Duration = Duration::from_secs(1);
const SSH_PORT: u16 = 22;
/// How long a VM may still be shown as it was before a reboot.
const OUTDATED_FOR: Duration = Duration::from_secs(5);
const OUTDATED_LOOK_EVERY: Duration = Duration::from_millis(200);

/// How far a VM has got, as a sentence.
#[derive(Debug, PartialEq)]
enum Seen {
    Reached(String),
    NotYet(String),
    /// It makes no sense to wait any longer.
    Never(Exit, String),
}

/// Waits until the VM has reached the milestone, and says what it has reached.
pub async fn reach(context: &Context, vm: &str, wanted: Milestone) -> Result<(), Failure> {
    let limit = context.timeout.unwrap_or(BOOTS_WITHIN);
    let mut last = "no server responded".to_owned();
    let reached = {
        let mut line = StepLine::new(&context.screen);
        tokio::select! {
            followed = timeout(limit, follow(context, vm, wanted, &mut line, &mut last)) => followed.ok(),
            // The agent may not be installed yet.
            () = accepts(&context.client, vm, SSH_PORT), if wanted == Milestone::Ip => {
                Some(Ok("the guest is responding on its SSH port".to_owned()))
            }
            _ = tokio::signal::ctrl_c() => Some(Err(Failure::Interrupted { operation: None })),
        }
    };
    let reached = reached.unwrap_or_else(|| {
        let limit = humantime::format_duration(limit);
        Err(Failure::NotReached {
            vm: vm.to_owned(),
            what: format!("{last}; timed out after {limit}"),
            exit: Exit::TimedOut,
        })
    });
    context.screen.note(&reached?);
    Ok(())
}

/// Waits until the cluster shows nothing any more that the guest said before a reboot, which takes a moment.
pub async fn forget_last_boot(context: &Context, vm: &str) {
    let forgotten = async {
        while let Ok(found) = current(context, "get the VM", vm).await
            && found.agent == "responding"
            && !answers_now(context, vm).await
        {
            sleep(OUTDATED_LOOK_EVERY).await;
        }
    };
    // Afterwards, what is shown is new in any case.
    let _ = timeout(OUTDATED_FOR, forgotten).await;
}

async fn answers_now(context: &Context, vm: &str) -> bool {
    let request = CheckGuestRequest { id: vm.to_owned() };
    let health = context.client.ask_patiently("query the guest agent", request).await;
    let is_answer = |part: &GuestPart| part.name == "agent" && part.state() == guest_part::State::Ok;
    health.is_ok_and(|health| health.parts.iter().any(is_answer))
}

async fn follow(
    context: &Context,
    vm: &str,
    wanted: Milestone,
    line: &mut StepLine,
    last: &mut String,
) -> Result<String, Failure> {
    loop {
        match current(context, "get the VM", vm).await {
            Ok(found) => match seen(&found, wanted) {
                Seen::Reached(what) => return Ok(what),
                Seen::NotYet(what) => {
                    line.say(what.clone());
                    *last = what;
                }
                Seen::Never(exit, what) => {
                    let vm = vm.to_owned();
                    return Err(Failure::NotReached { vm, what, exit });
                }
            },
            // The only server of a small cluster may be restarting.
            Err(Failure::Nobody { .. }) => {}
            Err(failure) => return Err(failure),
        }
        sleep(LOOK_EVERY).await;
    }
}

fn seen(vm: &Vm, wanted: Milestone) -> Seen {
    match vm.state() {
        State::Running => {}
        State::Stopped | State::Failed => return Seen::Never(Exit::Refused, vm_line(vm)),
        _ => return Seen::NotYet(vm_line(vm)),
    }
    let name = &vm.name;
    match wanted {
        Milestone::Running => Seen::Reached(format!("{name} is running")),
        Milestone::Ip => address_of(vm),
        Milestone::Agent if vm.agent == "responding" => {
            Seen::Reached(format!("the guest agent of {name} is responding"))
        }
        Milestone::Agent => without_agent(vm),
        Milestone::CloudInit => cloud_init_of(vm),
    }
}

fn address_of(vm: &Vm) -> Seen {
    let name = &vm.name;
    if !vm.guest_addresses.is_empty() {
        return Seen::Reached(format!("{name} has the address {}", vm.guest_addresses.join(", ")));
    }
    let mut nics = vm.spec.iter().flat_map(|spec| &spec.nics);
    if nics.all(|nic| matches!(nic.network, Some(nic::Network::User(_)))) {
        let what = format!("{name} has no externally reachable network card");
        return Seen::Never(Exit::Refused, what);
    }
    match addresses(vm).next() {
        Some(address) => Seen::NotYet(format!("{name} is running, but is not responding at {address} yet")),
        // Its router gives it an address that only the guest knows.
        None => without_agent(vm),
    }
}

fn cloud_init_of(vm: &Vm) -> Seen {
    let name = &vm.name;
    let is_set_up = vm.spec.as_ref().is_some_and(|spec| spec.cloud_init.is_some());
    match &vm.cloud_init {
        Some(result) if result.errors.is_empty() => Seen::Reached(format!("cloud-init has set up {name}")),
        Some(result) => {
            let errors = result.errors.join("; ");
            Seen::Never(
                Exit::Failed,
                format!("cloud-init has finished in {name}, with errors: {errors}"),
            )
        }
        None if !is_set_up => Seen::Never(Exit::Refused, format!("{name} has no cloud-init configuration")),
        None if vm.agent == "responding" => Seen::NotYet(format!(
            "the guest agent of {name} is responding, but cloud-init has not finished yet"
        )),
        None => without_agent(vm),
    }
}

/// What is wanted is known only from a guest agent, which does not answer.
fn without_agent(vm: &Vm) -> Seen {
    let name = &vm.name;
    let policy = vm.spec.as_ref().map(|spec| spec.agent());
    match policy {
        Some(AgentPolicy::None) => {
            let what = format!(
                "{name} is running, but this check requires a guest agent, and the VM has none \
                 (--agent none)"
            );
            Seen::Never(Exit::Refused, what)
        }
        _ => Seen::NotYet(format!("{name} is running, but its guest agent is not responding yet")),
    }
}

#[cfg(test)]
mod tests {
    use plasmavmc_proto::api::{CloudInit, CloudInitResult, Nic, VmSpec};

    use super::*;

    fn web(network: nic::Network, address: &str) -> Vm {
        let nic = Nic {
            network: Some(network),
            address: address.to_owned(),
            ..Nic::default()
        };
        let spec = VmSpec {
            nics: vec![nic],
            cloud_init: Some(CloudInit::default()),
            ..VmSpec::default()
        };
        Vm {
            name: "web".to_owned(),
            state: State::Running.into(),
            spec: Some(spec),
            ..Vm::default()
        }
    }

    fn result(errors: &[&str]) -> Option<CloudInitResult> {
        let errors = errors.iter().map(ToString::to_string).collect();
        Some(CloudInitResult { errors })
    }

    #[test]
    fn a_milestone_is_reached_waited_for_or_given_up_with_a_reason() {
        use Milestone::{Agent, CloudInit, Ip, Running};
        let private = || web(nic::Network::Named("private".to_owned()), "10.90.1.10");
        let user = web(nic::Network::User(true), "");
        let lan = web(nic::Network::Named("lan".to_owned()), "");
        let answers = Vm {
            agent: "responding".to_owned(),
            ..private()
        };
        let with = |change: fn(&mut Vm)| {
            let mut vm = answers.clone();
            change(&mut vm);
            vm
        };
        let check = |vm: &Vm, wanted, expected: &str, words: &str| {
            let (kind, text) = match seen(vm, wanted) {
                Seen::Reached(text) => ("reached", text),
                Seen::NotYet(text) => ("not yet", text),
                Seen::Never(Exit::Failed, text) => ("failed", text),
                Seen::Never(_, text) => ("never", text),
            };
            assert!(kind == expected && text.contains(words), "{wanted:?}: {kind}: {text}");
        };
        check(
            &with(|vm| vm.set_state(State::Starting)),
            Running,
            "not yet",
            "is starting",
        );
        check(&with(|vm| vm.set_state(State::Stopped)), Running, "never", "is stopped");
        check(&private(), Running, "reached", "web is running");
        check(&private(), Ip, "not yet", "at 10.90.1.10");
        check(&lan, Ip, "not yet", "its guest agent");
        check(&user, Ip, "never", "no externally reachable network card");
        let addressed = with(|vm| vm.guest_addresses = vec!["192.168.1.20".to_owned()]);
        check(&addressed, Ip, "reached", "192.168.1.20");
        check(&private(), Agent, "not yet", "is not responding");
        check(&answers, Agent, "reached", "is responding");
        let without = |vm: &mut Vm| vm.spec.as_mut().unwrap().set_agent(AgentPolicy::None);
        let mut silent = private();
        without(&mut silent);
        check(&silent, Agent, "never", "--agent none");
        check(&answers, CloudInit, "not yet", "cloud-init has not finished");
        check(
            &with(|vm| vm.cloud_init = result(&[])),
            CloudInit,
            "reached",
            "has set up web",
        );
        check(
            &with(|vm| vm.cloud_init = result(&["no disk"])),
            CloudInit,
            "failed",
            "errors: no disk",
        );
        let plain = with(|vm| vm.spec.as_mut().unwrap().cloud_init = None);
        check(&plain, CloudInit, "never", "no cloud-init configuration");
    }
}
