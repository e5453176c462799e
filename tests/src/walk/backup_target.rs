//! The faults of the backup target, and its check at the end of a walk.

use std::fs::File;
use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use rand::RngExt;
use rand::rngs::StdRng;
use rustix::fs::{CWD, FileType, Mode, RenameFlags, mknodat, renameat_with};

use super::Walk;
use super::record::Category;
use super::weather::pause;
use super::world::{Outcome, World};

/// In one step, because a file that is missing for a moment would be another fault.
fn exchange_for(hold: Duration, real: &Path, substitute: &Path) -> Result<()> {
    let exchange = || renameat_with(CWD, real, CWD, substitute, RenameFlags::EXCHANGE);
    exchange()?;
    pause(hold);
    Ok(exchange()?)
}

pub fn with_failing_directory(world: &World<'_>, hold: Duration, random: &mut StdRng) -> Result<()> {
    let directories = ["snapshots", "index", "data"];
    let directory = directories[random.random_range(0..directories.len())];
    let file = world.repository().join("no-directory");
    File::create(&file)?;
    exchange_for(hold, &world.repository().join(directory), &file)?;
    Ok(std::fs::remove_file(file)?)
}

/// The opening of a pipe waits for its other end.
pub fn with_hanging_config(world: &World<'_>, hold: Duration) -> Result<()> {
    let pipe = world.repository().join("pipe");
    mknodat(CWD, &pipe, FileType::Fifo, Mode::RUSR | Mode::WUSR, 0)?;
    exchange_for(hold, &world.repository().join("config"), &pipe)?;
    // It stays open for a moment, for a worker that has found the pipe and not opened it yet.
    let _other_end = File::options().read(true).write(true).open(&pipe)?;
    pause(Duration::from_millis(500));
    Ok(std::fs::remove_file(pipe)?)
}

/// No fault has damaged a file of the repository, so every backup has to be whole, also those that nobody has restored.
pub fn check(walk: &Walk<'_>) {
    match walk.world.command("", "backup target check backups --read-data") {
        Outcome::Done(_) => {}
        Outcome::Failed(error) if error.reason == "REPOSITORY_DAMAGED" => {
            walk.report(Category::WrongPoint, "", &error.message);
        }
        outcome => walk.report(
            Category::Failed,
            "",
            &format!("the check of the backup target: {outcome}"),
        ),
    }
}
