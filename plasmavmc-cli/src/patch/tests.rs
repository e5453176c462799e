use std::collections::{BTreeMap, HashMap};
use std::ffi::OsString;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use plasmavmc_proto::api::exec_end::End;
use plasmavmc_proto::api::{
    CheckGuestRequest, Dependency, ExecEnd, ExecInGuestRequest, ExecInGuestResponse, GuestHealth, GuestPart,
    ListVmsResponse, Operation, RebootVmRequest, Vm, VmSpec, guest_part, operation, vm::State,
};
use prost::Message;
use tokio::time::timeout;
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt};

use super::steps::{BEGIN, FOLLOW, LOOK};
use crate::failure::Exit;
use crate::fake::{Fake, one};

/// A guest that behaves as the scripts expect it.
#[derive(Debug, Clone, Default)]
struct Machine {
    updates: u32,
    is_broken: bool,
    needs_reboot: bool,
    /// Its agent may not run programs.
    is_locked: bool,
    /// An update runs in it, and does not end.
    is_working: bool,
    boots: u32,
    upgrades: u32,
    result: u32,
}

type Machines = Arc<Mutex<BTreeMap<String, Machine>>>;

impl Machine {
    fn run(&mut self, asked: &ExecInGuestRequest) -> String {
        match asked.arguments[1].as_str() {
            LOOK if self.is_working => "work=yes\n".to_owned(),
            FOLLOW if self.is_working => "result=none\n".to_owned(),
            LOOK => {
                let reboot = if self.needs_reboot { "reboot=needed" } else { "" };
                format!("packages=apt\nroom=9000 /\nupdates={}\n{reboot}\n", self.updates)
            }
            BEGIN => {
                self.result = 0;
                if asked.arguments[3] == "upgrade" {
                    self.upgrades += 1;
                    if self.is_broken {
                        self.result = 100;
                    } else {
                        self.updates = 0;
                    }
                }
                String::new()
            }
            FOLLOW => format!("result={}\nsaid=E: a package is broken\n", self.result),
            other => panic!("an unknown script: {other}"),
        }
    }
}

fn answer(machines: &Machines, call: &str, request: &[u8]) -> Result<Vec<Vec<u8>>, Status> {
    let mut machines = machines.lock().unwrap();
    match call {
        "ListVms" => one(&ListVmsResponse {
            vms: ["db", "mail", "web"].map(vm).to_vec(),
            ..ListVmsResponse::default()
        }),
        "CheckGuest" => {
            let id = CheckGuestRequest::decode(request).unwrap().id;
            let agent = GuestPart {
                name: "agent".to_owned(),
                state: guest_part::State::Ok.into(),
                ..GuestPart::default()
            };
            one(&GuestHealth {
                boot_id: format!("boot {}", machines[&id].boots),
                parts: vec![agent],
                ..GuestHealth::default()
            })
        }
        "ExecInGuest" => {
            let asked = ExecInGuestRequest::decode(request).unwrap();
            let machine = machines.get_mut(&asked.id).unwrap();
            if machine.is_locked {
                let details =
                    ErrorDetails::with_error_info("AGENT_FORBIDS", "plasmavmc", HashMap::<String, String>::new());
                return Err(Status::with_error_details(Code::FailedPrecondition, "no", details));
            }
            let stdout = machine.run(&asked);
            one(&ExecInGuestResponse {
                stdout: stdout.into_bytes(),
                end: Some(ExecEnd {
                    end: Some(End::ExitCode(0)),
                    ..ExecEnd::default()
                }),
                ..ExecInGuestResponse::default()
            })
        }
        "RebootVm" => {
            let id = RebootVmRequest::decode(request).unwrap().id;
            let machine = machines.get_mut(&id).unwrap();
            machine.boots += 1;
            machine.needs_reboot = false;
            one(&Operation {
                state: operation::State::Done.into(),
                ..Operation::default()
            })
        }
        _ => Err(Status::unimplemented(call)),
    }
}

