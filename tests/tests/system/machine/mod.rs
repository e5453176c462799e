//! Machines with real guests: what they do, and what is left after they end.

mod bridges;
mod devices;
mod freeze;
mod life;
mod limits;
mod logs;
mod replicas;
mod starts;
mod telemetry;
mod trouble;
mod user;

use std::future::Future;
use std::time::Duration;

use plasmavmc_kvm::machine::{Machine, MachineState, QemuPhase};
use plasmavmc_kvm::qga::{ExecExit, GuestExec};
use plasmavmc_tests::lab::machine::TestHost;
use plasmavmc_types::QemuExit;

pub const SOON: Duration = Duration::from_secs(20);
/// For a guest to release a device.
pub const UNPLUG: Duration = Duration::from_secs(20);
pub const STOP: Duration = Duration::from_secs(120);

/// Runs a test in its own place, and checks that nothing it started is left.
pub fn at_a_place<F: Future<Output = anyhow::Result<()>>>(test: impl FnOnce(std::sync::Arc<TestHost>) -> F) {
    in_runtime(async { at_this_place(TestHost::new().await.unwrap(), test).await });
}

pub fn in_runtime(test: impl Future<Output = ()>) {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .unwrap();
    runtime.block_on(test);
}

/// The same, in a place that the caller created.
pub async fn at_this_place<F: Future<Output = anyhow::Result<()>>>(
    place: TestHost,
    test: impl FnOnce(std::sync::Arc<TestHost>) -> F,
) {
    let place = std::sync::Arc::new(place);
    test(std::sync::Arc::clone(&place)).await.unwrap();
    place.ensure_empty().await.unwrap();
}

/// Waits until the machine meets a condition.
pub async fn until(
    machine: &Machine,
    what: &str,
    within: Duration,
    wanted: impl Fn(&MachineState) -> bool,
) -> MachineState {
    let mut state = machine.state();
    let seen = tokio::time::timeout(within, state.wait_for(|state| wanted(state))).await;
    match seen {
        Ok(Ok(state)) => state.clone(),
        _ => panic!("not {what} within {within:?}: {:?}", machine.state().borrow()),
    }
}

pub fn exec(path: &str, args: &[&str]) -> GuestExec {
    GuestExec::new(path).args(args.iter().copied())
}

pub async fn words(machine: &Machine, args: &[&str]) -> anyhow::Result<String> {
    let outcome = machine.agent().exec(&exec("/bin/micro", args), SOON).await?;
    anyhow::ensure!(outcome.end == ExecExit::Exited(0), "micro {args:?}: {outcome:?}");
    Ok(String::from_utf8(outcome.stdout.bytes)?)
}

pub fn cause(machine: &Machine) -> Option<QemuExit> {
    match machine.state().borrow().phase {
        QemuPhase::Gone(cause) => Some(cause),
        _ => None,
    }
}
