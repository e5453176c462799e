//! What people are told about the disks of a VM.

use plasmavmc_types::{Copy, CopyState, HostId};

use super::{COPIES, Known};

fn join(names: &[String]) -> String {
    names.join(" and ")
}

/// Whether the disks would survive the loss of a host, and what the VM waits for if it cannot run. `clock` formats the
/// time since when an older copy lacks data.
pub fn told(known: &Known<'_>, clock: impl Fn(u64) -> String) -> String {
    let name = |host: HostId| known.view.host_name(host);
    let copies = &known.copies.value.copies;
    let there: Vec<String> = copies
        .keys()
        .copied()
        .filter(|host| known.is_there(*host))
        .map(name)
        .collect();
    if there.len() >= COPIES {
        return format!("protected: in sync on {}", join(&there));
    }
    let first = if let [only] = there.as_slice() {
        format!("not protected: only {only} is in sync")
    } else {
        let in_set = copies.iter().filter(|(_, copy)| copy.state == CopyState::In);
        let (back, away): (Vec<HostId>, Vec<HostId>) =
            in_set.map(|(host, _)| *host).partition(|host| known.is_open(*host));
        let [back, away] = [back, away].map(|hosts| join(&hosts.into_iter().map(name).collect::<Vec<_>>()));
        match (back.is_empty(), away.is_empty()) {
            (true, true) => "no replica is in sync".to_owned(),
            (true, false) => format!("waiting for {away}"),
            (false, true) => format!("will start on {back} from a crash-consistent replica"),
            (false, false) => format!(
                "waiting for {away}; otherwise starts on {back} from a crash-consistent replica \
                 in a few minutes"
            ),
        }
    };
    let others = copies
        .iter()
        .filter_map(|(host, copy)| of_copy(&name(*host), copy, &clock));
    let is_alone = copies.len() < known.wanted();
    let alone = is_alone.then(|| {
        "no other host has a replica: this requires an online host with the VM's pools and \
             networks"
            .to_owned()
    });
    let all: Vec<String> = [first].into_iter().chain(others).chain(alone).collect();
    all.join("; ")
}

/// `None`: it was named as one that has all data.
fn of_copy(host: &str, copy: &Copy, clock: &impl Fn(u64) -> String) -> Option<String> {
    match copy.state {
        CopyState::In => None,
        CopyState::Out if copy.left_at_ms == 0 => Some(format!("replica on {host} is out of sync")),
        CopyState::Out => Some(format!(
            "replica on {host} is out of sync since {}",
            clock(copy.left_at_ms)
        )),
        CopyState::Copying if copy.boot.is_none() => {
            Some(format!("replica on {host} will sync while the VM is running"))
        }
        CopyState::Copying => Some(format!("replica on {host} is incomplete and cannot be used")),
        CopyState::Spared => Some(format!("replica on {host} might have newer data and is preserved")),
    }
}
