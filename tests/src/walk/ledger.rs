//! The model of a VM's data: what its disks may hold, given all that its guests have said. It does no I/O.
//!
//! The guest (`plasmavmc-tiny`) tells by itself whether a disk is in a state that it once had, and names that state by the
//! stamp of the last write. What is left to judge is whether it is the right state.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use plasmavmc_tiny::Stamp;

use super::record::Category;

/// Writes that may be on a disk beyond the last one that we know of: one is in flight, and a migration may have cut the
/// line of another in two.
const UNSEEN_WRITES: u32 = 2;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    Boot,
    /// All writes of this round were flushed.
    Acked(u32),
    /// A disk was plugged in.
    Found,
    /// A disk is damaged, or has reported an error.
    Trouble(String),
}

/// One line of a guest.
#[derive(Debug, Clone)]
pub struct Line {
    /// When it was read. A line of a pass was printed before every line that is two or more passes later.
    pub pass: u64,
    /// Names one boot of the guest.
    pub run: u32,
    pub event: Event,
    pub disks: BTreeMap<String, Stamp>,
}

impl Line {
    /// None for the output of firmware, and for what says nothing about the data.
    pub fn parse(text: &str, pass: u64) -> Option<Self> {
        let mut words = text.split_whitespace();
        let (verb, run) = match words.next()? {
            "panic" => ("failed", "00000000"),
            verb => (verb, words.next().filter(|run| run.len() == 8)?),
        };
        let event = match verb {
            "boot" => Event::Boot,
            "acked" => Event::Acked(words.next()?.parse().ok()?),
            "found" => Event::Found,
            "damaged" | "failed" => Event::Trouble(text.to_owned()),
            _ => return None,
        };
        if !matches!(event, Event::Trouble(_)) && !text.trim_end().ends_with(" .") {
            return None;
        }
        let disk = |word: &str| {
            let (name, stamp) = word.split_once('=')?;
            Some((name.to_owned(), stamp.parse().ok()?))
        };
        Some(Self {
            pass,
            run: u32::from_str_radix(run, 16).ok()?,
            event,
            disks: words.filter_map(disk).collect(),
        })
    }
}

impl std::fmt::Display for Line {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "guest {:08x} says {:?}", self.run, self.event)?;
        self.disks
            .iter()
            .try_for_each(|(disk, stamp)| write!(out, " {disk}={stamp}"))
    }
}

/// For each disk, the states that it may be in. A disk that is not listed is empty.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Contents(BTreeMap<String, BTreeSet<Stamp>>);

impl Contents {
    pub fn merge(&mut self, other: &Self) {
        for (disk, stamps) in &other.0 {
            self.0.entry(disk.clone()).or_default().extend(stamps);
        }
    }

    /// Only the disks that the other one has too.
    pub fn limited_to(mut self, other: &Self) -> Self {
        self.0.retain(|disk, _| other.0.contains_key(disk));
        self
    }

    /// Without the disks that no guest had seen yet. They may not have existed, and are then no part of a point.
    pub fn without_unseen_disks(mut self) -> Self {
        self.0.retain(|_, stamps| stamps.len() > 1);
        self
    }

    /// Any other disk is left alone, or is empty again.
    fn replaced_by(&self, point: &Self) -> Self {
        let mut replaced = self.clone();
        replaced.0.values_mut().for_each(|it| it.extend([Stamp::default()]));

        replaced.0.extend(point.0.clone());
        replaced
    }

    /// The error names a disk that is in another state.
    pub fn check(&self, disks: &BTreeMap<String, Stamp>) -> Result<(), String> {
        for (disk, stamp) in disks {
            let empty = BTreeSet::from([Stamp::default()]);
            let allowed = self.0.get(disk).unwrap_or(&empty);
            if !allowed.contains(stamp) {
                let mut ranges = BTreeMap::new();
                for it in allowed {
                    ranges.entry(it.run).or_insert((it.number, 0)).1 = it.number;
                }
                let range = |(run, (first, last))| format!("{run:08x}:{first} to {last}");
                let ranges: Vec<String> = ranges.into_iter().map(range).collect();
                return Err(format!("disk {disk} holds {stamp}, and not {}", ranges.join(" or ")));
            }
        }
        Ok(())
    }

