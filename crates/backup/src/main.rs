//! The program `plasmavmc-backup`. The server starts it for each request. The machine that has an append-only target
//! needs nothing else of ours.
//!
//! Backups in a repository of restic's format.
//!
//! ```text
//!   server --Worker: frames on pipes-->   plasmavmc-backup   --> directory
//!                                                            +-> REST server
//!                                                            +-> rclone --> SFTP, S3
//! ```
//! The process can be killed when its target hangs, and gives back the memory of the index when it ends.
//!
//! One backup of a VM is one snapshot of restic's:
//!
//! ```text
//!   /about/README, vm.json, cluster.json, ...     small files
//!   /disks/NAME/GIB/MIB                           4 MiB of a disk from this offset on; blocks of zeros are left out
//! ```
//! Blocks are files, because restic takes a file that has not changed from the previous snapshot without reading it.
//!
//! rustic only writes backups. It compares no piece with its hash, and takes a short listing for the truth. So restores,
//! checks and pruning go through [`reader`], and [`receipts`] show which backups have to be there.
//!
//! Must never: leave a snapshot in the repository that lacks a block; return other bytes than were backed up; delete
//! data because a listing lacks its backup; create a repository unasked.

#![forbid(unsafe_code)]

mod backend;
mod browse;
mod cache;
mod cipher;
mod claim;
mod confine;
mod error;
mod expire;
mod index;
mod lock;
mod owners;
mod pack;
mod parallel;
mod prune;
mod read;
mod reader;
mod receipts;
mod repository;
mod rest;
mod serve;
mod storage;
mod survey;
#[cfg(test)]
mod tests;
mod upload;
mod watchdog;
mod write;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Parser;
use plasmavmc_types::{Repository, Retention};

/// Maintain PlasmaVMC backup repositories. For everything else, use 'plasmavmc backup'
#[derive(Debug, Parser)]
#[command(name = "plasmavmc-backup", version)]
enum Command {
    /// Run the request on standard input (started by the server)
    #[command(hide = true)]
    Worker,
    /// Delete expired scheduled backups. Run this on the host that stores an append-only target
    ///
    /// Retention uses the time a backup was received, not its own timestamp. All data is read and
    /// verified before pruning.
    #[command(after_help = "Example:\n  RESTIC_PASSWORD=... plasmavmc-backup expire /srv/restic/vms --keep-daily 14")]
    Expire(ExpireArgs),
}

#[derive(Debug, clap::Args)]
struct ExpireArgs {
    /// Repository directory. The key is read from RESTIC_PASSWORD
    repository: PathBuf,
    /// Keep all backups received within this many hours, but no longer than --keep-within
    #[arg(long, value_name = "HOURS", default_value_t = 24)]
    keep_all: u16,
    /// Keep the first backup of each hour for this many days. This is how long you have to notice
    /// an attack
    #[arg(long, value_name = "DAYS", default_value_t = 30)]
    keep_within: u16,
    /// Number of most recent backups to keep per VM
    #[arg(long, value_name = "N", default_value_t = Retention::DEFAULT.last)]
    keep_last: u32,
    /// Number of daily backups to keep
    #[arg(long, value_name = "N", default_value_t = Retention::DEFAULT.daily)]
    keep_daily: u32,
    /// Number of weekly backups to keep
    #[arg(long, value_name = "N", default_value_t = Retention::DEFAULT.weekly)]
    keep_weekly: u32,
    /// Number of monthly backups to keep
    #[arg(long, value_name = "N", default_value_t = Retention::DEFAULT.monthly)]
    keep_monthly: u32,
    /// Number of yearly backups to keep
    #[arg(long, value_name = "N", default_value_t = Retention::DEFAULT.yearly)]
    keep_yearly: u32,
}

fn main() -> anyhow::Result<ExitCode> {
    let Command::Expire(flags) = Command::parse() else {
        return Ok(serve::serve());
    };
    let key = std::env::var("RESTIC_PASSWORD");
    let repository = Repository {
        url: std::path::absolute(flags.repository)?.to_string_lossy().into_owned(),
        key: key.map_err(|_| anyhow::anyhow!("RESTIC_PASSWORD must be set to a key of the repository"))?,
        credentials: Default::default(),
    };
    let keep = Retention {
        last: flags.keep_last,
        hourly: 0,
        daily: flags.keep_daily,
        weekly: flags.keep_weekly,
        monthly: flags.keep_monthly,
        yearly: flags.keep_yearly,
    };
    let recent = expire::RecentBackups {
        all_hours: flags.keep_all,
        hourly_days: flags.keep_within,
    };
    println!("backups deleted: {}", expire::run(repository, keep, recent)?);
    Ok(ExitCode::SUCCESS)
}
