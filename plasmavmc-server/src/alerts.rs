//! Tells people of problems. The leader does it, and stores what it has told, so that the next one does not repeat it.
//! Without a quorum there is no leader: then every server says so by itself.
//!
//! A message is sent before it is stored. So it may arrive twice.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use chainfire::kv::{Consistency, Kv};
use futures::future::join_all;
use plasmavmc_api::LocalHost;
use plasmavmc_api::alerts::send::{Delivered, Message, deliver};
use plasmavmc_core::alerts::{Waiting, problems};
use plasmavmc_core::view::Stored;
use plasmavmc_proto::node::ListeningRequest;
use plasmavmc_store::clock::wall_ms;
use plasmavmc_store::peers::Server;
use plasmavmc_store::{Alerts, Cache, Entry, Key, TheCluster, Transaction, commit, peers, row};
use plasmavmc_types::{Address, HostId};
use rustls::ClientConfig;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

const LOOK_EVERY: Duration = Duration::from_secs(2);
const ANSWERS_WITHIN: Duration = Duration::from_secs(2);
const TRY_AGAIN: Duration = Duration::from_secs(60);
const CLOCKS_EVERY: Duration = Duration::from_secs(60);
/// An election takes seconds.
const NO_QUORUM_FOR: Duration = Duration::from_secs(60);

pub struct Alerter {
    pub host: HostId,
    pub kv: Arc<dyn Kv>,
    pub cache: Cache,
    pub local: Arc<dyn LocalHost>,
    pub leadership: watch::Receiver<bool>,
    pub tls: Arc<ClientConfig>,
}

/// What a leader remembers.
#[derive(Default)]
struct Leading {
    waiting: Waiting,
    clocks: Option<(Instant, BTreeMap<HostId, u64>)>,
}

impl Alerter {
    /// Runs until it is dropped.
    pub async fn run(self) {
        let (began, mut leading) = (Instant::now(), Leading::default());
        let (mut had_quorum, mut told_cut_off) = (began, false);
        loop {
            sleep(LOOK_EVERY).await;
            if self.settings().is_none() {
                had_quorum = Instant::now();
                continue;
            }
            let has_quorum = self.catches_up().await;
            if has_quorum {
                had_quorum = Instant::now();
            }
            let Some(settings) = self.settings() else { continue };
            let is_cut_off = had_quorum.elapsed() > NO_QUORUM_FOR;
            if is_cut_off != told_cut_off && self.tell_of_quorum(&settings.value, !is_cut_off).await {
                told_cut_off = is_cut_off;
            }
            match has_quorum && *self.leadership.borrow() {
                true => self.lead(&mut leading, &settings, began).await,
                false => leading = Leading::default(),
            }
        }
    }

    /// `None`: nobody wants to be told.
    fn settings(&self) -> Option<Stored<Alerts>> {
        let settings = self.cache.read(|view| view.alerts.get(&TheCluster).cloned());
        settings.filter(|settings| settings.value.webhook.is_some() || settings.value.mail.is_some())
    }

    async fn catches_up(&self) -> bool {
        let answer = timeout(
            ANSWERS_WITHIN,
            self.kv.get(row(&Key::CONFIG), Consistency::Linearizable),
        )
        .await;
        let Ok(Ok(answer)) = answer else { return false };
        self.cache.reached(answer.revision, ANSWERS_WITHIN).await.is_ok()
    }

    async fn tell(&self, ways: &Alerts, begun: Vec<String>, over: Vec<String>) -> Delivered {
        let host = self.cache.read(|view| view.host_name(self.host));
        let delivered = deliver(Arc::clone(&self.local), ways, Message { host, begun, over }).await;
        if !delivered.problem.is_empty() {
            tracing::warn!(problem = delivered.problem, "failed to deliver an alert");
        }
        delivered
    }

    /// Returns whether the message has arrived.
    async fn tell_of_quorum(&self, ways: &Alerts, is_over: bool) -> bool {
        let name = self.cache.read(|view| view.host_name(self.host));
        let text = vec![format!("host {name} cannot reach a majority of the cluster")];
        let (begun, over) = if is_over {
            (Vec::new(), text)
        } else {
            (text, Vec::new())
        };
        let has_arrived = self.tell(ways, begun, over).await.has_arrived;
        if !has_arrived {
            sleep(TRY_AGAIN).await;
        }
        has_arrived
    }

    async fn lead(&self, leading: &mut Leading, settings: &Stored<Alerts>, began: Instant) {
        let clocks = match leading.clocks.take().filter(|(at, _)| at.elapsed() < CLOCKS_EVERY) {
            Some(clocks) => clocks,
            None => (Instant::now(), self.clocks().await),
        };
        let open = &settings.value.open;
        let found = self.cache.look(Instant::now(), |view, heard| {
            problems(view, &heard, &clocks.1, open, wall_ms())
        });
        leading.clocks = Some(clocks);
        let now_ms = u64::try_from(began.elapsed().as_millis()).unwrap_or(u64::MAX);
        let Some(news) = leading.waiting.news(&found, open, now_ms) else {
            return;
        };
        let delivered = self.tell(&settings.value, news.begun, news.over).await;
        let next = Alerts {
            open: if delivered.has_arrived { news.open } else { open.clone() },
            problem: delivered.problem,
            ..settings.value.clone()
        };
        let write = Transaction::new().expect(Key::Alerts(TheCluster), settings.revision);
        let stored = commit(&*self.kv, write.put(Entry::Alerts(TheCluster, next))).await;
        if stored.is_err() || !delivered.has_arrived {
            sleep(TRY_AGAIN).await;
        }
    }

    /// How far the clocks of the hosts that answer are from this one.
    async fn clocks(&self) -> BTreeMap<HostId, u64> {
        let members: Vec<(HostId, Address)> = self.cache.read(|view| {
            peers::members(view)
                .map(|(id, _, address)| (id, address.clone()))
                .collect()
        });
        let asked = members.iter().map(|(id, address)| async move {
            let call = |mut server: Server| async move { server.listening(ListeningRequest {}).await };
            let now_ms = peers::ask(&self.tls, address, ANSWERS_WITHIN, call).await.ok()?.now_ms;
            (now_ms > 0).then(|| (*id, now_ms.abs_diff(wall_ms())))
        });
        join_all(asked).await.into_iter().flatten().collect()
    }
}
