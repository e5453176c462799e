//! Backup targets and plans, without a repository.

use plasmavmc_core::view::ClusterView;
use plasmavmc_store::{Entry, samples};
use plasmavmc_types::{BackupTarget, Repository};

use super::*;
use crate::backups::targets;

fn with_target() -> ClusterView {
    let target = BackupTarget {
        repository: Repository {
            url: "/mnt/nas".to_owned(),
            key: String::new(),
            credentials: [].into(),
        },
        is_append_only: false,
        is_key_confirmed: true,
        pruned_at_ms: 0,
        checked_at_ms: None,
        problem: String::new(),
    };
    let mut view = ClusterView::default();
    view.put(Entry::BackupTarget(samples::short_name("nas"), target), 1);
    view
}

fn plan(every_s: u64) -> api::BackupPlan {
    api::BackupPlan {
        name: "often".to_owned(),
        every_s,
        keep_last: 1,
        ..Default::default()
    }
}

#[test]
fn a_plan_runs_at_most_once_an_hour() {
    check_fields(targets::set_plan(&with_target(), &plan(3599)), &["every_s"]);
    drop(targets::set_plan(&with_target(), &plan(3600)).unwrap());
}
