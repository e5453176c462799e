//! The simulated cluster of the API's tests, with real controllers.

use std::sync::Arc;

use chainfire::kv::Kv;
use plasmavmc_api::simulated::{self, FaultyLink};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::members::Members;
use crate::control::{Controller, ControllerPeers, PeerProbe};

pub struct Played {
    pub inner: simulated::Played,
    /// The other members, as a leader asks them.
    pub members: Arc<Members>,
}

impl std::ops::Deref for Played {
    type Target = simulated::Played;

    fn deref(&self) -> &simulated::Played {
        &self.inner
    }
}

/// A controller whose leadership the test sets.
pub struct Led {
    /// Its connection to the store.
    pub link: Arc<FaultyLink>,
    pub leads: watch::Sender<bool>,
    pub stop: CancellationToken,
    controller: Controller,
}

impl Led {
    pub async fn ends(self) {
        self.stop.cancel();
        self.controller.join().await;
    }
}

impl Played {
    pub async fn of_hosts(count: usize) -> Self {
        Self {
            inner: simulated::Played::of_hosts(count).await,
            members: Arc::default(),
        }
    }

    /// Like [`Self::of_hosts`], with a controller that leads.
    pub async fn led(count: usize) -> (Self, Led) {
        let cluster = Self::of_hosts(count).await;
        let led = cluster.controller(true);
        (cluster, led)
    }

    pub fn controller(&self, leads: bool) -> Led {
        let (leads, leadership) = watch::channel(leads);
        let stop = self.stop.child_token();
        let link = Arc::new(FaultyLink::new(Arc::clone(&self.store)));
        let kv: Arc<dyn Kv> = Arc::clone(&link) as Arc<dyn Kv>;
        let others = ControllerPeers {
            local_host: self.backend.host,
            members: Arc::clone(&self.members) as Arc<dyn PeerProbe>,
        };
        Led {
            link,
            controller: Controller::start(kv, self.cache.clone(), leadership, others, stop.clone()),
            leads,
            stop,
        }
    }
}