    fn allow_next_writes(&mut self, disk: &str, run: u32, last: Stamp) {
        let numbers = (1..=UNSEEN_WRITES).map(|ahead| last.number + ahead);
        let stamps = self.0.entry(disk.to_owned()).or_default();
        stamps.insert(last);
        stamps.extend(numbers.map(|number| Stamp { run, number }));
    }
}

/// A revert or a restore that may or may not have happened yet.
#[derive(Debug, Clone)]
struct Replacement {
    contents: Contents,
    /// A guest has booted from it.
    was_seen: bool,
}

#[derive(Debug, Clone, Default)]
pub struct Ledger {
    contents: Contents,
    /// All that the disks may have held since [`Self::begin_point`].
    point: Contents,
    replacement: Option<Replacement>,
    /// The disks whose contents came from a snapshot or a backup, until a guest writes.
    from_point: BTreeSet<String>,
    /// In the order of their first lines, with the pass of that line.
    runs: Vec<(u32, u64)>,
    rounds: HashSet<(u32, u32)>,
    /// For a run and a disk: by how much its count of writes is ahead of the rounds.
    offsets: HashMap<(u32, String), i64>,
    /// The disks that the guest has written in its last round.
    pub written: BTreeSet<String>,
    pub acked: u64,
    pub boots: u64,
}

pub type Violation = (Category, String);

impl Ledger {
    /// The ledger of a new VM that is made from a point of this one.
    pub fn fork(&self, point: Contents) -> Self {
        Self {
            from_point: point.0.keys().cloned().collect(),
            contents: point,
            offsets: self.offsets.clone(),
            ..Self::default()
        }
    }

    pub fn add_disk(&mut self, name: &str) {
        self.contents.0.insert(name.to_owned(), [Stamp::default()].into());
    }

    /// Whether a guest may have written to a disk.
    pub fn has_data(&self) -> bool {
        self.contents.0.values().flatten().any(|it| *it != Stamp::default())
    }

    pub fn begin_point(&mut self) {
        self.point = self.contents.clone();
    }

    /// What a snapshot may hold that was taken at some time since [`Self::begin_point`].
    pub fn point(&self) -> Contents {
        self.point.clone()
    }

    pub fn begin_replacement(&mut self, contents: Contents) {
        self.replacement = Some(Replacement {
            contents,
            was_seen: false,
        });
    }

    /// `is_done`: the cluster says that it has happened. Otherwise it may have.
    pub fn end_replacement(&mut self, is_done: bool) {
        let Some(Replacement { contents, was_seen }) = self.replacement.take() else {
            return;
        };
        if is_done && !was_seen {
            self.from_point = contents.0.keys().cloned().collect();
            self.contents = self.contents.replaced_by(&contents);
        } else {
            // The next flushed write tells which it is.
            self.contents.merge(&self.contents.replaced_by(&contents));
        }
    }

    pub fn observe(&mut self, mut lines: Vec<Line>) -> Result<(), Violation> {
        for line in &lines {
            if self.runs.iter().all(|(run, _)| *run != line.run) {
                self.runs.push((line.run, line.pass));
            }
        }
        // The logs of the hosts are read one after the other, so lines of about the same time are in no order.
        lines.sort_by_key(|line| self.runs.iter().position(|(run, _)| *run == line.run));
        for line in lines {
            self.check_runs_once(&line)?;
            match &line.event {
                Event::Boot => self.boot(&line)?,
                Event::Found => self.find(&line)?,
                Event::Acked(round) => self.acknowledge(&line, *round)?,
                Event::Trouble(text) => {
                    let category = if text.starts_with("damaged") {
                        self.wrong_data()
                    } else {
                        Category::Crash
                    };
                    return Err((category, format!("the guest says: {text}")));
                }
            }
            self.point.merge(&self.contents);
        }
        Ok(())
    }

