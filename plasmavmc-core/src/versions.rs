//! The feature level of a cluster, while its hosts are upgraded one by one.
//!
//! ```text
//!   all hosts 1, level 1 --upgrade--> all hosts 2, level 1 --finish--> all hosts 2, level 2
//!                        <--back-----
//! ```
//! Each server writes its version into its host's record, and rewrites the settings with it. So of a raise and a host
//! that goes back, the later one sees the other.
//!
//! Must never: store what a host of the cluster's level would misunderstand; raise the level above that of any host.

use plasmavmc_types::{FeatureLevel, HostRecord, Reason, WorkflowKind};

use crate::stored::{ClusterConfig, Entry, SingletonId};
use crate::transaction::Transaction;
use crate::view::ClusterView;
use crate::vms::lifecycle::{Rejection, rejection};

/// Something that the versions below its level would ignore or could not read.
#[derive(Debug, Clone, Copy)]
pub struct Feature {
    /// Completes "... needs feature level 2".
    pub name: &'static str,
    pub level: FeatureLevel,
    pub is_used_by: fn(&Entry) -> bool,
}

/// The features that [`FeatureLevel::CURRENT`] has added to the level before. The first level has none before it.
pub const NEW_FEATURES: &[Feature] = &[];

/// Refuses a change that uses one of these features before the cluster has its level.
pub fn check_features(features: &[Feature], view: &ClusterView, change: &Transaction) -> Result<(), Rejection> {
    let is_too_new = |it: &&Feature| it.level > cluster_level(view) && change.puts.iter().any(it.is_used_by);
    match features.iter().find(is_too_new) {
        Some(feature) => require_level(view, feature.name, feature.level),
        None => Ok(()),
    }
}

/// Refuses something of a level that the cluster does not have yet.
pub fn require_level(view: &ClusterView, what: &str, level: FeatureLevel) -> Result<(), Rejection> {
    let has = cluster_level(view);
    if level <= has {
        return Ok(());
    }
    let remedy = match hosts_below(view, level) {
        Some(hosts) => format!("upgrade {hosts} first, and then finish the upgrade"),
        None => "all hosts have a version for it, so finish the upgrade".to_owned(),
    };
    let message = format!("{what} needs feature level {level}, and the cluster has level {has}: {remedy}");
    Err(rejection(Reason::FeatureLevel, message))
}

pub fn cluster_level(view: &ClusterView) -> FeatureLevel {
    let config = view.config.get(&SingletonId);
    config.map_or_else(FeatureLevel::default, |config| config.value.feature_level)
}

/// A host that has not told its version yet is at least at the level of its cluster.
fn host_level(view: &ClusterView, host: &HostRecord) -> FeatureLevel {
    host.software().map_or(cluster_level(view), |it| it.feature_level)
}

/// The highest level that all hosts have.
pub fn common_level(view: &ClusterView) -> FeatureLevel {
    let levels = view.host_records().map(|host| host_level(view, host));
    levels.min().unwrap_or(cluster_level(view))
}

/// Names the hosts whose versions lack this level, also those that are offline and the witnesses.
fn hosts_below(view: &ClusterView, level: FeatureLevel) -> Option<String> {
    let behind = view.host_records().filter(|host| host_level(view, host) < level);
    let mut names = Vec::from_iter(behind.map(|host| host.name().as_str()));
    names.sort_unstable();
    let noun = if names.len() == 1 { "host" } else { "hosts" };
    (!names.is_empty()).then(|| format!("{noun} {}", names.join(", ")))
}

/// Raises the level to that of the hosts. `None`: no host has a higher one.
pub fn finish_upgrade(view: &ClusterView) -> Result<Option<Transaction>, Rejection> {
    let mut open = view.unfinished_operations();
    if let Some(upgrade) = open.find(|it| it.workflow().is_some_and(|it| it.kind == WorkflowKind::Upgrade)) {
        let message = format!("an upgrade is in progress (operation {}): wait for it", upgrade.id);
        return Err(rejection(Reason::OperationInProgress, message).blocked_by(upgrade.id));
    }
    let highest = view.host_records().map(|host| host_level(view, host)).max();
    let (Some(feature_level), Some(config)) = (
        highest.filter(|level| *level > cluster_level(view)),
        view.config.get(&SingletonId),
    ) else {
        return Ok(None);
    };
    if let Some(hosts) = hosts_below(view, feature_level) {
        let message = format!("not all hosts have feature level {feature_level}: upgrade or remove {hosts} first");
        return Err(rejection(Reason::FeatureLevel, message));
    }
    let raised = ClusterConfig {
        feature_level,
        ..config.value.clone()
    };
    Ok(Some(Transaction::new().put_if_revision(config.revision, raised)))
}

