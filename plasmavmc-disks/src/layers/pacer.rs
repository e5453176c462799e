//! Slows background reads and merges down by the disk latency of this host's guests.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use plasmavmc_core::pacing::{GuestIo, pause_after};
use plasmavmc_types::VmId;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::DiskManager;

pub(super) const WORK_PERIOD: Duration = Duration::from_millis(250);
/// A pause that shows the latency without the work.
const PROBE_PERIOD: Duration = Duration::from_millis(50);
const QUERY_TIMEOUT: Duration = Duration::from_millis(250);

#[derive(Debug)]
pub struct Pacer {
    disks: DiskManager,
    sampled_at: Instant,
    counters: BTreeMap<VmId, [u64; 6]>,
}

impl Pacer {
    pub fn new(disks: &DiskManager) -> Self {
        Self {
            disks: disks.clone(),
            sampled_at: Instant::now(),
            counters: BTreeMap::new(),
        }
    }

    /// The requests since the last call.
    async fn sample(&mut self) -> BTreeMap<VmId, GuestIo> {
        const COUNTERS: [&str; 6] = [
            "rd_operations",
            "wr_operations",
            "flush_operations",
            "rd_total_time_ns",
            "wr_total_time_ns",
            "flush_total_time_ns",
        ];
        let mut machines = self.disks.machines.lock().clone();
        // These wait for their backup target.
        self.disks
            .with_view(|view| machines.retain(|vm, _| view.vms.get(vm).is_none_or(|vm| vm.live_restore().is_none())));
        let queries = machines.into_iter().map(|(vm, machine)| async move {
            Some((
                vm,
                timeout(QUERY_TIMEOUT, machine.disk_counters(COUNTERS))
                    .await
                    .ok()?
                    .ok()?,
            ))
        });
        let answers = join_all(queries).await.into_iter().flatten();
        self.sampled_at = Instant::now();
        answers
            .filter_map(|(vm, now)| {
                let before = self.counters.insert(vm, now)?;
                let [requests, waited_ns] = [0..3, 3..6].map(|range| {
                    range
                        .map(|index| now[index].saturating_sub(before[index]))
                        .fold(0, u64::saturating_add)
                });
                Some((
                    vm,
                    GuestIo {
                        requests,
                        waited: Duration::from_nanos(waited_ns),
                    },
                ))
            })
            .collect()
    }

    /// Call this after each read.
    pub async fn pace(&mut self) {
        let work = self.sampled_at.elapsed();
        if work < WORK_PERIOD {
            return;
        }
        let min_percent = self.disks.context.backup_percent;
        let during_work = self.sample().await;
        let paused_at = self.sampled_at;
        let pause = |during_pause: BTreeMap<VmId, GuestIo>| {
            let pauses = during_work.iter().map(|(vm, io)| {
                pause_after(
                    work,
                    *io,
                    during_pause.get(vm).copied().unwrap_or_default(),
                    min_percent,
                )
            });
            pauses.max().unwrap_or_default()
        };
        if !pause(BTreeMap::new()).is_zero() {
            sleep(PROBE_PERIOD).await;
            sleep_until(paused_at + pause(self.sample().await)).await;
            self.sample().await;
        }
    }
}
