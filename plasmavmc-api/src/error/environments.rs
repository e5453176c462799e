//! Why an environment is not applied.

use plasmavmc_types::OperationId;
use tonic::Code;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum EnvironmentError {
    #[error("environment {0} not found")]
    NotFound(String),
    #[error("environment {environment} is being applied by operation {operation}: wait for it, or cancel it")]
    InProgress {
        environment: String,
        operation: OperationId,
    },
    /// Omits the operation, which would reveal VMs that the caller may not see.
    #[error("another user is applying an environment named {0}: wait, or choose another name")]
    InProgressByOther(String),
    #[error("you are already applying {0} environments on this server: wait for one to finish")]
    TooManyApplies(usize),
    #[error("the cluster has changed since this plan was created: review and apply the new plan")]
    PlanChanged,
    #[error("{what} requires the option `{needs}`: {reason}")]
    OptionRequired {
        what: String,
        needs: String,
        reason: String,
    },
    #[error("environment {environment} is incomplete: {failed}. Apply it again to continue")]
    Incomplete { environment: String, failed: String },
    #[error("the operation on environment {0} was cancelled: apply the environment again to continue")]
    Cancelled(String),
    #[error("this host was marked offline and cannot make further changes: apply environment {0} again")]
    HostLost(String),
}

impl EnvironmentError {
    pub const fn code_and_reason(&self) -> (Code, &'static str) {
        match self {
            Self::NotFound(_) => (Code::NotFound, "ENVIRONMENT_NOT_FOUND"),
            Self::InProgress { .. } | Self::InProgressByOther(_) => (Code::Aborted, "IN_PROGRESS"),
            Self::TooManyApplies(_) => (Code::ResourceExhausted, "TOO_MANY_REQUESTS"),
            Self::PlanChanged => (Code::Aborted, "PLAN_CHANGED"),
            Self::OptionRequired { .. } => (Code::FailedPrecondition, "CHANGE_NEEDS_FLAG"),
            Self::Incomplete { .. } => (Code::FailedPrecondition, "NOT_COMPLETE"),
            Self::Cancelled(_) => (Code::Aborted, "OPERATION_CANCELLED"),
            Self::HostLost(_) => (Code::Aborted, "HOST_LOST"),
        }
    }
}
