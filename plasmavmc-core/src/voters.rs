//! Chooses the members of the store that vote: three or five, spread over zones. The others only follow.
//!
//! Must never: give a vote to a member that is behind, or take it from the leader.

use std::collections::{BTreeMap, BTreeSet};

use plasmavmc_types::{HostMode, HostRecord};

use crate::view::{ClusterView, HeartbeatAges};

/// A voter that has been behind this long is replaced. A restart of its server takes less.
pub const REPLACE_VOTER_AFTER_MS: u64 = 30_000;

pub const DECISION_KIND: &str = "voters";

/// A member of the store, as the leader sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoreMember {
    pub id: u64,
    pub address: String,
    pub is_voter: bool,
    pub is_leader: bool,
    /// For how long it has lacked entries of the log; 0 if it keeps up.
    pub behind_ms: u64,
}

/// An even number of voters tolerates no more failures than one fewer, and more than five only slow each write down.
fn desired_count(members: usize) -> usize {
    match members {
        5.. => 5,
        4 => 3,
        all => all,
    }
}

/// Names a zone whose failure would end the quorum. With all hosts in one zone, nobody expects otherwise.
pub fn zone_warning(view: &ClusterView, voters: &[&str]) -> Option<String> {
    let zone_of = |name: &&str| view.host_record(view.host_named(name)?)?.zone();
    let zones: Vec<_> = voters.iter().filter_map(zone_of).collect();
    let count = |zone| zones.iter().filter(|it| **it == zone).count();
    let zone = *zones.iter().find(|zone| count(**zone) * 2 >= voters.len())?;
    view.host_records().any(|record| record.zone() != Some(zone)).then(|| {
        let (lost, all) = (count(zone), voters.len());
        format!("zone {zone} has {lost} of the {all} voters, so its failure ends the quorum: add a host or a witness in a third zone")
    })
}

/// Whether a host may be about to be fenced. New voters would wait a whole failover timeout before they let that happen.
pub fn is_any_host_overdue(view: &ClusterView, heartbeat_ages: &HeartbeatAges) -> bool {
    // Without a quorum that answers, no host is fenced, and only other voters can help.
    if heartbeat_ages.voters.gapless_for_ms.is_none() {
        return false;
    }
    let mut open = view
        .hosts
        .keys()
        .filter(|host| view.open_session_epoch(**host).is_some());
    open.any(|host| heartbeat_ages.is_late(*host, &view.timings()))
}

/// The members that should vote. The current voters stay unless others are better.
pub fn choose(view: &ClusterView, members: &[StoreMember]) -> BTreeSet<u64> {
    let current = || members.iter().filter(|it| it.is_voter).map(|it| it.id).collect();
    let with_address = view
        .host_records()
        .filter_map(|it| Some((it.cluster_address()?.as_str(), it)));
    let records: BTreeMap<&str, &HostRecord> = with_address.collect();
    let record = |member: &StoreMember| records.get(member.address.as_str()).copied();
    let mut candidates: Vec<_> = members.iter().map(|member| (member, record(member))).collect();
    let is_leaving = |record: &HostRecord| view.departure(record.id()).is_some();
    // A host that shuts down has based its plan on the current voters.
    if candidates
        .iter()
        .any(|(member, record)| member.behind_ms == 0 && record.is_some_and(is_leaving))
    {
        return current();
    }
    // A member that has lost its store shares its address with its old ID, and replaces that by itself.
    let mut addresses = BTreeMap::<&str, usize>::new();
    for member in members {
        *addresses.entry(&member.address).or_default() += 1;
    }
    let is_only_id = |member: &StoreMember| addresses.get(member.address.as_str()) == Some(&1);
    candidates.retain(|(member, record)| {
        let is_active = record.is_some_and(|record| record.mode() == HostMode::Active);
        member.is_voter || member.behind_ms == 0 && is_active && is_only_id(member)
    });
    let (mut voters, mut zones) = (BTreeSet::new(), Vec::new());
    while voters.len() < desired_count(addresses.len()) {
        let others = candidates.iter().filter(|(member, _)| !voters.contains(&member.id));
        let best = others.min_by_key(|(member, record)| {
            let zone = record.and_then(HostRecord::zone);
            (
                !member.is_leader,
                member.behind_ms >= REPLACE_VOTER_AFTER_MS,
                zones.iter().filter(|it| Some(**it) == zone).count(),
                !record.is_some_and(HostRecord::is_witness),
                !member.is_voter,
                member.behind_ms > 0,
                member.id,
            )
        });
        let Some((member, record)) = best else { break };
        voters.insert(member.id);
        zones.extend(record.and_then(HostRecord::zone));
    }
    voters
}

#[cfg(test)]
mod tests {
    use plasmavmc_types::{HostId, HostName, ShortName};

    use super::*;
    use crate::stored::Entry;

    /// Each word is a member: its zone or `-`, then `v` for a voter, `x` if it is dead, `s` if it is slow, and `w` for a
    /// witness. The first one leads.
    fn chosen(members: &str) -> Vec<u64> {
        let mut view = ClusterView::default();
        let members = members.split(' ').zip(1..).map(|(word, id): (&str, u64)| {
            let (zone, flags) = word.split_at(1);
            let (name, address) = (HostName::new(format!("h{id}")).unwrap(), format!("h{id}:1"));
            let host = HostId::from_uuid(uuid::Uuid::from_u128(id.into()));
            let record = HostRecord::new(host, name, vec![address.parse().unwrap()]).unwrap();
            let record = record
                .with_cluster_address(address.parse().ok())
                .with_witness(flags.contains('w'));
            view.put(Entry::from(record.with_zone(ShortName::new(zone).ok())), 1);
            StoreMember {
                id,
                address,
                is_voter: flags.contains('v'),
                is_leader: id == 1,
                behind_ms: if flags.contains('x') {
                    REPLACE_VOTER_AFTER_MS
                } else {
                    flags.contains('s').into()
                },
            }
        });
        let members: Vec<_> = members.collect();
        choose(&view, &members).into_iter().collect()
    }

    #[test]
    fn three_or_five_members_vote() {
        assert_eq!(chosen("-v -"), [1, 2]);
        assert_eq!(chosen("-v -v -v -v"), [1, 2, 3]);
        assert_eq!(chosen("-v -v -v - -"), [1, 2, 3, 4, 5]);
        assert_eq!(chosen("-v - -v -v -v -v"), [1, 3, 4, 5, 6]);
    }

    #[test]
    fn a_dead_voter_is_replaced_only_by_a_member_that_keeps_up() {
        assert_eq!(chosen("-v -vs -v -"), [1, 2, 3]);
        assert_eq!(chosen("-v -vx -v -"), [1, 3, 4]);
        assert_eq!(chosen("-v -vx -v -s"), [1, 2, 3]);
        assert_eq!(chosen("-v -vx -v"), [1, 2, 3]);
    }

    #[test]
    fn no_zone_has_more_voters_than_it_must() {
        assert_eq!(chosen("av av av av av b b c"), [1, 2, 6, 7, 8]);
        assert_eq!(chosen("av av av bv bv b -vw"), [1, 2, 4, 5, 7]);
        assert_eq!(chosen("av av bv bv cvx a cx"), [1, 2, 3, 4, 6]);
    }
}
