//! Replaces the key of the cluster while everything runs, so that hosts that were removed have no use for theirs.
//!
//! ```text
//!   rotate    the server that is asked: writes a step once every host has taken the one before (`core::rekey`)
//!   follow    every server: takes the steps
//! ```
//! If the server that is asked dies, the next call first completes what was begun, if hosts show the new authority
//! already. Then it begins anew: a host that was removed in between may have that key.
//!
//! Must never: write a step that locks a host of the cluster out.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use plasmavmc_api::{ApiError, ClusterError, Member};
use plasmavmc_core::access::rekey;
use plasmavmc_core::access::rekey::{Act, Held};
use plasmavmc_core::view::ClusterView;
use plasmavmc_identity::Authority;
use plasmavmc_proto::node::AuthorityRequest;
use plasmavmc_store::chain::chain;
use plasmavmc_store::{ClusterConfig, Key, KeyChange, KeyStep, TheCluster, Transaction, peers};
use plasmavmc_types::HostId;
use rustls::ServerConfig;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tonic::{Code, Status};

/// How long a host may take to answer.
const ANSWERS_WITHIN: Duration = Duration::from_secs(4);
/// How long all hosts may take to show certificates of the new authority.
const SHOWN_WITHIN: Duration = Duration::from_secs(12);
const LOOK_AGAIN: Duration = Duration::from_millis(200);
const TRY_AGAIN: Duration = Duration::from_secs(1);

/// For new connections to a port. Those that are open end when it is replaced.
pub type PortTls = watch::Sender<Option<Arc<ServerConfig>>>;

/// Replaces the key. Returns the fingerprint of the new authority.
pub async fn rotate(place: &Member) -> Result<String, ApiError> {
    place.backend.catch_up().await?;
    if let Some(begun) = change_in(place).filter(|change| change.step == KeyStep::Shown) {
        complete(place, &begun.authority).await?;
    }
    let authority = offer(place).await?;
    complete(place, &authority).await?;
    tracing::info!(%authority, "rotated the cluster key");
    Ok(authority)
}

/// Lets hosts drop the old authority, once all of them show this one.
async fn complete(place: &Member, authority: &str) -> Result<(), ApiError> {
    until_shown(place, authority).await?;
    write(place, authority, KeyStep::Done).await
}

/// Gives every host a new authority, and lets them show it.
pub(super) async fn offer(place: &Member) -> Result<String, ApiError> {
    // Asked before anything changes.
    all_answer(&ask_all(place, &AuthorityRequest::default()).await)?;
    let authority = Authority::generate().map_err(|error| ApiError::Internal(chain(&error)))?;
    let fingerprint = authority.fingerprint().to_string();
    write(place, &fingerprint, KeyStep::Offered).await?;
    let request = AuthorityRequest {
        ca_certificate: authority.certificate_pem().to_owned(),
        ca_key: authority.key_pem().to_owned(),
    };
    all_answer(&ask_all(place, &request).await)?;
    write(place, &fingerprint, KeyStep::Shown).await?;
    Ok(fingerprint)
}

async fn until_shown(place: &Member, authority: &str) -> Result<(), ApiError> {
    let begun = Instant::now();
    loop {
        let hosts = shown_by_all(place).await;
        let behind = rekey::behind(authority, &hosts);
        if behind.is_empty() {
            return Ok(());
        }
        if begun.elapsed() > SHOWN_WITHIN {
            let hosts = behind.join(", ");
            return Err(ClusterError::OldKeyInUse { hosts }.into());
        }
        sleep(LOOK_AGAIN).await;
    }
}

/// The name of a host, and the fingerprint of the authority whose certificates it shows.
type Answer = (String, Result<String, Status>);

/// Sends this to every host, also to witnesses.
async fn ask_all(place: &Member, request: &AuthorityRequest) -> Vec<Answer> {
    let members: Vec<(HostId, String)> = place.backend.cache.read(|view| {
        let members = peers::members(view);
        members.map(|(id, name, _)| (id, name.to_string())).collect()
    });
    let asked = members.into_iter().map(|(id, name)| async move {
        let shown = ask(place, id, request.clone()).await;
        (name, shown)
    });
    join_all(asked).await
}

async fn ask(place: &Member, host: HostId, request: AuthorityRequest) -> Result<String, Status> {
    let call = |mut server: peers::Server| async move { server.authority(request).await };
    let answer = place.ask(host, None, ANSWERS_WITHIN, call).await?;
    Ok(answer.shown)
}

async fn shown_by_all(place: &Member) -> Vec<(String, Option<String>)> {
    let answers = ask_all(place, &AuthorityRequest::default()).await;
    answers.into_iter().map(|(host, shown)| (host, shown.ok())).collect()
}

fn all_answer(answers: &[Answer]) -> Result<(), ApiError> {
    let silent = answers.iter().filter_map(|(host, shown)| {
        let status = shown.as_ref().err()?;
        let why = match status.code() {
            Code::Unimplemented => "its server runs an older version",
            _ => status.message(),
        };
        Some(format!("{host} ({why})"))
    });
    let silent: Vec<String> = silent.collect();
    match silent.is_empty() {
        true => Ok(()),
        false => Err(ClusterError::KeyNotTaken {
            hosts: silent.join(", "),
        }
        .into()),
    }
}

fn change_in(place: &Member) -> Option<KeyChange> {
    place.backend.cache.read(|view| view.settings().key_change)
}

