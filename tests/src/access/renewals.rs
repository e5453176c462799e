//! The key of the cluster is replaced again and again: by one host, by two at once, and by one whose server dies.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use plasmavmc_proto::api::RotateAuthorityRequest;
use rand::RngExt;

use super::strangers::{try_revoked_cert, try_valid_cert};
use super::{HOSTS, TlsTorture, WAIT_TIMEOUT, is_transient};
use crate::lab::cluster::{code_and_reason, until};

/// The time between two replacements, in which users log in again and work.
pub const ROTATION_INTERVAL: Duration = Duration::from_secs(5);
/// A replacement waits for hosts that do not answer.
const ROTATION_TIMEOUT: Duration = Duration::from_secs(60);
const ROTATION_START_TIMEOUT: Duration = Duration::from_secs(10);
/// The longest time from the arrival of a new key until the server dies. Most replacements take longer.
const MAX_KILL_DELAY_MS: u64 = 400;
/// What a replacement may answer if a host is down, or if another one is under way.
const EXPECTED_ERRORS: [&str; 3] = ["KEY_NOT_TAKEN", "OLD_KEY_IN_USE", "KEY_ROTATION_IN_PROGRESS"];

pub async fn run_rotations(world: &TlsTorture<'_>) -> Result<()> {
    let mut turn = 0;
    while !world.is_finished() {
        let asked = turn % HOSTS;
        match turn % 4 {
            1 => {
                let both = tokio::join!(rotate_key(world, asked), rotate_key(world, (asked + 1) % HOSTS));
                both.0.and(both.1)?;
            }
            3 => kill_during_rotation(world, asked).await?,
            _ => {
                rotate_key(world, asked).await?;
            }
        }
        world.sleep(ROTATION_INTERVAL).await;
        turn += 1;
    }
    Ok(())
}

/// Replaces the key through one host. Returns the fingerprint of the new one, or `None` if this has to be repeated.
async fn rotate_key(world: &TlsTorture<'_>, asked: usize) -> Result<Option<String>> {
    let before = world.authorities();
    let client = world.cluster.client_with_timeout(asked, ROTATION_TIMEOUT)?;
    match client
        .cluster()
        .rotate_authority(RotateAuthorityRequest { stolen: false })
        .await
    {
        Ok(answer) => {
            let new = answer.into_inner().authority;
            eprintln!("{} replaced the key", world.cluster.host_name(asked));
            world.record_rotation(&new, before);
            Ok(Some(new))
        }
        Err(status) if is_transient(&status) || EXPECTED_ERRORS.contains(&code_and_reason(&status).1.as_str()) => {
            Ok(None)
        }
        Err(status) => bail!(
            "{} does not replace the key: {status:?}",
            world.cluster.host_name(asked)
        ),
    }
}

/// Kills the server that replaces the key, at any moment of that.
async fn kill_during_rotation(world: &TlsTorture<'_>, asked: usize) -> Result<()> {
    let _outage = world.outage.lock().await;
    let keys = world.cluster.ca_dir(asked);
    let server = world.cluster.server(asked).context("a server")?;
    let killed = async {
        let begun = until("a new key to arrive", ROTATION_START_TIMEOUT, async || {
            match keys.join("next").exists() || keys.join("old").exists() {
                true => Ok(()),
                false => Err("it has not"),
            }
        });
        // The replacement may be refused, or complete before this is seen. The server dies in any case.
        let has_begun = begun.await.is_ok();
        let lives_on_ms = rand::rng().random_range(0..MAX_KILL_DELAY_MS);
        world.sleep(Duration::from_millis(lives_on_ms)).await;
        world.record_host_down(asked);
        server.kill();
        has_begun
    };
    let (replaced, has_begun) = tokio::join!(rotate_key(world, asked), killed);
    if replaced?.is_none() && has_begun {
        world.update_report(|report| report.interrupted += 1);
    }
    world.restart_and_wait(asked).await
}

/// Replaces the key once more. Then all hosts must have the new one, and every earlier one must open nothing.
pub async fn check_final_rotation(world: &TlsTorture<'_>) -> Result<()> {
    let new = until("the last new key", WAIT_TIMEOUT, async || {
        match rotate_key(world, 0).await {
            Ok(Some(new)) => Ok(new),
            Ok(None) => Err("it has to be repeated".to_owned()),
            Err(error) => Err(format!("{error:#}")),
        }
    })
    .await?;
    for host in 0..HOSTS {
        until("a host to accept the new key", WAIT_TIMEOUT, async || {
            let own = world.authority(host)?;
            ensure!(own.fingerprint().to_string() == new, "host {host} has another one");
            let accepted = try_valid_cert(world, host, &own).await?;
            ensure!(accepted == [true, true], "host {host}: {accepted:?}");
            anyhow::Ok(())
        })
        .await?;
        for revoked in world.revoked_certs() {
            let refused = until("an old key to be refused", WAIT_TIMEOUT, async || {
                let valid = world.authority(host)?.fingerprint();
                let opened = try_revoked_cert(world, host, valid, &revoked).await?;
                ensure!(opened == [false, false], "it opens {opened:?}");
                anyhow::Ok(())
            });
            if let Err(error) = refused.await {
                world.update_report(|report| report.wrongly_allowed += 1);
                world.add_problem(format!("host {host}, {}: {error:#}", revoked.how));
            }
        }
    }
    let keys = world.authorities();
    let keys: BTreeSet<String> = keys.iter().map(|key| key.fingerprint().to_string()).collect();
    world.update_report(|report| report.keys_at_end = keys.len());
    Ok(())
}