/// The web server needs the database, and mail needs the web server.
fn vm(name: &str) -> Vm {
    let needed = match name {
        "web" => vec!["db"],
        "mail" => vec!["web"],
        _ => Vec::new(),
    };
    let dependency = |vm: &str| Dependency {
        vm: vm.to_owned(),
        ..Dependency::default()
    };
    let spec = VmSpec {
        depends_on: needed.into_iter().map(dependency).collect(),
        ..VmSpec::default()
    };
    Vm {
        id: name.to_owned(),
        name: name.to_owned(),
        state: State::Running.into(),
        spec: Some(spec),
        ..Vm::default()
    }
}

async fn plasmavmc(fake: &Fake, line: &str) -> Exit {
    let words = ["plasmavmc", "--server", &fake.address].into_iter();
    crate::run::run(words.chain(line.split_whitespace()).map(OsString::from)).await
}

#[tokio::test]
async fn a_rollout_halts_at_the_first_failure_and_goes_on_when_it_is_run_again() {
    let machine = |needs_reboot, is_broken| Machine {
        updates: 3,
        is_broken,
        needs_reboot,
        ..Machine::default()
    };
    let machines: Machines = Arc::new(Mutex::new(BTreeMap::from([
        ("db".to_owned(), machine(true, false)),
        ("web".to_owned(), machine(false, true)),
        ("mail".to_owned(), machine(false, false)),
    ])));
    let of_fake = Arc::clone(&machines);
    let fake = Fake::answering(move |call, request| answer(&of_fake, call, request)).await;
    // How often each guest was upgraded and rebooted.
    let done = || {
        let machines = machines.lock().unwrap();
        ["db", "web", "mail"].map(|name| (machines[name].upgrades, machines[name].boots))
    };

    assert_eq!(plasmavmc(&fake, "patch --dry-run").await, Exit::Ok);
    assert_eq!(done(), [(0, 0), (0, 0), (0, 0)]);
    assert_eq!(plasmavmc(&fake, "patch --parallel 3").await, Exit::Failed);
    assert_eq!(done(), [(1, 1), (1, 0), (0, 0)]);

    machines.lock().unwrap().get_mut("web").unwrap().is_broken = false;
    assert_eq!(plasmavmc(&fake, "patch -o json").await, Exit::Ok);
    assert_eq!(done(), [(1, 1), (2, 0), (1, 0)]);
}

#[tokio::test]
async fn a_guest_whose_agent_may_not_run_programs_does_not_halt_the_rollout() {
    let machine = |is_locked| Machine {
        updates: 3,
        is_locked,
        ..Machine::default()
    };
    let machines = [("db", true), ("web", false), ("mail", false)];
    let machines = machines.map(|(name, is_locked)| (name.to_owned(), machine(is_locked)));
    let machines: Machines = Arc::new(Mutex::new(machines.into()));
    let of_fake = Arc::clone(&machines);
    let fake = Fake::answering(move |call, request| answer(&of_fake, call, request)).await;
    assert_eq!(plasmavmc(&fake, "patch").await, Exit::Ok);
    let upgrades: Vec<u32> = machines
        .lock()
        .unwrap()
        .values()
        .map(|machine| machine.upgrades)
        .collect();
    assert_eq!(upgrades, [0, 1, 1]);
}

#[tokio::test]
async fn a_dry_run_does_not_wait_for_an_update_that_is_running() {
    let machine = Machine {
        is_working: true,
        ..Machine::default()
    };
    let machines = ["db", "web", "mail"].map(|name| (name.to_owned(), machine.clone()));
    let machines: Machines = Arc::new(Mutex::new(machines.into()));
    let fake = Fake::answering(move |call, request| answer(&machines, call, request)).await;
    let ended = timeout(Duration::from_secs(10), plasmavmc(&fake, "patch --dry-run")).await;
    assert_eq!(ended.unwrap(), Exit::Ok);
}
