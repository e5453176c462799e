//! What `plasmavmc patch` prints: the plan, and one line for each VM at the end.

use serde::Serialize;

use super::seen::{Reboot, Seen, lack_of_room};
use super::steps::Done;
use crate::show::{Cell, Table, Tone};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    Patched,
    UpToDate,
    /// It is off, or nothing that we could update.
    LeftOut,
    Failed,
    /// Another VM had failed before its turn.
    NotTouched,
}

impl Outcome {
    fn words(self) -> (&'static str, Tone) {
        match self {
            Outcome::Patched => ("patched", Tone::Good),
            Outcome::UpToDate => ("up to date", Tone::Good),
            Outcome::LeftOut => ("left out", Tone::Faint),
            Outcome::Failed => ("failed", Tone::Bad),
            Outcome::NotTouched => ("not touched", Tone::Warning),
        }
    }
}

#[derive(Debug, PartialEq, Eq, Serialize)]
pub struct Row {
    pub vm: String,
    pub result: Outcome,
    updates: u32,
    rebooted: bool,
    needs_reboot: bool,
    reason: String,
}

impl Row {
    pub fn new(vm: &str, result: Outcome, reason: String) -> Self {
        Self {
            vm: vm.to_owned(),
            result,
            updates: 0,
            rebooted: false,
            needs_reboot: false,
            reason,
        }
    }

    pub fn done(vm: &str, done: &Done) -> Self {
        let is_changed = done.updates > 0 || done.is_rebooted;
        let result = if is_changed {
            Outcome::Patched
        } else {
            Outcome::UpToDate
        };
        let reason = match done.needs_reboot {
            true => format!("an update needs a reboot: plasmavmc vm reboot {vm}"),
            false => String::new(),
        };
        Self {
            updates: done.updates,
            rebooted: done.is_rebooted,
            needs_reboot: done.needs_reboot,
            ..Self::new(vm, result, reason)
        }
    }

    pub fn line(&self) -> String {
        let colon = if self.reason.is_empty() { "" } else { ": " };
        format!("{}: {}{colon}{}", self.vm, self.result.words().0, self.reason)
    }
}

pub fn table(rows: &[Row], colours: bool) -> String {
    let mut table = Table::new(&["VM", "RESULT", "UPDATES", "REBOOTED", "REASON"]);
    for row in rows {
        let (words, tone) = row.result.words();
        table.row(vec![
            row.vm.as_str().into(),
            Cell::toned(words, tone),
            Cell::number(row.updates),
            yes_or_no(row.rebooted),
            row.reason.as_str().into(),
        ]);
    }
    table.written(colours)
}

fn yes_or_no(is_so: bool) -> Cell {
    let word = if is_so { "yes" } else { "no" };
    word.into()
}

#[derive(Debug, PartialEq, Eq, Serialize)]
pub struct Planned {
    vm: String,
    order: usize,
    /// Absent if the guest could not be asked.
    updates: Option<u32>,
    needs_reboot: Option<bool>,
    /// Why the VM would not be patched, or empty.
    forbidden: String,
}

impl Planned {
    pub fn forbidden(vm: &str, order: usize, why: String) -> Self {
        Self {
            vm: vm.to_owned(),
            order,
            updates: None,
            needs_reboot: None,
            forbidden: why,
        }
    }

    pub fn seen(vm: &str, order: usize, seen: &Seen) -> Self {
        let problem = lack_of_room(seen).filter(|_| seen.updates > 0);
        Self {
            updates: Some(seen.updates),
            needs_reboot: Some(seen.reboot != Reboot::No),
            ..Self::forbidden(vm, order, problem.unwrap_or_default())
        }
    }
}

pub fn plan_table(plan: &[Planned], colours: bool) -> String {
    let mut table = Table::new(&["VM", "ORDER", "UPDATES", "REBOOT", "FORBIDDEN BY"]);
    for planned in plan {
        table.row(vec![
            planned.vm.as_str().into(),
            Cell::number(planned.order),
            planned.updates.map_or_else(|| Cell::number("?"), Cell::number),
            planned.needs_reboot.map_or_else(|| "?".into(), yes_or_no),
            Cell::toned(planned.forbidden.as_str(), Tone::Warning),
        ]);
    }
    table.written(colours)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_report_has_a_line_for_each_vm() {
        let done = |updates, is_rebooted, needs_reboot| Done {
            updates,
            is_rebooted,
            needs_reboot,
        };
        let rows = [
            Row::done("db", &done(12, true, false)),
            Row::done("web", &done(3, false, true)),
            Row::done("mail", &done(0, false, false)),
            Row::new("old", Outcome::LeftOut, "is stopped".to_owned()),
            Row::new("ci", Outcome::NotTouched, String::new()),
        ];
        let expected = "
VM    RESULT       UPDATES  REBOOTED  REASON
db    patched           12  yes       -
web   patched            3  no        an update needs a reboot: plasmavmc vm reboot web
mail  up to date         0  no        -
old   left out           0  no        is stopped
ci    not touched        0  no        -
";
        assert_eq!(table(&rows, false), expected.trim_matches('\n'));
        assert_eq!(rows[3].line(), "old: left out: is stopped");
    }

    #[test]
    fn a_guest_that_could_not_be_asked_has_no_number_of_updates() {
        let table = plan_table(&[Planned::forbidden("web", 1, "silent".to_owned())], false);
        let row: Vec<&str> = table.lines().last().unwrap().split_whitespace().collect();
        assert_eq!(row, ["web", "1", "?", "?", "silent"]);
    }
}
