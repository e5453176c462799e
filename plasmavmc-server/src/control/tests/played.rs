//! The simulated cluster of the API's tests, with real controllers.

use std::sync::Arc;

use chainfire::kv::Kv;
use plasmavmc_api::played::{self, Link};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::members::Members;
use crate::control::{Controller, OtherMembers, Others};

pub struct Played {
    pub inner: played::Played,
    /// The other members, as a leader asks them.
    pub members: Arc<Members>,
}

impl std::ops::Deref for Played {
    type Target = played::Played;

    fn deref(&self) -> &played::Played {
        &self.inner
    }
}

/// A controller whose leadership the test sets.
pub struct Led {
    /// Its connection to the store.
    pub link: Arc<Link>,
    pub leads: watch::Sender<bool>,
    pub stop: CancellationToken,
    controller: Controller,
}

impl Led {
    pub async fn ends(self) {
        self.stop.cancel();
        self.controller.ended().await;
    }
}

impl Played {
    pub async fn of_hosts(count: usize) -> Self {
        Self {
            inner: played::Played::of_hosts(count).await,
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
        let link = Arc::new(Link::to(Arc::clone(&self.store)));
        let kv: Arc<dyn Kv> = Arc::clone(&link) as Arc<dyn Kv>;
        let others = Others {
            own: self.backend.host,
            members: Arc::clone(&self.members) as Arc<dyn OtherMembers>,
        };
        Led {
            link,
            controller: Controller::start(kv, self.cache.clone(), leadership, others, stop.clone()),
            leads,
            stop,
        }
    }
}
