//! The SSH keys that new VMs get if none are given for them.

use plasmavmc_api::{ApiError, Backend};
use plasmavmc_core::vms::lifecycle::Rejection;
use plasmavmc_proto::api::SetSshKeysRequest;
use plasmavmc_store::{ClusterConfig, Key, Transaction};
use plasmavmc_types::{CloudInit, Role, SshKey, ValidationError, Validator};

use super::records::cluster_config;

/// Adds and removes keys, which only an admin may do, and returns those that there are now.
pub async fn set(backend: &Backend, role: Role, request: &SetSshKeysRequest) -> Result<Vec<SshKey>, ApiError> {
    if role < Role::Admin && *request != SetSshKeysRequest::default() {
        return Err(Rejection::needs_admin("change the SSH keys of new VMs".to_owned()).into());
    }
    let set = backend.change_returning(|view| {
        let stored = cluster_config(view)?;
        let ssh_keys = updated_keys(&stored.value.ssh_keys, request)?;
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
    if *request != SetSshKeysRequest::default() {
        tracing::info!(keys = ssh_keys.len(), "updated the SSH keys for new VMs");
    }
    Ok(ssh_keys)
}

fn updated_keys(before: &[SshKey], request: &SetSshKeysRequest) -> Result<Vec<SshKey>, ValidationError> {
    let mut checks = Validator::new("SSH keys");
    let stays = |key: &&SshKey| !request.remove.iter().any(|removed| removed == key.as_str());
    let mut keys: Vec<SshKey> = before.iter().filter(stays).cloned().collect();
    for (index, text) in request.add.iter().enumerate() {
        let key = checks.ok_or_record(&format!("add[{index}]"), SshKey::new(text.as_str()));
        keys.extend(key.filter(|key| !keys.contains(key)));
    }
    checks.require_max_entries("add", keys.len(), CloudInit::MAX_SSH_KEYS);
    checks.into_result(keys)
}

#[cfg(test)]
mod tests {
    use plasmavmc_api::simulated::SimulatedCluster;

    use super::*;

    #[tokio::test]
    async fn keys_are_added_and_removed_once_and_bad_ones_change_nothing() {
        let cluster = SimulatedCluster::with_hosts(1).await;
        let check = async |add: &[&str], remove: &[&str], expected: Option<&[&str]>| {
            let texts = |keys: &[&str]| keys.iter().map(ToString::to_string).collect::<Vec<String>>();
            let request = SetSshKeysRequest {
                add: texts(add),
                remove: texts(remove),
            };
            let keys = set(&cluster.backend, Role::Admin, &request).await.ok();
            let keys = keys.map(|keys| keys.into_iter().map(String::from).collect::<Vec<String>>());
            assert_eq!(keys, expected.map(texts), "{request:?}");
        };
        let (me, bob) = ("ssh-ed25519 AAAA me@home", "ssh-rsa BBBB bob");
        check(&[], &[], Some(&[])).await;
        check(&[me, bob, me], &[], Some(&[me, bob])).await;
        check(&["ssh-rsa CCCC", "no key"], &[me], None).await;
        let before = cluster.cache.cluster_config().unwrap().revision;
        check(&[me], &["ssh-rsa CCCC"], Some(&[me, bob])).await;
        assert_eq!(cluster.cache.cluster_config().unwrap().revision, before);
        check(&[], &[me], Some(&[bob])).await;
    }
}
