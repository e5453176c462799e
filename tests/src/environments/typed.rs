//! Commands of the CLI that a user types on a host.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use tempfile::TempDir;

use crate::lab::cluster::{NamespaceCluster, until};
use crate::lab::hosts::Process;

/// Runs a program with its output in two files of the directory that is its first argument. The log of a program on a
/// host would have both in one, after those of earlier runs.
const REDIRECT_SCRIPT: &str = "to=$1; shift; exec \"$0\" \"$@\" >\"$to/stdout\" 2>\"$to/stderr\"";

/// A command that runs. It is killed when this value is dropped.
#[derive(Debug)]
struct CliProcess {
    line: String,
    process: Process,
    output: TempDir,
}

/// How a command has ended.
#[derive(Debug)]
pub struct CliOutput {
    /// `None`: it was killed.
    pub status: Option<i32>,
    pub stdout: String,
    pub stderr: String,
}

impl CliProcess {
    /// Starts `plasmavmc` on a host, which asks the server there.
    fn spawn(cluster: &NamespaceCluster, host: usize, words: &[&str]) -> Result<Self> {
        let output = tempfile::tempdir_in(cluster.lab().directory())?;
        let program = cluster.programs().cli.display().to_string();
        let to = output.path().display().to_string();
        let mut arguments = vec!["-c", REDIRECT_SCRIPT, program.as_str(), to.as_str()];
        arguments.extend_from_slice(words);
        Ok(Self {
            line: words.join(" "),
            process: cluster.spawn_program(host, Path::new("sh"), &arguments)?,
            output,
        })
    }

    /// Waits for the end.
    async fn wait(&self, within: Duration) -> Result<CliOutput> {
        let what = format!("the end of {:?}", self.line);
        let ended = until(&what, within, async || self.process.exit_status().ok_or("it runs")).await;
        let ended = ended.with_context(|| self.output("stderr"))?;
        Ok(CliOutput {
            status: ended.code(),
            stdout: self.output("stdout"),
            stderr: self.output("stderr"),
        })
    }

    /// What it has printed until now. A command that was killed at once has no files yet.
    fn output(&self, stream: &str) -> String {
        let bytes = std::fs::read(self.output.path().join(stream)).unwrap_or_default();
        String::from_utf8_lossy(&bytes).into_owned()
    }
}

impl Drop for CliProcess {
    fn drop(&mut self) {
        self.process.kill();
    }
}

impl CliOutput {
    /// Checks the exit status.
    pub fn expect_status(self, expected: i32) -> Result<Self> {
        ensure!(self.status == Some(expected), "not status {expected}: {self:?}");
        Ok(self)
    }

    /// Whether the command has found that the cluster has what is declared.
    pub fn has_nothing_to_do(&self) -> bool {
        let said = format!("{}{}", self.stdout, self.stderr).to_lowercase();
        self.status == Some(0) && said.contains("nothing to do")
    }
}

/// Runs `plasmavmc` on a host until it ends.
pub async fn run_cli(cluster: &NamespaceCluster, host: usize, words: &[&str], within: Duration) -> Result<CliOutput> {
    CliProcess::spawn(cluster, host, words)?.wait(within).await
}
