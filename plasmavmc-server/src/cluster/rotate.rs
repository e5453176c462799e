//! Rotates the cluster key online, so that the keys held by removed hosts become useless.
//!
//! ```text
//!   rotate    the server that is asked: writes a step once every host has taken the one before (`core::rekey`)
//!   follow    every server: takes the steps
//! ```
//! If the coordinating server dies after hosts have begun to present the new CA, the next call first completes that
//! rotation. Then it starts another: a host that was removed in between may have that key.
//!
//! Must never: write a step that locks a host of the cluster out.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use plasmavmc_api::{ApiError, ClusterError, Member};
use plasmavmc_core::access::rekey;
use plasmavmc_core::access::rekey::{HostAuthorities, RekeyAction};
use plasmavmc_core::view::ClusterView;
use plasmavmc_identity::Authority;
use plasmavmc_proto::node::AuthorityRequest;
use plasmavmc_store::chain::error_chain;
use plasmavmc_store::{ClusterConfig, Key, KeyRotation, KeyRotationStep, SingletonId, Transaction, peers};
use plasmavmc_types::HostId;
use rustls::ServerConfig;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tonic::Status;

/// How long a host may take to answer.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(4);
/// How long all hosts may take to present certificates of the new CA.
const ROLLOUT_TIMEOUT: Duration = Duration::from_secs(12);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How long it may take to end the secrets of all users.
const REVOCATION_TIMEOUT: Duration = Duration::from_secs(60);

/// For new connections to a port. Those that are open end when it is replaced.
pub type PortTls = watch::Sender<Option<Arc<ServerConfig>>>;

/// Replaces the key. Returns the fingerprint of the new authority.
pub async fn rotate_cluster_key(member: &Member) -> Result<String, ApiError> {
    member.backend.catch_up().await?;
    if let Some(begun) = current_rotation(member).filter(|change| change.step == KeyRotationStep::Shown) {
        complete_rotation(member, &begun.authority).await?;
    }
    let authority = distribute_authority(member).await?;
    complete_rotation(member, &authority).await?;
    tracing::info!(%authority, "rotated the cluster key");
    Ok(authority)
}

/// Replaces the key, and ends all secrets of users. Returns the fingerprint of the new authority.
pub async fn rotate_after_theft(member: &Member) -> Result<String, ApiError> {
    // First, because the rotation fails while a host is away.
    revoke_secrets(member).await?;
    let authority = rotate_cluster_key(member).await?;
    // Until now, the old key could set new ones.
    revoke_secrets(member).await?;
    tracing::info!("ended the secrets of all users");
    Ok(authority)
}

async fn revoke_secrets(member: &Member) -> Result<(), ApiError> {
    let begun = Instant::now();
    while begun.elapsed() < REVOCATION_TIMEOUT {
        member.backend.catch_up().await?;
        let revoked = member.backend.change_returning(|view| {
            let write = rekey::revoke_secrets(view);
            let is_done = write.is_none();
            Ok((write, is_done))
        });
        if revoked.await? {
            return Ok(());
        }
    }
    Err(ApiError::Internal(format!(
        "some users still have secrets after {} s: disconnect whoever creates them, and try again",
        REVOCATION_TIMEOUT.as_secs()
    )))
}

/// Lets hosts drop the old CA once all of them present this one.
async fn complete_rotation(member: &Member, authority: &str) -> Result<(), ApiError> {
    wait_for_rollout(member, authority).await?;
    commit_rotation_step(member, authority, KeyRotationStep::Done).await
}

/// Distributes a new CA to every host, then lets them present it.
pub(super) async fn distribute_authority(member: &Member) -> Result<String, ApiError> {
    // Check that all hosts respond before anything changes.
    check_all_responded(&call_all_hosts(member, &AuthorityRequest::default()).await)?;
    let authority = Authority::generate().map_err(|error| ApiError::Internal(error_chain(&error)))?;
    let fingerprint = authority.fingerprint().to_string();
    commit_rotation_step(member, &fingerprint, KeyRotationStep::Offered).await?;
    let request = AuthorityRequest {
        ca_certificate: authority.certificate_pem().to_owned(),
        ca_key: authority.key_pem().to_owned(),
    };
    check_all_responded(&call_all_hosts(member, &request).await)?;
    commit_rotation_step(member, &fingerprint, KeyRotationStep::Shown).await?;
    Ok(fingerprint)
}

