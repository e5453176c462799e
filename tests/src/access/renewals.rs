//! The key of the cluster is replaced again and again: by one host, by two at once, and by one whose server dies.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use plasmavmc_proto::api::RotateAuthorityRequest;
use rand::RngExt;

use super::strangers::{is_served, opened_by};
use super::{HOSTS, PATIENCE, World, is_passing};
use crate::lab::cluster::{code_and_reason, until};

/// The time between two replacements, in which users log in again and work.
pub const BETWEEN: Duration = Duration::from_secs(5);
/// A replacement waits for hosts that do not answer.
const REPLACED_TIMEOUT: Duration = Duration::from_secs(60);
const BEGUN_TIMEOUT: Duration = Duration::from_secs(10);
/// The longest time from the arrival of a new key until the server dies. Most replacements take longer.
const LIVES_ON_MS: u64 = 400;
/// What a replacement may answer if a host is down, or if another one is under way.
const DOCUMENTED: [&str; 3] = ["KEY_NOT_TAKEN", "OLD_KEY_IN_USE", "KEY_ROTATION_IN_PROGRESS"];

pub async fn renew(world: &World<'_>) -> Result<()> {
    let mut turn = 0;
    while !world.is_over() {
        let asked = turn % HOSTS;
        match turn % 4 {
            1 => {
                let both = tokio::join!(replace(world, asked), replace(world, (asked + 1) % HOSTS));
                both.0.and(both.1)?;
            }
            3 => interrupted(world, asked).await?,
            _ => {
                replace(world, asked).await?;
            }
        }
        world.pause(BETWEEN).await;
        turn += 1;
    }
    Ok(())
}

/// Replaces the key through one host. Returns the fingerprint of the new one, or `None` if this has to be repeated.
async fn replace(world: &World<'_>, asked: usize) -> Result<Option<String>> {
    let before = world.authorities();
    let client = world.cluster.client_with_timeout(asked, REPLACED_TIMEOUT)?;
    match client.cluster().rotate_authority(RotateAuthorityRequest {}).await {
        Ok(answer) => {
            let new = answer.into_inner().authority;
            eprintln!("{} replaced the key", world.cluster.name(asked));
            world.renewed(&new, before);
            Ok(Some(new))
        }
        Err(status) if is_passing(&status) || DOCUMENTED.contains(&code_and_reason(&status).1.as_str()) => Ok(None),
        Err(status) => bail!("{} does not replace the key: {status:?}", world.cluster.name(asked)),
    }
}

/// Kills the server that replaces the key, at any moment of that.
async fn interrupted(world: &World<'_>, asked: usize) -> Result<()> {
    let _outage = world.outage.lock().await;
    let keys = world.cluster.ca_dir(asked);
    let server = world.cluster.server(asked).context("a server")?;
    let killed = async {
        let begun = until("a new key to arrive", BEGUN_TIMEOUT, async || {
            match keys.join("next").exists() || keys.join("old").exists() {
                true => Ok(()),
                false => Err("it has not"),
            }
        });
        // The replacement may be refused, or complete before this is seen. The server dies in any case.
        let has_begun = begun.await.is_ok();
        let lives_on_ms = rand::rng().random_range(0..LIVES_ON_MS);
        world.pause(Duration::from_millis(lives_on_ms)).await;
        world.goes_down(asked);
        server.kill();
        has_begun
    };
    let (replaced, has_begun) = tokio::join!(replace(world, asked), killed);
    if replaced?.is_none() && has_begun {
        world.count(|report| report.interrupted += 1);
    }
    world.comes_back(asked).await
}

/// Replaces the key once more. Then all hosts must have the new one, and every earlier one must open nothing.
pub async fn only_the_last_one_is_left(world: &World<'_>) -> Result<()> {
    let new = until("the last new key", PATIENCE, async || match replace(world, 0).await {
        Ok(Some(new)) => Ok(new),
        Ok(None) => Err("it has to be repeated".to_owned()),
        Err(error) => Err(format!("{error:#}")),
    })
    .await?;
    for host in 0..HOSTS {
        until("a host to accept the new key", PATIENCE, async || {
            let own = world.authority(host)?;
            ensure!(own.fingerprint().to_string() == new, "host {host} has another one");
            let accepted = is_served(world, host, &own).await?;
            ensure!(accepted == [true, true], "host {host}: {accepted:?}");
            anyhow::Ok(())
        })
        .await?;
        for revoked in world.revoked() {
            let refused = until("an old key to be refused", PATIENCE, async || {
                let valid = world.authority(host)?.fingerprint();
                let opened = opened_by(world, host, valid, &revoked).await?;
                ensure!(opened == [false, false], "it opens {opened:?}");
                anyhow::Ok(())
            });
            if let Err(error) = refused.await {
                world.count(|report| report.wrongly_allowed += 1);
                world.problem(format!("host {host}, {}: {error:#}", revoked.how));
            }
        }
    }
    let keys = world.authorities();
    let keys: BTreeSet<String> = keys.iter().map(|key| key.fingerprint().to_string()).collect();
    world.count(|report| report.keys_at_end = keys.len());
    Ok(())
}
