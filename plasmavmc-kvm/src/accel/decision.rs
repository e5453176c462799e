//! Decides which accelerator follows from a trial's outcome. Pure, so that a table can cover every combination.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// What executes a guest's instructions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Accelerator {
    /// The CPU itself.
    Kvm,
    /// QEMU's binary translator: works on every host, but is about ten times slower.
    Tcg,
}

impl Accelerator {
    /// The value for QEMU's `accel=`.
    pub fn as_str(self) -> &'static str {
        match self {
            Accelerator::Kvm => "kvm",
            Accelerator::Tcg => "tcg",
        }
    }
}

impl fmt::Display for Accelerator {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// The setting in the configuration: `accel = kvm | tcg | auto`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum AccelSetting {
    /// Use KVM, or fail.
    Kvm,
    /// Use TCG without trying KVM.
    Tcg,
    /// Use KVM if it runs a guest, otherwise TCG.
    #[default]
    Auto,
}

impl FromStr for AccelSetting {
    type Err = AccelSelectionError;

    fn from_str(text: &str) -> Result<Self, AccelSelectionError> {
        match text {
            "kvm" => Ok(AccelSetting::Kvm),
            "tcg" => Ok(AccelSetting::Tcg),
            "auto" => Ok(AccelSetting::Auto),
            _ => Err(AccelSelectionError::InvalidSetting { word: text.to_owned() }),
        }
    }
}

/// The outcome of a trial with KVM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum KvmProbeOutcome {
    /// The trial guest finished.
    Ran,
    /// /dev/kvm does not exist or cannot be opened.
    NoDevice { problem: String },
    /// The guest was still running at the deadline.
    TooSlow { after: Duration },
    /// The guest read back another value than it had written.
    Miscomputed,
    /// The guest's CPU reset itself: a triple fault.
    Reset,
    /// QEMU exited by itself before the guest had finished.
    QemuEnded { how: String, said: String },
}

impl KvmProbeOutcome {
    /// One sentence for users, without a full stop.
    pub fn describe(&self) -> String {
        match self {
            KvmProbeOutcome::Ran => "the KVM test passed".to_owned(),
            KvmProbeOutcome::NoDevice { problem } => format!("cannot open /dev/kvm: {problem}"),
            KvmProbeOutcome::TooSlow { after } => format!(
                "the KVM test timed out after {} ms (common when hardware virtualization is \
                 nested, or disabled in the outer hypervisor)",
                after.as_millis()
            ),
            KvmProbeOutcome::Miscomputed => "the KVM test returned a wrong result".to_owned(),
            KvmProbeOutcome::Reset => "the KVM test failed with a CPU reset in 64-bit mode".to_owned(),
            KvmProbeOutcome::QemuEnded { how, said } if said.is_empty() => {
                format!("QEMU exited during the KVM test ({how})")
            }
            KvmProbeOutcome::QemuEnded { how, said } => format!("QEMU exited during the KVM test ({how}): {said}"),
        }
    }
}

/// Why no accelerator can be chosen.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AccelSelectionError {
    #[error("invalid accel = {word:?}: expected kvm, tcg or auto")]
    InvalidSetting { word: String },
    #[error("CPU architecture {architecture} is not supported: VMs run on x86_64 hosts only")]
    UnsupportedArchitecture { architecture: String },
    #[error("accel = kvm, but {sentence}: repair KVM on this host, or set accel = auto or tcg")]
    KvmUnusable { sentence: String },
}

/// The accelerator to use, and why.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AccelDecision {
    pub accelerator: Accelerator,
    /// One sentence for users, without a full stop.
    pub reason: String,
}

/// Refuses hosts whose architecture cannot run our guests, whatever the configuration says.
pub fn check_architecture(architecture: &str) -> Result<(), AccelSelectionError> {
    match architecture {
        "x86_64" => Ok(()),
        other => Err(AccelSelectionError::UnsupportedArchitecture {
            architecture: other.to_owned(),
        }),
    }
}

/// Decides without a trial, where that is possible.
pub fn choose_without_probe(setting: AccelSetting) -> Option<AccelDecision> {
    (setting == AccelSetting::Tcg).then(|| AccelDecision {
        accelerator: Accelerator::Tcg,
        reason: "emulation is configured (accel = tcg)".to_owned(),
    })
}

/// Decides after the trial.
pub fn choose_accelerator(
    setting: AccelSetting,
    outcome: &KvmProbeOutcome,
) -> Result<AccelDecision, AccelSelectionError> {
    if let Some(decision) = choose_without_probe(setting) {
        return Ok(decision);
    }
    let sentence = outcome.describe();
    match (outcome, setting) {
        (KvmProbeOutcome::Ran, _) => Ok(AccelDecision {
            accelerator: Accelerator::Kvm,
            reason: sentence,
        }),
        (_, AccelSetting::Kvm) => Err(AccelSelectionError::KvmUnusable { sentence }),
        (_, AccelSetting::Auto | AccelSetting::Tcg) => Ok(AccelDecision {
            accelerator: Accelerator::Tcg,
            reason: sentence,
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn failures() -> Vec<KvmProbeOutcome> {
        vec![
            KvmProbeOutcome::NoDevice {
                problem: "No such file or directory".to_owned(),
            },
            KvmProbeOutcome::TooSlow {
                after: Duration::from_secs(2),
            },
            KvmProbeOutcome::Miscomputed,
            KvmProbeOutcome::Reset,
            KvmProbeOutcome::QemuEnded {
                how: "signal 6".to_owned(),
                said: "error: failed to set MSR 0x345".to_owned(),
            },
        ]
    }

    #[test]
    fn kvm_is_used_only_after_it_ran_a_guest() {
        for setting in [AccelSetting::Auto, AccelSetting::Kvm] {
            let decision = choose_accelerator(setting, &KvmProbeOutcome::Ran).unwrap();
            assert_eq!(decision.accelerator, Accelerator::Kvm);
        }
        for outcome in failures() {
            let decision = choose_accelerator(AccelSetting::Auto, &outcome).unwrap();
            assert_eq!(decision.accelerator, Accelerator::Tcg, "{outcome:?}");
            assert_eq!(decision.reason, outcome.describe());
        }
    }

    #[test]
    fn who_insists_on_kvm_gets_it_or_the_reason() {
        for outcome in failures() {
            let refusal = choose_accelerator(AccelSetting::Kvm, &outcome).unwrap_err();
            assert!(refusal.to_string().contains(&outcome.describe()), "{refusal}");
        }
    }

    #[test]
    fn who_wants_tcg_gets_it_even_where_kvm_runs() {
        assert_eq!(
            choose_accelerator(AccelSetting::Tcg, &KvmProbeOutcome::Ran)
                .unwrap()
                .accelerator,
            Accelerator::Tcg
        );
        assert!(
            choose_without_probe(AccelSetting::Auto).is_none() && choose_without_probe(AccelSetting::Kvm).is_none()
        );
    }

    #[test]
    fn other_architectures_and_words_are_refused_by_name() {
        assert_eq!(check_architecture("x86_64"), Ok(()));
        let refusal = check_architecture("aarch64").unwrap_err().to_string();
        assert!(refusal.contains("aarch64") && refusal.contains("x86_64"), "{refusal}");
        let refusal = "xen".parse::<AccelSetting>().unwrap_err().to_string();
        assert!(refusal.contains("\"xen\"") && refusal.contains("auto"), "{refusal}");
        assert_eq!("auto".parse(), Ok(AccelSetting::Auto));
    }
}
