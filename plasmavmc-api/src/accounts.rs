//! One account for each caller of this server. Whatever the server holds for a caller is charged to it in bytes of
//! memory: connections, calls, streams, requests and responses that are not read yet. And a caller occupies one worker
//! at a time. The calls of a user also get only a share of a processor.
//!
//! A call that keeps more than its messages charges that to `Backend::account`. It takes the account's `worker` before
//! it joins a queue of all callers. `blocking::run` does that for work on other threads.
//!
//! Must never: refuse an admin, or a caller who uses little, because of what others use.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use chainfire::transport::client_network;
use parking_lot::Mutex;
use plasmavmc_types::Role;
use tokio::sync::OwnedMutexGuard;
use tokio::time::{Instant, sleep, timeout};

use crate::caller::Identity;
use crate::error::ApiError;

/// A user gets one processor divided by this.
const PROCESSOR_DIVISOR: u32 = 2;
/// What a call costs besides the time that is measured. So not too many begin before any has been measured.
const CALL_PROCESSOR_TIME: Duration = Duration::from_micros(2500);
/// A user may use the share of this much time in advance.
const BURST: Duration = Duration::from_secs(2);
/// One long call, such as an upload, delays the next ones by no more than this.
const MAX_DELAY: Duration = Duration::from_secs(2);
const TURN_TIMEOUT: Duration = Duration::from_secs(5);

/// Limits in bytes, for one kind of caller.
#[derive(Debug, Clone, Copy)]
struct Limits {
    /// For one caller.
    own: usize,
    /// For all callers of the kind together.
    shared: usize,
    /// What a caller gets even if the others have taken all that is shared.
    assured: usize,
    /// Whether its calls wait when they have used their share of a processor.
    is_paced: bool,
}

const STRANGER_LIMITS: Limits = Limits {
    own: 8 << 20,
    shared: 16 << 20,
    assured: 1 << 20,
    is_paced: false,
};
const USER_LIMITS: Limits = Limits {
    own: 32 << 20,
    shared: 128 << 20,
    assured: 4 << 20,
    is_paced: true,
};
/// Admins are trusted. This only stops a program that has run wild.
const ADMIN_LIMITS: Limits = Limits {
    own: 512 << 20,
    shared: 512 << 20,
    assured: 512 << 20,
    is_paced: false,
};

/// A connection is charged with full queues, so this is room for about 1,000, and for 32 on each further port.
const FORWARDED_PORT_LIMITS: Limits = Limits {
    own: 512 << 20,
    shared: 512 << 20,
    assured: 16 << 20,
    is_paced: false,
};

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
enum Holder {
    Stranger(IpAddr),
    /// A viewer or an operator. So a weaker token of an admin cannot use up the admin's account.
    User(String),
    /// Also root and the hosts.
    Admin(String),
}

/// The accounts of a server. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct Accounts {
    open: Arc<Mutex<HashMap<Holder, Account>>>,
    used_by_strangers: Arc<Mutex<usize>>,
    used_by_users: Arc<Mutex<usize>>,
    used_by_users_remotely: Arc<Mutex<usize>>,
    used_by_forwarded_ports: Arc<Mutex<usize>>,
}

/// The account of one caller. Clones share it.
#[derive(Debug, Clone)]
pub struct Account(Arc<AccountState>);

#[derive(Debug)]
struct AccountState {
    limits: Limits,
    /// Until when the caller has used its share of a processor.
    used_until: Mutex<Instant>,
    /// The calls that wait for that share.
    turns: tokio::sync::Mutex<()>,
    used: Mutex<usize>,
    /// Locked after `used`.
    used_by_all: Arc<Mutex<usize>>,
    worker: Arc<tokio::sync::Mutex<()>>,
    /// What other hosts hold for the calls that this server passes on. Only users have it.
    remote: Option<Account>,
}

/// Bytes of an account, released on drop.
#[derive(Debug)]
pub struct Charge {
    account: Account,
    bytes: usize,
}

impl Accounts {
    /// The account of everybody who calls from this address without a login.
    pub fn of_stranger(&self, address: IpAddr) -> Account {
        self.find_or_open(Holder::Stranger(client_network(address)))
    }

    pub fn of_caller(&self, caller: &Identity) -> Account {
        let name = caller.name.clone();
        self.find_or_open(if caller.role >= Role::Admin {
            Holder::Admin(name)
        } else {
            Holder::User(name)
        })
    }

    /// A new account for all clients of one forwarded port.
    pub fn of_forwarded_port(&self) -> Account {
        Account::new(FORWARDED_PORT_LIMITS, Arc::clone(&self.used_by_forwarded_ports), None)
    }

