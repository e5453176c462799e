//! The keeper beside a running QEMU. After any failed change of the block graph, all replicas leave and sync again.

use std::collections::{BTreeMap, BTreeSet};

use plasmavmc_core::replicas::primary::{GuestRunState, PrimaryAction, ResyncPhase};
use plasmavmc_core::replicas::{ReplicaSet, primary, record};
use plasmavmc_core::snapshots;
use plasmavmc_types::{AttemptId, HaPolicy, HostId, OperationId, PauseCause, QemuExit, ReplicaEpoch, ReplicaState};

use super::io::{BlockGraph, IoError, IoResponse, NbdConnection};
use super::keeper::{KeeperStep, OpenReplicaRequest, PostCommitAction};
use super::{ALL_DISKS, FIRST_DISK};
use crate::breaks::Break;
use crate::world::host::{SimQemu, SimRunState};

const REPLICA_TIMEOUT_MS: u64 = 2000;
const RETRY_INTERVAL_MS: u64 = 1200;

/// What a keeper knows about its QEMU.
#[derive(Debug, Clone)]
pub(super) struct Primary {
    pub attempt: AttemptId,
    /// When each attached replica last responded. `None`: it is not attached to all disks.
    members: BTreeMap<HostId, Option<u64>>,
    pub resync: Option<Resync>,
    backoff_until_ms: BTreeMap<HostId, u64>,
    is_torn: bool,
    /// The replicas are disconnected from the disk that changes.
    is_changing_disk: bool,
    has_quit: bool,
    retry_io_at_ms: Option<u64>,
}

/// A replica on its way into the block graph.
#[derive(Debug, Clone, Copy)]
pub(super) struct Resync {
    pub join: primary::Resync,
    pub key: u64,
    /// The seal at which it is attached. `None`: it is identical already.
    pub seal: Option<OperationId>,
    deadline_ms: u64,
    /// The keeper adds it to the graph, and does nothing else meanwhile.
    is_attaching: bool,
    /// The numbers of the seals that it has sent last.
    sent: [u32; 16],
}

impl Resync {
    pub fn has_files(&self) -> bool {
        self.is_attaching || self.join.phase == ResyncPhase::Prepared
    }

    pub fn has_sent(&self, seal: OperationId) -> bool {
        self.sent.contains(&(seal.as_uuid().as_u128() as u32))
    }

