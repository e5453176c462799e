//! Sends alerts. The leader sends them and stores which it has sent, so that the next leader does not repeat them.
//! While the store has no quorum or commits nothing, each server reports that itself.
//!
//! A message is sent before it is stored. So it may arrive twice.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use chainfire::kv::Consistency;
use plasmavmc_api::alerts::send::{AlertMessage, DeliveryResult, deliver, send_heartbeat};
use plasmavmc_api::{Member, health};
use plasmavmc_core::alerts::due_alerts;
use plasmavmc_core::health::{ProbeSchedule, UsedDelay};
use plasmavmc_core::problem::BySubject;
use plasmavmc_core::view::Stored;
use plasmavmc_kvm::pool_fs;
use plasmavmc_store::{Alerts, Entry, Key, SingletonId, Transaction, commit, kv_key};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

const CHECK_INTERVAL: Duration = Duration::from_secs(2);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_DELAY: Duration = Duration::from_secs(60);
const OBSERVE_INTERVAL: Duration = Duration::from_secs(10);
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(60);
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(60);
/// An election takes seconds.
const QUORUM_LOSS_THRESHOLD: Duration = Duration::from_secs(60);

pub struct Alerter {
    member: Arc<Member>,
    leadership: watch::Receiver<bool>,
    /// It has how much of their delays the problems have used up.
    delays_file: PathBuf,
}

impl Alerter {
    pub fn new(member: &Arc<Member>, leadership: watch::Receiver<bool>, state_dir: &Path) -> Self {
        let member = Arc::clone(member);
        Self {
            member,
            leadership,
            delays_file: state_dir.join("alert-delays.json"),
        }
    }

    /// Runs until it is dropped.
    pub async fn run(self) {
        tokio::join!(self.send_alerts(), self.send_heartbeats(), self.observe());
    }

    /// A new leader, or a new URL, gets one at once.
    async fn send_heartbeats(&self) {
        let mut last: Option<(String, Instant)> = None;
        loop {
            sleep(CHECK_INTERVAL).await;
            let Some(url) = self.stored_settings().and_then(|settings| settings.value.heartbeat) else {
                continue;
            };
            let is_due = last
                .as_ref()
                .is_none_or(|(to, at)| *to != url || at.elapsed() >= HEARTBEAT_INTERVAL);
            if !is_due || !*self.leadership.borrow() || !self.try_sync_cache().await {
                continue;
            }
            last = Some((url.clone(), Instant::now()));
            let problem = send_heartbeat(Arc::clone(&self.member.local), url.clone())
                .await
                .err()
                .unwrap_or_default();
            let is_news =
                |it: &Stored<Alerts>| it.value.heartbeat == Some(url) && it.value.heartbeat_problem != problem;
            if let Some(mut settings) = self.stored_settings().filter(is_news) {
                settings.value.heartbeat_problem = problem;
                let write = Transaction::new().expect(Key::Alerts(SingletonId), settings.revision);
                // After a conflict, the next heartbeat stores its own result.
                let _ = commit(
                    &*self.member.backend.kv,
                    write.put(Entry::Alerts(SingletonId, settings.value)),
                )
                .await;
            }
        }
    }

    async fn send_alerts(&self) {
        let (mut worked_at, mut reported_outage) = (Instant::now(), false);
        loop {
            sleep(CHECK_INTERVAL).await;
            if self.settings().is_none() {
                worked_at = Instant::now();
                continue;
            }
            let has_quorum = self.try_sync_cache().await;
            self.member.health.record_quorum(has_quorum);
            // Reads are answered also while the disks of a quorum hang.
            let store_works = has_quorum && health::is_committing(&self.member, RESPONSE_TIMEOUT).await;
            if store_works {
                worked_at = Instant::now();
            }
            let Some(settings) = self.settings() else { continue };
            let is_outage = worked_at.elapsed() > QUORUM_LOSS_THRESHOLD;
            if is_outage != reported_outage && self.notify_quorum_change(&settings.value, !is_outage).await {
                reported_outage = is_outage;
            }
            if store_works && *self.leadership.borrow() {
                self.run_leader_pass(&settings).await;
            }
        }
    }

