//! Reads what the guests print, on whichever host they run.
//!
//! Must never: miss a line because the QEMU that has logged it is gone. So a log stays open after it was deleted.

use std::collections::HashMap;
use std::fs::File;
use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::ledger::{Event, Line};

/// For so long after its last line, a QEMU that its host has lost track of would still be heard.
const DELETED_LOG_LIFETIME: Duration = Duration::from_secs(30);

#[derive(Debug)]
pub struct Consoles(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// For each host, the directory that has one directory for each VM.
    directories: Vec<PathBuf>,
    /// By device and inode: each host may have a file system of its own.
    logs: HashMap<(u64, u64), Log>,
    pass: u64,
    /// By the ID of their VM.
    unread: HashMap<String, Vec<Line>>,
}

#[derive(Debug)]
struct Log {
    vm_id: String,
    file: File,
    partial_line: Vec<u8>,
    last_output: Instant,
}

impl Consoles {
    pub fn new(directories: Vec<PathBuf>) -> Self {
        Self(Mutex::new(State {
            directories,
            ..State::default()
        }))
    }

    /// Makes one pass over all logs.
    pub fn read(&self) {
        self.0.lock().read();
    }

    /// All that the guests of a VM have printed since the last call. With the boot of a guest come all lines that other
    /// hosts had logged before it.
    pub fn take(&self, vm_id: &str) -> Vec<Line> {
        let mut state = self.0.lock();
        loop {
            state.read();
            let is_new_boot = |line: &Line| line.pass == state.pass && line.event == Event::Boot;
            if !state.unread.get(vm_id).is_some_and(|it| it.iter().any(is_new_boot)) {
                return state.unread.remove(vm_id).unwrap_or_default();
            }
        }
    }
}

impl State {
    fn read(&mut self) {
        self.pass += 1;
        self.open_new_logs();
        self.logs.retain(|_, log| {
            let is_deleted = log.file.metadata().is_ok_and(|it| it.nlink() == 0);
            if log.file.read_to_end(&mut log.partial_line).is_ok_and(|bytes| bytes > 0) {
                log.last_output = Instant::now();
            }
            let end = log.partial_line.iter().rposition(|byte| *byte == b'\n');
            let mut text: Vec<u8> = log.partial_line.drain(..end.map_or(0, |end| end + 1)).collect();
            text.dedup();
            text.retain(|byte| *byte != 0);
            let text = String::from_utf8_lossy(&text);
            let lines = text.lines().filter_map(|line| Line::parse(line, self.pass));
            self.unread.entry(log.vm_id.clone()).or_default().extend(lines);
            !is_deleted || log.last_output.elapsed() < DELETED_LOG_LIFETIME
        });
    }

    fn open_new_logs(&mut self) {
        let directories = self.directories.iter().flat_map(std::fs::read_dir);
        for entry in directories.flatten().flatten() {
            let Ok(file) = File::open(entry.path().join("console.log")) else {
                continue;
            };
            let name = entry.file_name().to_string_lossy().into_owned();
            if let Ok(metadata) = file.metadata() {
                self.logs
                    .entry((metadata.dev(), metadata.ino()))
                    .or_insert_with(|| Log {
                        vm_id: name.trim_end_matches(".removed").to_owned(),
                        file,
                        partial_line: Vec::new(),
                        last_output: Instant::now(),
                    });
            }
        }
    }
}
