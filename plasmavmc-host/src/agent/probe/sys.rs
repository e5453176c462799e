//! Keeps a [`ProbeFile`] on a thread with a descriptor table of its own. The only unsafe code of this crate.
//!
//! Each program that the server starts inherits its open files, and closes them before it runs. Closing a locked file
//! on NFS waits for the NAS, so no program could start while the NAS is away.
#![expect(unsafe_code, reason = "the block states why it is sound")]

use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};

use nix::libc;
use plasmavmc_disks::pools::identity::check_mounted;
use plasmavmc_types::{HostId, InstanceNonce};

use super::presence::ProbeFile;
use super::verdict::PoolProbeResult;

/// The arguments of [`ProbeFile::probe`].
type Request = (BTreeSet<HostId>, BTreeSet<HostId>, bool);

/// The thread ends, and releases its lock, after this is dropped.
#[derive(Debug)]
pub struct ProbeThread {
    requests: SyncSender<Request>,
    results: parking_lot::Mutex<Receiver<io::Result<PoolProbeResult>>>,
}

impl ProbeThread {
    pub fn spawn(host: HostId, instance: InstanceNonce, pool: PathBuf) -> Self {
        let ((requests, received), (answers, results)) = (sync_channel::<Request>(1), sync_channel(1));
        // If there is no thread, the channels are closed, which `probe` reports.
        let _ = std::thread::Builder::new()
            .name("pool-probe".to_owned())
            .spawn(move || {
                // SAFETY: from here on, a descriptor above 2 means another file on this thread than on the others. None
                // crosses: the thread owns none yet, its messages hold none, its channels wait on futexes, and it uses no
                // runtime. Before Linux 5.9 the call fails, and the table stays shared.
                unsafe { libc::syscall(libc::SYS_close_range, 3, libc::c_uint::MAX, libc::CLOSE_RANGE_UNSHARE) };
                let mut file = ProbeFile::new(host, instance, &pool);
                for (others, expected, is_proven) in received {
                    let _ = answers.send(check_mounted(&pool).and_then(|()| file.probe(&others, &expected, is_proven)));
                }
            });
        let results = results.into();
        Self { requests, results }
    }

    /// Blocks for as long as the storage does.
    pub fn probe(&self, request: Request) -> io::Result<PoolProbeResult> {
        let result = self
            .requests
            .send(request)
            .ok()
            .and_then(|()| self.results.lock().recv().ok());
        result.unwrap_or_else(|| Err(io::Error::other("the thread that checks the pool has ended")))
    }
}
