//! The TPM of a VM: one `swtpm` for each QEMU.
//!
//! QEMU inherits one end of a socket pair, and `swtpm` the other. So it ends when QEMU does, and it outlives a restart
//! of the server.
//!
//! Must never: stay after a start that failed; write its state when it ends, because another host may already have it.

use std::fs::Permissions;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use plasmavmc_sandbox::Access;
use tokio::process::Child;

use crate::launcher::LaunchCommandExt;
use crate::pool_fs;
use crate::program::{ProcessLimits, ProgramError, run};
use crate::refused::PreflightError;
use crate::tool::Tool;

/// Backups read the state into memory. It has some 100 KiB.
const MAX_STATE_FILE_BYTES: u64 = 4 << 20;
/// swtpm has four files. The server opens each one, so a pool or a swtpm must not choose their number.
const MAX_STATE_ENTRIES: usize = 16;
/// Files that it has removed are not among the entries.
const MAX_OPEN_FILES: u64 = 64;
const SWTPM_PROGRAM: &str = "swtpm";
/// Newer versions shut the TPM down when its QEMU has gone, unless they get this flag. That writes its state.
const NO_AUTO_SHUTDOWN_FLAG: &str = "disable-auto-shutdown";

/// A TPM for a QEMU that is being started. Dropping it ends it, unless it was left to QEMU.
#[derive(Debug)]
pub struct Tpm {
    socket: OwnedFd,
    process: Option<Child>,
}

impl Tpm {
    /// Starts a TPM with its state in this directory, which has to exist. An empty one becomes a new TPM.
    pub async fn start(state: &Path) -> Result<Self, PreflightError> {
        let path = Path::new(SWTPM_PROGRAM);
        let features = run(
            Tool::job(path),
            ["socket", "--tpm2", "--print-capabilities"],
            ProcessLimits::SHORT_RUN,
        )
        .await;
        let features = features.map_err(|error| error.to_preflight_error("tpm", path))?;
        let failed = |source| {
            let program = SWTPM_PROGRAM.into();
            ProgramError::Start { program, source }.to_preflight_error("tpm", path)
        };
        let (ours, theirs) = UnixStream::pair().map_err(failed)?;
        let mut tool = confined(path, state);
        for file in pool_fs::run(state, list_files).await.map_err(failed)? {
            tool = tool.own_file(file, Access::Write);
        }
        let mut command = tool.command().await.map_err(failed)?;
        // The pool may get a device node at any time, and Landlock cannot tell that from a file. So swtpm reaches its
        // files through this descriptor, which takes the place of its unused standard output.
        let directory = pool_fs::run(state, pool_fs::open_without_devices).await;
        let directory = directory.map_err(failed)?;
        command.args(["socket", "--tpm2", "--terminate", "--tpmstate", "dir=/proc/self/fd/1"]);
        command.args(["--ctrl", "type=unixio,clientfd=0"]);
        if String::from_utf8_lossy(&features).contains(NO_AUTO_SHUTDOWN_FLAG) {
            command.args(["--flags", NO_AUTO_SHUTDOWN_FLAG]);
        }
        let process = command
            // So that people and scripts see which VM it belongs to.
            .current_dir(state)
            .stdin(Stdio::from(OwnedFd::from(theirs)))
            .stdout(Stdio::from(directory))
            .stderr(Stdio::null())
            // An interrupt from the terminal of the server is not for the VMs.
            .process_group(0)
            .launch()
            .await
            .map_err(failed)?;
        Ok(Self {
            socket: ours.into(),
            process: Some(process),
        })
    }

    /// Lets it run for as long as the QEMU that has inherited its socket.
    pub fn detach(mut self) {
        self.process = None;
    }
}

fn confined(program: &Path, state: &Path) -> Tool {
    Tool::service(program)
        .limit(rustix::process::Resource::Fsize, MAX_STATE_FILE_BYTES)
        .limit(rustix::process::Resource::Nofile, MAX_OPEN_FILES)
        .own_file(state.to_owned(), Access::WriteFlatDirectory)
}

/// Keeps swtpm from creating more files if its directory has too many, and returns whether this call has done so. The
/// next start names the directory, or opens it again if it was cleaned up.
///
/// That needs no process id, so it also stops a swtpm that has outlived the server or its QEMU.
pub fn close_if_overfull(state: &Path) -> io::Result<bool> {
    let is_open = pool_fs::metadata(state)?.permissions().mode() & 0o020 != 0;
    let is_due = is_open && pool_fs::read_dir(state)?.nth(MAX_STATE_ENTRIES).is_some();
    if is_due {
        // It has its access through the group, and cannot change a mode.
        pool_fs::set_permissions(state, Permissions::from_mode(0o750))?;
    }
    Ok(is_due)
}

/// Refuses the directory of a TPM once its listing has reached an entry too many. The first one has the index 0.
pub fn check_entry_index(directory: &Path, index: usize) -> io::Result<()> {
    if index < MAX_STATE_ENTRIES {
        return Ok(());
    }
    Err(io::Error::other(format!(
        "the TPM's directory {} has more than {MAX_STATE_ENTRIES} entries. Remove those that swtpm has not made, and \
         keep tpm2-00.permall",
        directory.display()
    )))
}

fn list_files(directory: impl AsRef<Path>) -> io::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for (index, entry) in pool_fs::read_dir(directory.as_ref())?.enumerate() {
        check_entry_index(directory.as_ref(), index)?;
        let entry = entry?;
        if entry.file_type()?.is_file() {
            files.push(entry.path());
        } else {
            // swtpm may open everything in its directory, so a link or a device in there has to be refused.
            pool_fs::metadata(entry.path())?;
        }
    }
    Ok(files)
}

impl AsFd for Tpm {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

impl Drop for Tpm {
    fn drop(&mut self) {
        if let Some(process) = &mut self.process {
            // An error means that it has already ended.
            let _ = process.start_kill();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_tpm_with_too_many_files_can_create_no_more() {
        if !plasmavmc_sandbox::can_switch_users() || !plasmavmc_sandbox::has_landlock() {
            return;
        }
        let pool = tempfile::tempdir().unwrap();
        std::fs::set_permissions(&pool, Permissions::from_mode(0o711)).unwrap();
        let state = pool.path().join(format!("tpm.{}.state", uuid::Uuid::from_u128(1)));
        std::fs::create_dir(&state).unwrap();
        let mut perl = confined(Path::new("perl"), &state).command().await.unwrap();
        let script = "die 'mkdir' if mkdir 'sub'; for (1..17) { open my $file, '>', $$ . '-' . $_ or die $! }";
        perl.current_dir(&state).args(["-e", script]);
        assert!(!close_if_overfull(&state).unwrap());
        let output = perl.output().await.unwrap();
        assert!(output.status.success(), "{output:?}");
        assert!(close_if_overfull(&state).unwrap());
        assert!(!perl.output().await.unwrap().status.success());
        assert_eq!(std::fs::read_dir(&state).unwrap().count(), 17);
    }

    #[test]
    fn a_directory_with_too_many_entries_is_refused_by_its_name() {
        let state = tempfile::tempdir().unwrap();
        for number in 0..MAX_STATE_ENTRIES {
            std::fs::write(state.path().join(number.to_string()), "").unwrap();
        }
        assert_eq!(list_files(state.path()).unwrap().len(), MAX_STATE_ENTRIES);
        std::fs::create_dir(state.path().join("one-more")).unwrap();
        let error = list_files(state.path()).unwrap_err().to_string();
        assert!(error.contains(state.path().to_str().unwrap()), "{error}");
    }
}
