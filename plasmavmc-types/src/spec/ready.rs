//! When a VM counts as ready for the VMs that depend on it.

use std::num::NonZeroU16;

use serde::{Deserialize, Serialize};

use super::{AgentPolicy, VmSpecFields};
use crate::invalid::Validator;

const MAX_SCRIPT_BYTES: usize = 4096;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ReadyCondition {
    /// The guest accepts connections at this TCP port.
    Port(NonZeroU16),
    /// This shell script succeeds in the guest.
    Script(String),
}

pub(super) fn validate_condition(fields: &VmSpecFields, checks: &mut Validator) {
    if let Some(ReadyCondition::Script(script)) = &fields.ready_when {
        checks.require_range("ready_when.script bytes", script.len(), 1..=MAX_SCRIPT_BYTES);
        checks.require(fields.agent != AgentPolicy::None, "ready_when.script", || {
            "requires the guest agent, but agent is none".to_owned()
        });
    }
}
