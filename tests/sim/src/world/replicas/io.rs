//! The I/O of a guest. A request succeeds when the local disk and all attached replicas have completed it. After an
//! error, QEMU pauses the guest, and repeats the request when the guest is resumed.

use std::collections::{BTreeMap, BTreeSet};

use plasmavmc_types::{AttemptId, PauseCause, ReplicaEpoch, VmId};

use super::{BLOCKS_PER_VM, BlockBitmap};
use crate::breaks::Break;
use crate::world::host::SimRunState;
use crate::world::{SimEvent, World};

const REQUEST_INTERVAL_MS: (u64, u64) = (5, 700);

/// The disks of one QEMU. They outlive the server.
#[derive(Debug, Clone, Default)]
pub(super) struct BlockGraph {
    /// The attached replicas, by site.
    pub links: BTreeMap<usize, NbdConnection>,
    /// The guest has written since the keeper began to attach a replica.
    pub has_written: bool,
    /// The keeper has paused the guest to change the graph.
    pub is_halted: bool,
    /// A disk is being changed, and no request completes.
    pub is_gated: bool,
    pub error: Option<IoError>,
    /// The request in flight, and the sites that have completed it.
    request: Option<(IoRequest, BTreeSet<usize>)>,
}

/// An NBD connection.
#[derive(Debug, Clone, Copy)]
pub(super) struct NbdConnection {
    pub key: u64,
    pub export: ReplicaEpoch,
    pub disks: BlockBitmap,
    pub is_broken: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum IoRequest {
    Write { block: usize, value: u64 },
    Flush,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum IoError {
    LocalDisk,
    Replica,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum IoResponse {
    Ok,
    Error,
    None,
}

impl World {
    pub(super) fn block_graph_mut(&mut self, site: usize, vm: VmId) -> &mut BlockGraph {
        self.sites[site].storage.graphs.entry(vm).or_default()
    }

    pub fn has_io_error(&self, site: usize, vm: VmId) -> bool {
        self.sites[site]
            .storage
            .graphs
            .get(&vm)
            .is_some_and(|graph| graph.error.is_some())
    }

    /// A new QEMU opens its local disks, if it has any. Returns false if they are missing or damaged.
    pub fn open_disks(&mut self, site: usize, vm: VmId, attempt: AttemptId) -> bool {
        if !self.has_local_disks(vm) {
            return true;
        }
        *self.block_graph_mut(site, vm) = BlockGraph::default();
        self.schedule_in(1, SimEvent::GuestIo { site, vm, attempt });
        self.sites[site].storage.can_open(vm)
    }

    pub fn guest_io_tick(&mut self, site: usize, vm: VmId, attempt: AttemptId) {
        if self.sites[site]
            .live_qemu(vm)
            .is_none_or(|qemu| qemu.attempt != attempt)
        {
            return;
        }
        let interval_ms = self.rng.in_range(REQUEST_INTERVAL_MS);
        self.schedule_in(interval_ms, SimEvent::GuestIo { site, vm, attempt });
        // A user or a thaw can resume a guest that the keeper has paused.
        if !self.sites[site].is_executing(vm)
            || self.block_graph_mut(site, vm).is_halted && !self.rng.percent_chance(30)
        {
            return;
        }
        self.block_graph_mut(site, vm).error = None;
        if self.block_graph_mut(site, vm).request.is_none() && self.now_ms < self.setup.guests_idle_from_ms {
            let request = if self.rng.percent_chance(20) {
                IoRequest::Flush
            } else {
                IoRequest::Write {
                    block: self.rng.index(BLOCKS_PER_VM),
                    value: self.store.next_id(),
                }
            };
            self.record_io_request(site, vm, request);
            self.block_graph_mut(site, vm).request = Some((request, BTreeSet::new()));
        }
        self.advance_request(site, vm, 25);
    }

    /// Completes the request in flight. Returns false if it fails or hangs.
    pub(super) fn drain_io(&mut self, site: usize, vm: VmId) -> bool {
        if !self.has_io_error(site, vm) {
            self.advance_request(site, vm, 0);
        }
        self.block_graph_mut(site, vm).request.is_none()
    }

    fn advance_request(&mut self, site: usize, vm: VmId, slow_percent: u64) {
        let graph = self.block_graph_mut(site, vm);
        let Some((request, mut completed)) = graph.request.take_if(|_| !graph.is_gated) else {
            return;
        };
        let blocks = match request {
            IoRequest::Write { block, .. } => 1 << block,
            IoRequest::Flush => 0,
        };
        graph.has_written |= blocks != 0;
        let replicas = graph.links.iter().filter(|(_, link)| link.disks & blocks == blocks);
        let targets: Vec<usize> = replicas.map(|(to, _)| *to).chain([site]).collect();
        for &to in &targets {
            if completed.contains(&to) || self.rng.percent_chance(slow_percent) {
                continue;
            }
            match self.submit_io(site, to, vm, request) {
                IoResponse::Ok => drop(completed.insert(to)),
                IoResponse::Error => return self.fail_request(site, to, vm, request),
                IoResponse::None => {}
            }
        }
        if targets.iter().all(|to| completed.contains(to)) {
            self.record_io_ack(site, vm, request);
        } else {
            self.block_graph_mut(site, vm).request = Some((request, completed));
        }
    }

    fn fail_request(&mut self, site: usize, at: usize, vm: VmId, request: IoRequest) {
        let blames_replicas = self.has_break(Break::ErrorDropsReplica);
        let graph = self.block_graph_mut(site, vm);
        graph.request = Some((request, BTreeSet::new()));
        graph.error = Some(if at == site && !blames_replicas {
            IoError::LocalDisk
        } else {
            IoError::Replica
        });
        graph
            .links
            .values_mut()
            .for_each(|link| link.is_broken |= blames_replicas);
        if let Some(qemu) = self.sites[site]
            .qemus
            .get_mut(&vm)
            .filter(|qemu| qemu.run == SimRunState::Running)
        {
            qemu.run = SimRunState::Paused(PauseCause::IoError);
        }
        self.trace_replicas(site, vm, || format!("I/O error on site {at}"));
        self.schedule_reconcile(site, 1);
    }

    /// The response of the export with this key to a probe.
    pub(super) fn probe_export(&self, from: usize, to: usize, key: u64) -> IoResponse {
        let target = &self.sites[to];
        if !target.powered || target.paused || !self.are_connected(from, to) {
            return IoResponse::None;
        }
        match target.storage.exports.get(&key) {
            Some(export) if export.is_stalled => IoResponse::None,
            Some(_) => IoResponse::Ok,
            None => IoResponse::Error,
        }
    }

    /// Sends a request to the local disk or to an attached replica.
    fn submit_io(&mut self, site: usize, to: usize, vm: VmId, request: IoRequest) -> IoResponse {
        let Some(mut link) = self.block_graph_mut(site, vm).links.get(&to).copied() else {
            return self.execute_io(site, vm, request);
        };
        let response = if link.is_broken {
            IoResponse::Error
        } else {
            self.send_to_export(site, to, vm, link.key, request)
        };
        link.is_broken = response == IoResponse::Error;
        self.block_graph_mut(site, vm).links.insert(to, link);
        response
    }

    pub(super) fn send_to_export(
        &mut self,
        site: usize,
        to: usize,
        vm: VmId,
        key: u64,
        request: IoRequest,
    ) -> IoResponse {
        let response = self.probe_export(site, to, key);
        if response == IoResponse::Ok {
            if let Some(overlay) = self.sites[to]
                .storage
                .exports
                .get_mut(&key)
                .and_then(|export| export.overlay.as_mut())
            {
                if let IoRequest::Write { block, value } = request {
                    overlay[block] = Some(value);
                }
                return response;
            }
            return self.execute_io(to, vm, request);
        }
        if let IoRequest::Write { block, value } = request
            && self.is_link_up(site, to)
            && let Some(export) = self.sites[to]
                .storage
                .exports
                .get_mut(&key)
                .filter(|export| export.is_stalled)
        {
            export.queued = Some((block, value));
        }
        response
    }

    fn execute_io(&mut self, site: usize, vm: VmId, request: IoRequest) -> IoResponse {
        let may_have_rot = self.has_rotted(vm);
        let storage = &mut self.sites[site].storage;
        let Some(file) = storage.files.get_mut(&vm).filter(|_| !storage.is_failing) else {
            return IoResponse::Error;
        };
        match request {
            IoRequest::Write { block, value } => file.write(block, value, may_have_rot),
            IoRequest::Flush => file.durable = file.cached,
        }
        if let Some(tag) = file.layers.late_seal.take() {
            file.seal(tag);
        }
        IoResponse::Ok
    }

    /// Flushes the local disks and all attached replicas. Returns whether all succeeded.
    pub(super) fn flush_all_disks(&mut self, site: usize, vm: VmId) -> bool {
        let targets: Vec<usize> = self
            .block_graph_mut(site, vm)
            .links
            .keys()
            .copied()
            .chain([site])
            .collect();
        self.drain_io(site, vm)
            && targets
                .into_iter()
                .all(|to| self.submit_io(site, to, vm, IoRequest::Flush) == IoResponse::Ok)
    }

    /// QEMU flushes its disks before it completes a migration.
    pub fn flush_for_migration(&mut self, site: usize, vm: VmId) -> bool {
        !self.has_local_disks(vm) || self.flush_all_disks(site, vm)
    }
}
