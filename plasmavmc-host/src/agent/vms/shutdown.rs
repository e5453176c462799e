//! Remembers which guests have to end because their host shuts down, through a restart of the server or a reboot.
//!
//! Each request is an empty file, `shutdown-requests/VM.ATTEMPT.DEADLINE` in the state directory.
//!
//! Must never: keep a guest from powering off because that file cannot be written.

use std::collections::btree_map::Entry;
use std::io;
use std::path::{Path, PathBuf};

use plasmavmc_core::reconcile::ShutdownRequest;
use plasmavmc_kvm::layers::blocking_io;
use plasmavmc_store::clock::wall_ms;
use plasmavmc_types::{AttemptId, VmId};

use super::{HostEvent, VmManager};

const SHUTDOWN_REQUESTS_DIRECTORY: &str = "shutdown-requests";

impl VmManager {
    /// Also for a guest that cannot be asked, because it is paused or frozen: it ends with its host all the same.
    pub(super) fn note_shutdown_request(&mut self, vm: VmId, request: ShutdownRequest) {
        let Entry::Vacant(new) = self.shutdown_requests.entry((vm, request)) else {
            return;
        };
        new.insert(None);
        let events = self.events.clone();
        let file = self.shutdown_requests_directory().join(file_name((vm, request)));
        self.tasks.spawn(async move {
            if let Err(error) = blocking_io(move || create_durably(&file)).await {
                tracing::warn!(%vm, %error, "cannot note the shutdown; the next boot may count it as a crash");
                let _ = events.send(HostEvent::ShutdownNotSaved { vm, request, error }).await;
            }
        });
    }

    pub(super) fn on_shutdown_not_saved(&mut self, vm: VmId, request: ShutdownRequest, error: io::Error) {
        if let Some(failure) = self.shutdown_requests.get_mut(&(vm, request)) {
            *failure = Some(error);
            self.dirty.insert(vm);
        }
    }

    pub(super) fn shutdown_warning(&self) -> Option<String> {
        let error = self.shutdown_requests.values().flatten().next()?;
        Some(format!(
            "cannot write to {}, so VMs that shut down with this host may count as crashed: {error}",
            self.shutdown_requests_directory().display()
        ))
    }

    /// The attempt that has a request. Requests for earlier attempts are pruned before any decision.
    pub(super) fn stopped_for_shutdown(&self, vm: VmId) -> Option<AttemptId> {
        let mut requests = self.shutdown_requests.keys();
        requests.find(|(it, _)| *it == vm).map(|(_, request)| request.attempt)
    }

    pub(super) async fn load_shutdown_requests(&mut self) {
        let directory = self.shutdown_requests_directory();
        let shown = directory.display().to_string();
        match blocking_io(move || read_requests(&directory)).await {
            Ok(requests) => self.shutdown_requests.extend(requests.into_iter().map(|it| (it, None))),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => self.adoption_warnings.push(format!(
                "cannot read {shown}, so VMs that were shut down with this host may count as crashed: {error}"
            )),
        }
    }

    pub(super) fn prune_shutdown_requests(&mut self) {
        let is_over = |(vm, request): &(VmId, ShutdownRequest), _: &mut Option<io::Error>| {
            let tracked = self.entries.get(vm).and_then(|entry| entry.tracked.as_ref());
            self.deps.cache.read(|view| {
                let status = view.vms.get(vm).and_then(|vm| vm.status.as_ref());
                !request.is_needed(status.map(|it| &it.value), tracked.map(|it| &it.state), wall_ms())
            })
        };
        for (request, _) in Vec::from_iter(self.shutdown_requests.extract_if(.., is_over)) {
            let file = self.shutdown_requests_directory().join(file_name(request));
            // The next server finds a file that stays, and prunes it again.
            self.tasks.spawn(tokio::fs::remove_file(file));
        }
    }

    fn shutdown_requests_directory(&self) -> PathBuf {
        self.deps.provisioner.config.state_dir.join(SHUTDOWN_REQUESTS_DIRECTORY)
    }
}

fn file_name((vm, request): (VmId, ShutdownRequest)) -> String {
    format!("{vm}.{}.{}", request.attempt, request.until_ms)
}

fn parse_file_name(name: &str) -> Option<(VmId, ShutdownRequest)> {
    let (vm, rest) = name.split_once('.')?;
    let (attempt, until_ms) = rest.split_once('.')?;
    let (attempt, until_ms) = (attempt.parse().ok()?, until_ms.parse().ok()?);
    Some((vm.parse().ok()?, ShutdownRequest { attempt, until_ms }))
}

fn read_requests(directory: &Path) -> io::Result<Vec<(VmId, ShutdownRequest)>> {
    let mut requests = Vec::new();
    for entry in std::fs::read_dir(directory)? {
        requests.extend(entry?.file_name().to_str().and_then(parse_file_name));
    }
    Ok(requests)
}

fn create_durably(file: &Path) -> io::Result<()> {
    std::fs::create_dir_all(file.parent().unwrap_or(file))?;
    std::fs::File::create(file)?;
    let mut directories = file.ancestors().skip(1).take(2);
    directories.try_for_each(|directory| std::fs::File::open(directory)?.sync_all())
}
