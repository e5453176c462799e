//! Finds and removes backup targets and plans.

use plasmavmc_types::{BackupPlan, BackupTarget, Reason, ShortName};

use super::{edit_target, is_target_in_use, live_restore};
use crate::stored::Key;
use crate::transaction::Transaction;
use crate::view::{ClusterView, Stored};
use crate::vms::lifecycle::{Rejection, rejection};

/// The target that a caller names, or else the only one.
pub fn find_target(view: &ClusterView, text: &str) -> Result<(ShortName, BackupTarget), Rejection> {
    let mut matching = view
        .backup_targets
        .iter()
        .filter(|(name, _)| text.is_empty() || name.as_str() == text);
    let names: Vec<&str> = view.backup_targets.keys().map(ShortName::as_str).collect();
    let message = match (matching.next(), matching.next()) {
        (Some((name, target)), None) => return Ok((name.clone(), target.value.clone())),
        (None, _) if names.is_empty() => "no backup target is configured: add one first".to_owned(),
        (None, _) => format!("backup target {text} not found (available: {})", names.join(", ")),
        (Some(_), Some(_)) => format!("multiple backup targets exist: specify one of {}", names.join(", ")),
    };
    Err(rejection(Reason::TargetNotFound, message))
}

pub fn confirm_key(view: &ClusterView, name: &str, key: &str) -> Result<Transaction, Rejection> {
    let (name, target) = find_target(view, name)?;
    if target.repository.key != key {
        let message = "wrong key for the repository".to_owned();
        return Err(rejection(Reason::WrongKey, message));
    }
    let confirm = |target: &mut BackupTarget| target.is_key_confirmed = true;
    Ok(edit_target(view, &name, Transaction::new(), confirm))
}

pub fn remove_target(view: &ClusterView, name: &ShortName) -> Result<Transaction, Rejection> {
    find_target(view, name.as_str())?;
    let why = match view.backup_plans.iter().find(|(_, plan)| plan.value.target == *name) {
        Some((plan, _)) => format!("backup target {name} is in use by backup plan {plan}: delete the plan first"),
        None if is_target_in_use(view, name) || live_restore::reading_from(view, name).next().is_some() => {
            format!("backup target {name} is in use by an operation or a live restore: wait for it to finish")
        }
        None => {
            let key = Key::BackupTarget(name.clone());
            return Ok(Transaction::new().delete_if_unchanged(key, view.backup_targets.get(name)));
        }
    };
    Err(rejection(Reason::TargetInUse, why))
}

fn find_plan<'a>(view: &'a ClusterView, name: &ShortName) -> Result<&'a Stored<BackupPlan>, Rejection> {
    let message = format!("backup plan {name} not found");
    let found = view.backup_plans.get(name);
    found.ok_or_else(|| rejection(Reason::PlanNotFound, message))
}

pub fn delete_plan(view: &ClusterView, name: &ShortName) -> Result<Transaction, Rejection> {
    let stored = find_plan(view, name)?;
    Ok(Transaction::new().delete_if_unchanged(Key::BackupPlan(name.clone()), Some(stored)))
}
