//! Snapshots and backups, as tables.

use std::collections::BTreeMap;

use plasmavmc_proto::api::{BackupCoverage, BackupPlan, BackupState, BackupTarget, Snapshot, VmBackup};

use super::age::{age, format_timestamp};
use super::images::format_bytes;
use super::table::{Cell, CellStyle, Table};

/// As restic shows it.
pub fn short_id(id: &str) -> &str {
    id.get(..8).unwrap_or(id)
}

fn consistency(word: &str) -> Cell {
    match word {
        "crash" => Cell::styled("crash-consistent", CellStyle::Warning),
        "frozen" => "consistent".to_owned().into(),
        "off" => "VM was off".to_owned().into(),
        other => other.to_owned().into(),
    }
}

pub fn snapshots_table(snapshots: &[Snapshot], colours: bool, now_ms: u64) -> String {
    let mut table = Table::new(&["NAME", "CREATED", "AGE", "CONSISTENCY", "HOSTS", "DESCRIPTION"]);
    for snapshot in snapshots {
        table.add_row(vec![
            snapshot.name.clone().into(),
            format_timestamp(snapshot.created_at_ms).into(),
            Cell::number(age(now_ms, snapshot.created_at_ms)),
            consistency(&snapshot.consistency),
            match snapshot.hosts.as_slice() {
                [] => Cell::styled("none reachable", CellStyle::Bad),
                hosts => hosts.join(",").into(),
            },
            snapshot.description.clone().into(),
        ]);
    }
    render_or(
        &table,
        colours,
        "no snapshots; create one with 'plasmavmc vm snapshot create'",
    )
}

fn render_or(table: &Table, colours: bool, empty: &str) -> String {
    if table.is_empty() {
        empty.to_owned()
    } else {
        table.render(colours)
    }
}

pub fn backups_table(backups: &[VmBackup], colours: bool, now_ms: u64) -> String {
    let mut table = Table::new(&["ID", "VM", "CREATED", "AGE", "CONSISTENCY", "PLAN", "DATA", "ADDED"]);
    let newest: BTreeMap<&String, &String> = backups.iter().map(|it| (&it.vm_name, &it.vm_id)).collect();
    for backup in backups {
        let vm = match *newest[&backup.vm_name] == backup.vm_id {
            true => backup.vm_name.clone(),
            false => format!("{} (another VM, {})", backup.vm_name, short_id(&backup.vm_id)),
        };
        table.add_row(vec![
            short_id(&backup.id).to_owned().into(),
            vm.into(),
            format_timestamp(backup.created_at_ms).into(),
            Cell::number(age(now_ms, backup.created_at_ms)),
            consistency(&backup.consistency),
            backup.plan.clone().into(),
            Cell::number(format_bytes(backup.data_bytes)),
            Cell::number(format_bytes(backup.added_bytes)),
        ]);
    }
    render_or(&table, colours, "no backups; create one with 'plasmavmc backup create'")
}

pub fn backup_states_table(states: &[BackupState], colours: bool, now_ms: u64) -> String {
    let mut table = Table::new(&["VM", "TARGET", "PLAN", "LAST BACKUP", "RESTORE-TESTED", "PROBLEM"]);
    let ago = |at_ms| match at_ms {
        0 => Cell::styled("none", CellStyle::Warning),
        at_ms => format!("{} old", age(now_ms, at_ms)).into(),
    };
    for state in states {
        table.add_row(vec![
            state.vm_name.clone().into(),
            state.target.clone().into(),
            state.plan.clone().into(),
            ago(state.last_at_ms),
            ago(state.booted_at_ms),
            Cell::styled(&state.problem, CellStyle::Bad),
        ]);
    }
    render_or(&table, colours, "no VM has disks")
}

pub fn targets_table(targets: &[BackupTarget], colours: bool) -> String {
    let mut table = Table::new(&["NAME", "REPOSITORY", "MODE", "KEY SAVED", "PROBLEM"]);
    for target in targets {
        table.add_row(vec![
            target.name.clone().into(),
            target.url.clone().into(),
            if target.is_append_only { "append-only" } else { "" }.to_owned().into(),
            match target.is_key_confirmed {
                true => Cell::styled("confirmed", CellStyle::Good),
                false => Cell::styled("not confirmed", CellStyle::Bad),
            },
            Cell::styled(&target.problem, CellStyle::Bad),
        ]);
    }
    render_or(
        &table,
        colours,
        "no backup targets; add one with 'plasmavmc backup target add'",
    )
}

pub fn plans_table(plans: &[BackupPlan], colours: bool) -> String {
    let mut table = Table::new(&["NAME", "TARGET", "VMS", "EVERY", "AT", "RETENTION", "TEST INTERVAL"]);
    let time = |seconds| humantime::format_duration(std::time::Duration::from_secs(seconds)).to_string();
    for plan in plans {
        let labels = plan.labels.iter().map(|(key, value)| format!("{key}={value}"));
        let vms: Vec<String> = plan.vms.iter().cloned().chain(labels).collect();
        let counts = [
            plan.keep_last,
            plan.keep_daily,
            plan.keep_weekly,
            plan.keep_monthly,
            plan.keep_yearly,
        ];
        let keeps = counts
            .into_iter()
            .zip(["last", "daily", "weekly", "monthly", "yearly"])
            .filter(|(count, _)| *count > 0);
        table.add_row(vec![
            plan.name.clone().into(),
            plan.target.clone().into(),
            if vms.is_empty() {
                "all".to_owned()
            } else {
                vms.join(",")
            }
            .into(),
            time(plan.every_s).into(),
            format!("{:02}:{:02} {}", plan.at_s / 3600, plan.at_s / 60 % 60, plan.time_zone).into(),
            keeps
                .map(|(count, word)| format!("{count} {word}"))
                .collect::<Vec<_>>()
                .join(", ")
                .into(),
            if plan.test_every_s == 0 {
                "never".to_owned()
            } else {
                time(plan.test_every_s)
            }
            .into(),
        ]);
    }
    render_or(
        &table,
        colours,
        "no backup plans; create one with 'plasmavmc backup plan set'",
    )
}

pub(super) fn coverage_text(backups: BackupCoverage, now_ms: u64) -> String {
    let BackupCoverage {
        vms,
        backed_up,
        restore_tested,
        ..
    } = backups;
    let old = |at_ms| format!("at most {} old", age(now_ms, at_ms));
    match (backed_up, restore_tested) {
        (0, _) => "none; see 'plasmavmc backup --help'".to_owned(),
        (_, 0) => format!(
            "{backed_up} of {vms} VMs with disks, {}; none restore-tested",
            old(backups.oldest_at_ms)
        ),
        _ => format!(
            "{backed_up} of {vms} VMs with disks, {}; {restore_tested} restore-tested, {}",
            old(backups.oldest_at_ms),
            old(backups.oldest_booted_at_ms)
        ),
    }
}
