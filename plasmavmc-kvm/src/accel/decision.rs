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
pub enum Wanted {
    /// Use KVM, or fail.
    Kvm,
    /// Use TCG without trying KVM.
    Tcg,
    /// Use KVM if it runs a guest, otherwise TCG.
    #[default]
    Auto,
}

impl FromStr for Wanted {
    type Err = Refusal;

    fn from_str(text: &str) -> Result<Self, Refusal> {
        match text {
            "kvm" => Ok(Wanted::Kvm),
            "tcg" => Ok(Wanted::Tcg),
            "auto" => Ok(Wanted::Auto),
            _ => Err(Refusal::UnknownWord { word: text.to_owned() }),
        }
    }
}

/// The outcome of a trial with KVM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Outcome {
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

impl Outcome {
    /// One sentence for users, without a full stop.
    pub fn sentence(&self) -> String {
        match self {
            Outcome::Ran => "the KVM test passed".to_owned(),
            Outcome::NoDevice { problem } => format!("cannot open /dev/kvm: {problem}"),
            Outcome::TooSlow { after } => format!(
                "the KVM test timed out after {} ms (common when hardware virtualization is \
                 nested, or disabled in the outer hypervisor)",
                after.as_millis()
            ),
            Outcome::Miscomputed => "the KVM test returned a wrong result".to_owned(),
            Outcome::Reset => "the KVM test failed with a CPU reset in 64-bit mode".to_owned(),
            Outcome::QemuEnded { how, said } if said.is_empty() => {
                format!("QEMU exited during the KVM test ({how})")
            }
            Outcome::QemuEnded { how, said } => format!("QEMU exited during the KVM test ({how}): {said}"),
        }
    }
}

/// Why no accelerator can be chosen.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    #[error("invalid accel = {word:?}: expected kvm, tcg or auto")]
    UnknownWord { word: String },
    #[error("CPU architecture {architecture} is not supported: VMs run on x86_64 hosts only")]
    Architecture { architecture: String },
    #[error("accel = kvm, but {sentence}: repair KVM on this host, or set accel = auto or tcg")]
    KvmUnusable { sentence: String },
}

/// The accelerator to use, and why.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Decision {
    pub accelerator: Accelerator,
    /// One sentence for users, without a full stop.
    pub reason: String,
}

/// Refuses hosts whose architecture cannot run our guests, whatever the configuration says.
pub fn check_architecture(architecture: &str) -> Result<(), Refusal> {
    match architecture {
        "x86_64" => Ok(()),
        other => Err(Refusal::Architecture {
            architecture: other.to_owned(),
        }),
    }
}

/// Decides without a trial, where that is possible.
pub fn without_trial(wanted: Wanted) -> Option<Decision> {
    (wanted == Wanted::Tcg).then(|| Decision {
        accelerator: Accelerator::Tcg,
        reason: "emulation is configured (accel = tcg)".to_owned(),
    })
}

/// Decides after the trial.
pub fn decide(wanted: Wanted, outcome: &Outcome) -> Result<Decision, Refusal> {
    if let Some(decision) = without_trial(wanted) {
        return Ok(decision);
    }
    let sentence = outcome.sentence();
    match (outcome, wanted) {
        (Outcome::Ran, _) => Ok(Decision {
            accelerator: Accelerator::Kvm,
            reason: sentence,
        }),
        (_, Wanted::Kvm) => Err(Refusal::KvmUnusable { sentence }),
        (_, Wanted::Auto | Wanted::Tcg) => Ok(Decision {
            accelerator: Accelerator::Tcg,
            reason: sentence,
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn failures() -> Vec<Outcome> {
        vec![
            Outcome::NoDevice {
                problem: "No such file or directory".to_owned(),
            },
            Outcome::TooSlow {
                after: Duration::from_secs(2),
            },
            Outcome::Miscomputed,
            Outcome::Reset,
            Outcome::QemuEnded {
                how: "signal 6".to_owned(),
                said: "error: failed to set MSR 0x345".to_owned(),
            },
        ]
    }

    #[test]
    fn kvm_is_used_only_after_it_ran_a_guest() {
        for wanted in [Wanted::Auto, Wanted::Kvm] {
            let decision = decide(wanted, &Outcome::Ran).unwrap();
            assert_eq!(decision.accelerator, Accelerator::Kvm);
        }
        for outcome in failures() {
            let decision = decide(Wanted::Auto, &outcome).unwrap();
            assert_eq!(decision.accelerator, Accelerator::Tcg, "{outcome:?}");
            assert_eq!(decision.reason, outcome.sentence());
        }
    }

    #[test]
    fn who_insists_on_kvm_gets_it_or_the_reason() {
        for outcome in failures() {
            let refusal = decide(Wanted::Kvm, &outcome).unwrap_err();
            assert!(refusal.to_string().contains(&outcome.sentence()), "{refusal}");
        }
    }

    #[test]
    fn who_wants_tcg_gets_it_even_where_kvm_runs() {
        assert_eq!(
            decide(Wanted::Tcg, &Outcome::Ran).unwrap().accelerator,
            Accelerator::Tcg
        );
        assert!(without_trial(Wanted::Auto).is_none() && without_trial(Wanted::Kvm).is_none());
    }

    #[test]
    fn other_architectures_and_words_are_refused_by_name() {
        assert_eq!(check_architecture("x86_64"), Ok(()));
        let refusal = check_architecture("aarch64").unwrap_err().to_string();
        assert!(refusal.contains("aarch64") && refusal.contains("x86_64"), "{refusal}");
        let refusal = "xen".parse::<Wanted>().unwrap_err().to_string();
        assert!(refusal.contains("\"xen\"") && refusal.contains("auto"), "{refusal}");
        assert_eq!("auto".parse(), Ok(Wanted::Auto));
    }
}