    /// Keeps the history of the problems on every server, so that each knows since when they last.
    async fn observe(&self) {
        let mut clocks_read_at: Option<Instant> = None;
        let mut schedule = ProbeSchedule::new(self.member.backend.host);
        // Without the file, the delays only begin again.
        let bytes = pool_fs::run(&self.delays_file, std::fs::read).await.unwrap_or_default();
        let mut stored: BySubject<UsedDelay> = serde_json::from_slice(&bytes).unwrap_or_default();
        self.member.health.inherit_delays(stored.clone());
        loop {
            sleep(OBSERVE_INTERVAL).await;
            let reads_clocks = clocks_read_at.is_none_or(|at| at.elapsed() >= CLOCK_CHECK_INTERVAL);
            if reads_clocks {
                clocks_read_at = Some(Instant::now());
            }
            health::probe_members(&self.member, &mut schedule, reads_clocks).await;
            let has_quorum = self.try_sync_cache().await;
            self.member.health.record_quorum(has_quorum);
            if has_quorum {
                drop(health::problems(&self.member));
            }
            let used = self.member.health.used_delays();
            if used != stored {
                stored = used.clone();
                let write = move |file: PathBuf| std::fs::write(file, serde_json::to_vec(&used)?);
                if let Err(error) = pool_fs::run(&self.delays_file, write).await {
                    tracing::warn!(%error, "the delays of alerts will begin again if this server restarts");
                }
            }
        }
    }

    fn stored_settings(&self) -> Option<Stored<Alerts>> {
        self.member
            .backend
            .cache
            .read(|view| view.alerts.get(&SingletonId).cloned())
    }

    /// `None` if no alert destination is configured.
    fn settings(&self) -> Option<Stored<Alerts>> {
        self.stored_settings()
            .filter(|settings| settings.value.has_destination())
    }

    fn host_name(&self) -> String {
        let backend = &self.member.backend;
        backend.cache.read(|view| view.host_name(backend.host))
    }

    async fn try_sync_cache(&self) -> bool {
        let backend = &self.member.backend;
        let read = backend.kv.get(kv_key(&Key::CONFIG), Consistency::Linearizable);
        let answer = timeout(RESPONSE_TIMEOUT, read).await;
        let Ok(Ok(answer)) = answer else { return false };
        backend
            .cache
            .wait_for_revision(answer.revision, RESPONSE_TIMEOUT)
            .await
            .is_ok()
    }

    async fn notify(&self, settings: &Alerts, firing: Vec<String>, resolved: Vec<String>) -> DeliveryResult {
        let host = self.host_name();
        let message = AlertMessage { host, firing, resolved };
        let delivered = deliver(Arc::clone(&self.member.local), settings, message).await;
        if !delivered.problem.is_empty() {
            tracing::warn!(problem = delivered.problem, "failed to deliver an alert");
        }
        delivered
    }

    /// Returns whether the message has arrived.
    async fn notify_quorum_change(&self, settings: &Alerts, is_resolved: bool) -> bool {
        let name = self.host_name();
        let text = vec![format!(
            "host {name} cannot reach a majority of the cluster, or their disks hang: no change and no failover is possible"
        )];
        let (begun, over) = if is_resolved {
            (Vec::new(), text)
        } else {
            (text, Vec::new())
        };
        let has_arrived = self.notify(settings, begun, over).await.any_delivered;
        if !has_arrived {
            sleep(RETRY_DELAY).await;
        }
        has_arrived
    }

    async fn run_leader_pass(&self, settings: &Stored<Alerts>) {
        let open = &settings.value.open;
        let Some(changes) = due_alerts(&health::problems(&self.member), open) else {
            return;
        };
        let delivered = self.notify(&settings.value, changes.fired, changes.resolved).await;
        let next = Alerts {
            open: if delivered.any_delivered {
                changes.open
            } else {
                open.clone()
            },
            problem: delivered.problem,
            ..settings.value.clone()
        };
        let write = Transaction::new().expect(Key::Alerts(SingletonId), settings.revision);
        let stored = commit(&*self.member.backend.kv, write.put(Entry::Alerts(SingletonId, next))).await;
        if stored.is_err() || !delivered.any_delivered {
            sleep(RETRY_DELAY).await;
        }
    }
}
