//! How refusals and failures are reported to programs: a reason and a gRPC status code.
//!
//! Reasons travel and are stored as text, such as `VM_STOPPING`, because a newer version may have more of them. Whoever
//! receives one keeps the text, and parses it only to compare it. A reason must never be renamed: clients compare it.

use crate::OperationError;

/// The status codes of gRPC that errors have. This crate does not depend on gRPC; it only uses its numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Code {
    Unknown = 2,
    InvalidArgument = 3,
    DeadlineExceeded = 4,
    NotFound = 5,
    AlreadyExists = 6,
    PermissionDenied = 7,
    ResourceExhausted = 8,
    /// The state of the VM or the cluster does not allow this; the same call fails again.
    FailedPrecondition = 9,
    /// Another operation was in progress or interfered; the same call may succeed later.
    Aborted = 10,
    OutOfRange = 11,
    Unimplemented = 12,
    Internal = 13,
    Unavailable = 14,
    Unauthenticated = 16,
}

impl Code {
    pub const fn grpc_number(self) -> u32 {
        self as u32
    }
}

macro_rules! reasons {
    ($($code:ident => [$($reason:ident),+ $(,)?])+) => {
        /// Why a call was refused or an operation failed. `docs/reference/errors.md` says what each one means.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, strum::Display, strum::EnumString, strum::IntoStaticStr)]
        #[strum(serialize_all = "SCREAMING_SNAKE_CASE")]
        pub enum Reason {
            $($($reason,)+)+
        }

        impl Reason {
            pub const ALL: &[Self] = &[$($(Self::$reason,)+)+];

            /// The code of an error with this reason, unless the place that makes the error gives it another.
            pub const fn code(self) -> Code {
                match self {
                    $($(Self::$reason)|+ => Code::$code,)+
                }
            }
        }
    };
}

