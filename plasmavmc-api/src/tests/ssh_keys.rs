//! The SSH keys of new guests.

use plasmavmc_store::{ClusterConfig, Key, Transaction};
use plasmavmc_types::SshKey;

use super::*;

#[tokio::test(start_paused = true)]
async fn a_new_guest_gets_the_keys_of_the_cluster_unless_its_creator_gives_others() {
    let cluster = SimulatedCluster::with_hosts(1).await;
    let (ours, own) = ("ssh-ed25519 AAAA us", "ssh-ed25519 BBBB me");
    let config = ClusterConfig {
        ssh_keys: vec![SshKey::new(ours).unwrap()],
        ..ClusterConfig::default()
    };
    let seen = cluster.cache.cluster_config().unwrap().revision;
    cluster
        .commit_txn(Transaction::new().expect(Key::CONFIG, seen).put(config))
        .await;
    for (name, given, expected) in [("one", None, ours), ("two", Some(own), own)] {
        let cloud_init = api::CloudInit {
            ssh_keys: given.map(str::to_owned).into_iter().collect(),
            ..Default::default()
        };
        let request = api::CreateVmRequest {
            cloud_init: Some(cloud_init),
            powered_off: true,
            ..small(name)
        };
        let vm = create::create(&cluster.backend, request, patient()).await.unwrap();
        assert_eq!(vm.spec.unwrap().cloud_init.unwrap().ssh_keys, [expected]);
    }
}
