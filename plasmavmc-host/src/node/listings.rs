//! Lists the backups of a repository for many callers with one worker. A worker derives the key of the repository,
//! which takes over 100 MB, and any viewer may ask for a list.
//!
//! Must never: run two listings of one repository at a time; give a caller a list that was begun before it asked.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use plasmavmc_api::ApiError;
use plasmavmc_store::task;
use plasmavmc_types::{Inventory, Repository};
use tokio_util::sync::CancellationToken;

type Listed = Result<Inventory, ApiError>;

/// The repositories for which callers wait.
#[derive(Debug, Default)]
pub struct BackupListings(Mutex<Vec<(Repository, Weak<Listing>)>>);

#[derive(Debug, Default)]
struct Listing {
    /// How many workers were started.
    begun: AtomicU64,
    /// The number and the result of the last worker. Locked while one runs.
    last: Arc<tokio::sync::Mutex<Option<(u64, Listed)>>>,
    /// Ends the worker when the last caller has left.
    unwanted: CancellationToken,
}

impl Drop for Listing {
    fn drop(&mut self) {
        self.unwanted.cancel();
    }
}

impl BackupListings {
    /// Runs `list`, unless another caller begins a listing while this one waits.
    pub(super) async fn share(
        &self,
        repository: &Repository,
        list: impl Future<Output = Listed> + Send + 'static,
    ) -> Listed {
        let listing = self.find_or_add(repository);
        let too_old = listing.begun.load(Ordering::SeqCst);
        let mut last = Arc::clone(&listing.last).lock_owned().await;
        if let Some((number, listed)) = last.as_ref()
            && *number > too_old
        {
            return listed.clone();
        }
        let number = listing.begun.fetch_add(1, Ordering::SeqCst) + 1;
        let unwanted = listing.unwanted.clone();
        // In a task, so that a caller who leaves does not take the result from those who wait.
        let worker = task::spawn(async move {
            let listed = unwanted.run_until_cancelled(list).await;
            let listed = listed.unwrap_or(Err(ApiError::Stopping));
            *last = Some((number, listed.clone()));
            listed
        });
        worker.await.map_err(|error| ApiError::Internal(error.to_string()))?
    }

    fn find_or_add(&self, repository: &Repository) -> Arc<Listing> {
        let mut all = self.0.lock();
        all.retain(|(_, listing)| listing.strong_count() > 0);
        let known = all.iter().find(|(known, _)| known == repository);
        if let Some(listing) = known.and_then(|(_, listing)| listing.upgrade()) {
            return listing;
        }
        let listing = Arc::new(Listing::default());
        all.push((repository.clone(), Arc::downgrade(&listing)));
        listing
    }
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;
    use tokio::sync::Semaphore;

    use super::*;

    #[tokio::test]
    async fn callers_who_wait_share_the_next_worker() {
        let listings = BackupListings::default();
        let repository = Repository {
            url: "/srv/backups".to_owned(),
            key: "key".to_owned(),
            credentials: Default::default(),
        };
        let (workers, may_end) = (Arc::new(AtomicU64::new(0)), Arc::new(Semaphore::new(0)));
        let worker = || {
            let (workers, may_end) = (Arc::clone(&workers), Arc::clone(&may_end));
            async move {
                let number = workers.fetch_add(1, Ordering::SeqCst) + 1;
                let _permit = may_end.acquire().await;
                Listed::Err(ApiError::Internal(format!("worker {number}")))
            }
        };
        let mut first = Box::pin(listings.share(&repository, worker()));
        assert!(futures::poll!(&mut first).is_pending());
        while workers.load(Ordering::SeqCst) == 0 {
            tokio::task::yield_now().await;
        }
        let mut others = Box::pin(join_all((0..10).map(|_| listings.share(&repository, worker()))));
        assert!(futures::poll!(&mut others).is_pending());
        drop(first);
        tokio::task::yield_now().await;
        assert_eq!(workers.load(Ordering::SeqCst), 1);
        may_end.add_permits(1);
        for listed in others.await {
            assert_eq!(listed, Err(ApiError::Internal("worker 2".to_owned())));
        }
    }
}
