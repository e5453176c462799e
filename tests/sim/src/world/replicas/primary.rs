//! The keeper beside a running QEMU. After any failed change of the block graph, all replicas leave and sync again.

use std::collections::{BTreeMap, BTreeSet};

use plasmavmc_core::replicas::primary::{GuestRunState, PrimaryAction, ResyncPhase};
use plasmavmc_core::replicas::{ReplicaSet, primary, record};
use plasmavmc_types::{AttemptId, HaPolicy, HostId, PauseCause, QemuExit, ReplicaEpoch, ReplicaState};

use super::io::{BlockGraph, IoError, IoRequest, IoResponse, NbdConnection};
use super::keeper::{KeeperStep, OpenReplicaRequest, PostCommitAction};
use super::{ALL_DISKS, BLOCKS_PER_VM, FIRST_DISK};
use crate::breaks::Break;
use crate::world::host::{SimQemu, SimRunState};

const REPLICA_TIMEOUT_MS: u64 = 2000;
const RETRY_INTERVAL_MS: u64 = 1200;
const FLUSH_INTERVAL_MS: u64 = 30_000;

/// What a keeper knows about its QEMU.
#[derive(Debug, Clone)]
pub(super) struct Primary {
    pub attempt: AttemptId,
    /// When each attached replica last responded. `None`: it is not attached to all disks.
    members: BTreeMap<HostId, Option<u64>>,
    resync: Option<Resync>,
    backoff_until_ms: BTreeMap<HostId, u64>,
    is_torn: bool,
    has_quit: bool,
    retry_io_at_ms: Option<u64>,
    flush_at_ms: u64,
}

/// A replica on its way into the block graph.
#[derive(Debug, Clone, Copy)]
pub(super) struct Resync {
    join: primary::Resync,
    id: ReplicaEpoch,
    key: u64,
    is_full: bool,
    deadline_ms: u64,
    /// The keeper adds it to the graph, and does nothing else meanwhile.
    is_attaching: bool,
}

