//! The simulated cluster of the API's tests, with real controllers.

use std::sync::Arc;

use chainfire::kv::Kv;
use plasmavmc_api::simulated::{self, FaultyLink};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::control::Controller;

pub struct ControllerFixture {
    pub inner: simulated::SimulatedCluster,
}

impl std::ops::Deref for ControllerFixture {
    type Target = simulated::SimulatedCluster;

    fn deref(&self) -> &simulated::SimulatedCluster {
        &self.inner
    }
}

/// A controller whose leadership the test sets.
pub struct TestController {
    /// Its connection to the store.
    pub link: Arc<FaultyLink>,
    pub leads: watch::Sender<bool>,
    pub stop: CancellationToken,
    controller: Controller,
}

impl TestController {
    pub async fn ends(self) {
        self.stop.cancel();
        self.controller.join().await;
    }
}

impl ControllerFixture {
    pub async fn of_hosts(count: usize) -> Self {
        Self {
            inner: simulated::SimulatedCluster::with_hosts(count).await,
        }
    }

    /// Like [`Self::of_hosts`], with a controller that leads.
    pub async fn led(count: usize) -> (Self, TestController) {
        let cluster = Self::of_hosts(count).await;
        let led = cluster.controller(true);
        (cluster, led)
    }

    pub fn controller(&self, leads: bool) -> TestController {
        let (leads, leadership) = watch::channel(leads);
        let stop = self.stop.child_token();
        let link = Arc::new(FaultyLink::new(Arc::clone(&self.store)));
        let kv: Arc<dyn Kv> = Arc::clone(&link) as Arc<dyn Kv>;
        TestController {
            link,
            controller: Controller::start(kv, self.cache.clone(), leadership, || {}, stop.clone()),
            leads,
            stop,
        }
    }
}
