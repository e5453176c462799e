//! What `plasmavmc pool add` tells the admin.

use plasmavmc_proto::api::CreatePoolRequest;
use prost::Message as _;
use tokio::process::Command;

use super::TIMEOUT;
use super::fake::{FakeServer, single_response};

#[tokio::test]
async fn adding_a_ceph_pool_warns_that_its_vms_share_the_key() {
    let fake = FakeServer::with_responses(|_, request| {
        single_response(&CreatePoolRequest::decode(request).unwrap().pool.unwrap())
    })
    .await;
    let directory = tempfile::tempdir().unwrap();
    std::fs::write(directory.path().join("keyring"), "[client.vms]\nkey = AQ==\n").unwrap();
    for (flags, warns) in [
        ("--ceph vms --monitors 10.0.0.1 --keyring keyring", true),
        ("--nfs 10.0.0.1:/vms", false),
    ] {
        let adding = Command::new(env!("CARGO_BIN_EXE_plasmavmc"))
            .args(["--server", &fake.address, "pool", "add", "fast"])
            .args(flags.split(' '))
            .current_dir(directory.path())
            .kill_on_drop(true)
            .output();
        let output = tokio::time::timeout(TIMEOUT, adding).await.expect("it ends").unwrap();
        assert!(output.status.success(), "{output:?}");
        let notes = String::from_utf8_lossy(&output.stderr);
        assert_eq!(notes.contains("share its key"), warns, "{notes}");
        assert_eq!(notes.contains("network of its host"), warns, "{notes}");
    }
}
