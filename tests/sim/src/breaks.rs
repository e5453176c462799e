//! Rules that can be disabled one at a time. The changes are in the model or at the edge of the step functions (their
//! inputs, the compares of their results), never in the real code.
//!
//! Must never happen: a break that is detected only because the transaction looks wrong. Its consequences must be
//! detected.

use std::collections::BTreeSet;

macro_rules! breaks {
    ($($name:ident = $word:literal, $what:literal;)*) => {
        /// A rule that can be disabled.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Break { $($name,)* }

        impl Break {
            pub const ALL: &'static [Break] = &[$(Break::$name,)*];

            pub const fn word(self) -> &'static str {
                match self { $(Break::$name => $word,)* }
            }

            pub const fn what(self) -> &'static str {
                match self { $(Break::$name => $what,)* }
            }

            pub fn named(word: &str) -> Option<Break> {
                Break::ALL.iter().copied().find(|it| it.word() == word)
            }
        }
    };
}

breaks! {
    NoGuard = "no-guard", "nothing stops QEMU at the deadline";
    DeadlineFromAnswer = "deadline-from-answer", "a lease is counted from the arrival of its grants";
    SetsMixed = "sets-mixed", "grants and answers under different sets of voters count together";
    TermsUsedUnstored = "terms-used-unstored", "a host asks for longer terms than are stored";
    ShorterAtOnce = "shorter-at-once", "a host stores shorter terms while a longer lease lasts";
    ShorterAfterStart = "shorter-after-start", "a server that has restarted stores shorter terms at once";
    TermsWithoutTimings = "terms-without-timings", "a write of terms does not compare the timings";
    GrantToMissingSession = "grant-to-missing-session", "a voter takes each session that is not open for one to come";
    GrantToAnySession = "grant-to-any-session", "a voter grants to an old session if a later one is open";
    GrantsCountByTimings = "grants-count-by-timings", "a voter takes the current timings for the terms of each grant";
    NoWaitAfterStart = "no-wait-after-start", "a voter does not count its start as a grant";
    NoReadAfterStart = "no-read-after-start", "a voter grants by what it had applied before its start";
    NoWaitAfterNewSet = "no-wait-after-new-set", "a voter does not count a new set of voters as a grant";
    NoReadAfterNewSet = "no-read-after-new-set", "a voter grants under a new set without catching up";
    SetToldWhenApplied = "set-told-when-applied", "a voter learns of a set only when it applies it";
    FenceWithoutAnswers = "fence-without-answers", "a fence follows its closing without asking the voters again";
    FenceWithoutClosing = "fence-without-closing", "a fence does not compare its closing";
    FenceAfterGap = "fence-after-gap", "a fence right after the voters answer again";
    ThawWithoutRead = "thaw-without-read", "a thaw on the deadline alone";
    ThawReadBeforeReopen = "thaw-read-before-reopen", "the read of a thaw is older than the session";
    ThawOrderWithoutEpoch = "thaw-order-without-epoch", "the guard does not ask of which session an order to thaw is";
    ClaimWithoutSession = "claim-without-session", "a claim does not compare the session";
    ClaimWithoutStatus = "claim-without-status", "a claim does not compare the status that was read";
    ClaimWithoutAttempt = "claim-without-attempt", "machines of other attempts count as the one that is claimed";
    OpenWithoutEpoch = "open-without-epoch", "opening a session does not compare the one that was read";
    LeaseWithdrawn = "lease-withdrawn", "a guard lets go of a VM that is still stored as leased";
    LeasedBeforeHeld = "leased-before-held", "a VM that runs is stored as leased before its guard holds it";
    IncarnationNotRaised = "incarnation-not-raised", "a failover keeps the incarnation";
    SecondInstanceEarly = "second-instance-early", "another instance opens a session that was not fenced";
    PowerOffMeansGone = "power-off-means-gone", "a guest that has powered off counts as gone";
    MissingRecordAsProof = "missing-record-as-proof", "a machine is killed because nothing is stored of it";
    GuardThawsByItself = "guard-thaws-by-itself", "a deadline that is ahead again lets go what was frozen";
    NoBarrierAtStart = "no-barrier-at-start", "a server decides on the view it had when it died";
    StrangerAfterFence = "stranger-after-fence", "another instance opens after a fence though what is not leased may run";
    SessionNotMatched = "session-not-matched", "the session that is held counts though the view does not show it yet";
    ReplayCounts = "replay-counts", "what a member replays when it starts counts as heard";
    GuardSleepsToo = "guard-sleeps-too", "after a suspension the guard wakes late by what was left of the lease";
    GuardHeldUp = "guard-held-up", "the guard waits for seconds for what it starts, and guests are not asked to hold still";
    VolumesForgotten = "volumes-forgotten", "a claim drops what is known of the volumes that were made";
    LeftAloneIsGone = "left-alone-is-gone", "what could not be taken over counts as gone";
    PauseForgotten = "pause-forgotten", "a VM that waits for room goes on though a client has paused it since";
    NoQmpStop = "no-qmp-stop", "guests are not asked to hold still before the deadline";
    SourceGoesOnEarly = "source-goes-on-early", "the source of a migration goes on when its commit gets no answer";
    DestinationGoesOnEarly = "destination-goes-on-early", "the destination of a migration goes on before the commit";
    CommitWithoutRecord = "commit-without-record", "the commit of a migration does not compare its record";
    MigrationKeepsIncarnation = "migration-keeps-incarnation", "a migration does not raise the incarnation";
    MoveResumes = "move-resumes", "a migration resumes a guest that a client has paused";
    SetBackVotes = "set-back-votes", "a member whose disk was set back to an older copy votes as if nothing had happened";
    CephNoBlocklist = "ceph-no-blocklist", "a QEMU opens its disks before Ceph has confirmed the blocklist";
    CephLateRegister = "ceph-late-register", "a guest executes before its Ceph client is stored";
    CephAdoptsUnregistered = "ceph-adopts-unregistered", "the Ceph client of a QEMU that was taken over counts as stored";
    CephNoEvict = "ceph-no-evict", "the Ceph client of a killed QEMU is forgotten with its last writes under way";
    CephForgetsUnlisted = "ceph-forgets-unlisted", "a fenced Ceph client is forgotten as if it were on the blocklist";
    NfsRevokeEarly = "nfs-revoke-early", "a failover also revokes the NFS locks of hosts that are not fenced";
    NfsNoReread = "nfs-no-reread", "NFS locks are revoked on a view that may be old";
    NfsNoRevoke = "nfs-no-revoke", "the NFS locks of a fenced host are not revoked";
    // From here on, the rules of replicated disks.
    NoProbes = "no-probes", "the keeper does not probe its replicas";
    StartKeepsSet = "start-keeps-set", "a start leaves replicas in the set that QEMU does not write to";
    NotCountedUp = "not-counted-up", "after a commit without an answer, or a restart, the owner goes on at once";
    NoBoot = "no-boot", "being in the set is not bound to the boot of the host";
    ErrorDropsReplica = "error-drops-replica", "an error of the own disk counts as one of the replica";
    UncleanAttach = "unclean-attach", "after an unclean end the other replica is attached without a comparison";
    OldExport = "old-export", "an export is opened while an older one of the same files is open";
    StartOpenExport = "start-open-export", "the new owner starts while its own export is open";
    SpareIgnored = "spare-ignored", "after an accepted loss the better replica is overwritten when it returns";
    NoCounter = "no-counter", "a restored or replaced disk is not noticed";
    GateOpen = "gate-open", "another part of the server lets the guest go on in the middle of a join";
    NoSession = "no-session", "commits of a host do not compare its session";
    NoCompare = "no-compare", "commits of a host do not compare the record";
    NoFlush = "no-flush", "a replica enters the set without a flush";
    MixtureUntold = "mixture-untold", "a replica without a complete first sync counts as old but whole";
    QemuFirstOut = "qemu-first-out", "a replica leaves QEMU first, then the record";
    RecordFirstIn = "record-first-in", "a replica enters the record first, then QEMU";
    AnyCopy = "any-copy", "any replica takes over";
    Reconnect = "reconnect", "QEMU connects again to an export that was opened anew";
    QuitWithoutFlush = "quit-without-flush", "a clean end is recorded without a flush of the replicas";
    DropEarly = "drop-early", "a surplus replica is deleted before two others have everything";
    DropUnchecked = "drop-unchecked", "who deletes a surplus replica does not look at the others again";
    MoveEarly = "move-early", "the destination of a move goes on before the commit";
    MoveEmpty = "move-empty", "the destination of a move does not ask whether it has the memory";
    LateLease = "late-lease", "a VM with a replica fails over before its guard enforces the lease";
    IdleReplica = "idle-replica", "a reboot of a replica is noticed only when a write fails";
    NoIncarnation = "no-incarnation", "a change of the owner keeps the incarnation";
    ColdStartEarly = "cold-start-early", "a replica that lost its cache starts although a better one is there";
    OneDisk = "one-disk", "a replica counts as attached when one of its disks is";
    UnpreparedStays = "unprepared-stays", "a replica that lacks a new disk stays in the set";
    TrustUnconfirmed = "trust-unconfirmed", "a replica's seal is the base of a resync although it may have come too late";
    TrustReleased = "trust-released", "a seal is the base of a resync although it is no longer pinned";
    MergeIntoCheckpoint = "merge-into-checkpoint", "layers are merged into a pinned checkpoint";
    ResyncInPlace = "resync-in-place", "a resync overwrites the old data of a replica";
    InBeforeLayers = "in-before-layers", "an attached replica enters the set before its layers have arrived";
    SnapshotKeepsSet = "snapshot-keeps-set", "a replica that has missed a snapshot stays in sync";
    SnapshotKeepsResync = "snapshot-keeps-resync", "a resync is not restarted by a snapshot";
    SealIgnoresResume = "seal-ignores-resume", "a replica's seal is confirmed although the guest did not stay paused";
    MergeIgnoresFlush = "merge-ignores-flush", "a merge drops the upper layer although the flush of the lower one has failed";
    MergeLosesChecksums = "merge-loses-checksums", "a merge does not keep the checksums of the lower layer";
    MergeBeforeCompare = "merge-before-compare", "a layer is merged before its checksums are compared";
    RepairHidesCopyUp = "repair-hides-copy-up", "a repair does not note that the layers above may have copied the damage";
    NoSealAfterRepair = "no-seal-after-repair", "no checkpoint follows a repair, so damage that was copied up stays";
    ResyncUnverified = "resync-unverified", "a resync does not verify what it sends";
    ReplaceKeepsSet = "replace-keeps-set", "the replicas stay in sync when the primary's disks are replaced";
    StartBeforeRename = "start-before-rename", "a VM starts between the commit of a replacement and its renames";
    RestoreUnflushed = "restore-unflushed", "a restore is committed before its files are flushed";
    NoStartAfterOperation = "no-start-after-operation", "nobody starts a VM that an operation has stopped, if that operation dies";
    BackupUnverified = "backup-unverified", "a backup does not verify what it reads";
    BackupOneBranch = "backup-one-branch", "after a revert, a backup skips what was changed only on the old branch";
    MoveCopiesWrittenFile = "move-copies-written-file", "a move of disks copies the last file while QEMU still writes it";
    MoveRemovesEarly = "move-removes-early", "a move of disks removes the old files before the last one is copied";
    WaitsForBetterCopy = "waits-for-better-copy", "a rebooted replica waits for one in sync that may not run the VM";
    NoRejoinWhenOff = "no-rejoin-when-off", "a rebooted replica of a VM that was forced off does not rejoin";
}

