//! Failpoints: places where a test kills this process, to check that nothing is lost, whatever was half done.
//!
//! Every write to the store, every action on a QEMU, and every image that appears in a pool or is removed is a [`Failpoint`]
//! with a failpoint before and one after it. An armed failpoint ends the process with SIGKILL when it is reached for
//! the given time: no destructor runs, no buffer is written. `plasmavmc-server` arms none and has no way to do so; a
//! test program that is otherwise identical does ([`arm`]).
//!
//! Must never: be armed by an installed program.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

use plasmavmc_core::plan::ControlActionKind;

/// An action that may be interrupted before it begins or after it is done.
#[derive(Debug, Clone, Copy)]
pub struct Failpoint {
    before: &'static str,
    after: &'static str,
}

macro_rules! steps {
    ($($constant:ident = $name:literal: $what:literal;)*) => {
        $(
            #[doc = $what]
            pub const $constant: Failpoint = Failpoint { before: concat!($name, "-before"), after: concat!($name, "-after") };
        )*

        /// The names of all failpoints.
        pub const NAMES: &[&str] = &[$(concat!($name, "-before"), concat!($name, "-after")),*];
    };
}

steps! {
    CREATE = "create": "A VM is stored, with its name and number.";
    UPDATE = "update": "An updated spec is stored.";
    ORDER = "order": "A start, stop, deletion or similar request is stored.";
    CANCEL = "cancel": "The cancellation of an operation is stored.";
    PLACE = "place": "The controller places a VM on a host.";
    CLOSING = "closing": "The controller stops the leases of an unreachable host.";
    FENCE = "fence": "The controller fences an unreachable host.";
    FAILOVER = "failover": "The controller fails over a VM from a fenced host.";
    FORGET = "forget": "The controller removes the records of a deleted VM.";
    FINISH = "finish": "The controller ends an operation.";
    WAIT = "wait": "The controller records why a VM is waiting.";
    SESSION = "session": "The session is opened.";
    HEARTBEAT = "heartbeat": "A heartbeat is sent.";
    CLAIM = "claim": "A VM is claimed for an attempt.";
    STATUS = "status": "A status is reported, alone or with the operation it ends.";
    OPERATION = "operation": "An operation is claimed, updated or ended.";
    POWER = "power": "The host writes the desired state.";
    DISK = "disk": "A disk is created.";
    DEVICE = "device": "A disk or a network card of a running QEMU is added, removed or grown.";
    LAUNCH = "launch": "A QEMU is started.";
    CONT = "cont": "A guest starts executing.";
    STOP = "stop": "A guest is shut down, and its QEMU terminated.";
    LEAVE = "leave": "A guest is shut down before a host shutdown.";
    REBOOT = "reboot": "A guest is shut down and started again.";
    RESET = "reset": "The reset button is pressed.";
    PAUSE = "pause": "A guest is paused.";
    RESUME = "resume": "A guest is resumed.";
    KILL = "kill": "A QEMU is killed.";
    FREEZE = "freeze": "A guest is frozen because the lease is about to expire.";
    THAW = "thaw": "The guard receives the request and proof to thaw a frozen QEMU.";
    RECEIVE = "migration-receive": "A QEMU is started for an incoming migration.";
    MIGRATION = "migration-write": "A host records the progress of a migration, or aborts it.";
    SEND = "migration-send": "The memory of a VM is sent.";
    HAND_OVER = "migration-commit": "A VM is handed over to the destination of its migration.";
    ARRIVE = "migration-arrive": "A guest resumes at the destination of its migration.";
    INHERIT = "inherit": "The running VMs of this host are adopted.";
    ENGINE = "engine": "The engine stores an operation, its progress, a result of it, or its end.";
    IMPORT = "import": "An image that was converted gets its name in a pool.";
    COPY = "copy": "A copy of an image gets its name in another pool.";
    CLEAN = "clean": "The file of a dropped image is removed.";
}

impl Failpoint {
    /// Runs `work`, with a failpoint before and one after it.
    pub async fn wrap<T>(self, work: impl Future<Output = T>) -> T {
        hit(self.before);
        let done = work.await;
        hit(self.after);
        done
    }

    /// The same for work that blocks its thread.
    pub fn wrap_blocking<T>(self, work: impl FnOnce() -> T) -> T {
        hit(self.before);
        let done = work();
        hit(self.after);
        done
    }
}

/// The step of a controller action. Garbage collection has none, since nothing needs what it deletes.
pub fn for_control_action(kind: ControlActionKind) -> Option<Failpoint> {
    match kind {
        ControlActionKind::Closing => Some(CLOSING),
        ControlActionKind::Fence => Some(FENCE),
        ControlActionKind::Failover => Some(FAILOVER),
        ControlActionKind::Place
        | ControlActionKind::Relocate
        | ControlActionKind::Retry
        | ControlActionKind::Replicas => Some(PLACE),
        ControlActionKind::Purge => Some(FORGET),
        ControlActionKind::FinishOperation => Some(FINISH),
        ControlActionKind::RecordWaiting => Some(WAIT),
        ControlActionKind::Drain | ControlActionKind::Balance | ControlActionKind::CollectGarbage => None,
    }
}

/// A failpoint, and the hit at which it kills.
#[derive(Debug, PartialEq, Eq)]
struct ArmedFailpoint {
    name: &'static str,
    kill_at_hit: u64,
}

static ARMED: OnceLock<ArmedFailpoint> = OnceLock::new();
static HITS: AtomicU64 = AtomicU64::new(0);

/// Arms a failpoint: `claim-after:3` kills at the third hit, `claim-after` at the first. Returns false if there is no
/// such failpoint, or another one is armed.
pub fn arm(text: &str) -> bool {
    parse(text).is_some_and(|armed| ARMED.set(armed).is_ok())
}

fn parse(text: &str) -> Option<ArmedFailpoint> {
    let (name, at) = text.split_once(':').unwrap_or((text, "1"));
    let name = NAMES.iter().find(|known| **known == name)?;
    Some(ArmedFailpoint {
        name,
        kill_at_hit: at.parse().ok()?,
    })
}

fn hit(name: &'static str) {
    let Some(armed) = ARMED.get() else { return };
    if armed.name == name && HITS.fetch_add(1, Ordering::SeqCst) + 1 == armed.kill_at_hit {
        // Nothing runs after this: a process may always signal itself.
        let _ = rustix::process::kill_process(rustix::process::getpid(), rustix::process::Signal::KILL);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_place_is_named_with_the_time_at_which_it_kills() {
        let check = |text, expected: Option<(&'static str, u64)>| {
            let expected = expected.map(|(name, kill_at_hit)| ArmedFailpoint { name, kill_at_hit });
            assert_eq!(parse(text), expected, "{text}");
        };
        check("claim-after:3", Some(("claim-after", 3)));
        check("launch-before", Some(("launch-before", 1)));
        check("no-such-place:1", None);
        check("claim-after:soon", None);
    }

    #[test]
    fn no_two_places_have_one_name() {
        let names: std::collections::BTreeSet<_> = NAMES.iter().collect();
        assert_eq!(names.len(), NAMES.len());
    }
}
