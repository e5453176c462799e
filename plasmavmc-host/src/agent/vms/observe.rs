//! Translates the state of a machine into the terms that decisions use.

use std::path::Path;

use plasmavmc_core::reconcile::{MachinePhase, ObservedMachine};
use plasmavmc_core::vms::conditions::DISK_FULL;
use plasmavmc_guard::wire::ExitReason;
use plasmavmc_kvm::machine::{DiskIoError, Machine, QemuPhase};
use plasmavmc_types::{
    AgentHealth, Condition, PauseCause, QemuExit, QemuProcess, QemuRunState, ReportedGuestInfo, ShortName,
};

use super::guest::ObservedGuest;

/// QEMU logs this when a signal ends it. It exits with code 0 in this case, too.
const SIGNAL_LOG_MESSAGE: &str = "terminating on signal";
const MAX_TEXT_BYTES: usize = 400;

/// A machine as it is now.
pub fn observe_machine(
    machine: &Machine,
    process: Option<QemuProcess>,
    guest: &ObservedGuest,
    starts_paused: bool,
) -> ObservedMachine {
    let state = machine.state().borrow().clone();
    let observed = match state.phase {
        // A frozen QEMU does not answer, so its phase is the one from before.
        phase if state.frozen && !matches!(phase, QemuPhase::Killing | QemuPhase::Gone(_)) => MachinePhase::Frozen,
        // A guest that is held back at its start is reported as paused.
        QemuPhase::Prepared if starts_paused => MachinePhase::Paused(PauseCause::Requested),
        phase => convert_phase(phase),
    };
    // A write that failed while a user paused the guest may still succeed.
    let disk_error = state
        .disk_error
        .filter(|error| !error.is_retried || state.qemu == QemuRunState::IoError);
    let is_gone = matches!(observed, MachinePhase::Exited(_));
    let guest = if is_gone {
        ObservedGuest::default()
    } else {
        guest.clone()
    };
    ObservedMachine {
        attempt: machine.key().attempt,
        observed,
        leased: state.leased,
        process: process.filter(|_| !is_gone),
        qemu: (!is_gone).then(|| state.qemu.clone()),
        agent: guest.agent,
        guest: guest.facts,
        ready: None,
        conditions: disk_error.iter().filter_map(disk_condition).collect(),
        log_tail: text_tail(&state.log_tail),
        spec: (!is_gone).then_some(state.spec),
        disconnected_nics: state.disconnected_nics,
        released_devices: state.released_devices,
        lacks_replica_support: !state.supports_replicas,
    }
}

/// A process that ended while no server was running.
pub fn observe_exited(attempt: plasmavmc_types::AttemptId, exit: ExitReason, log_tail: &str) -> ObservedMachine {
    ObservedMachine {
        attempt,
        observed: MachinePhase::Exited(classify_exit(exit, log_tail)),
        leased: false,
        process: None,
        qemu: None,
        agent: AgentHealth::NotAsked,
        guest: ReportedGuestInfo::default(),
        ready: None,
        conditions: Vec::new(),
        log_tail: text_tail(log_tail),
        spec: None,
        disconnected_nics: Default::default(),
        released_devices: Default::default(),
        lacks_replica_support: false,
    }
}

fn convert_phase(phase: QemuPhase) -> MachinePhase {
    match phase {
        QemuPhase::Prepared => MachinePhase::Prepared,
        QemuPhase::Running => MachinePhase::Running,
        QemuPhase::Paused(cause) => MachinePhase::Paused(cause),
        QemuPhase::Stopping => MachinePhase::Stopping,
        QemuPhase::Rebooting => MachinePhase::Rebooting,
        QemuPhase::PoweredOff(_) => MachinePhase::PoweredOff,
        QemuPhase::Killing => MachinePhase::Terminating,
        QemuPhase::Unreachable => MachinePhase::Unreachable,
        QemuPhase::Gone(exit) => MachinePhase::Exited(exit),
    }
}