async fn wait_for_rollout(member: &Member, authority: &str) -> Result<(), ApiError> {
    let begun = Instant::now();
    loop {
        let hosts = active_authorities(member).await;
        let behind = rekey::lagging_hosts(authority, &hosts);
        if behind.is_empty() {
            return Ok(());
        }
        if begun.elapsed() > ROLLOUT_TIMEOUT {
            let hosts = behind.join(", ");
            return Err(ClusterError::OldKeyInUse { hosts }.into());
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// The name of a host, and the fingerprint of the CA whose certificates it presents.
type AuthorityReply = (String, Result<String, Status>);

/// Sends this to every host, also to witnesses.
async fn call_all_hosts(member: &Member, request: &AuthorityRequest) -> Vec<AuthorityReply> {
    let members: Vec<(HostId, String)> = member.backend.cache.read(|view| {
        let members = peers::member_addresses(view);
        members.map(|(id, name, _)| (id, name.to_string())).collect()
    });
    let calls = members.into_iter().map(|(id, name)| async move {
        let shown = call_host(member, id, request.clone()).await;
        (name, shown)
    });
    join_all(calls).await
}

async fn call_host(member: &Member, host: HostId, request: AuthorityRequest) -> Result<String, Status> {
    let call = |mut server: peers::NodeRpcClient| async move { server.authority(request).await };
    let answer = member.call_host(host, None, RESPONSE_TIMEOUT, call).await?;
    Ok(answer.shown)
}

async fn active_authorities(member: &Member) -> Vec<(String, Option<String>)> {
    let answers = call_all_hosts(member, &AuthorityRequest::default()).await;
    answers.into_iter().map(|(host, shown)| (host, shown.ok())).collect()
}

fn check_all_responded(answers: &[AuthorityReply]) -> Result<(), ApiError> {
    let silent = answers.iter().filter_map(|(host, shown)| {
        let status = shown.as_ref().err()?;
        Some(format!("{host} ({})", status.message()))
    });
    let silent: Vec<String> = silent.collect();
    match silent.is_empty() {
        true => Ok(()),
        false => Err(ClusterError::KeyNotReceived {
            hosts: silent.join(", "),
        }
        .into()),
    }
}

fn current_rotation(member: &Member) -> Option<KeyRotation> {
    member.backend.cache.read(|view| view.settings().key_change)
}

/// Commits the next step, unless another server has started a new rotation.
async fn commit_rotation_step(member: &Member, authority: &str, step: KeyRotationStep) -> Result<(), ApiError> {
    let next = KeyRotation {
        authority: authority.to_owned(),
        step,
    };
    member.backend.change(|view| step_transaction(view, &next)).await
}

fn step_transaction(view: &ClusterView, next: &KeyRotation) -> Result<Option<Transaction>, ApiError> {
    let missing = || ApiError::Internal("the cluster configuration is missing".to_owned());
    let settings = view.config.get(&SingletonId).ok_or_else(missing)?;
    let now = settings.value.key_change.as_ref();
    if now == Some(next) {
        return Ok(None);
    }
    let is_at = |step| now.is_some_and(|now| now.authority == next.authority && now.step == step);
    let may_follow = match next.step {
        KeyRotationStep::Offered => now.is_none_or(|now| now.step != KeyRotationStep::Shown),
        KeyRotationStep::Shown => is_at(KeyRotationStep::Offered),
        KeyRotationStep::Done => is_at(KeyRotationStep::Shown),
    };
    if !may_follow {
        return Err(ClusterError::KeyRotationInProgress.into());
    }
    let config = ClusterConfig {
        key_change: Some(next.clone()),
        ..settings.value.clone()
    };
    let write = Transaction::new().expect(Key::CONFIG, settings.revision).put(config);
    if next.step != KeyRotationStep::Done {
        return Ok(Some(write));
    }
    // Whoever has an invitation for a host would get the new key with it. No new ones are made meanwhile.
    Ok(Some(view.tokens.iter().fold(write, |write, (id, token)| {
        let key = Key::Token(id.clone());
        write.expect(key.clone(), token.revision).delete(key)
    })))
}

/// What to tell operators while the old key is still accepted.
pub async fn old_key_warning(member: &Member) -> Option<String> {
    let change = current_rotation(member).filter(|change| change.step != KeyRotationStep::Done)?;
    let hosts = active_authorities(member).await;
    let behind = match rekey::lagging_hosts(&change.authority, &hosts).as_slice() {
        [] => String::new(),
        hosts => format!(" (new key missing on {})", hosts.join(", ")),
    };
    Some(format!(
        "cluster key rotation is in progress, and the old key is still accepted{behind}: if this \
         persists, rotate the CA again"
    ))
}

/// Applies each rotation step on this host, until the server stops.
pub async fn run_rekey_loop(member: Arc<Member>, ports: [PortTls; 2]) {
    let mut applied = None;
    loop {
        let next_change = member.backend.wait_for(|view| {
            let config = view.config.get(&SingletonId);
            let change = config.and_then(|config| config.value.key_change.as_ref());
            change.filter(|change| applied.as_ref() != Some(*change)).cloned()
        });
        let Ok(change) = next_change.await else {
            return;
        };
        match apply_rotation_step(&member).await {
            Ok(has_dropped) => {
                applied = Some(change);
                if has_dropped {
                    ports.iter().for_each(close_connections);
                }
            }
            Err(error) => {
                tracing::warn!(%error, "failed to install the new cluster key, retrying");
                tokio::select! {
                    () = member.backend.stop.cancelled() => return,
                    () = sleep(RETRY_DELAY) => {}
                }
            }
        }
    }
}

/// Returns whether this host has dropped an authority.
async fn apply_rotation_step(member: &Member) -> Result<bool, ApiError> {
    if !is_rekey_due(member) {
        // Usual after a start, which must not wait for a quorum here.
        return Ok(false);
    }
    // After a restart, the cache may show an earlier step than the one that this host has already taken.
    member.backend.catch_up().await?;
    apply_due_actions(member).map_err(|error| ApiError::CannotStoreKey(error_chain(&error)))
}

fn is_rekey_due(member: &Member) -> bool {
    let keys = member.keys.lock();
    due_rekey_action(current_rotation(member).as_ref(), &keys).is_some()
}

fn due_rekey_action(change: Option<&KeyRotation>, keys: &plasmavmc_identity::LockedKeyring<'_>) -> Option<RekeyAction> {
    let held = HostAuthorities {
        active: keys.active_fingerprint().to_string(),
        next: keys.next_fingerprint().map(|next| next.to_string()),
        has_old: keys.has_old_ca(),
    };
    rekey::next_action(change, &held)
}

fn apply_due_actions(member: &Member) -> Result<bool, plasmavmc_identity::IdentityError> {
    // Lock before reading the store, as the handling of an offer does: a newly offered CA must not be dropped.
    let mut keys = member.keys.lock();
    let change = current_rotation(member);
    loop {
        match due_rekey_action(change.as_ref(), &keys) {
            Some(RekeyAction::ActivateNext) => keys.activate_next_ca()?,
            Some(RekeyAction::DropOthers) => {
                keys.drop_inactive_cas()?;
                return Ok(true);
            }
            None => return Ok(false),
        }
    }
}

/// Publishes the same settings in a new `Arc`, which the port treats as changed settings.
fn close_connections(port: &PortTls) {
    port.send_modify(|tls| {
        if let Some(tls) = tls {
            *tls = Arc::new(ServerConfig::clone(tls));
        }
    });
}

#[cfg(test)]
mod tests {
    use plasmavmc_core::view::Stored;

    use super::*;

    fn check(now: Option<(&str, KeyRotationStep)>, next: (&str, KeyRotationStep), expected: bool) {
        let change = |(authority, step): (&str, KeyRotationStep)| KeyRotation {
            authority: authority.to_owned(),
            step,
        };
        let mut view = ClusterView::default();
        let config = ClusterConfig {
            key_change: now.map(change),
            ..ClusterConfig::default()
        };
        view.config.insert(SingletonId, Stored::new(config, 7));
        let written = step_transaction(&view, &change(next));
        assert_eq!(written.is_ok(), expected, "{now:?} {next:?}");
    }

    #[test]
    fn no_step_is_left_out_and_a_new_authority_that_is_in_use_is_not_replaced() {
        use KeyRotationStep::{Done, Offered, Shown};
        for now in [None, Some(("a", Offered)), Some(("a", Done))] {
            check(now, ("b", Offered), true);
            check(now, ("b", Shown), false);
            check(now, ("b", Done), false);
        }
        check(Some(("a", Shown)), ("b", Offered), false);
        check(Some(("a", Offered)), ("a", Shown), true);
        check(Some(("a", Offered)), ("a", Done), false);
        check(Some(("a", Shown)), ("a", Done), true);
    }
}