    pub fn note_sent(&mut self, seal: OperationId) {
        self.sent.rotate_right(1);
        self.sent[0] = seal.as_uuid().as_u128() as u32;
    }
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
            None if primary.is_changing_disk => self.finish_disk_change(&mut primary, qemu),
            None => {
                primary.resync.take_if(|resync| !resync.join.is_current(known));
                let progress = primary
                    .resync
                    .as_mut()
                    .map_or(Some(false), |resync| self.advance_resync(resync, known, Some(qemu)));
                if progress.is_none() {
                    self.abort_resync(&mut primary);
                }
                self.run_next_action(&mut primary, known, qemu) || progress != Some(false)
            }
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
        Primary {
            attempt: qemu.attempt,
            members,
            resync: None,
            backoff_until_ms: BTreeMap::new(),
            is_torn,
            is_changing_disk: false,
            has_quit: false,
            retry_io_at_ms: Some(now_ms),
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
        let is_due = primary::is_retry_due(primary.retry_io_at_ms, self.world.now_ms, !primary.members.is_empty());
        let retries = is_stalled && !has_failed_disk && is_due;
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
            disk_change: match self.world.has_break(Break::UnpreparedStays) {
                true => self.keeper.disk_change.as_ref().map(|_| Default::default()),
                false => self.keeper.disk_change.clone(),
            },
        }
    }

    fn run_next_action(&mut self, primary: &mut Primary, known: &ReplicaSet<'_>, qemu: &SimQemu) -> bool {
        // It has the lock of the disks, so it must not wait.
        if primary.resync.is_some_and(|it| it.join.phase == ResyncPhase::Prepared) && !self.can_pause_guest(qemu) {
            self.abort_resync(primary);
        }
        let observed = self.observe_qemu(primary, known, qemu);
        primary
            .backoff_until_ms
            .retain(|_, until_ms| *until_ms > self.world.now_ms);
        let is_unfit = |host: &HostId| !self.can_pause_guest(qemu) || primary.backoff_until_ms.contains_key(host);
        let unfit: BTreeSet<HostId> = known.replicas.value.replicas.keys().copied().filter(is_unfit).collect();
        let Some(action) = self.decide_primary_action(known, Some(&observed), &unfit) else {
            return !observed.is_frozen && self.maintain(primary, known);
        };
        match action {
            PrimaryAction::Commit(change) | PrimaryAction::Start(change) => {
                return self.commit(*change, PostCommitAction::Nothing);
            }
            PrimaryAction::StartResync { commit, to, export } => {
                let target = self.world.site_index(to);
                if !self.world.sites[target].is_up() || !self.world.are_connected(self.site, target) {
                    primary
                        .backoff_until_ms
                        .insert(to, self.world.now_ms + RETRY_INTERVAL_MS);
                    return false;
                }
                let resync = self.new_resync(to, export);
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
                    seal: None,
                    ..self.new_resync(host, export)
                };
                primary.members.insert(host, None);
                primary.resync = Some(self.request_export(resync));
            }
            PrimaryAction::SealAndAttach(host) => {
                primary.members.insert(host, None);
                primary.resync = primary.resync.map(|resync| Resync {
                    is_attaching: true,
                    ..resync
                });
            }

            PrimaryAction::Detach(_) => self.detach_stale_replicas(primary, known),
            PrimaryAction::ChangeDisk => self.begin_disk_change(primary, qemu),
            PrimaryAction::Continue => self.resume_guest(primary, known),
            PrimaryAction::Quit if primary.has_quit => return false,
            PrimaryAction::Quit => {
                primary.has_quit = true;
                let is_flushed =
                    self.world.has_break(Break::QuitWithoutFlush) || self.world.flush_all_disks(self.site, self.vm);
                self.keeper.flushed_at = is_flushed.then_some(known.replicas.value.epoch);
            }
        }
        self.world.trace_replicas(self.site, self.vm, || format!("{action:?}"));
        true
    }

    fn maintain(&mut self, primary: &Primary, known: &ReplicaSet<'_>) -> bool {
        if known.replicas.value.moving.is_some() {
            return false;
        }
        let migrate = known.mark_migration_ready().filter(|_| primary.resync.is_none());
        if let Some(change) = migrate.or_else(|| record::remove(known).filter(|_| primary.members.is_empty())) {
            return self.commit(change, PostCommitAction::Nothing);
        }
        false
    }

    pub fn new_resync(&mut self, to: HostId, export: ReplicaEpoch) -> Resync {
        let key = self.world.store.next_id();
        Resync {
            join: primary::Resync {
                to,
                export,
                phase: ResyncPhase::Copying,
            },
            key,
            seal: Some(crate::ids::operation(key)),
            deadline_ms: 0,
            is_attaching: false,
            sent: Default::default(),
        }
    }

    pub fn start_resync(&mut self, resync: Resync) {
        let resync = Some(self.request_export(resync));
        match &mut self.keeper.primary {
            Some(primary) => primary.resync = resync,
            None => self.keeper.offline_resync = resync,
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
                is_resync: resync.seal.is_some(),
            };
            server.keepers.entry(self.vm).or_default().open_request = Some(request);
            self.world.schedule_reconcile(to, 1);
        }
        Resync {
            deadline_ms: self.world.now_ms + REPLICA_TIMEOUT_MS,
            ..resync
        }
    }

    /// Runs one step of a resync in the background, and returns whether it did something. `None`: it has failed.
    pub fn advance_resync(
        &mut self,
        resync: &mut Resync,
        known: &ReplicaSet<'_>,
        qemu: Option<&SimQemu>,
    ) -> Option<bool> {
        if matches!(resync.join.phase, ResyncPhase::Prepared | ResyncPhase::Flushed) {
            return Some(false);
        }
        if qemu.is_some_and(|qemu| qemu.stopped) || self.send_next_layer(known, resync, qemu.is_none()).is_none() {
            return (self.world.now_ms < resync.deadline_ms).then_some(false);
        }
        resync.deadline_ms = self.world.now_ms + REPLICA_TIMEOUT_MS;
        Some(true)
    }

    fn abort_resync(&mut self, primary: &mut Primary) {
        if let Some(resync) = primary.resync.take() {
            primary
                .backoff_until_ms
                .insert(resync.join.to, self.world.now_ms + RETRY_INTERVAL_MS);
        }
    }

    /// Pauses the guest, seals its disks, and adds the replica to one disk per call.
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
            !self.block_graph().has_written || self.world.has_break(Break::GateOpen)
        } else {
            self.block_graph().is_halted |= qemu.run == SimRunState::Running;
            let is_ready = self.world.drain_io(self.site, self.vm)
                && self.world.probe_export(self.site, to, resync.key) == IoResponse::Ok;
            self.block_graph().has_written = false;
            if let Some((file, seal)) = self.file(self.site).zip(resync.seal) {
                file.seal(snapshots::tag(seal));
            }
            is_ready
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
        }
        true
    }

    /// Pauses the guest, and takes the replicas out of the second disk.
    fn begin_disk_change(&mut self, primary: &mut Primary, qemu: &SimQemu) {
        if primary.members.is_empty() || !self.can_pause_guest(qemu) {
            self.keeper.disk_change = None;
            return;
        }
        self.block_graph().is_halted |= qemu.run == SimRunState::Running;
        if !self.world.flush_all_disks(self.site, self.vm) {
            self.keeper.disk_change = None;
            return self.mark_graph_torn(primary);
        }
        let graph = self.block_graph();
        graph.links.values_mut().for_each(|link| link.disks = FIRST_DISK);
        (graph.is_gated, primary.is_changing_disk) = (true, true);
    }

    /// Connects the replicas that have followed the change.
    fn finish_disk_change(&mut self, primary: &mut Primary, qemu: &SimQemu) -> bool {
        primary.is_changing_disk = false;
        let change = self.keeper.disk_change.take().unwrap_or_default();
        let mut links = self.block_graph().links.clone();
        let responds =
            |(to, link): (&usize, &NbdConnection)| self.world.probe_export(self.site, *to, link.key) == IoResponse::Ok;
        if qemu.stopped || !links.iter().all(responds) || self.world.draw_action_failure() {
            self.mark_graph_torn(primary);
            return true;
        }
        for (to, link) in &mut links {
            if !change.unprepared.contains(&self.world.sites[*to].host) {
                link.disks = ALL_DISKS;
            }
        }
        let graph = self.block_graph();
        (graph.links, graph.is_gated) = (links, false);
        true
    }

    fn mark_graph_torn(&mut self, primary: &mut Primary) {
        primary.is_torn = true;
        primary.members.values_mut().for_each(|member| *member = None);
        self.abort_resync(primary);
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
        self.block_graph().is_gated = false;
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
        let has_replicas = !primary.members.is_empty();
        primary.retry_io_at_ms = has_replicas.then_some(self.world.now_ms + RETRY_INTERVAL_MS);
    }
}