reasons! {
    InvalidArgument => [InvalidArgument, TooLarge, WrongFile]
    NotFound => [
        ApiTokenNotFound, BackupNotFound, DeviceNotFound, EnvironmentNotFound, HostNotFound, ImageNotFound,
        ImageUnknown, NetworkNotFound, OperationNotFound, PlanNotFound, PoolNotFound, SnapshotNotFound, TargetNotFound,
        UrlNotFound, UserNotFound, VmNotFound, VolumeNotFound, ZoneNotFound,
    ]
    AlreadyExists => [
        HostAddressTaken, HostIdTaken, HostNameTaken, ImageNameTaken, NameTaken, RequestIdReused, VmidTaken,
    ]
    PermissionDenied => [
        ForeignPage, NeedsAdmin, NeedsFullView, NotAllowed, PortNotGranted, RoleTooLow, TokenExpired, TokenOfUser,
        TokenUnknown, TokenUsedUp, TooManyCodes, TooManyPasswords,
    ]
    Unauthenticated => [
        HostRemoved, LinkRefused, LoginEnded, LoginExpired, LoginOfHost, LoginRefused, NotEncrypted, NotLoggedIn,
        OidcRefused, TotpRequired, WrongPassword, WrongTotpCode,
    ]
    ResourceExhausted => [
        DiskFull, NoHost, NoSpace, Overloaded, QuotaExceeded, TooMany, TooManyConnections, TooManyConsoles,
        TooManyOperations, TooManyPools, TooManyRequests, TooManyTokens,
    ]
    FailedPrecondition => [
        AffinityConflict, AgentForbids, AgentUnresponsive, AlertNotSent, CannotInit, CannotJoin, ChangeNeedsFlag,
        CloudInitFailed, DeletionProtected, DependencyNotReady, DeviceInUse, DeviceUnavailable, DiskDamaged, DiskIsRaw,
        DiskNotCreated, DiskNotRead, DisksDiffer, DisksElsewhere, DisksFail, DrillFailed, FeatureLevel,
        FileUnreadable, GuestCannotShutDown, GuestFile,
        GuestRefused, HostAlive, HostAway, HostHasVms, HostIsNotHere, HostIsThisOne, HostIsWitness, HostPower,
        HostUnconfirmed, HostUnresponsive, HostsUnresponsive, ImageRefused, InACluster, KeyNotStored, KeyNotTaken,
        LossNotAccepted, Membership, MigrationFailed, NetworkConflict, NetworkInUse, NetworkNotEncrypted, NoAcme,
        NoChecksum, NoConnection, NoConsole, NoDisks, NoReplica, NoRepository, NoSuchDisk, NoTelemetry, NotBooted,
        NotCancellable, NotComplete, NotExpired, NotInACluster, NotMigratable, NotMovable, NotOwner, NotPossibleNow,
        NotReady, OldKeyInUse, Overruled, OwnerMayRun, PatchFailed, PoolElsewhere, PoolHasImages, PoolInUse,
        PoolNotChecked, PoolNotEmpty, PoolNotManaged, PoolScrubsItself, PoolUnusable, RepositoryDamaged,
        RestoreHostOffline, ScriptFailed, ScrubIncomplete, SnapshotExists, SnapshotFailed, TakeOverBlocked,
        TargetExists, TargetFails, TargetInUse, TargetUnreachable, TooManySnapshots, UndoExists, UnknownName,
        UpgradeFailed, VmConflict, VmCouldNotStart, VmDeleted, VmExists, VmFailed, VmMigrating, VmNotRunning, VmPaused,
        VmRestoring, VmRunning, VmStopping, VmTransferred, VmUnknown, VolumeNotDeletable, Witness, WitnessCannotInit,
        WouldBeUnprotected, WouldDiscard, WouldExpireBackups, WrongChecksum, WrongKey,
    ]
    Aborted => [
        AgentBusy, ClientGone, ClusterChangeInProgress, Contended, DisksBusy, FellBehind, FileIncomplete, HostChanged,
        HostLost, HostShuttingDown, InProgress, KeyRotationInProgress, LostOnArrival, NotPulled, OperationCancelled,
        OperationInProgress, PlanChanged, ServerRestarted, ServerStopping, StaleGeneration, Superseded, UserChanged,
        VmBusy, VmStopped,
    ]
    OutOfRange => [RevisionAhead, RevisionCompacted]
    DeadlineExceeded => [
        ClientTimeout, DeadlineExceeded, GuestDidNotPowerOff, HostDidNotAnswer, NoHostFits, NotConfirmed, NotDone,
        NotRestarted, NotStarted, ProgramStillRuns, QueueTimeout, RequestLate, StillInProgress,
    ]
    Unavailable => [
        AgentFailed, Behind, Elsewhere, HostUnreachable, NoQuorum, NotDownloaded, Starting, Stopping, StoreTimeout,
        StoreUnavailable,
    ]
    Unimplemented => [NoSuchMethod]
    Unknown => [OutcomeUnknown]
    Internal => [Internal, ProcessStuck, QemuFailed, SnapshotName, StoreError, VmRecord, WorkerFailed]
}

impl Reason {
    pub fn as_str(self) -> &'static str {
        self.into()
    }

    /// An error of an operation with this reason.
    pub fn error(self, message: impl Into<String>) -> OperationError {
        OperationError {
            code: self.code().grpc_number(),
            reason: self.as_str().to_owned(),
            message: message.into(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_is_stored_with_the_word_and_the_number() {
        let error = Reason::NotInACluster.error("no");
        let stored = r#"{"code":9,"reason":"NOT_IN_A_CLUSTER","message":"no"}"#;
        assert_eq!(serde_json::to_string(&error).unwrap(), stored);
        assert_eq!(error.known_reason(), Some(Reason::NotInACluster));
    }

    #[test]
    fn a_reason_of_a_newer_version_is_passed_on() {
        let stored = r#"{"code":15,"reason":"OF_A_NEWER_VERSION","message":"no"}"#;
        let error: OperationError = serde_json::from_str(stored).unwrap();
        assert_eq!(error.known_reason(), None);
        assert_eq!(serde_json::to_string(&error).unwrap(), stored);
    }
}
