//! Records what this host and its VMs use. The history of a VM stays on each host that it has run on, and the API merges
//! the parts.

use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use parking_lot::Mutex;
use plasmavmc_kvm::layers::blocking_io;
use plasmavmc_kvm::telemetry::{HostSampler, history};
use plasmavmc_proto::api::agent::{Period, Telemetry};
use plasmavmc_proto::node::GetHistoryRequest;
use plasmavmc_store::clock::wall_ms;
use plasmavmc_types::VmId;
use prost::Message;
use tokio::time::{MissedTickBehavior, interval};

use super::LocalNode;
use super::telemetry::to_api;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(10);
/// The history of a deleted VM is removed after so many samples. By then, a new server knows all VMs.
const PRUNE_EVERY: u64 = 360;
const HOST_FILE: &str = "host";

#[derive(Debug)]
pub struct UsageRecorder {
    directory: PathBuf,
    latest: Mutex<Telemetry>,
}

impl UsageRecorder {
    pub fn new(state: &Path) -> Self {
        Self {
            directory: state.join("history"),
            latest: Mutex::default(),
        }
    }

    /// Runs until it is dropped.
    pub async fn run(local: Arc<LocalNode>) {
        let (mut sampler, mut ticks) = (HostSampler::default(), interval(SAMPLE_INTERVAL));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        for round in (1..=PRUNE_EVERY).cycle() {
            ticks.tick().await;
            let local = Arc::clone(&local);
            let recorded = tokio::task::spawn_blocking(move || {
                let (report, usage) = sampler.sample();
                let error = local.recorder.write(&local, usage, round == PRUNE_EVERY).err();
                let history_error = error
                    .map(|error| format!("cannot record the history: {error}"))
                    .unwrap_or_default();
                *local.recorder.latest.lock() = Telemetry {
                    history_error,
                    ..to_api(&report)
                };
                sampler
            });
            sampler = recorded.await.unwrap_or_default();
        }
    }

    fn write(&self, local: &LocalNode, host: history::UsageSample, prunes: bool) -> io::Result<()> {
        let now_s = (wall_ms() / 1000) as u32;
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&self.directory)?;
        for entry in fs::read_dir(&self.directory)?.flatten().take_while(|_| prunes) {
            let vm = entry.file_name().to_string_lossy().parse::<VmId>();
            if vm.is_ok_and(|vm| {
                local
                    .backend
                    .cache
                    .read(|view| !view.hosts.is_empty() && !view.vms.contains_key(&vm))
            }) {
                fs::remove_file(entry.path())?;
            }
        }
        for vm in local.consoles.vms() {
            if let Some(usage) = local.consoles.telemetry(vm, |telemetry| telemetry.current_sample()) {
                history::record(&self.directory.join(vm.to_string()), now_s, usage)?;
            }
        }
        history::record(&self.directory.join(HOST_FILE), now_s, host)
    }

    /// What this host uses now.
    pub fn current(&self) -> Option<Period> {
        self.latest.lock().current
    }

    pub async fn read(&self, request: GetHistoryRequest) -> io::Result<Telemetry> {
        let path = self.directory.join(
            request
                .vm
                .parse::<VmId>()
                .map_or(HOST_FILE.to_owned(), |vm| vm.to_string()),
        );
        let periods = blocking_io(move || history::read(&path, request.now_s)).await?;
        let history = periods
            .iter()
            .flat_map(|period| Period::decode(period.encode_to_vec().as_slice()))
            .collect();
        Ok(Telemetry {
            history,
            ..self.latest.lock().clone()
        })
    }
}
