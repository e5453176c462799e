//! The policies of a VM: guest agent, affinity, high availability, restarts and dependencies.

use serde::{Deserialize, Serialize};

use crate::invalid::Validator;
use crate::{HostName, VmId};

/// Whether graceful actions depend on the guest agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AgentPolicy {
    /// A graceful action begins only if the agent has just answered.
    #[default]
    Required,
    /// Uses the agent if it answers now; otherwise the same as `none`.
    Optional,
    /// The guest has no agent: graceful actions press the ACPI power button, which the guest may ignore.
    None,
}

/// Where a VM may run.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Affinity {
    /// Only these hosts; empty: any.
    pub hosts: Vec<HostName>,
    /// Never on the same host as these VMs.
    pub apart_from: Vec<VmId>,
    /// Always on the same host as these VMs.
    pub together_with: Vec<VmId>,
    /// Among the hosts that fit, prefers these.
    pub prefer_hosts: Vec<HostName>,
    /// Among the hosts that fit, prefers one without these VMs.
    pub prefer_apart_from: Vec<VmId>,
    /// Among the hosts that fit, prefers one with these VMs.
    pub prefer_together_with: Vec<VmId>,
}

const MAX_AFFINITIES: usize = 64;

impl Affinity {
    pub(crate) fn validate(&self, checks: &mut Validator) {
        let hosts = [
            ("affinity.hosts", &self.hosts),
            ("affinity.prefer_hosts", &self.prefer_hosts),
        ];
        for (field, hosts) in hosts {
            checks.require_max_entries(field, hosts.len(), MAX_AFFINITIES);
            checks.require_unique(hosts, |index| format!("{field}[{index}]"));
        }
        for (field, vms) in self.vms_by_rule() {
            checks.require_max_entries(field, vms.len(), MAX_AFFINITIES);
            checks.require_unique(vms, |index| format!("{field}[{index}]"));
        }
        let opposites = [
            ("", &self.apart_from, &self.together_with),
            ("prefer_", &self.prefer_apart_from, &self.prefer_together_with),
        ];
        for (kind, apart, together) in opposites {
            for (index, vm) in apart.iter().enumerate() {
                let is_free = !together.contains(vm);
                checks.require(is_free, format!("affinity.{kind}apart_from[{index}]"), || {
                    format!("is {vm}, which is also in affinity.{kind}together_with")
                });
            }
        }
    }

    /// The VMs of all rules.
    pub fn vms_mut(&mut self) -> impl Iterator<Item = &mut VmId> {
        let required = self.apart_from.iter_mut().chain(&mut self.together_with);
        required
            .chain(&mut self.prefer_apart_from)
            .chain(&mut self.prefer_together_with)
    }

    /// The lists of VMs, with their names.
    pub fn vms_by_rule(&self) -> [(&'static str, &[VmId]); 4] {
        [
            ("affinity.apart_from", &self.apart_from),
            ("affinity.together_with", &self.together_with),
            ("affinity.prefer_apart_from", &self.prefer_apart_from),
            ("affinity.prefer_together_with", &self.prefer_together_with),
        ]
    }
}

/// Whether a VM is leased: frozen when its host loses contact with the cluster, and then started elsewhere.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HaPolicy {
    /// Leased if the cluster and the disks allow it.
    #[default]
    Auto,
    /// As `auto`, but a request is refused if the cluster or the disks do not allow it.
    On,
    Off,
}

/// What to do when QEMU crashes. A guest that powers itself off has not crashed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RestartPolicy {
    Never,
    /// Restart with backoff, at most `tries` times within any `window_s` seconds.
    OnCrash {
        tries: u32,
        window_s: u32,
    },
}

impl Default for RestartPolicy {
    fn default() -> Self {
        RestartPolicy::OnCrash {
            tries: Self::DEFAULT_TRIES,
            window_s: Self::DEFAULT_WINDOW_S,
        }
    }
}

impl RestartPolicy {
    pub const DEFAULT_TRIES: u32 = 3;
    pub const DEFAULT_WINDOW_S: u32 = 600;

    pub(crate) fn validate(self, checks: &mut Validator) {
        if let RestartPolicy::OnCrash { tries, window_s } = self {
            checks.require_range("restart.on_crash.tries", tries, 1..=100);
            checks.require_range("restart.on_crash.window_s", window_s, 10..=86_400);
        }
    }
}

/// Another VM that has to be up before this one starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Dependency {
    pub vm: VmId,
    #[serde(default)]
    pub until: DependencyCondition,
}

/// When a dependency counts as met.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DependencyCondition {
    /// The VM is running.
    Running,
    /// Its `ready_when` check has passed in this boot. Without a check, its guest agent has answered; without an agent,
    /// the same as `running`.
    #[default]
    Ready,
}
