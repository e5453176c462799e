//! One simulation in a file, with its expected log.
//!
//! The log is compared line by line: unexpected lines fail as well as missing ones. Times are ranges.
//!
//! Must never happen: a file passes although a part of it was not understood.

mod parse;

use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use serde::Serialize;

use crate::log::{LogLevel, LogLine};
use crate::world::{SimEvent, World};

pub use parse::{ExpectedLine, Scenario, ScenarioParseError, parse};

/// The tolerance around each time when a log is written into a file.
const TIME_TOLERANCE_MS: u64 = 300;

/// The result of one file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ScenarioResult {
    pub log: Vec<LogLine>,
    /// The first difference; `None` if everything is as expected.
    pub problem: Option<String>,
}

pub fn run(scenario: &Scenario) -> ScenarioResult {
    let mut world = World::new(scenario.setup.clone(), Some(LogLevel::Fact));
    for (at_ms, what) in &scenario.events {
        world.schedule_at(*at_ms, SimEvent::External(what.clone()));
    }
    world.run_until(scenario.end_ms);
    let ends = final_vm_states(&world);
    for text in ends {
        world.log_fact(|| text);
    }
    let log: Vec<LogLine> = world
        .log
        .fact_lines()
        .filter(|line| line.at_ms >= scenario.from_ms)
        .cloned()
        .collect();
    let violation = world
        .checker
        .violations
        .first()
        .map(|it| format!("{}: {}", it.rule, it.text));
    let problem = violation.or_else(|| first_log_mismatch(&log, &scenario.expected));
    ScenarioResult { log, problem }
}

/// Where each VM runs at the end.
fn final_vm_states(world: &World) -> Vec<String> {
    let count = world.setup.vms.len() as u64;
    let ids = (1..=count).map(crate::ids::vm);
    let lines = ids.map(|vm| {
        let at: Vec<&str> = world
            .sites
            .iter()
            .filter(|site| site.is_executing(vm))
            .map(|site| site.name.as_str())
            .collect();
        let held: Vec<String> = world
            .sites
            .iter()
            .filter(|site| site.powered && !site.is_executing(vm))
            .filter_map(|site| Some(format!("{} on {}", qemu_state_label(site.live_qemu(vm)?), site.name)))
            .collect();
        let executes = if at.is_empty() {
            "nowhere".to_owned()
        } else {
            format!("on {}", at.join(" and "))
        };
        let held = if held.is_empty() {
            String::new()
        } else {
            format!("; {}", held.join(", "))
        };
        format!("end: {} executes {executes}{held}", world.vm_name(vm))
    });
    lines.collect()
}

fn qemu_state_label(qemu: &crate::world::host::SimQemu) -> &'static str {
    use crate::world::host::SimRunState;
    match qemu.run {
        _ if qemu.stopped || qemu.freeze_mark => "frozen",
        SimRunState::Prelaunch => "prepared",
        SimRunState::Incoming { .. } => "incoming",
        SimRunState::PostMigrate => "sent",
        SimRunState::Paused(_) => "paused",
        SimRunState::Shutdown => "powered off",
        SimRunState::Running => "held still",
        SimRunState::Gone(_) => "gone",
    }
}

fn first_log_mismatch(log: &[LogLine], expected: &[ExpectedLine]) -> Option<String> {
    for (index, line) in log.iter().enumerate() {
        let Some(expected_line) = expected.get(index) else {
            return Some(format!("unexpected: {}", format_line(line)));
        };
        let in_time = (expected_line.from_ms..=expected_line.to_ms).contains(&line.at_ms);
        if expected_line.text != line.text || !in_time {
            return Some(format!(
                "expected: {}\n     found: {}",
                format_expected_line(expected_line),
                format_line(line)
            ));
        }
    }
    let missing = expected.get(log.len())?;
    Some(format!("missing: {}", format_expected_line(missing)))
}

fn format_seconds(ms: u64) -> String {
    format!("{}.{:03}", ms / 1000, ms % 1000)
}

fn format_line(line: &LogLine) -> String {
    format!("{:>8}  {}", format_seconds(line.at_ms), line.text)
}

fn format_expected_line(expected_line: &ExpectedLine) -> String {
    format!(
        "{}-{}  {}",
        format_seconds(expected_line.from_ms),
        format_seconds(expected_line.to_ms),
        expected_line.text
    )
}

/// The log in the format of a scenario file.
pub fn render_with_log(scenario: &Scenario, log: &[LogLine]) -> String {
    let mut text = scenario.head.trim_end().to_owned();
    if !text.lines().any(|line| line.trim() == "expect") {
        text.push_str("\n\nexpect");
    }
    text.push('\n');
    let tenths = |ms: u64| format!("{}.{}", ms / 1000, ms % 1000 / 100);
    for line in log {
        let is_exact = line.text.starts_with("> ") || line.text.starts_with("end: ");
        let slack = if is_exact { 0 } else { TIME_TOLERANCE_MS };
        let (from, to) = (
            line.at_ms.saturating_sub(slack),
            (line.at_ms + slack).next_multiple_of(100),
        );
        let bounds = format!("{}-{}", tenths(from), tenths(to));
        let _ = writeln!(text, "  {bounds:<13} {}", line.text);
    }
    text
}

/// The files at a path, sorted by name.
pub fn scenario_files(path: &Path) -> Vec<PathBuf> {
    if !path.is_dir() {
        return vec![path.to_owned()];
    }
    let entries = std::fs::read_dir(path)
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path());
    let mut found: Vec<PathBuf> = entries
        .filter(|path| path.extension().is_some_and(|it| it == "scenario"))
        .collect();
    found.sort();
    found
}

#[derive(Serialize)]
struct ScenarioSummary {
    passed: u64,
    failed: u64,
}

pub fn run_all(paths: &[PathBuf], shows_log: bool, writes: bool) -> bool {
    let mut summary = ScenarioSummary { passed: 0, failed: 0 };
    for file in paths.iter().flat_map(|path| scenario_files(path)) {
        match run_file(&file, shows_log, writes) {
            Ok(()) => summary.passed += 1,
            Err(problem) => {
                summary.failed += 1;
                println!("{}: {problem}", file.display());
            }
        }
    }
    if let Ok(text) = serde_json::to_string(&summary) {
        println!("{text}");
    }
    summary.failed == 0 && summary.passed > 0
}

fn run_file(file: &Path, shows_log: bool, writes: bool) -> Result<(), String> {
    let text = std::fs::read_to_string(file).map_err(|error| format!("it cannot be read: {error}"))?;
    let scenario = parse(&text).map_err(|problem| problem.to_string())?;
    let result = run(&scenario);
    if shows_log {
        println!("{}", file.display());
        result.log.iter().for_each(|line| println!("{}", format_line(line)));
    }
    if writes {
        let violated = result.log.iter().find(|line| line.text.starts_with("VIOLATION"));
        if let Some(line) = violated {
            return Err(format_line(line));
        }
        let text = render_with_log(&scenario, &result.log);
        return std::fs::write(file, text).map_err(|error| format!("it cannot be written: {error}"));
    }
    match result.problem {
        None => Ok(()),
        Some(problem) => {
            let mut text = format!("{problem}\n  the log, next to what was expected:\n");
            for index in 0..result.log.len().max(scenario.expected.len()) {
                let found = result.log.get(index).map_or(String::new(), format_line);
                let expected_line = scenario.expected.get(index).map_or(String::new(), format_expected_line);
                let _ = writeln!(text, "  {found:<80} | {expected_line}");
            }
            Err(text)
        }
    }
}