    fn wrong_data(&self) -> Category {
        match !self.from_point.is_empty() || self.replacement.as_ref().is_some_and(|it| !it.was_seen) {
            true => Category::WrongPoint,
            false => Category::LostWrite,
        }
    }

    fn check_runs_once(&mut self, line: &Line) -> Result<(), Violation> {
        let run = line.run;
        let mut later_runs = self.runs.iter().skip_while(|(other, _)| *other != run).skip(1);
        if let Some((later, _)) = later_runs.find(|(_, began)| line.pass > began + 1) {
            let text = format!("guest {run:08x} still runs after guest {later:08x} has booted");
            return Err((Category::DoubleRun, text));
        }
        match line.event {
            Event::Acked(round) if !self.rounds.insert((run, round)) => Err((
                Category::DoubleRun,
                format!("guest {run:08x} has gone through round {round} twice"),
            )),
            _ => Ok(()),
        }
    }

    fn boot(&mut self, line: &Line) -> Result<(), Violation> {
        self.boots += 1;
        self.written.clear();
        if let Some(replacement) = &mut self.replacement {
            let replaced = self.contents.replaced_by(&replacement.contents);
            if replaced.check(&line.disks).is_ok() {
                replacement.was_seen = true;
                self.from_point = replacement.contents.0.keys().cloned().collect();
                self.contents.merge(&replaced);
            }
        }
        let mut disks = line.disks.clone();
        disks.retain(|disk, _| self.from_point.contains(disk));
        self.check_same_moment(&disks)?;
        self.find(line)
    }

    /// What a guest finds may be a write that was never flushed, so the older states stay possible.
    fn find(&mut self, line: &Line) -> Result<(), Violation> {
        if let Err(wrong) = self.contents.check(&line.disks) {
            let replacement = self.replacement.as_ref().map(|it| it.contents.check(&line.disks));
            let other = replacement
                .and_then(Result::err)
                .map(|it| format!("; if replaced, {it}"));
            let text = format!("guest {:08x} finds that {wrong}{}", line.run, other.unwrap_or_default());
            return Err((self.wrong_data(), text));
        }
        for (disk, stamp) in &line.disks {
            self.contents.allow_next_writes(disk, line.run, *stamp);
        }
        Ok(())
    }

    /// The disks of a point are of one moment: the guest writes to each of them once in a round.
    pub fn check_same_moment(&self, disks: &BTreeMap<String, Stamp>) -> Result<(), Violation> {
        let round = |(disk, stamp): (&String, &Stamp)| {
            let offset = self.offsets.get(&(stamp.run, disk.clone()))?;
            Some((stamp.run, i64::from(stamp.number) - offset))
        };
        let rounds: Vec<_> = disks.iter().filter_map(round).collect();
        let is_behind = |(run, round): &(u32, i64)| rounds.iter().any(|it| it.0 == *run && it.1 > round + 1);
        match rounds.iter().any(is_behind) {
            true => Err((
                Category::WrongPoint,
                format!("the disks are of different times: {disks:?}"),
            )),
            false => Ok(()),
        }
    }

