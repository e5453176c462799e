//! Backup targets and plans, without a repository.

use plasmavmc_core::view::ClusterView;
use plasmavmc_store::{Entry, Transaction, samples};
use plasmavmc_types::{BackupTarget, Repository};

use super::*;
use crate::backups::{settings, targets};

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

#[test]
fn a_restored_plan_is_disabled_until_somebody_enables_it() {
    let is_disabled_after = |view: &mut ClusterView, write: Transaction, revision| {
        assert!(write.apply_to(view, revision));
        targets::settings_to_api(view).plans[0].is_disabled
    };
    let (mut old, mut new) = (with_target(), with_target());
    let write = targets::set_plan(&old, &plan(3600)).unwrap();
    assert!(!is_disabled_after(&mut old, write, 2));
    let (name, saved) = old.backup_plans.pop_first().unwrap();
    let (write, _) = settings::restore_entry(&new, &Entry::BackupPlan(name, saved.value)).unwrap();
    assert!(is_disabled_after(&mut new, write.unwrap(), 2));
    let edit = targets::set_plan(&new, &plan(7200)).unwrap();
    assert!(is_disabled_after(&mut new, edit, 3));
    let write = targets::enable_plan(&new, "often").unwrap();
    assert!(!is_disabled_after(&mut new, write, 4));
}
