//! Why an environment is not applied.

use plasmavmc_types::{OperationId, Reason};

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
    pub const fn reason(&self) -> Reason {
        match self {
            Self::NotFound(_) => Reason::EnvironmentNotFound,
            Self::InProgress { .. } | Self::InProgressByOther(_) => Reason::InProgress,
            Self::TooManyApplies(_) => Reason::TooManyRequests,
            Self::PlanChanged => Reason::PlanChanged,
            Self::OptionRequired { .. } => Reason::ChangeNeedsFlag,
            Self::Incomplete { .. } => Reason::NotComplete,
            Self::Cancelled(_) => Reason::OperationCancelled,
            Self::HostLost(_) => Reason::HostLost,
        }
    }
}