    fn acknowledge(&mut self, line: &Line, round: u32) -> Result<(), Violation> {
        self.acked += line.disks.len().max(1) as u64;
        self.written = line.disks.keys().cloned().collect();
        for (disk, stamp) in &line.disks {
            let known = self.contents.0.entry(disk.clone()).or_default();
            if self.from_point.contains(disk) && !known.contains(stamp) {
                let text = format!("guest {:08x} still writes to disk {disk}, which was replaced", line.run);
                return Err((Category::WrongPoint, text));
            }
            // Not by a line that was read late.
            let newest_flushed = known.iter().filter(|it| it.run == line.run).map(|it| it.number).min();
            if newest_flushed.is_none_or(|newest| newest <= stamp.number) {
                known.clear();
                self.contents.allow_next_writes(disk, line.run, *stamp);
                let offset = i64::from(stamp.number) - i64::from(round);
                self.offsets.entry((line.run, disk.clone())).or_insert(offset);
            }
        }
        self.from_point.clear();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: &str = "0000000a";
    const B: &str = "0000000b";

    /// Each line is read in a later pass than the one before.
    fn hear(ledger: &mut Ledger, lines: &[String]) -> Result<(), Category> {
        let first = 2 * ledger.runs.len() as u64 + 2 * ledger.acked;
        let lines = lines.iter().zip(first..).filter_map(|(it, at)| Line::parse(it, 2 * at));
        ledger.observe(lines.collect()).map_err(|(category, _)| category)
    }

    fn acked(number: u32) -> String {
        format!("acked {A} {number} d={A}:{number} e={A}:{number} .")
    }

    fn boot(d: u32, e: u32) -> String {
        format!("boot {B} d={A}:{d} e={A}:{e} .")
    }

    /// A guest that has flushed 20 writes, and a snapshot from between the 5th and the 9th.
    fn with_snapshot() -> (Ledger, Contents) {
        let mut ledger = Ledger::default();
        let mut write = |numbers: std::ops::RangeInclusive<u32>, is_point| {
            if is_point {
                ledger.begin_point();
            }
            hear(&mut ledger, &numbers.map(acked).collect::<Vec<_>>()).unwrap();
            ledger.point()
        };
        write(1..=5, false);
        let point = write(6..=9, true);
        write(10..=20, false);
        (ledger, point)
    }

    #[test]
    fn a_boot_has_to_find_every_flushed_write() {
        for (found, verdict) in [(19, Err(Category::LostWrite)), (20, Ok(())), (21, Ok(()))] {
            assert_eq!(hear(&mut with_snapshot().0, &[boot(found, 20)]), verdict);
        }
    }

    #[test]
    fn a_guest_that_goes_on_after_a_failover_or_a_migration_runs_twice() {
        for lines in [[boot(20, 20), acked(21)], [acked(21), acked(21)]] {
            assert_eq!(hear(&mut with_snapshot().0, &lines), Err(Category::DoubleRun));
        }
    }

    #[test]
    fn a_line_that_a_reset_has_cut_off_says_nothing() {
        assert!(Line::parse(&acked(12), 0).is_some());
        assert!(Line::parse(&format!("acked {A} 12 d={A}:1"), 0).is_none());
    }

    #[test]
    fn the_last_line_of_a_dead_host_may_be_read_after_the_next_boot() {
        let lines = [(boot(23, 23), 100), (acked(21), 101)];
        let lines = lines.iter().filter_map(|(line, pass)| Line::parse(line, *pass));
        assert_eq!(with_snapshot().0.observe(lines.collect()), Ok(()));
    }

    #[test]
    fn a_revert_has_to_bring_one_moment_of_its_snapshot() {
        let wrong = Err(Category::WrongPoint);
        for (line, verdict) in [
            (boot(7, 6), Ok(())),
            (boot(4, 4), wrong),
            (boot(20, 20), wrong),
            (boot(9, 6), wrong),
            (acked(21), wrong),
        ] {
            let (mut ledger, point) = with_snapshot();
            ledger.begin_replacement(point);
            ledger.end_replacement(true);
            assert_eq!(hear(&mut ledger, &[line]), verdict);
        }
    }

    #[test]
    fn a_revert_that_failed_may_have_happened_until_the_guest_writes_again() {
        for (lines, verdict) in [
            (vec![boot(7, 7)], Ok(())),
            (vec![boot(20, 20)], Ok(())),
            (vec![acked(21), boot(7, 7)], Err(Category::LostWrite)),
        ] {
            let (mut ledger, point) = with_snapshot();
            ledger.begin_replacement(point);
            ledger.end_replacement(false);
            assert_eq!(hear(&mut ledger, &lines), verdict);
        }
    }
}
