//! The SSH keys that new VMs get if none are given for them.

use plasmavmc_api::{ApiError, Backend};
use plasmavmc_core::vms::lifecycle::Rejection;
use plasmavmc_proto::api::SetSshKeysRequest;
use plasmavmc_store::{ClusterConfig, Key, Transaction};
use plasmavmc_types::{Checks, CloudInit, Invalid, Role, SshKey};

use super::records::settings;

/// Adds and removes keys, which only an admin may do, and returns those that there are now.
pub async fn set(backend: &Backend, role: Role, asked: &SetSshKeysRequest) -> Result<Vec<SshKey>, ApiError> {
    if role < Role::Admin && *asked != SetSshKeysRequest::default() {
        return Err(Rejection::needs_admin("change the SSH keys of new VMs".to_owned()).into());
    }
    let set = backend.change_to(|view| {
        let stored = settings(view)?;
        let ssh_keys = changed(&stored.value.ssh_keys, asked)?;
        if ssh_keys == stored.value.ssh_keys {
            return Ok((None, ssh_keys));
        }
        let config = ClusterConfig {
            ssh_keys: ssh_keys.clone(),
            ..stored.value
        };
        let write = Transaction::new().expect(Key::CONFIG, stored.revision).put(config);
        Ok((Some(write), ssh_keys))
    });
    let ssh_keys = set.await?;
    if *asked != SetSshKeysRequest::default() {
        tracing::info!(keys = ssh_keys.len(), "updated the SSH keys for new VMs");
    }
    Ok(ssh_keys)
}

fn changed(before: &[SshKey], asked: &SetSshKeysRequest) -> Result<Vec<SshKey>, Invalid> {
    let mut checks = Checks::of("SSH keys");
    let stays = |key: &&SshKey| !asked.remove.iter().any(|removed| removed == key.as_str());
    let mut keys: Vec<SshKey> = before.iter().filter(stays).cloned().collect();
    for (index, text) in asked.add.iter().enumerate() {
        let key = checks.take(&format!("add[{index}]"), SshKey::new(text.as_str()));
        keys.extend(key.filter(|key| !keys.contains(key)));
    }
    checks.require_at_most("add", keys.len(), CloudInit::MAX_KEYS);
    checks.finish(keys)
}

#[cfg(test)]
mod tests {
    use plasmavmc_api::played::Played;

    use super::*;

    #[tokio::test]
    async fn keys_are_added_and_removed_once_and_bad_ones_change_nothing() {
        let cluster = Played::of_hosts(1).await;
        let check = async |add: &[&str], remove: &[&str], expected: Option<&[&str]>| {
            let texts = |keys: &[&str]| keys.iter().map(ToString::to_string).collect::<Vec<String>>();
            let asked = SetSshKeysRequest {
                add: texts(add),
                remove: texts(remove),
            };
            let keys = set(&cluster.backend, Role::Admin, &asked).await.ok();
            let keys = keys.map(|keys| keys.into_iter().map(String::from).collect::<Vec<String>>());
            assert_eq!(keys, expected.map(texts), "{asked:?}");
        };
        let (me, bob) = ("ssh-ed25519 AAAA me@home", "ssh-rsa BBBB bob");
        check(&[], &[], Some(&[])).await;
        check(&[me, bob, me], &[], Some(&[me, bob])).await;
        check(&["ssh-rsa CCCC", "no key"], &[me], None).await;
        let before = cluster.cache.config().unwrap().revision;
        check(&[me], &["ssh-rsa CCCC"], Some(&[me, bob])).await;
        assert_eq!(cluster.cache.config().unwrap().revision, before);
        check(&[], &[me], Some(&[bob])).await;
    }
}