/// The version to which the last upgrade can be taken back: each host has come from it, or still has it.
pub fn previous_version(view: &ClusterView) -> Option<&str> {
    let mut candidates = view.host_records().filter_map(HostRecord::previous_software);
    let previous = candidates.find(|&previous| {
        let knows = |host: &HostRecord| [host.software(), host.previous_software()].contains(&Some(previous));
        previous.feature_level >= cluster_level(view) && view.host_records().all(knows)
    });
    previous.map(|it| it.version.as_str())
}

/// Refuses to go back to any version but one that a host has, or has come from. An older one is still signed, but may have
/// a flaw that makes an admin root.
pub fn check_way_back(view: &ClusterView, version: &str) -> Result<(), Rejection> {
    let known = view
        .host_records()
        .flat_map(|host| [host.software(), host.previous_software()]);
    if known.flatten().any(|software| software.version == version) {
        return Ok(());
    }
    let message = format!(
        "cannot go back to version {version}, because no host has it or was last upgraded from it: only root can install \
         it, with apt on each host"
    );
    Err(rejection(Reason::NotAllowed, message))
}

#[cfg(test)]
mod tests {
    use plasmavmc_types::Software;

    use super::*;
    use crate::samples::{Cluster, image};
    use crate::view::Stored;

    const MADE_UP: Feature = Feature {
        name: "an image",
        level: FeatureLevel(2),
        is_used_by: |entry| matches!(entry, Entry::Image(..)),
    };

    /// Two hosts and a witness at level 1, each with the versions that it has had. A version begins with its level.
    fn cluster(histories: [&str; 3]) -> ClusterView {
        let mut cluster = Cluster::with_hosts(2).with_witness(3);
        for (host, history) in (1..).zip(histories) {
            for version in history.split(' ') {
                let software = Software {
                    version: version.to_owned(),
                    feature_level: FeatureLevel(version[..1].parse().unwrap()),
                };
                cluster = cluster.change_host(host, |record| record.with_software(software));
            }
        }
        let config = ClusterConfig {
            feature_level: FeatureLevel(1),
            ..ClusterConfig::default()
        };
        cluster.view.config.insert(SingletonId, Stored::new(config, 1));
        cluster.view
    }

    fn finished(mut view: ClusterView) -> ClusterView {
        finish_upgrade(&view).unwrap().unwrap().apply_to(&mut view, 1000);
        view
    }

    #[test]
    fn a_new_feature_is_refused_until_the_upgrade_is_finished() {
        let check = |view: &ClusterView| check_features(&[MADE_UP], view, &Transaction::new().create(image()));
        let mixed = cluster(["1.0 2.0", "1.0", "1.0"]);
        let [second, witness] = [2, 3].map(|host| mixed.host_name(crate::samples::host_id(host)));
        for refusal in [check(&mixed).unwrap_err(), finish_upgrade(&mixed).unwrap_err()] {
            let names = |host: &str| refusal.message.contains(host);
            assert!(names(&second) && names(&witness), "{refusal:?}");
        }
        assert!(check_features(&[MADE_UP], &mixed, &Transaction::new()).is_ok());

        let upgraded = cluster(["1.0 2.0"; 3]);
        assert!(check(&upgraded).unwrap_err().message.contains("so finish the upgrade"));
        let finished = finished(upgraded);
        assert!(check(&finished).is_ok());
        assert!(finish_upgrade(&finished).unwrap().is_none());
    }

    #[test]
    fn an_upgrade_can_be_taken_back_once_and_only_until_it_is_finished() {
        for (histories, expected) in [
            (["1.0", "1.0", "1.0"], None),
            (["1.0 1.1 2.0", "1.0 1.1", "1.0 1.1"], Some("1.1")),
            (["1.0 1.1 2.0"; 3], Some("1.1")),
            // The way back was interrupted, and then completed.
            (["1.1 2.0 1.1", "1.1 2.0", "1.1 2.0"], Some("1.1")),
            (["1.0 1.1 2.0 1.1", "1.0 1.1", "1.0 1.1"], None),
            // Going back further is no upgrade, but going forward again is one.
            (["1.0 1.1 1.2 1.0"; 3], None),
            (["1.0 1.1 1.2 1.0 1.2"; 3], Some("1.0")),
            // A restart is no upgrade.
            (["1.1 2.0 2.0"; 3], Some("1.1")),
        ] {
            assert_eq!(previous_version(&cluster(histories)), expected, "{histories:?}");
        }
        assert_eq!(previous_version(&finished(cluster(["1.1 2.0"; 3]))), None);
    }

    #[test]
    fn the_way_back_leads_only_to_a_version_that_a_host_has_or_has_come_from() {
        let view = cluster(["1.0 1.1 1.2", "1.0 1.1 1.2", "1.2"]);
        for (version, is_allowed) in [("1.2", true), ("1.1", true), ("1.0", false), ("0.9", false)] {
            assert_eq!(check_way_back(&view, version).is_ok(), is_allowed, "{version}");
        }
    }
}
