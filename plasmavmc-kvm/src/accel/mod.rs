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
//! A trial that failed is repeated after a growing pause. On a host where KVM has ever worked, `auto` does not fall back.
//!
//! Must never choose KVM without a proof, run longer than its deadline, or trust a success beyond a reboot.

mod cache;
mod decision;
mod features;
mod firmware;
mod trial;

use std::fs::OpenOptions;
use std::path::Path;
use std::time::{Duration, Instant, SystemTime};

use plasmavmc_sandbox::ChildSetup;
use tokio::process::Command;

pub use decision::{
    AccelDecision, AccelSelectionError, AccelSetting, Accelerator, KvmProbeOutcome, check_architecture,
    choose_accelerator,
};
pub use features::{QemuFeatures, detect_features};
pub use trial::{TRIAL_TIMEOUT, TrialError, run_trial};

const KVM_DEVICE: &str = "/dev/kvm";
/// The extension of an empty file that says that KVM has run a guest on this host.
const KVM_WORKED_MARKER: &str = "kvm-has-worked";

/// A QEMU that runs no VM. It ends with the server: on a broken KVM, it would otherwise keep a processor busy for ever.
fn probe_command(program: &Path) -> Command {
    let mut command = Command::new(program);
    let setup = ChildSetup {
        is_job: true,
        ..ChildSetup::default()
    };
    setup.apply_to(command.kill_on_drop(true).as_std_mut());
    command
}

/// What to probe: this QEMU, with the options that the VM will be started with.
#[derive(Debug, Clone, Copy)]
pub struct ProbeTarget<'a> {
    /// A path, or a name to look up in `PATH`.
    pub program: &'a Path,
    /// As in `-machine`, without `accel=`.
    pub machine: &'a str,
    /// As in `-cpu`.
    pub cpu: &'a str,
}

/// The chosen accelerator, and how it was chosen.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AccelProbe {
    pub accelerator: Accelerator,
    /// One sentence for users, without a full stop.
    pub reason: String,
    pub duration: Duration,
    /// No trial was run, because there has been one since this host booted.
    pub is_cached: bool,
    /// Guests are emulated although this host offers KVM, and nobody has asked for that.
    pub is_fallback: bool,
}

#[derive(Debug, thiserror::Error)]
pub enum AccelError {
    #[error(transparent)]
    Refused(#[from] AccelSelectionError),
    #[error(transparent)]
    Trial(#[from] TrialError),
    #[error("KVM stopped working on this host: {0}. Retrying; to emulate VMs instead, set accel = tcg")]
    KvmStoppedWorking(String),
}

/// The last trial, and how many in a row have failed.
#[derive(Debug, Clone, serde::Serialize, serde::Deserialize)]
struct TrialRecord {
    outcome: KvmProbeOutcome,
    failures: u32,
    at: SystemTime,
}

impl TrialRecord {
    /// A failure may have been a moment of overload. The pause doubles from 15 s to about an hour.
    fn is_retry_due(&self, now: SystemTime) -> bool {
        let Some(doublings) = self.failures.checked_sub(1) else {
            return false;
        };
        let pause = Duration::from_secs(15 << doublings.min(8));
        now.duration_since(self.at).map_or(true, |since| since >= pause)
    }
}

/// Chooses the accelerator. The result of a trial is cached in `cache_file` until the host reboots.
pub async fn probe(
    requested: AccelSetting,
    target: ProbeTarget<'_>,
    cache_file: &Path,
) -> Result<AccelProbe, AccelError> {
    let begun = Instant::now();
    check_architecture(std::env::consts::ARCH)?;
    let (decision, is_cached, is_fallback) = match decision::choose_without_probe(requested) {
        Some(decision) => (decision, false, false),
        None => {
            let (outcome, is_cached) = outcome(target, cache_file).await?;
            let has_worked = cache_file.with_extension(KVM_WORKED_MARKER);
            if outcome != KvmProbeOutcome::Ran && has_worked.exists() {
                return Err(AccelError::KvmStoppedWorking(outcome.describe()));
            }
            let is_fallback = !matches!(outcome, KvmProbeOutcome::Ran | KvmProbeOutcome::NoDevice { .. });
            (choose_accelerator(requested, &outcome)?, is_cached, is_fallback)
        }
    };
    Ok(AccelProbe {
        accelerator: decision.accelerator,
        reason: decision.reason,
        duration: begun.elapsed(),
        is_cached,
        is_fallback,
    })
}

async fn outcome(target: ProbeTarget<'_>, cache_file: &Path) -> Result<(KvmProbeOutcome, bool), TrialError> {
    // Not cached: the check costs nothing, and loading a module or joining a group fixes the problem at once.
    if let Err(problem) = OpenOptions::new().read(true).write(true).open(KVM_DEVICE) {
        let problem = problem.to_string();
        return Ok((KvmProbeOutcome::NoDevice { problem }, false));
    }
    let key = cache::ProbeCacheKey::new(target.program, target.machine, target.cpu);
    let boot_and_key = cache::boot_id().zip(key);
    let recall = |(boot_id, key): &(String, _)| cache::lookup::<TrialRecord>(cache_file, boot_id, key);
    let failures = match boot_and_key.as_ref().and_then(recall) {
        Some(tried) if !tried.is_retry_due(SystemTime::now()) => return Ok((tried.outcome, true)),
        tried => tried.map_or(0, |tried| tried.failures),
    };
    let outcome = run_trial(Accelerator::Kvm, target).await?;
    let has_run = outcome == KvmProbeOutcome::Ran;
    let tried = TrialRecord {
        outcome: outcome.clone(),
        failures: if has_run { 0 } else { failures + 1 },
        at: SystemTime::now(),
    };
    let mark = |()| match has_run {
        true => std::fs::write(cache_file.with_extension(KVM_WORKED_MARKER), ""),
        false => Ok(()),
    };
    if let Some((boot_id, key)) = boot_and_key
        && let Err(error) = cache::insert(cache_file, &boot_id, key, tried).and_then(mark)
    {
        tracing::warn!(file = %cache_file.display(), %error, "failed to save the KVM test result; the test will run again at the next start");
    }
    Ok((outcome, false))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_failed_trial_is_repeated_and_ever_more_rarely() {
        for (failures, after_s, is_due) in [
            (0, 99_999, false),
            (1, 14, false),
            (1, 15, true),
            (3, 59, false),
            (99, 3840, true),
        ] {
            let at = SystemTime::UNIX_EPOCH;
            let tried = TrialRecord {
                outcome: KvmProbeOutcome::Reset,
                failures,
                at,
            };
            assert_eq!(
                tried.is_retry_due(at + Duration::from_secs(after_s)),
                is_due,
                "{failures} {after_s}"
            );
        }
    }
}
