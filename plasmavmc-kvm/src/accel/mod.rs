//! Chooses the accelerator for guests on this host: KVM where it works, otherwise TCG.
//!
//! That /dev/kvm opens proves little: inside some virtual machines it runs a boot sector but hangs with the first
//! kernel. So we run a tiny trial guest, with the machine type and CPU model that the VM will have. It has to finish
//! within two seconds (`firmware` describes what it does).
//!
//! ```text
//!  wanted tcg ----------------------------------------> TCG
//!  wanted kvm, auto -> /dev/kvm opens? -> trial: ran -> KVM
//!                            |no           |no
//!                            `-------------+--> auto: TCG, with the reason;  kvm: refused, with the reason
//! ```
//!
//! Must never choose KVM without a proof, run longer than its deadline, or keep a result beyond a reboot.

mod decision;
mod firmware;
mod processor;
mod remembered;
mod trial;

use std::fs::OpenOptions;
use std::path::Path;
use std::time::{Duration, Instant};

pub use decision::{Accelerator, Decision, Outcome, Refusal, Wanted, check_architecture, decide};
pub use processor::processor;
pub use trial::{DEADLINE, TrialError};

const KVM_DEVICE: &str = "/dev/kvm";

/// What to probe: this QEMU, with the options that the VM will be started with.
#[derive(Debug, Clone, Copy)]
pub struct Question<'a> {
    /// A path, or a name to look up in `PATH`.
    pub program: &'a Path,
    /// As in `-machine`, without `accel=`.
    pub machine: &'a str,
    /// As in `-cpu`.
    pub cpu: &'a str,
}

/// The chosen accelerator, and how it was chosen.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Verdict {
    pub accelerator: Accelerator,
    /// One sentence for users, without a full stop.
    pub reason: String,
    pub took: Duration,
    /// No trial was run, because there has been one since this host booted.
    pub remembered: bool,
}

#[derive(Debug, thiserror::Error)]
pub enum AccelError {
    #[error(transparent)]
    Refused(#[from] Refusal),
    #[error(transparent)]
    Trial(#[from] TrialError),
}

/// Chooses the accelerator. The result of a trial is kept in the file `memory` until the host reboots.
pub async fn probe(wanted: Wanted, question: Question<'_>, memory: &Path) -> Result<Verdict, AccelError> {
    let begun = Instant::now();
    check_architecture(std::env::consts::ARCH)?;
    let (decision, remembered) = match decision::without_trial(wanted) {
        Some(decision) => (decision, false),
        None => {
            let (outcome, remembered) = outcome(question, memory).await?;
            (decide(wanted, &outcome)?, remembered)
        }
    };
    Ok(Verdict {
        accelerator: decision.accelerator,
        reason: decision.reason,
        took: begun.elapsed(),
        remembered,
    })
}

async fn outcome(question: Question<'_>, memory: &Path) -> Result<(Outcome, bool), TrialError> {
    // Not remembered: the check costs nothing, and loading a module or joining a group fixes the problem at once.
    if let Err(problem) = OpenOptions::new().read(true).write(true).open(KVM_DEVICE) {
        let problem = problem.to_string();
        return Ok((Outcome::NoDevice { problem }, false));
    }
    let key = remembered::Key::of(question.program, question.machine, question.cpu);
    let boot_and_key = remembered::boot_id().zip(key);
    if let Some((boot_id, key)) = &boot_and_key
        && let Some(outcome) = remembered::recall(memory, boot_id, key)
    {
        return Ok((outcome, true));
    }
    let outcome = trial_with(Accelerator::Kvm, question).await?;
    if let Some((boot_id, key)) = boot_and_key
        && let Err(error) = remembered::remember(memory, &boot_id, key, outcome.clone())
    {
        tracing::warn!(file = %memory.display(), %error, "the outcome of the KVM trial is not kept: the next start repeats it");
    }
    Ok((outcome, false))
}

/// Runs the trial guest with one accelerator, without using remembered results. With TCG the trial always succeeds,
/// which shows that a failure with KVM is caused by KVM.
pub async fn trial_with(accelerator: Accelerator, question: Question<'_>) -> Result<Outcome, TrialError> {
    trial::run(question.program, accelerator, question.machine, question.cpu).await
}