impl Break {
    /// The rules that would hide the effect of this break. They are disabled together with it.
    pub const fn masking_rules(self) -> &'static [Break] {
        match self {
            Break::ThawWithoutRead | Break::ThawReadBeforeReopen => &[Break::SessionNotMatched],
            Break::GuardHeldUp => &[Break::NoQmpStop],
            Break::MissingRecordAsProof => &[Break::NoBarrierAtStart],
            Break::IdleReplica | Break::Reconnect => &[Break::NoProbes],
            Break::MoveEarly => &[Break::DestinationGoesOnEarly],
            Break::NoIncarnation => &[Break::IncarnationNotRaised],
            Break::LateLease => &[Break::LeasedBeforeHeld],
            _ => &[],
        }
    }

    /// Whether the break is a fault that the design does not tolerate, not a disabled rule.
    pub fn is_untolerated_fault(self) -> bool {
        self == Break::GuardHeldUp
    }

    /// Whether only worlds with placement rules and stopped VMs show it.
    pub fn needs_rules(self) -> bool {
        self >= Break::WaitsForBetterCopy
    }

    pub fn affects_leases(self) -> bool {
        (Break::DeadlineFromAnswer..Break::FenceAfterGap).contains(&self)
    }

    pub fn affects_replicas(self) -> bool {
        self >= Break::NoProbes
    }

    pub fn affects_operations(self) -> bool {
        (Break::ReplaceKeepsSet..Break::WaitsForBetterCopy).contains(&self)
    }

    pub fn affects_moves(self) -> bool {
        self.affects_operations() && self > Break::BackupOneBranch
    }

    pub const fn affects_migrations(self) -> bool {
        matches!(
            self,
            Break::SourceGoesOnEarly
                | Break::DestinationGoesOnEarly
                | Break::CommitWithoutRecord
                | Break::MigrationKeepsIncarnation
                | Break::MoveResumes
                | Break::MoveEarly
                | Break::MoveEmpty
                | Break::DropUnchecked
        )
    }

    /// Breaks that exist only to be combined with others.
    pub const fn is_combination_only(self) -> bool {
        matches!(
            self,
            Break::NoBarrierAtStart | Break::NoQmpStop | Break::SessionNotMatched | Break::NoProbes
        )
    }
}

/// The rules that are disabled in one simulation.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BreakSet(BTreeSet<Break>);

impl BreakSet {
    pub fn with_masking_rules(one: Break) -> Self {
        Self(one.masking_rules().iter().copied().chain([one]).collect())
    }

    pub fn contains(&self, one: Break) -> bool {
        self.0.contains(&one)
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}