    fn find_or_open(&self, holder: Holder) -> Account {
        let mut open = self.open.lock();
        if let Some(account) = open.get(&holder) {
            return account.clone();
        }
        // A user who connects anew must not get a new share of the processor.
        let now = Instant::now();
        open.retain(|_, Account(state)| Arc::strong_count(state) > 1 || *state.used_until.lock() > now);
        let account = match holder {
            Holder::Stranger(_) => Account::new(STRANGER_LIMITS, Arc::clone(&self.used_by_strangers), None),
            Holder::User(_) => {
                let remote = Account::new(USER_LIMITS, Arc::clone(&self.used_by_users_remotely), None);
                Account::new(USER_LIMITS, Arc::clone(&self.used_by_users), Some(remote))
            }
            Holder::Admin(_) => Account::new(ADMIN_LIMITS, Arc::default(), None),
        };
        open.insert(holder, account.clone());
        account
    }
}

impl Account {
    fn new(limits: Limits, used_by_all: Arc<Mutex<usize>>, remote: Option<Self>) -> Self {
        Self(Arc::new(AccountState {
            limits,
            used_until: Mutex::new(Instant::now()),
            turns: tokio::sync::Mutex::default(),
            used: Mutex::new(0),
            used_by_all,
            worker: Arc::default(),
            remote,
        }))
    }

    /// An account for what the cluster does by itself.
    pub fn of_the_cluster() -> Self {
        Self::new(ADMIN_LIMITS, Arc::default(), None)
    }

    /// The most bytes that can ever be charged.
    pub fn limit(&self) -> usize {
        self.0.limits.own
    }

    /// Charges these bytes until the result is dropped.
    pub fn charge(&self, bytes: usize) -> Result<Charge, ApiError> {
        let mut charge = Charge {
            account: self.clone(),
            bytes: 0,
        };
        charge.raise_to(bytes)?;
        Ok(charge)
    }

    /// Charges what another host holds for this caller. That has a limit of its own, because it is other memory.
    pub fn charge_remote(&self, bytes: usize) -> Result<Option<Charge>, ApiError> {
        self.0.remote.as_ref().map(|remote| remote.charge(bytes)).transpose()
    }

    /// Charges what the server holds even if it refuses a call. This may exceed the limit by a quarter, so that a caller
    /// whose account is full still gets its refusals.
    pub fn overdraw(&self, bytes: usize) -> Result<Charge, ApiError> {
        let mut charge = self.charge(0)?;
        charge.raise_within(bytes, |limit| limit + limit / 4)?;
        Ok(charge)
    }

    /// Counts processor time that the server has spent on this caller.
    pub fn spend(&self, time: Duration) {
        if self.0.limits.is_paced {
            let (mut used_until, now) = (self.0.used_until.lock(), Instant::now());
            *used_until = (now.max(*used_until) + time * PROCESSOR_DIVISOR).min(now + BURST + MAX_DELAY);
        }
    }

    fn delay(&self) -> Duration {
        self.0
            .used_until
            .lock()
            .saturating_duration_since(Instant::now() + BURST)
    }

    /// Waits until the caller's share of a processor allows another call. `held_bytes` are charged while it waits.
    pub async fn wait_for_turn(&self, held_bytes: usize) -> Result<(), ApiError> {
        if self.delay().is_zero() {
            self.spend(CALL_PROCESSOR_TIME);
            return Ok(());
        }
        let _held = self.charge(held_bytes)?;
        let turn = async {
            let _first = self.0.turns.lock().await;
            while !self.delay().is_zero() {
                self.wait_for_share().await;
            }
            self.spend(CALL_PROCESSOR_TIME);
        };
        timeout(TURN_TIMEOUT, turn).await.map_err(|_| ApiError::CallsTooFast)
    }

    /// Waits until the caller has made up for the processor time that it has used so far.
    pub(crate) async fn wait_for_share(&self) {
        let delay = self.delay();
        if !delay.is_zero() {
            sleep(delay).await;
        }
    }

    /// Waits until the caller's earlier work is done. Take this before joining a queue that all callers share: then
    /// nobody waits there for more than one piece of work of each other caller.
    pub async fn worker(&self) -> OwnedMutexGuard<()> {
        Arc::clone(&self.0.worker).lock_owned().await
    }
}

impl Charge {
    pub fn account(&self) -> &Account {
        &self.account
    }

    /// Makes this charge at least so large. A refusal changes nothing.
    pub fn raise_to(&mut self, bytes: usize) -> Result<(), ApiError> {
        self.raise_within(bytes, |limit| limit)
    }

