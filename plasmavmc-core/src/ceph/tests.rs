use plasmavmc_types::ObservedState;

use super::*;
use crate::samples::{Cluster, attempt_id, host_id, vm_id};

fn fast() -> PoolName {
    PoolName::new("fast").unwrap()
}

/// Places the VM on a host, where it runs as the attempt with the host's number.
fn running_on(cluster: Cluster, host: u32) -> Cluster {
    let cluster = cluster.with_placement(1, host).with_vm_state(1, ObservedState::Running);
    cluster.with_vm_status(1, |status| status.attempt = attempt_id(host))
}

fn registration(cluster: &Cluster, host: u32) -> Result<Option<Transaction>, NotOwner> {
    let addresses = [(fast(), format!("10.0.0.{host}:0/7"))];
    register(&cluster.view, vm_id(1), (host_id(host), attempt_id(host)), &addresses)
}

/// Runs a fence to its end, and names its steps. `exited` is an attempt.
fn fencing(cluster: &mut Cluster, host: u32, pools: &[PoolName], exited: Option<u32>) -> Result<String, NotOwner> {
    let mut fence = Fence {
        vm: vm_id(1),
        host: host_id(host),
        pools: pools.iter().cloned().collect(),
        exited: exited.into_iter().map(attempt_id).collect(),
        done: Vec::new(),
    };
    let mut names = Vec::new();
    while let Some(step) = fence.next(&cluster.view)? {
        names.push(match &step {
            FenceStep::Blocklist(clients) => format!("blocklist {}", clients.len()),
            FenceStep::Evict(dead, _) => format!("evict {}", dead.len()),
            FenceStep::SaveFirmware => "save".to_owned(),
            FenceStep::Commit(write) => {
                assert!(commit(cluster, Some(*write.clone())));
                "commit".to_owned()
            }
        });
        fence.done.push(step);
    }
    Ok(names.join(", "))
}

fn registered_on_host_1() -> Cluster {
    let mut cluster = running_on(Cluster::with_hosts(2).with_vm(1), 1);
    let write = registration(&cluster, 1).unwrap();
    assert!(commit(&mut cluster, write));
    cluster
}

fn commit(cluster: &mut Cluster, write: Option<Transaction>) -> bool {
    let revision = cluster.view.revision + 1000;
    write.unwrap().apply_to(&mut cluster.view, revision)
}

#[test]
fn a_writer_is_fenced_only_once_it_has_lost_the_vm() {
    let mut cluster = registered_on_host_1();
    assert_eq!(fencing(&mut cluster, 1, &[fast()], None).unwrap(), "");
    assert_eq!(fencing(&mut cluster, 2, &[fast()], None), Err(NotOwner));

    let mut cluster = running_on(cluster, 2);
    assert_eq!(
        fencing(&mut cluster, 2, &[fast()], None).unwrap(),
        "commit, blocklist 1"
    );
    // Nothing stored tells whether the first try got that far.
    assert_eq!(fencing(&mut cluster, 2, &[fast()], None).unwrap(), "blocklist 1");
    let write = registration(&cluster, 2).unwrap();
    assert!(commit(&mut cluster, write));
    let fenced: Vec<_> = clients(&cluster.view, vm_id(1)).iter().map(|it| it.is_fenced).collect();
    assert_eq!(fenced, [true, false]);
    assert_eq!(fencing(&mut cluster, 1, &[fast()], None), Err(NotOwner));
}

#[test]
fn a_client_is_forgotten_only_when_it_can_no_longer_write() {
    let own = registered_on_host_1();
    let moved = running_on(own.clone(), 2);
    let mut fenced = moved.clone();
    fencing(&mut fenced, 2, &[fast()], None).unwrap();
    for (mut cluster, host, pools, exited, expected) in [
        (own.clone(), 1, vec![], Some(1), "evict 1, save, commit"),
        (own, 1, vec![fast()], Some(1), "evict 1, save, commit"),
        (moved.clone(), 1, vec![], Some(1), "evict 1, commit"),
        (fenced.clone(), 1, vec![], Some(1), "blocklist 1, evict 0, commit"),
        (fenced.without_host(1), 2, vec![], None, "blocklist 1, evict 0, commit"),
        (
            moved.without_host(1),
            2,
            vec![fast()],
            None,
            "commit, blocklist 1, evict 0, commit",
        ),
    ] {
        assert_eq!(fencing(&mut cluster, host, &pools, exited).unwrap(), expected);
        assert_eq!(clients(&cluster.view, vm_id(1)), []);
    }
}

#[test]
fn a_writer_that_registers_after_a_failover_is_refused() {
    let cluster = running_on(Cluster::with_hosts(2).with_vm(1), 1);
    let late = registration(&cluster, 1).unwrap();
    let mut cluster = running_on(cluster, 2);
    assert!(!commit(&mut cluster, late));
    assert_eq!(registration(&cluster, 1), Err(NotOwner));
}

#[test]
fn a_clone_is_flattened_if_its_chain_is_long_and_its_data_fits() {
    let space = |free_gb: u64| {
        Some(FilesystemSpace {
            total_bytes: 100 << 30,
            free_bytes: free_gb << 30,
        })
    };
    for (ancestors, space, expected) in [
        (MAX_ANCESTORS, space(90), false),
        (MAX_ANCESTORS + 1, space(90), true),
        (MAX_ANCESTORS + 1, space(10), false),
        (MAX_ANCESTORS + 1, None, false),
    ] {
        assert_eq!(
            should_flatten(ancestors, 10 << 30, space),
            expected,
            "{ancestors} {space:?}"
        );
    }
    assert_eq!(
        [space(2), space(1), None].map(may_keep_flattening),
        [true, false, false]
    );
}

#[test]
fn every_client_counts_as_the_qemu_unless_it_cannot_be() {
    let list = |text: &str| text.split_whitespace().map(str::to_owned).collect::<Vec<_>>();
    for (watchers, bystanders, expected) in [
        ("here/1 here/2 there/3", "", "here/1 here/2"),
        ("here/1 here/2 there/3", "here/1", "here/2"),
        ("here/1 nat/2 there/3", "here/1", "nat/2 there/3"),
        ("here/1", "here/1", ""),
    ] {
        let found = possible_writers(list(watchers), &list(bystanders), |it| it.starts_with("here"));
        assert_eq!(found, list(expected), "{watchers} without {bystanders}");
    }
}
