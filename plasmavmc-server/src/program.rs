//! The program: settings, log, signals, and then [`serve`](crate::serve).
//!
//! It is not in `main.rs` so that the tests can have an identical program of their own whose failpoints can be armed.

use std::io;
use std::io::Write;
use std::process::ExitCode;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anstream::{AutoStream, ColorChoice};
use anyhow::Context;
use plasmavmc_host::agent::instance::HostInstance;
use plasmavmc_store::task;
use plasmavmc_types::InstanceNonce;
use rustix::mm::{MlockAllFlags, mlockall};
use tokio::runtime::{Builder, Runtime};
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

use crate::bridge::BridgeError;
use crate::config::{Command, Config, ConfigError, LogSettings, RecoverFlags};
use crate::{bridge, serve};

/// The exit code for wrong settings, as in sysexits.
const EX_CONFIG: u8 = 78;
/// How long to wait for tasks that still run after a stop.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(100);

/// Runs until a signal stops it.
pub fn main() -> ExitCode {
    let config = match Config::load(std::env::args_os()) {
        Ok(config) => config,
        Err(ConfigError::CommandLine(error)) => error.exit(),
        Err(wrong) => {
            eprintln!("{wrong}");
            return ExitCode::from(EX_CONFIG);
        }
    };
    if config.check_config {
        if let Err(mismatch) = crate::cluster::feature_level::check_saved(&config.directories) {
            eprintln!("{mismatch}");
            return ExitCode::from(EX_CONFIG);
        }
        println!("the configuration is valid");
        return ExitCode::SUCCESS;
    }
    log_to_stderr(&config.log);
    let outcome = match &config.command {
        Some(Command::Recover(flags)) => recover_cluster(&config, flags),
        Some(Command::EndVms) => kill_all_vms(&config),
        Some(Command::TakeOver { instance }) => take_over_instance(&config, *instance),
        Some(Command::SetupBridge { card, dry_run }) => {
            run_bridge_command(bridge::set_up(&config, card.as_ref(), *dry_run))
        }
        Some(Command::RemoveBridge { dry_run }) => run_bridge_command(bridge::remove(&config, *dry_run)),
        Some(Command::UndoBridge { directory }) => run_bridge_command(bridge::run_rollback_watcher(directory)),
        None => run(config),
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            tracing::error!("{error:#}");
            ExitCode::FAILURE
        }
    }
}

fn start_runtime(builder: &mut Builder) -> anyhow::Result<Runtime> {
    builder.enable_all().build().context("failed to start threads")
}

fn run(config: Config) -> anyhow::Result<()> {
    plasmavmc_guard::limit_retained_memory();
    keep_program_in_memory();
    let runtime = start_runtime(Builder::new_multi_thread().thread_name("plasmavmc"))?;
    let outcome = runtime.block_on(async {
        let stop = CancellationToken::new();
        task::spawn(stop_on_signal(stop.clone())?);
        Ok(serve::run(config, stop).await?)
    });
    runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
    outcome
}

/// Pages of the program that were evicted would have to be read from a disk that may stand still, and the leases would wait
/// for that. This keeps those that have been used. It comes before the threads, whose heaps have to shrink again.
fn keep_program_in_memory() {
    if let Err(error) = mlockall(MlockAllFlags::CURRENT | MlockAllFlags::ONFAULT) {
        tracing::info!(%error, "cannot lock the program in memory: if memory is short, a slow disk may delay leases");
    }
}

fn recover_cluster(config: &Config, flags: &RecoverFlags) -> anyhow::Result<()> {
    let runtime = start_runtime(&mut Builder::new_multi_thread())?;
    let outcome = runtime.block_on(crate::recover::recover(config, flags));
    runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
    Ok(outcome?)
}

fn kill_all_vms(config: &Config) -> anyhow::Result<()> {
    let runtime = start_runtime(&mut Builder::new_current_thread())?;
    match runtime.block_on(crate::kill_vms::kill_all(&config.directories.guard))? {
        0 => tracing::info!("no QEMU processes were running"),
        ended => tracing::warn!("killed {ended} VM(s) that had not powered off"),
    }
    Ok(())
}

/// Changes the network of this host.
fn run_bridge_command(work: impl Future<Output = Result<(), BridgeError>>) -> anyhow::Result<()> {
    let runtime = start_runtime(&mut Builder::new_current_thread())?;
    Ok(runtime.block_on(work)?)
}

fn take_over_instance(config: &Config, instance: InstanceNonce) -> anyhow::Result<()> {
    HostInstance::mark_retired(&config.directories.instance, instance)?;
    tracing::info!("instance {instance} is marked as replaced: restart the server to complete the takeover");
    Ok(())
}

fn stop_on_signal(stop: CancellationToken) -> anyhow::Result<impl Future<Output = ()> + Send> {
    let mut terminate = signal(SignalKind::terminate()).context("failed to install a signal handler")?;
    let mut interrupt = signal(SignalKind::interrupt()).context("failed to install a signal handler")?;
    Ok(async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
        tracing::info!("stopping; VMs keep running");
        stop.cancel();
    })
}

/// Writes each message as one line. Text from a caller may contain line breaks, and must not look like a log message of
/// its own.
struct SingleLineWriter<W>(W);

impl<W: Write> Write for SingleLineWriter<W> {
    /// Each call gets whole messages.
    fn write(&mut self, message: &[u8]) -> io::Result<usize> {
        let text = String::from_utf8_lossy(message);
        let line = text.trim_end_matches('\n').replace('\r', "\\r").replace('\n', "\\n");
        serve::LOG_WRITERS.fetch_add(1, Ordering::Relaxed);
        let written = self.0.write_all((line + "\n").as_bytes());
        serve::LOG_WRITERS.fetch_sub(1, Ordering::Relaxed);
        written.map(|()| message.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

fn log_to_stderr(log: &LogSettings) {
    // Checked when the settings were read.
    let filter = tracing_subscriber::EnvFilter::new(&log.filter);
    let builder = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(|| SingleLineWriter(io::stderr()));
    if log.json {
        builder.json().flatten_event(true).init();
    } else {
        builder
            .with_ansi(AutoStream::choice(&io::stderr()) != ColorChoice::Never)
            .init();
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Seek as _};

    use super::*;

    #[test]
    fn a_message_is_one_line_whatever_is_in_it() {
        let mut log = tempfile::tempfile().unwrap();
        let writer = log.try_clone().unwrap();
        let subscriber = tracing_subscriber::fmt().with_writer(move || SingleLineWriter(writer.try_clone().unwrap()));
        tracing::subscriber::with_default(subscriber.finish(), || {
            tracing::info!(name = %"web\r\nERROR all is lost", "no VM\nERROR all is lost");
        });
        log.rewind().unwrap();
        let mut text = String::new();
        log.read_to_string(&mut text).unwrap();
        assert_eq!(text.lines().count(), 1, "{text}");
    }
}