    fn raise_within(&mut self, bytes: usize, allowed: fn(usize) -> usize) -> Result<(), ApiError> {
        let more = bytes.saturating_sub(self.bytes);
        if more == 0 {
            return Ok(());
        }
        let state = &self.account.0;
        let mut used = state.used.lock();
        let mut used_by_all = state.used_by_all.lock();
        let limits = state.limits;
        let is_crowded = used_by_all.saturating_add(more) > limits.shared;
        let needed = used.saturating_add(more);
        if needed > allowed(limits.own) {
            return Err(ApiError::AccountFull { limit: limits.own });
        }
        if is_crowded && needed > allowed(limits.assured) {
            return Err(ApiError::AccountFull { limit: limits.assured });
        }
        *used = needed;
        *used_by_all += more;
        self.bytes = bytes;
        Ok(())
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        *self.account.0.used.lock() -= self.bytes;
        *self.account.0.used_by_all.lock() -= self.bytes;
    }
}

#[cfg(test)]
mod tests {
    use plasmavmc_core::access::scope::Scope;

    use super::*;

    fn account_of(accounts: &Accounts, name: &str, role: Role) -> Account {
        accounts.of_caller(&Identity {
            name: name.to_owned(),
            role,
            scope: Scope::All,
            token: None,
        })
    }

    #[test]
    fn a_full_account_refuses_only_its_holder() {
        let accounts = Accounts::default();
        let limit = USER_LIMITS.own;
        let all = account_of(&accounts, "anna", Role::Viewer).charge(limit).unwrap();
        let refused = account_of(&accounts, "anna", Role::Operator).charge(1).unwrap_err();
        assert_eq!(refused, ApiError::AccountFull { limit });
        assert!(refused.to_string().contains("32 MiB"), "{refused}");
        account_of(&accounts, "anna", Role::Admin).charge(limit).unwrap();
        account_of(&accounts, "bob", Role::Viewer).charge(limit).unwrap();
        drop(all);
        account_of(&accounts, "anna", Role::Viewer).charge(limit).unwrap();
        // A new account removes those that are not in use.
        account_of(&accounts, "carl", Role::Viewer);
        assert_eq!(accounts.open.lock().len(), 1);
    }

    #[test]
    fn a_full_account_has_room_for_some_refusals() {
        let account = account_of(&Accounts::default(), "anna", Role::Viewer);
        let _all = account.charge(USER_LIMITS.own).unwrap();
        let _refusals = account.overdraw(USER_LIMITS.own / 4).unwrap();
        account.overdraw(1).unwrap_err();
    }

    #[test]
    fn many_addresses_share_a_limit_and_leave_a_little_for_each_other_one() {
        let accounts = Accounts::default();
        let charge = |last: u8, bytes: usize| accounts.of_stranger(IpAddr::from([10, 0, 0, last])).charge(bytes);
        let flood: Vec<Charge> = (0..200).filter_map(|last| charge(last, 2 << 20).ok()).collect();
        assert_eq!(flood.len() << 21, STRANGER_LIMITS.shared);
        charge(201, STRANGER_LIMITS.assured).unwrap();
        let user = account_of(&accounts, "anna", Role::Viewer);
        user.charge(USER_LIMITS.own).unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn a_user_who_connects_anew_still_waits() {
        let accounts = Accounts::default();
        account_of(&accounts, "anna", Role::Viewer).spend(Duration::from_secs(60));
        account_of(&accounts, "bob", Role::Viewer);
        assert_eq!(account_of(&accounts, "anna", Role::Viewer).delay(), MAX_DELAY);
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_user_who_has_used_its_share_of_a_processor_waits() {
        let accounts = Accounts::default();
        let seconds_for = async |account: &Account, calls: usize, millis_each: u64| {
            let began = Instant::now();
            for _ in 0..calls {
                account.wait_for_turn(1).await.unwrap();
                account.spend(Duration::from_millis(millis_each));
            }
            began.elapsed().as_secs()
        };
        let anna = account_of(&accounts, "anna", Role::Viewer);
        assert_eq!(seconds_for(&anna, 300, 0).await, 0);
        assert_eq!(seconds_for(&anna, 1000, 0).await, 4);
        assert_eq!(seconds_for(&anna, 100, 50).await, 10);
        anna.spend(Duration::from_secs(3600));
        anna.wait_for_turn(usize::MAX).await.unwrap_err();
        assert_eq!(
            seconds_for(&account_of(&accounts, "bob", Role::Viewer), 300, 0).await,
            0
        );
        assert_eq!(
            seconds_for(&account_of(&accounts, "root", Role::Admin), 1000, 50).await,
            0
        );
        assert_eq!(seconds_for(&anna, 1, 0).await, MAX_DELAY.as_secs());
    }
}
