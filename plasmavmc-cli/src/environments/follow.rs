//! Follows the changes of an environment until each of them has ended.
//!
//! The work belongs to the cluster: it goes on if this command ends, and the command says so.

use std::collections::BTreeMap;
use std::io::Write;
use std::time::{Duration, Instant};

use indicatif::{MultiProgress, ProgressBar};
use plasmavmc_proto::api::apply_environment_response::State;
use plasmavmc_proto::api::{ApplyEnvironmentRequest, ApplyEnvironmentResponse, Operation, PlannedChange};
use serde::Serialize;

use super::plan::title;
use crate::args::Form;
use crate::client::may_go_on;
use crate::context::Context;
use crate::failure::Failure;
use crate::show::{Screen, printable};

/// For whoever sets no --timeout. Images and scripts of many VMs can take hours.
const LONGEST: Duration = Duration::from_secs(12 * 3600);
const TICK: Duration = Duration::from_millis(120);

/// How one change ended.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Outcome {
    pub kind: String,
    pub name: String,
    /// `create`, `update` and so on, as in the plan.
    pub action: String,
    /// `waiting`, `running`, `done`, `failed` or `skipped`.
    pub state: String,
    /// The current step, why it was not begun, or what a failed script printed.
    pub text: String,
    pub error: String,
}

/// Sends the request, and follows the changes. Also returns how far each of them is if some have failed.
pub async fn carry_out(
    context: &Context,
    name: &str,
    changes: &[PlannedChange],
    request: ApplyEnvironmentRequest,
) -> (Vec<Outcome>, Result<(), Failure>) {
    let begun = Instant::now();
    let limit = context.timeout.unwrap_or(LONGEST);
    let mut work = Work::new(name, changes, &context.screen);
    let ended = tokio::select! {
        ended = tokio::time::timeout(limit, watch(context, &mut work, request)) => ended.ok(),
        _ = tokio::signal::ctrl_c() => Some(Err(Failure::Interrupted { operation: None })),
    };
    let operation = Box::new(work.as_operation());
    let ended = match ended {
        None => Err(Failure::StillRunning {
            operation,
            waited: begun.elapsed(),
        }),
        Some(Err(Failure::Interrupted { .. })) if !operation.id.is_empty() => Err(Failure::Interrupted {
            operation: Some(operation),
        }),
        Some(Err(Failure::Interrupted { operation })) => {
            let hint = "if the operation has started, it continues in the cluster: see plasmavmc op list";
            context.screen.note(hint);
            Err(Failure::Interrupted { operation })
        }
        Some(ended) => ended,
    };
    (work.outcomes, ended)
}

async fn watch(context: &Context, work: &mut Work, request: ApplyEnvironmentRequest) -> Result<(), Failure> {
    let doing = format!("apply environment {}", work.name);
    let mut stream = context.client.follow(&doing, request).await?;
    loop {
        match stream.message().await {
            Ok(Some(message)) => work.take(message),
            Ok(None) => return Ok(()),
            Err(status) if may_go_on(&status) => {
                let why = format!("{}; run the same command again to resume", status.message());
                return Err(Failure::BrokeOff { doing, why });
            }
            // Also if a change has failed: then this is the last message.
            Err(status) => return Err(Failure::refused(doing, &status)),
        }
    }
}

/// The changes, and how far they are.
struct Work {
    name: String,
    operation: String,
    titles: Vec<String>,
    outcomes: Vec<Outcome>,
    lines: Lines,
}

impl Work {
    fn new(name: &str, changes: &[PlannedChange], screen: &Screen) -> Self {
        let outcome = |change: &PlannedChange| Outcome {
            kind: change.kind.clone(),
            name: change.name.clone(),
            action: change.action().as_str_name().to_ascii_lowercase(),
            state: word(State::Waiting),
            text: String::new(),
            error: String::new(),
        };
        Self {
            name: name.to_owned(),
            operation: String::new(),
            titles: changes.iter().map(title).collect(),
            outcomes: changes.iter().map(outcome).collect(),
            lines: Lines::new(screen),
        }
    }

    fn take(&mut self, message: ApplyEnvironmentResponse) {
        if !message.operation.is_empty() {
            self.operation = message.operation;
            return;
        }
        let state = message.state();
        let index = message.change as usize;
        let (Some(outcome), Some(title)) = (self.outcomes.get_mut(index), self.titles.get(index)) else {
            return;
        };
        let is_news = outcome.state != word(state) || outcome.text != message.text;
        if state == State::Unspecified || !is_news {
            return;
        }
        outcome.state = word(state);
        outcome.text = message.text;
        outcome.error = message.error.map(|error| error.message).unwrap_or_default();
        let text = match state {
            State::Unspecified | State::Waiting => return,
            State::Running if outcome.text.is_empty() => title.clone(),
            State::Running => format!("{title}: {}", printable(&outcome.text)),
            State::Done => format!("{title}: done"),
            State::Skipped => format!("{title}: skipped: {}", printable(&outcome.text)),
            State::Failed => {
                let output = outcome.text.lines().map(|line| format!("\n    | {}", printable(line)));
                format!(
                    "{title}: failed: {}{}",
                    printable(&outcome.error),
                    output.collect::<String>()
                )
            }
        };
        match state {
            State::Running => self.lines.update(message.change, text),
            _ => self.lines.end(message.change, &text),
        }
    }

    /// For messages that say how to wait for it.
    fn as_operation(&self) -> Operation {
        Operation {
            id: self.operation.clone(),
            kind: "apply".to_owned(),
            vm_name: self.name.clone(),
            ..Operation::default()
        }
    }
}

fn word(state: State) -> String {
    state.as_str_name().to_ascii_lowercase()
}

/// On a terminal one line for each change that is under way, otherwise a line for every step.
struct Lines {
    live: Option<MultiProgress>,
    running: BTreeMap<u32, ProgressBar>,
    /// What was printed last about each change.
    said: BTreeMap<u32, String>,
    speaks: bool,
}

impl Lines {
    fn new(screen: &Screen) -> Self {
        let speaks = !screen.quiet && screen.form == Form::Table;
        Self {
            live: (speaks && screen.is_live).then(MultiProgress::new),
            running: BTreeMap::new(),
            said: BTreeMap::new(),
            speaks,
        }
    }

    fn update(&mut self, change: u32, text: String) {
        match &self.live {
            Some(live) => {
                let line = self.running.entry(change).or_insert_with(|| {
                    let line = live.add(ProgressBar::new_spinner());
                    line.enable_steady_tick(TICK);
                    line
                });
                line.set_message(text);
            }
            None => {
                // A log needs no line for every percent.
                let step = text.trim_end_matches(|c: char| c.is_ascii_digit() || c == '%');
                if self.said.insert(change, step.to_owned()).as_deref() != Some(step) {
                    self.say(&text);
                }
            }
        }
    }

    fn end(&mut self, change: u32, text: &str) {
        if let Some(line) = self.running.remove(&change) {
            line.finish_and_clear();
        }
        self.say(text);
    }

    /// If standard error is closed, nobody can be informed.
    fn say(&self, text: &str) {
        let _ = match &self.live {
            Some(live) => live.println(text),
            None if self.speaks => writeln!(std::io::stderr(), "{text}"),
            None => Ok(()),
        };
    }
}

impl Drop for Lines {
    fn drop(&mut self) {
        for line in self.running.values() {
            line.finish_and_clear();
        }
    }
}
