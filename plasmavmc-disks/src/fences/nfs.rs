//! Revokes the NFS locks of failed hosts, when [`plasmavmc_core::nfs`] says so.

use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use plasmavmc_core::nfs::{DECISION_KIND, Revocation, revocations};
use plasmavmc_core::pools::nfs_directory;
use plasmavmc_core::view::ClusterView;
use plasmavmc_kvm::layers::blocking_io;
use plasmavmc_store::clock::wall_ms;
use plasmavmc_store::{StoreError, Transaction};
use plasmavmc_types::Decision;
use tokio::time::sleep;

use crate::context::DiskContext;

/// The server refuses while it works for the old client, or while another host does the same.
const ATTEMPTS: usize = 10;
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

impl DiskContext {
    /// Runs beside the starts of VMs, because those may hang in the NFS server until this is done.
    pub(crate) async fn revoke_nfs_locks(&self) {
        let mut done = BTreeSet::new();
        loop {
            let next = |view: &ClusterView| revocations(view, self.host).difference(&done).next().cloned();
            let Ok(due) = self.store.wait_for(next).await else {
                return;
            };
            let mut revoked = self.revoke(&due).await;
            for _ in 1..ATTEMPTS {
                if revoked.is_err() {
                    sleep(RETRY_INTERVAL).await;
                    revoked = self.revoke(&due).await;
                }
            }
            match revoked {
                Ok(false) => continue,
                Ok(true) => {
                    tracing::info!(pool = %due.pool, client = due.client, "revoked the NFS locks of a failed host")
                }
                Err(error) if self.report_failure(&due, &error).await.is_err() => continue,
                Err(_) => {}
            }
            done.retain(|it: &Revocation| (it.host, &it.pool) != (due.host, &due.pool));
            done.insert(due);
        }
    }

    /// `false`: it is no longer due.
    async fn revoke(&self, due: &Revocation) -> io::Result<bool> {
        self.store.catch_up().await.map_err(io::Error::other)?;
        if !self.cache.read(|view| revocations(view, self.host).contains(due)) {
            return Ok(false);
        }
        let (mut point, client) = (nfs_directory(&due.pool), due.client.clone());
        point.pop();
        blocking_io(move || crate::pools::nfs::revoke_locks(&point, &client).map(|()| true)).await
    }

    async fn report_failure(&self, due: &Revocation, error: &io::Error) -> Result<(), StoreError> {
        let (host, pool) = (self.cache.read(|view| view.host_name(due.host)), &due.pool);
        let decision = Decision {
            at_ms: wall_ms(),
            kind: DECISION_KIND.to_owned(),
            vm: None,
            host: Some(due.host),
            text: format!(
                "cannot revoke the locks of host {host} in pool {pool} ({error}): its VMs start when its NFS lease ends"
            ),
            evidence: Vec::new(),
        };
        let write = Transaction::new().with_decision(decision);
        self.store.change(|_, _| Ok((Some(write.clone()), ()))).await
    }
}
