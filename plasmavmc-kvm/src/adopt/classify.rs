//! Decides what to do with a VM that was found, as one pure table.

use plasmavmc_guard::wire::{ChildKey, ChildPhase, ExitReason};
use plasmavmc_types::AttemptId;

/// What is known of one VM on this host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AdoptionEvidence {
    /// The VM's process, if the guard supervises one.
    pub supervised: Option<(ChildKey, ChildPhase)>,
    pub directory: DirectoryEvidence,
    /// Processes with the VM's id in their command line, except the one that the guard supervises.
    pub other_pids: Vec<i32>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DirectoryEvidence {
    Absent,
    Present {
        /// Another process holds the lock: a QEMU, or a server that starts one.
        is_locked: bool,
        record: RecordEvidence,
    },
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RecordEvidence {
    None,
    Attempt(AttemptId),
    Unusable(String),
}

/// What the evidence shows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AdoptionVerdict {
    /// It runs, and its record matches the process.
    Running(ChildKey),
    /// It ended while no server was running.
    Exited(ChildKey, ExitReason),
    /// The guard supervises a process, but there is no matching record of it.
    Unknown {
        key: ChildKey,
        problem: String,
    },
    /// Processes that no guard supervises. They may run the VM, so it must not be started, and they must not be killed
    /// without an explicit request.
    Orphans(Vec<i32>),
    /// Another process is starting it right now, or holds its lock for another reason.
    Locked,
    /// The leftover directory of a VM that does not run.
    Stale,
    Nothing,
}

pub fn classify_vm(evidence: &AdoptionEvidence) -> AdoptionVerdict {
    match (&evidence.supervised, &evidence.directory) {
        (Some((key, ChildPhase::Exited(exit))), _) if evidence.other_pids.is_empty() => {
            AdoptionVerdict::Exited(*key, exit.reason)
        }
        (Some((key, phase)), directory) if !phase.is_exited() => match directory {
            DirectoryEvidence::Present {
                record: RecordEvidence::Attempt(attempt),
                ..
            } if *attempt == key.attempt => AdoptionVerdict::Running(*key),
            directory => AdoptionVerdict::Unknown {
                key: *key,
                problem: describe_problem(directory),
            },
        },
        _ if !evidence.other_pids.is_empty() => AdoptionVerdict::Orphans(evidence.other_pids.clone()),
        (_, DirectoryEvidence::Absent) => AdoptionVerdict::Nothing,
        (_, DirectoryEvidence::Present { is_locked: true, .. }) => AdoptionVerdict::Locked,
        (_, DirectoryEvidence::Present { is_locked: false, .. }) => AdoptionVerdict::Stale,
    }
}

fn describe_problem(directory: &DirectoryEvidence) -> String {
    match directory {
        DirectoryEvidence::Absent => "its runtime directory is missing".to_owned(),
        DirectoryEvidence::Present { record, .. } => match record {
            RecordEvidence::None => "its record is missing".to_owned(),
            RecordEvidence::Attempt(attempt) => format!("its record belongs to attempt {attempt}"),
            RecordEvidence::Unusable(problem) => problem.clone(),
        },
    }
}

#[cfg(test)]
mod tests {
    use plasmavmc_guard::wire::ChildExit;
    use plasmavmc_types::VmId;
    use uuid::Uuid;

    use super::*;

    fn attempt(number: u128) -> AttemptId {
        AttemptId::from_uuid(Uuid::from_u128(number))
    }

    fn key() -> ChildKey {
        ChildKey {
            vm: VmId::from_uuid(Uuid::from_u128(9)),
            attempt: attempt(1),
        }
    }

    fn exited() -> ChildPhase {
        ChildPhase::Exited(ChildExit {
            reason: ExitReason::Exited { code: 0 },
            seen_unix_ms: 1,
        })
    }

    fn check(
        held: Option<ChildPhase>,
        directory: Option<(bool, RecordEvidence)>,
        pids: &[i32],
        expected: &AdoptionVerdict,
    ) {
        let directory = directory.map_or(DirectoryEvidence::Absent, |(is_locked, record)| {
            DirectoryEvidence::Present { is_locked, record }
        });
        let evidence = AdoptionEvidence {
            supervised: held.map(|phase| (key(), phase)),
            directory,
            other_pids: pids.to_vec(),
        };
        assert_eq!(classify_vm(&evidence), *expected, "{evidence:?}");
    }

    #[test]
    fn what_is_found_is_told_apart() {
        let ours = || RecordEvidence::Attempt(attempt(1));
        let unknown = |problem: &str| AdoptionVerdict::Unknown {
            key: key(),
            problem: problem.to_owned(),
        };
        check(
            Some(ChildPhase::Running),
            Some((true, ours())),
            &[],
            &AdoptionVerdict::Running(key()),
        );
        check(
            Some(ChildPhase::Adopted),
            Some((true, ours())),
            &[],
            &AdoptionVerdict::Running(key()),
        );
        check(
            Some(ChildPhase::Registered),
            Some((true, ours())),
            &[],
            &AdoptionVerdict::Running(key()),
        );
        let ended = AdoptionVerdict::Exited(key(), ExitReason::Exited { code: 0 });
        check(Some(exited()), Some((false, ours())), &[], &ended);
        check(Some(exited()), None, &[], &ended);
        let other = format!("its record belongs to attempt {}", attempt(2));
        check(
            Some(ChildPhase::Running),
            Some((true, RecordEvidence::Attempt(attempt(2)))),
            &[],
            &unknown(&other),
        );
        check(
            Some(ChildPhase::Running),
            Some((true, RecordEvidence::Unusable("torn".into()))),
            &[],
            &unknown("torn"),
        );
        check(
            Some(ChildPhase::Running),
            None,
            &[],
            &unknown("its runtime directory is missing"),
        );
        check(None, Some((true, ours())), &[77], &AdoptionVerdict::Orphans(vec![77]));
        check(None, None, &[77], &AdoptionVerdict::Orphans(vec![77]));
        check(None, Some((true, ours())), &[], &AdoptionVerdict::Locked);
        check(None, Some((false, ours())), &[], &AdoptionVerdict::Stale);
        check(None, None, &[], &AdoptionVerdict::Nothing);
    }

    #[test]
    fn an_ended_attempt_never_hides_a_process_that_runs() {
        check(
            Some(exited()),
            Some((true, RecordEvidence::None)),
            &[77],
            &AdoptionVerdict::Orphans(vec![77]),
        );
    }
}
