//! Why an environment is not applied.

use plasmavmc_types::OperationId;
use tonic::Code;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum EnvironmentError {
    #[error("there is no environment {0}")]
    NotFound(String),
    #[error("environment {environment} is being applied by operation {operation}: wait for it, or cancel it")]
    UnderWay {
        environment: String,
        operation: OperationId,
    },
    /// Its operation would tell of VMs that the caller does not see.
    #[error("somebody else applies an environment of the name {0}: wait, or choose another name")]
    Elsewhere(String),
    #[error("somebody else has an environment of the name {0}: choose another name")]
    OfOthers(String),
    #[error("you apply {0} environments on this server already: wait for the end of one")]
    TooMany(usize),
    #[error("the cluster has changed since this plan was made: look at the new plan, and apply that")]
    PlanChanged,
    #[error("{what} needs `{needs}`, which is not given: {reason}")]
    Needs {
        what: String,
        needs: String,
        reason: String,
    },
    #[error("environment {environment} is not complete: {failed}. Apply it again, and it goes on from there")]
    NotComplete { environment: String, failed: String },
    #[error("the work on environment {0} was cancelled: apply it again, and it goes on from there")]
    Cancelled(String),
    #[error("this host has lost its session, so it changes nothing more: apply environment {0} again")]
    Lost(String),
}

impl EnvironmentError {
    pub const fn row(&self) -> (Code, &'static str) {
        match self {
            Self::NotFound(_) => (Code::NotFound, "ENVIRONMENT_NOT_FOUND"),
            Self::UnderWay { .. } | Self::Elsewhere(_) => (Code::Aborted, "UNDER_WAY"),
            Self::OfOthers(_) => (Code::AlreadyExists, "NAME_TAKEN"),
            Self::TooMany(_) => (Code::ResourceExhausted, "TOO_MANY_REQUESTS"),
            Self::PlanChanged => (Code::Aborted, "PLAN_CHANGED"),
            Self::Needs { .. } => (Code::FailedPrecondition, "CHANGE_NEEDS_FLAG"),
            Self::NotComplete { .. } => (Code::FailedPrecondition, "NOT_COMPLETE"),
            Self::Cancelled(_) => (Code::Aborted, "OPERATION_CANCELLED"),
            Self::Lost(_) => (Code::Aborted, "HOST_LOST"),
        }
    }
}
