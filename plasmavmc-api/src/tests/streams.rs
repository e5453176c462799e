//! Where streams begin, and how many are allowed.

use plasmavmc_proto::api;
use plasmavmc_types::Role;

use super::*;
use crate::vms::watch;
use crate::{events, operations};

#[tokio::test(start_paused = true)]
async fn streams_begin_where_there_is_something() {
    let cluster = SimulatedCluster::with_hosts(1).await;
    made(&cluster, "web").await;
    let now = cluster.cache.read(|view| view.revision);
    let vms = |from_revision, id: &str| {
        let id = id.to_owned();
        watch::watch(cluster.backend.clone(), api::WatchVmsRequest { from_revision, id })
    };
    let events = |from_revision, vm: &str, host: &str| {
        let (vm, host) = (vm.to_owned(), host.to_owned());
        events::watch(
            cluster.backend.clone(),
            api::WatchEventsRequest {
                from_revision,
                vm,
                host,
                by: String::new(),
            },
            Role::Viewer,
        )
    };
    let ahead = now + 1000;
    check(
        vms(ahead, "").await,
        Code::OutOfRange,
        "REVISION_AHEAD",
        "returned by this cluster",
    );
    check(
        events(ahead, "", "").await,
        Code::OutOfRange,
        "REVISION_AHEAD",
        "returned by this cluster",
    );
    check(vms(0, "nobody").await, Code::NotFound, "VM_NOT_FOUND", "not found");
    check(
        events(0, "nobody", "").await,
        Code::NotFound,
        "VM_NOT_FOUND",
        "not found",
    );
    check(
        events(0, "", "nobody").await,
        Code::NotFound,
        "HOST_NOT_FOUND",
        "not found",
    );
    check(
        operations::watch(cluster.backend.clone(), NOBODY).await,
        Code::NotFound,
        "OPERATION_NOT_FOUND",
        "a limited time",
    );
    cluster.store.compact(now).unwrap();
    check(vms(1, "").await, Code::OutOfRange, "REVISION_COMPACTED", "watch again");
    check(
        events(1, "", "").await,
        Code::OutOfRange,
        "REVISION_COMPACTED",
        "watch again",
    );
}

#[tokio::test(start_paused = true)]
async fn the_vms_that_a_watch_keeps_are_charged_until_it_ends() {
    let cluster = SimulatedCluster::with_hosts(1).await;
    made(&cluster, "web").await;
    let account = &cluster.backend.account;
    let attach = || watch::watch(cluster.backend.clone(), api::WatchVmsRequest::default());
    let all = account.charge(account.limit()).unwrap();
    check(
        attach().await,
        Code::ResourceExhausted,
        "TOO_MANY_REQUESTS",
        "close some",
    );
    drop(all);
    let open = attach().await.unwrap();
    assert!(account.charge(account.limit()).is_err());
    drop(open);
    while account.charge(account.limit()).is_err() {
        tokio::task::yield_now().await;
    }
}
