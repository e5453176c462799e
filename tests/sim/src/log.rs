//! The log of a simulation, for finding the cause of a violation, and for scenarios, which compare it.

/// The level of a line. Scenarios compare only facts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum LogLevel {
    /// Decisions, and important changes of state.
    Fact,
    /// Every event.
    Detail,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogLine {
    pub at_ms: u64,
    pub level: LogLevel,
    pub text: String,
}

/// Lines in order of their creation.
#[derive(Debug, Clone)]
pub struct SimLog {
    pub lines: Vec<LogLine>,
    /// The level to record. `None` costs no time.
    max_level: Option<LogLevel>,
}

impl SimLog {
    pub fn new(max_level: Option<LogLevel>) -> Self {
        let lines = Vec::new();
        Self { lines, max_level }
    }

    pub fn add(&mut self, at_ms: u64, level: LogLevel, text: impl FnOnce() -> String) {
        if self.max_level.is_some_and(|max_level| level <= max_level) {
            let text = text();
            self.lines.push(LogLine { at_ms, level, text });
        }
    }

    pub fn fact_lines(&self) -> impl Iterator<Item = &LogLine> {
        self.lines.iter().filter(|line| line.level == LogLevel::Fact)
    }
}
