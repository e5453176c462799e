//! Calls a command line program as a user would.

use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use serde::de::DeserializeOwned;

use crate::deadline::Interrupt;

pub struct Program {
    pub path: PathBuf,
    /// In the format of the option `--server`.
    pub servers: String,
    pub interrupt: Interrupt,
    /// A call that takes longer is killed.
    pub within: Duration,
}

impl Program {
    pub fn call_json<T: DeserializeOwned>(&self, arguments: &[&str]) -> Result<T> {
        let text = self.call(&[arguments, &["-o", "json"]].concat())?;
        serde_json::from_str(&text).with_context(|| format!("{} answered {text:?}", arguments.join(" ")))
    }

    /// Returns the output that a user would see.
    pub fn call(&self, arguments: &[&str]) -> Result<String> {
        let mut child = Command::new(&self.path)
            .args(["--server", &self.servers])
            .args(arguments)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .with_context(|| format!("cannot start {}", self.path.display()))?;
        // The output is far smaller than a pipe's buffer, so the child never blocks on us.
        let what = arguments.join(" ");
        let ended = self
            .interrupt
            .await_condition(&what, self.within, || match child.try_wait() {
                Ok(Some(status)) => Ok(status),
                Ok(None) => Err(anyhow!("no answer")),
                Err(error) => Err(error.into()),
            });
        if ended.is_err() {
            // The process may have ended just now. Then there is nothing to kill.
            let _ = child.kill();
        }
        let output = child.wait_with_output()?;
        if !ended?.success() {
            bail!("{what}: {}", String::from_utf8_lossy(&output.stderr).trim());
        }
        Ok(String::from_utf8_lossy(&output.stdout).trim_end().to_owned())
    }
}
