//! The one way to run work that blocks a thread. `tidy` forbids the others in this crate.
//!
//! Must never: let a caller have two pieces of work in a queue of all callers, or let work go uncharged.

use std::sync::Arc;
use std::time::Instant;

use futures::future::OptionFuture;
use tokio::sync::Mutex;

use crate::accounts::Account;
use crate::error::ApiError;

/// Lets one piece of work run at a time, among all callers.
pub type WorkQueue = Arc<Mutex<()>>;

/// Runs `work` in the caller's turn, and charges its time to the account. Work that takes much memory also has a `queue`.
pub async fn run<T: Send + 'static>(
    account: &Account,
    queue: Option<&WorkQueue>,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, ApiError> {
    let worker = account.worker().await;
    // The call was admitted before the time of the caller's earlier work was known.
    account.wait_for_share().await;
    let place = OptionFuture::from(queue.cloned().map(Mutex::lock_owned)).await;
    let account = account.clone();
    let done = tokio::task::spawn_blocking(move || {
        // They are held to the end, also if the caller is gone.
        let _guards = (place, worker);
        let began = Instant::now();
        let result = work();
        account.spend(began.elapsed());
        result
    });
    done.await.map_err(|error| ApiError::Internal(error.to_string()))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures::FutureExt;
    use futures::future::join_all;
    use plasmavmc_core::access::scope::Scope;
    use plasmavmc_types::Role;

    use super::*;
    use crate::accounts::Accounts;
    use crate::caller::Identity;

    fn operator() -> Account {
        Accounts::default().of_caller(&Identity {
            name: "eve".to_owned(),
            role: Role::Operator,
            scope: Scope::All,
            token: None,
        })
    }

    #[tokio::test]
    async fn nobody_waits_for_more_than_one_piece_of_work_of_another_caller() {
        let queue = WorkQueue::default();
        let order = Arc::new(parking_lot::Mutex::new(Vec::new()));
        let work = async |account: &Account, name: &'static str| {
            let order = Arc::clone(&order);
            run(account, Some(&queue), move || order.lock().push(name))
                .await
                .unwrap();
        };
        let eve = operator();
        let admin = Account::of_the_cluster();
        let busy = queue.lock().await;
        let calls = [(&eve, "eve"), (&eve, "eve"), (&eve, "eve"), (&admin, "admin")];
        let mut all = Box::pin(join_all(calls.map(|(account, name)| work(account, name))));
        assert_eq!((&mut all).now_or_never(), None);
        drop(busy);
        all.await;
        assert_eq!(*order.lock(), ["eve", "admin", "eve", "eve"]);
    }

    #[tokio::test(start_paused = true)]
    async fn the_time_of_work_delays_the_next_work_of_its_caller() {
        const WORK: Duration = Duration::from_millis(20);
        let eve = operator();
        // This uses up her burst.
        eve.spend(Duration::from_secs(1));
        let began = tokio::time::Instant::now();
        let work = || {
            let began = Instant::now();
            while began.elapsed() < WORK {}
        };
        run(&eve, None, work).await.unwrap();
        run(&eve, None, || {}).await.unwrap();
        assert!(began.elapsed() >= 2 * WORK);
    }
}