/// No server was there to see what the guest did. If QEMU exited with code 0 and without a signal, it received a quit
/// command, which is sent only after the guest has powered off.
fn classify_exit(exit: ExitReason, log_tail: &str) -> QemuExit {
    match exit {
        ExitReason::Exited { code: 0 } if !log_tail.contains(SIGNAL_LOG_MESSAGE) => QemuExit::GuestPoweredOff,
        ExitReason::Exited { code } => QemuExit::Code(code),
        ExitReason::Signalled { signal, .. } => QemuExit::Signal(signal),
        ExitReason::KilledOnOrder | ExitReason::Superseded | ExitReason::Unknown { kill_ordered: true } => {
            QemuExit::Killed
        }
        ExitReason::OutOfMemory => QemuExit::OutOfMemory,
        ExitReason::Unknown { kill_ordered: false } => QemuExit::Unseen,
    }
}

fn disk_condition(trouble: &DiskIoError) -> Option<Condition> {
    let (name, text) = match trouble.is_full {
        true => (DISK_FULL, format!("no space left for {}", trouble.device)),
        false => (
            plasmavmc_core::vms::conditions::DISK_ERROR,
            format!("I/O error on {}: {}", trouble.device, trouble.reason),
        ),
    };
    let name = ShortName::new(name).ok()?;
    Some(Condition { name, text })
}

/// The end of a text, which contains the reason.
pub fn text_tail(text: &str) -> String {
    let start = text.ceil_char_boundary(text.len().saturating_sub(MAX_TEXT_BYTES));
    text[start..].to_owned()
}

/// The process of a machine, identified so that no later process is mistaken for it.
pub fn identify_process(pid: i32) -> Option<QemuProcess> {
    read_process(Path::new("/proc"), pid)
}

fn read_process(proc: &Path, pid: i32) -> Option<QemuProcess> {
    let stat = std::fs::read_to_string(proc.join(pid.to_string()).join("stat")).ok()?;
    // The second field is the program's name in parentheses, and may contain anything.
    let (_, after_name) = stat.rsplit_once(')')?;
    let start_time_ticks = after_name.split_ascii_whitespace().nth(22 - 3)?.parse().ok()?;
    Some(QemuProcess {
        pid: u32::try_from(pid).ok()?,
        start_time_ticks,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quiet_end_is_told_from_one_by_signal() {
        let check = |exit, words: &str, expected| assert_eq!(classify_exit(exit, words), expected, "{exit:?} {words}");
        let code = |code| ExitReason::Exited { code };
        check(code(0), "", QemuExit::GuestPoweredOff);
        check(
            code(0),
            "qemu-system-x86_64: terminating on signal 15 from pid 1 (init)",
            QemuExit::Code(0),
        );
        check(code(1), "", QemuExit::Code(1));
        check(ExitReason::KilledOnOrder, "", QemuExit::Killed);
        check(ExitReason::Unknown { kill_ordered: false }, "", QemuExit::Unseen);
        let crashed = ExitReason::Signalled {
            signal: 11,
            core_dumped: true,
        };
        check(crashed, "", QemuExit::Signal(11));
    }

    #[test]
    fn a_process_is_named_by_pid_and_start() {
        let own = identify_process(i32::try_from(std::process::id()).unwrap()).unwrap();
        assert_eq!(own.pid, std::process::id());
        assert!(own.start_time_ticks > 0);
        let proc = tempfile::tempdir().unwrap();
        std::fs::create_dir(proc.path().join("7")).unwrap();
        let fields: Vec<String> = (3..30).map(|number| number.to_string()).collect();
        std::fs::write(proc.path().join("7/stat"), format!("7 (a) b) {}", fields.join(" "))).unwrap();
        assert_eq!(read_process(proc.path(), 7).unwrap().start_time_ticks, 22);
        assert_eq!(read_process(proc.path(), 8), None);
    }

    #[test]
    fn of_many_words_the_last_are_kept() {
        assert_eq!(text_tail("short"), "short");
        assert!(text_tail(&format!("{}the end", "ä".repeat(500))).ends_with("the end"));
    }
}