/// Writes the next step, unless another server has begun anew.
async fn write(place: &Member, authority: &str, step: KeyStep) -> Result<(), ApiError> {
    let next = KeyChange {
        authority: authority.to_owned(),
        step,
    };
    place.backend.change(|view| next_step(view, &next)).await
}

fn next_step(view: &ClusterView, next: &KeyChange) -> Result<Option<Transaction>, ApiError> {
    let missing = || ApiError::Internal("the cluster configuration is missing".to_owned());
    let settings = view.config.get(&TheCluster).ok_or_else(missing)?;
    let now = settings.value.key_change.as_ref();
    if now == Some(next) {
        return Ok(None);
    }
    let is_at = |step| now.is_some_and(|now| now.authority == next.authority && now.step == step);
    let may_follow = match next.step {
        KeyStep::Offered => now.is_none_or(|now| now.step != KeyStep::Shown),
        KeyStep::Shown => is_at(KeyStep::Offered),
        KeyStep::Done => is_at(KeyStep::Shown),
    };
    if !may_follow {
        return Err(ClusterError::KeyChangeUnderWay.into());
    }
    let config = ClusterConfig {
        key_change: Some(next.clone()),
        ..settings.value.clone()
    };
    let write = Transaction::new().expect(Key::CONFIG, settings.revision).put(config);
    if next.step != KeyStep::Done {
        return Ok(Some(write));
    }
    // Whoever has an invitation for a host would get the new key with it. No new ones are made meanwhile.
    Ok(Some(view.tokens.iter().fold(write, |write, (id, token)| {
        let key = Key::Token(id.clone());
        write.expect(key.clone(), token.revision).delete(key)
    })))
}

/// What to tell operators while the old key is still accepted.
pub async fn warning(place: &Member) -> Option<String> {
    let change = change_in(place).filter(|change| change.step != KeyStep::Done)?;
    let hosts = shown_by_all(place).await;
    let behind = match rekey::behind(&change.authority, &hosts).as_slice() {
        [] => String::new(),
        hosts => format!(" (new key missing on {})", hosts.join(", ")),
    };
    Some(format!(
        "cluster key rotation is in progress, and the old key is still accepted{behind}: if this \
         persists, rotate the CA again"
    ))
}

/// Takes every step of a replacement on this host, until the server stops.
pub async fn follow(place: Arc<Member>, ports: [PortTls; 2]) {
    let mut taken = None;
    loop {
        let news = place.backend.wait_for(|view| {
            let config = view.config.get(&TheCluster);
            let change = config.and_then(|config| config.value.key_change.as_ref());
            change.filter(|change| taken.as_ref() != Some(*change)).cloned()
        });
        let Ok(change) = news.await else {
            return;
        };
        match take(&place).await {
            Ok(has_dropped) => {
                taken = Some(change);
                if has_dropped {
                    ports.iter().for_each(end_connections);
                }
            }
            Err(error) => {
                tracing::warn!(%error, "failed to install the new cluster key, retrying");
                tokio::select! {
                    () = place.backend.stop.cancelled() => return,
                    () = sleep(TRY_AGAIN) => {}
                }
            }
        }
    }
}

/// Returns whether this host has dropped an authority.
async fn take(place: &Member) -> Result<bool, ApiError> {
    if !is_due(place) {
        // Usual after a start, which must not wait for a quorum here.
        return Ok(false);
    }
    // After a restart, the cache may show an earlier step than the one that this host has already taken.
    place.backend.catch_up().await?;
    take_now(place).map_err(|error| ApiError::CannotStoreKey(chain(&error)))
}

fn is_due(place: &Member) -> bool {
    let keys = place.keys.lock();
    due(change_in(place).as_ref(), &keys).is_some()
}

fn due(change: Option<&KeyChange>, keys: &plasmavmc_identity::Held<'_>) -> Option<Act> {
    let held = Held {
        shown: keys.shown().to_string(),
        next: keys.next().map(|next| next.to_string()),
        has_old: keys.has_old(),
    };
    rekey::due(change, &held)
}

fn take_now(place: &Member) -> Result<bool, plasmavmc_identity::IdentityError> {
    // Locked before the store is looked at, like an offer: a new one must not be dropped.
    let mut keys = place.keys.lock();
    let change = change_in(place);
    loop {
        match due(change.as_ref(), &keys) {
            Some(Act::ShowNext) => keys.show_next()?,
            Some(Act::DropOthers) => {
                keys.drop_others()?;
                return Ok(true);
            }
            None => return Ok(false),
        }
    }
}

/// The same settings under a new address, which the port takes for new ones.
fn end_connections(port: &PortTls) {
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

    fn check(now: Option<(&str, KeyStep)>, next: (&str, KeyStep), expected: bool) {
        let change = |(authority, step): (&str, KeyStep)| KeyChange {
            authority: authority.to_owned(),
            step,
        };
        let mut view = ClusterView::default();
        let config = ClusterConfig {
            key_change: now.map(change),
            ..ClusterConfig::default()
        };
        view.config.insert(TheCluster, Stored::new(config, 7));
        let written = next_step(&view, &change(next));
        assert_eq!(written.is_ok(), expected, "{now:?} {next:?}");
    }

    #[test]
    fn no_step_is_left_out_and_a_new_authority_that_is_in_use_is_not_replaced() {
        use KeyStep::{Done, Offered, Shown};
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
