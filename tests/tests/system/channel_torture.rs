//! A short run of the channel torture, with one boot; `cargo xtask torture channel` does the long one.

use plasmavmc_tests::channel_torture::{Options, run};

#[tokio::test(flavor = "multi_thread")]
async fn flow_returns_after_every_abuse_and_no_descriptor_is_left() {
    let options = Options {
        guest: None,
        starts: 0,
        reconnects: 5,
        agent_kills: 1,
        orders: 0,
    };
    let report = run(&options).await.unwrap();
    assert!(report.is_success(), "{report:?}");
    assert_eq!((report.reconnects, report.agent_kills), (5, 1));
}