impl KeeperStep<'_> {
    fn block_graph(&mut self) -> &mut BlockGraph {
        self.world.block_graph_mut(self.site, self.vm)
    }

    /// Whether the guest can be paused for a change.
    pub fn can_pause_guest(&self, qemu: &SimQemu) -> bool {
        matches!(
            qemu.run,
            SimRunState::Running | SimRunState::Paused(PauseCause::Requested)
        ) && !qemu.stopped
            && !qemu.freeze_mark
    }

    pub fn step_primary(&mut self, known: &ReplicaSet<'_>, qemu: &SimQemu) -> bool {
        let mut primary = match self.keeper.primary.take() {
            Some(primary) => primary,
            None if qemu.stopped => return false,
            None => self.adopt_block_graph(known, qemu),
        };
        let has_acted = match primary.resync.filter(|resync| resync.is_attaching) {
            Some(resync) => self.attach_replica(&mut primary, resync, qemu),
            None => self.advance_resync(&mut primary, known, qemu) | self.run_next_action(&mut primary, known, qemu),
        };
        self.keeper.primary = Some(primary);
        has_acted
    }

    /// Reads the block graph of a QEMU that was just started, or that an earlier server has left.
    fn adopt_block_graph(&mut self, known: &ReplicaSet<'_>, qemu: &SimQemu) -> Primary {
        let now_ms = self.world.now_ms;
        let links = self.block_graph().links.clone();
        let host_of = |site: &usize| self.world.sites[*site].host;
        let is_torn = links.iter().any(|(site, link)| {
            link.disks != ALL_DISKS
                || known
                    .replica(host_of(site))
                    .is_none_or(|replica| replica.export != link.export)
        });
        let members = links
            .keys()
            .filter(|_| !is_torn)
            .map(|site| (host_of(site), Some(now_ms)))
            .collect();
        if !known.replicas.value.live {
            self.world.track_in_sync_replicas(self.site, known);
        }
        Primary {
            attempt: qemu.attempt,
            members,
            resync: None,
            backoff_until_ms: BTreeMap::new(),
            is_torn,
            has_quit: false,
            retry_io_at_ms: Some(now_ms),
            flush_at_ms: now_ms + FLUSH_INTERVAL_MS,
        }
    }

    /// Probes an attached replica, and cuts its connection if it is lost. Returns whether it is healthy.
    fn probe_replica(&mut self, host: HostId, last_response_ms: &mut u64) -> bool {
        let to = self.world.site_index(host);
        let Some(mut link) = self.block_graph().links.get(&to).copied() else {
            return false;
        };
        match self.world.probe_export(self.site, to, link.key) {
            _ if self.world.has_break(Break::NoProbes) => {}
            IoResponse::Ok => *last_response_ms = self.world.now_ms,
            IoResponse::Error => link.is_broken = true,
            IoResponse::None => link.is_broken |= self.world.now_ms > *last_response_ms + REPLICA_TIMEOUT_MS,
        }
        self.block_graph().links.insert(to, link);
        if link.is_broken && self.world.has_break(Break::QemuFirstOut) {
            self.block_graph().links.remove(&to);
        }
        !link.is_broken
    }

    fn observe_qemu(&mut self, primary: &mut Primary, known: &ReplicaSet<'_>, qemu: &SimQemu) -> primary::PrimaryQemu {
        let mut replicas = BTreeMap::new();
        if self.world.has_break(Break::StartKeepsSet) {
            let healthy = primary::AttachedReplica {
                has_all_disks: true,
                is_healthy: true,
            };
            replicas.extend(known.set_members_except(self.host).map(|(host, _)| (host, healthy)));
        }
        for (host, last_response_ms) in &mut primary.members {
            let is_healthy = last_response_ms
                .as_mut()
                .is_some_and(|last| self.probe_replica(*host, last));
            replicas.insert(
                *host,
                primary::AttachedReplica {
                    has_all_disks: last_response_ms.is_some(),
                    is_healthy,
                },
            );
        }
        let is_stalled = qemu.run == SimRunState::Paused(PauseCause::IoError);
        let has_failed_disk = is_stalled && self.block_graph().error == Some(IoError::LocalDisk);
        let retries =
            is_stalled && !has_failed_disk && primary.retry_io_at_ms.is_some_and(|at| at <= self.world.now_ms);
        let guest = match qemu.run {
            SimRunState::Shutdown => GuestRunState::Off,
            _ if retries || primary.is_torn || self.block_graph().is_halted => GuestRunState::Paused,
            _ => GuestRunState::Running,
        };
        let server = self.world.sites[self.site].server.as_ref();
        let has_lease =
            server.is_some_and(|server| server.contact.rights.lease_left_ms(self.world.local_ms(self.site)) > 0);
        primary::PrimaryQemu {
            guest,
            is_frozen: (qemu.stopped || qemu.freeze_mark) && !has_lease,
            has_failed_disk: has_failed_disk && known.spec().is_some_and(|spec| spec.ha != HaPolicy::Off),
            replicas,
            resync: primary.resync.map(|resync| resync.join),
        }
    }

    fn run_next_action(&mut self, primary: &mut Primary, known: &ReplicaSet<'_>, qemu: &SimQemu) -> bool {
        let observed = self.observe_qemu(primary, known, qemu);
        primary
            .backoff_until_ms
            .retain(|_, until_ms| *until_ms > self.world.now_ms);
        let is_unfit = |host: &HostId| !self.can_pause_guest(qemu) || primary.backoff_until_ms.contains_key(host);
        let unfit: BTreeSet<HostId> = known.replicas.value.replicas.keys().copied().filter(is_unfit).collect();
        let Some(action) = self.decide_primary_action(known, Some(&observed), &unfit) else {
            return !observed.is_frozen && self.maintain(primary, known, qemu);
        };
        match action {
            PrimaryAction::Commit(change) | PrimaryAction::Start(change) => {
                return self.commit(*change, PostCommitAction::Nothing);
            }
            PrimaryAction::StartResync {
                commit,
                to,
                export,
                full,
            } => {
                let target = self.world.site_index(to);
                if !self.world.sites[target].is_up() || !self.world.are_connected(self.site, target) {
                    primary
                        .backoff_until_ms
                        .insert(to, self.world.now_ms + RETRY_INTERVAL_MS);
                    return false;
                }
                let resync = self.new_resync(known, to, export, full);
                return self.commit(*commit, PostCommitAction::Sync(resync));
            }
            PrimaryAction::Kill => self.world.kill_qemu(self.site, self.vm, QemuExit::Killed),
            _ if qemu.stopped => self.mark_graph_torn(primary),
            PrimaryAction::Attach(host) => {
                let export = known
                    .replica(host)
                    .map_or(known.replicas.value.epoch, |replica| replica.export);
                let resync = Resync {
                    is_attaching: true,
                    ..self.new_resync(known, host, export, false)
                };
                primary.members.insert(host, None);
                primary.resync = Some(self.request_export(resync));
            }
            PrimaryAction::FinishResync(host) => {
                primary.members.insert(host, None);
                primary.resync = primary.resync.map(|resync| Resync {
                    is_attaching: true,
                    ..resync
                });
            }
            PrimaryAction::Flush(host) => self.flush_joined(primary, known, host),
            PrimaryAction::Detach(_) => self.detach_stale_replicas(primary, known),
            PrimaryAction::Continue => self.resume_guest(primary, known),
            PrimaryAction::Quit if primary.has_quit => return false,
            PrimaryAction::Quit => {
                primary.has_quit = true;
                let is_flushed = self.world.has_break(Break::QuitWithoutFlush) || self.flush_members(known);
                self.keeper.flushed_at = is_flushed.then_some(known.replicas.value.epoch);
            }
        }
        self.world.trace_replicas(self.site, self.vm, || format!("{action:?}"));
        true
    }

    fn maintain(&mut self, primary: &mut Primary, known: &ReplicaSet<'_>, qemu: &SimQemu) -> bool {
        if known.replicas.value.moving.is_some() {
            return false;
        }
        let migrate = known.mark_migration_ready().filter(|_| primary.resync.is_none());
        if let Some(change) = migrate.or_else(|| record::remove(known).filter(|_| primary.members.is_empty())) {
            return self.commit(change, PostCommitAction::Nothing);
        }
        if primary.flush_at_ms <= self.world.now_ms && !qemu.stopped && !self.world.has_break(Break::NoProbes) {
            primary.flush_at_ms = self.world.now_ms + FLUSH_INTERVAL_MS;
            self.flush_members(known);
        }
        false
    }

    fn new_resync(&mut self, known: &ReplicaSet<'_>, to: HostId, export: ReplicaEpoch, is_full: bool) -> Resync {
        let replica = known.replica(to);
        let ignores_reboot =
            self.world.has_break(Break::NotedAnyBoot) && replica.is_some_and(|replica| !replica.needs_full_sync);
        Resync {
            join: primary::Resync {
                to,
                export,
                phase: ResyncPhase::Copying,
            },
            id: replica.map_or(export, |replica| replica.id),
            key: self.world.store.next_id(),
            is_full: is_full && !ignores_reboot,
            deadline_ms: 0,
            is_attaching: false,
        }
    }

    pub fn start_resync(&mut self, resync: Resync) {
        if resync.is_full {
            self.block_graph().dirty.insert(resync.id, ALL_DISKS);
        } else if self.world.has_break(Break::NotedAnyQemu) {
            self.block_graph().dirty.entry(resync.id).or_default();
        }
        let resync = self.request_export(resync);
        if let Some(primary) = &mut self.keeper.primary {
            primary.resync = Some(resync);
        }
    }

    fn request_export(&mut self, resync: Resync) -> Resync {
        let to = self.world.site_index(resync.join.to);
        if self.world.is_link_up(self.site, to)
            && let Some(server) = &mut self.world.sites[to].server
        {
            let request = OpenReplicaRequest {
                export: resync.join.export,
                key: resync.key,
                revision: self.view.revision,
            };
            server.keepers.entry(self.vm).or_default().open_request = Some(request);
            self.world.schedule_reconcile(to, 1);
        }
        Resync {
            deadline_ms: self.world.now_ms + REPLICA_TIMEOUT_MS,
            ..resync
        }
    }

    /// Copies one block in the background, or ends a resync that has failed or is obsolete.
    fn advance_resync(&mut self, primary: &mut Primary, known: &ReplicaSet<'_>, qemu: &SimQemu) -> bool {
        primary.resync.take_if(|resync| !resync.join.is_current(known));
        let Some(resync) = primary
            .resync
            .as_mut()
            .filter(|resync| resync.join.phase == ResyncPhase::Copying)
        else {
            return false;
        };
        match if qemu.stopped {
            None
        } else {
            self.copy_blocks(resync, 1)
        } {
            Some(0 | 1) => resync.join.phase = ResyncPhase::Converged,
            Some(_) => resync.deadline_ms = self.world.now_ms + REPLICA_TIMEOUT_MS,
            None if self.world.now_ms < resync.deadline_ms => return false,
            None => self.abort_resync(primary),
        }
        true
    }

    fn abort_resync(&mut self, primary: &mut Primary) {
        if let Some(resync) = primary.resync.take() {
            primary
                .backoff_until_ms
                .insert(resync.join.to, self.world.now_ms + RETRY_INTERVAL_MS);
        }
    }

    /// Copies up to `limit` dirty blocks. Returns how many remain, or `None` after a failure.
    fn copy_blocks(&mut self, resync: &Resync, limit: usize) -> Option<u32> {
        let (site, vm) = (self.site, self.vm);
        let to = self.world.site_index(resync.join.to);
        let storage = &self.world.sites[site].storage;
        let source = *storage.files.get(&vm)?;
        if storage.is_failing || self.world.probe_export(site, to, resync.key) != IoResponse::Ok {
            return None;
        }
        let dirty = *self.block_graph().dirty.get(&resync.id)?;
        for block in (0..BLOCKS_PER_VM).filter(|block| dirty >> block & 1 == 1).take(limit) {
            let write = IoRequest::Write {
                block,
                value: source.cached[block],
            };
            if self.world.send_to_export(site, to, vm, resync.key, write) != IoResponse::Ok {
                return None;
            }
            self.world.check_file_overwrite(to, vm);
            self.world.sites[to].storage.files.get_mut(&vm)?.is_inconsistent = true;
            *self.block_graph().dirty.get_mut(&resync.id)? &= !(1 << block);
        }
        Some(self.block_graph().dirty.get(&resync.id)?.count_ones())
    }

    /// Pauses the guest, copies the rest, and adds the replica to one disk per call.
    fn attach_replica(&mut self, primary: &mut Primary, mut resync: Resync, qemu: &SimQemu) -> bool {
        let to = self.world.site_index(resync.join.to);
        let is_second_disk = self
            .block_graph()
            .links
            .get(&to)
            .is_some_and(|link| link.key == resync.key);
        if self.world.probe_export(self.site, to, resync.key) != IoResponse::Ok
            && self.world.now_ms < resync.deadline_ms
        {
            return false;
        }
        let mut link = NbdConnection {
            key: resync.key,
            export: resync.join.export,
            disks: FIRST_DISK,
            is_broken: false,
        };
        let succeeds = if qemu.stopped || self.world.draw_action_failure() {
            is_second_disk && self.world.has_break(Break::OneDisk)
        } else if is_second_disk {
            link.disks = ALL_DISKS;
            self.block_graph().dirty.get(&resync.id) == Some(&0) || self.world.has_break(Break::GateOpen)
        } else {
            self.block_graph().is_halted |= qemu.run == SimRunState::Running;
            self.world.drain_io(self.site, self.vm) && self.copy_blocks(&resync, BLOCKS_PER_VM).is_some()
        };
        if !succeeds {
            self.mark_graph_torn(primary);
            return true;
        }
        self.block_graph().links.insert(to, link);
        if is_second_disk {
            primary.members.insert(resync.join.to, Some(self.world.now_ms));
            resync.is_attaching = false;
            resync.join.phase = ResyncPhase::Mirroring;
            primary.resync = Some(resync);
            if let Some(file) = self.world.sites[to].storage.files.get_mut(&self.vm) {
                file.is_inconsistent = false;
            }
        }
        true
    }

    fn mark_graph_torn(&mut self, primary: &mut Primary) {
        primary.is_torn = true;
        primary.members.values_mut().for_each(|member| *member = None);
        self.abort_resync(primary);
    }

    /// Flushes all members. Only this clears the dirty bitmap of an attached replica.
    fn flush_members(&mut self, known: &ReplicaSet<'_>) -> bool {
        let is_flushed = self.world.flush_all_disks(self.site, self.vm);
        for (host, replica) in known.replicas.value.replicas.iter().filter(|_| is_flushed) {
            let site = self.world.site_index(*host);
            if self
                .block_graph()
                .links
                .get(&site)
                .is_some_and(|link| link.disks == ALL_DISKS)
            {
                self.block_graph().dirty.insert(replica.id, 0);
            }
        }
        is_flushed
    }

    fn flush_joined(&mut self, primary: &mut Primary, known: &ReplicaSet<'_>, host: HostId) {
        let reboots = !self.world.sites[self.world.site_index(host)].powered;
        let is_skipped = self.world.has_break(Break::NoFlush) || reboots && self.world.has_break(Break::FlushAnyBoot);
        match &mut primary.resync {
            Some(resync) if is_skipped || self.flush_members(known) => resync.join.phase = ResyncPhase::Flushed,
            _ => self.mark_graph_torn(primary),
        }
    }

    /// Takes all replicas out of the graph that the record does not list as in sync.
    fn detach_stale_replicas(&mut self, primary: &mut Primary, known: &ReplicaSet<'_>) {
        self.abort_resync(primary);
        primary.members.retain(|host, _| {
            known
                .replica(*host)
                .is_some_and(|replica| replica.state == ReplicaState::InSync)
        });
        let staying: Vec<usize> = primary
            .members
            .keys()
            .map(|host| self.world.site_index(*host))
            .collect();
        self.block_graph().links.retain(|site, _| staying.contains(site));
        self.block_graph().is_halted = true;
        primary.is_torn = false;
        primary.retry_io_at_ms = Some(self.world.now_ms);
    }

    fn resume_guest(&mut self, primary: &mut Primary, known: &ReplicaSet<'_>) {
        if primary.is_torn {
            self.detach_stale_replicas(primary, known);
        }
        self.block_graph().is_halted = false;
        self.block_graph().error = None;
        if let Some(qemu) = self.world.sites[self.site].qemus.get_mut(&self.vm)
            && qemu.run == SimRunState::Paused(PauseCause::IoError)
        {
            qemu.run = SimRunState::Running;
        }
        let has_replicas = !primary.members.is_empty() || primary.resync.is_some();
        primary.retry_io_at_ms = has_replicas.then_some(self.world.now_ms + RETRY_INTERVAL_MS);
    }
}
