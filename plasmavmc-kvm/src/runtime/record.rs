//! The record of what was started: written before the start, read by a server that finds the VM running.

use std::collections::BTreeSet;
use std::io::{self, Read, Write};
use std::os::unix::fs::MetadataExt;

use plasmavmc_types::{AttemptId, ShortName, VmId, VmSpec};
use rustix::fs::OFlags;
use serde::{Deserialize, Serialize};

use super::{RuntimeDirectory, RuntimeError, file, io_error};
use crate::argv::{PciSlots, QemuCapabilities, VmResources};

/// Every version of this program can read its own format and all earlier ones.
const FORMAT_VERSION: u32 = 1;
const MAX_RECORD_BYTES: u64 = 1 << 20;
const TEMP_RECORD_FILE: &str = "machine.json.new";

/// Everything that the command line was built from, and the attempt that it belongs to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StartRecord {
    pub id: VmId,
    pub attempt: AttemptId,
    pub spec: VmSpec,
    pub host: QemuCapabilities,
    pub placed: VmResources,
    /// Changes when devices are plugged in and out.
    pub slots: PciSlots,
    /// The cards whose link is down, because they were to be removed.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub disconnected_nics: BTreeSet<ShortName>,
}

#[derive(Deserialize)]
struct RecordHeader {
    format: u32,
}

#[derive(Serialize, Deserialize)]
struct StartRecordFile<R> {
    format: u32,
    machine: R,
}

impl RuntimeDirectory {
    /// Writes the record atomically: after a failure the earlier one remains.
    pub fn write_record(&self, record: &StartRecord) -> Result<(), RuntimeError> {
        let path = self.path().join(file::START_RECORD);
        let written = StartRecordFile {
            format: FORMAT_VERSION,
            machine: record,
        };
        let write = || -> io::Result<()> {
            let bytes = serde_json::to_vec(&written)?;
            self.unlink(TEMP_RECORD_FILE)?;
            let mut new = self.open_file(TEMP_RECORD_FILE, OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL)?;
            new.write_all(&bytes)?;
            new.sync_all()?;
            rustix::fs::renameat(&self.directory, TEMP_RECORD_FILE, &self.directory, file::START_RECORD)?;
            Ok(rustix::fs::fsync(&self.directory)?)
        };
        write().map_err(io_error("write", &path))
    }

    /// The record, if one was written.
    pub fn read_record(&self) -> Result<Option<StartRecord>, RuntimeError> {
        let path = self.path().join(file::START_RECORD);
        let bad = |problem: String| RuntimeError::BadRecord {
            path: path.clone(),
            problem,
        };
        let open = match self.open_file(file::START_RECORD, OFlags::RDONLY) {
            Ok(open) => open,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) if error.raw_os_error() == Some(rustix::io::Errno::LOOP.raw_os_error()) => {
                return Err(bad("it is a symbolic link".to_owned()));
            }
            Err(error) => return Err(io_error("open", &path)(error)),
        };
        // QEMU can create files in the directory, and must not be able to forge the record.
        let metadata = open.metadata().map_err(io_error("access", &path))?;
        let own = rustix::process::geteuid().as_raw();
        if !metadata.is_file() || metadata.nlink() != 1 || metadata.uid() != own {
            return Err(bad("unexpected file type, owner or link count".to_owned()));
        }
        if metadata.len() > MAX_RECORD_BYTES {
            return Err(bad(format!("it is larger than {MAX_RECORD_BYTES} bytes")));
        }
        let mut bytes = Vec::new();
        let mut limited = open.take(MAX_RECORD_BYTES);
        limited.read_to_end(&mut bytes).map_err(io_error("read", &path))?;
        let RecordHeader { format } = serde_json::from_slice(&bytes).map_err(|error| bad(error.to_string()))?;
        if format > FORMAT_VERSION {
            return Err(RuntimeError::NewerRecord { path, format });
        }
        let StartRecordFile::<StartRecord> { machine, .. } =
            serde_json::from_slice(&bytes).map_err(|error| bad(error.to_string()))?;
        if machine.id != self.id {
            return Err(bad(format!("it belongs to VM {}", machine.id)));
        }
        Ok(Some(machine))
    }
}
