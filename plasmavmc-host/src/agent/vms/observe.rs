//! Translates the state of a machine into the terms that decisions use.

use std::path::Path;

use plasmavmc_core::reconcile::{Machine as Seen, Observed};
use plasmavmc_core::vms::conditions::DISK_FULL;
use plasmavmc_guard::wire::ExitReason;
use plasmavmc_kvm::machine::{DiskTrouble, Machine, MachineState, Phase};
use plasmavmc_types::{AgentHealth, Condition, Exit, GuestFacts, PauseCause, QemuProcess, ShortName};

use super::guest::GuestSeen;

/// QEMU logs this when a signal ends it. It exits with code 0 in this case, too.
const ENDED_BY_SIGNAL: &str = "terminating on signal";
const MAX_TEXT_BYTES: usize = 400;

/// A machine as it is now.
pub fn observe(machine: &Machine, process: Option<QemuProcess>, guest: &GuestSeen, held_back: bool) -> Seen {
    let state = machine.state().borrow().clone();
    let observed = match state.phase {
        // A frozen QEMU does not answer, so its phase is the one from before.
        phase if state.frozen && !matches!(phase, Phase::Ending | Phase::Gone(_)) => Observed::Frozen,
        // A guest that is held back at its start is reported as paused.
        Phase::Prepared if held_back => Observed::Paused(PauseCause::Asked),
        phase => observed(phase),
    };
    let is_gone = matches!(observed, Observed::Gone(_));
    let guest = if is_gone { GuestSeen::default() } else { guest.clone() };
    Seen {
        attempt: machine.key().attempt,
        observed,
        leased: state.leased,
        process: process.filter(|_| !is_gone),
        qemu: (!is_gone).then(|| state.qemu.clone()),
        agent: guest.agent,
        guest: guest.facts,
        ready: None,
        conditions: conditions(&state),
        last_words: end_of(&state.last_words),
        spec: (!is_gone).then_some(state.spec),
    }
}

/// A process that ended while no server was running.
pub fn ended_unseen(attempt: plasmavmc_types::AttemptId, exit: ExitReason, last_words: &str) -> Seen {
    Seen {
        attempt,
        observed: Observed::Gone(ended_as(exit, last_words)),
        leased: false,
        process: None,
        qemu: None,
        agent: AgentHealth::NotAsked,
        guest: GuestFacts::default(),
        ready: None,
        conditions: Vec::new(),
        last_words: end_of(last_words),
        spec: None,
    }
}

fn observed(phase: Phase) -> Observed {
    match phase {
        Phase::Prepared => Observed::Prepared,
        Phase::Running => Observed::Running,
        Phase::Paused(cause) => Observed::Paused(cause),
        Phase::Stopping => Observed::Stopping,
        Phase::Rebooting => Observed::Rebooting,
        Phase::PoweredOff(_) => Observed::PoweredOff,
        Phase::Ending => Observed::Ending,
        Phase::Unreachable => Observed::Unreachable,
        Phase::Gone(exit) => Observed::Gone(exit),
    }
}

/// No server was there to see what the guest did. If QEMU exited with code 0 and without a signal, it received a quit
/// command, which is sent only after the guest has powered off.
fn ended_as(exit: ExitReason, last_words: &str) -> Exit {
    match exit {
        ExitReason::Exited { code: 0 } if !last_words.contains(ENDED_BY_SIGNAL) => Exit::GuestPoweredOff,
        ExitReason::Exited { code } => Exit::Code(code),
        ExitReason::Signalled { signal, .. } => Exit::Signal(signal),
        ExitReason::KilledOnOrder | ExitReason::Superseded | ExitReason::Unknown { kill_ordered: true } => Exit::Killed,
        ExitReason::OutOfMemory => Exit::OutOfMemory,
        ExitReason::Unknown { kill_ordered: false } => Exit::Unseen,
    }
}

fn conditions(state: &MachineState) -> Vec<Condition> {
    let trouble = state.disk_trouble.iter().map(disk_condition);
    trouble.flatten().collect()
}

fn disk_condition(trouble: &DiskTrouble) -> Option<Condition> {
    let (name, text) = match trouble.is_full {
        true => (DISK_FULL, format!("no space left for {}", trouble.device)),
        false => (
            "disk-error",
            format!("I/O error on {}: {}", trouble.device, trouble.reason),
        ),
    };
    let name = ShortName::new(name).ok()?;
    Some(Condition { name, text })
}

/// The end of a text, which contains the reason.
pub fn end_of(text: &str) -> String {
    let mut start = text.len().saturating_sub(MAX_TEXT_BYTES);
    while !text.is_char_boundary(start) {
        start += 1;
    }
    text[start..].to_owned()
}

/// The process of a machine, identified so that no later process is mistaken for it.
pub fn process_of(pid: i32) -> Option<QemuProcess> {
    process_in(Path::new("/proc"), pid)
}

fn process_in(proc: &Path, pid: i32) -> Option<QemuProcess> {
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
        let check = |exit, words: &str, expected| assert_eq!(ended_as(exit, words), expected, "{exit:?} {words}");
        let code = |code| ExitReason::Exited { code };
        check(code(0), "", Exit::GuestPoweredOff);
        check(
            code(0),
            "qemu-system-x86_64: terminating on signal 15 from pid 1 (init)",
            Exit::Code(0),
        );
        check(code(1), "", Exit::Code(1));
        check(ExitReason::KilledOnOrder, "", Exit::Killed);
        check(ExitReason::Unknown { kill_ordered: false }, "", Exit::Unseen);
        let crashed = ExitReason::Signalled {
            signal: 11,
            core_dumped: true,
        };
        check(crashed, "", Exit::Signal(11));
    }

    #[test]
    fn a_process_is_named_by_pid_and_start() {
        let own = process_of(i32::try_from(std::process::id()).unwrap()).unwrap();
        assert_eq!(own.pid, std::process::id());
        assert!(own.start_time_ticks > 0);
        let proc = tempfile::tempdir().unwrap();
        std::fs::create_dir(proc.path().join("7")).unwrap();
        let fields: Vec<String> = (3..30).map(|number| number.to_string()).collect();
        std::fs::write(proc.path().join("7/stat"), format!("7 (a) b) {}", fields.join(" "))).unwrap();
        assert_eq!(process_in(proc.path(), 7).unwrap().start_time_ticks, 22);
        assert_eq!(process_in(proc.path(), 8), None);
    }

    #[test]
    fn of_many_words_the_last_are_kept() {
        assert_eq!(end_of("short"), "short");
        assert!(end_of(&format!("{}the end", "ä".repeat(500))).ends_with("the end"));
    }
}
