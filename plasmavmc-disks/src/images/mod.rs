//! The images in the pools of this host.
//!
//! ```text
//!   pull     a publisher, or a client that sends a file --> checked and converted --> a pool, and the record
//!   disk     a disk of a VM that is off --> the same
//!   copy     a pool of another host --> a pool of this host, when a VM needs it
//!   clean    an image that was dropped, and that no disk is a clone of --> removed
//! ```
//! Must never happen: a file in use is removed; an incomplete file has the name of an image.

mod clean;
mod copy;
mod disk;
mod pull;

use plasmavmc_store::Store;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;

use chainfire::kv::Kv;
use plasmavmc_storage::catalogue::Catalogue;
use plasmavmc_types::{HostId, ImageName, PoolName};
use rustls::ClientConfig;
use tokio::sync::{Mutex, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::pools::Pools;
use crate::pools::storage::Storage;
use plasmavmc_store::{Cache, task};

pub use copy::CopyError;
pub use pull::{Download, Pull, PullError, Source};

/// Files under construction have this prefix, which no image and no volume has.
const PARTIAL: &str = ".download-";

/// The images of this host. Clones share everything.
#[derive(Debug, Clone)]
pub struct Images(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    host: HostId,
    store: Store,
    cache: Cache,
    pools: Arc<Pools>,
    storage: Storage,
    qemu_img: PathBuf,
    catalogue: Catalogue,
    tls: Arc<ClientConfig>,
    copies: copy::Copies,
    /// The images that this process downloads.
    pulling: watch::Sender<BTreeSet<ImageName>>,
    /// Held while an image gets its name in a pool and its record, and while dropped ones are removed: an image that is
    /// pulled again must not be removed at the same time.
    files: Arc<Mutex<()>>,
    tasks: TaskTracker,
    stop: CancellationToken,
}

/// What the images of a host need.
#[derive(Debug)]
pub struct Parts {
    pub host: HostId,
    pub kv: Arc<dyn Kv>,
    pub cache: Cache,
    pub pools: Arc<Pools>,
    pub storage: Storage,
    pub qemu_img: PathBuf,
    pub catalogue: Catalogue,
    /// For connections to other servers.
    pub tls: Arc<ClientConfig>,
    pub stop: CancellationToken,
}

impl Images {
    pub fn start(parts: Parts) -> Self {
        let tasks = TaskTracker::new();
        let images = Self(Arc::new(Inner {
            host: parts.host,
            store: Store::new(parts.kv, parts.cache.clone()),
            cache: parts.cache,
            pools: parts.pools,
            storage: parts.storage,
            qemu_img: parts.qemu_img,
            catalogue: parts.catalogue,
            tls: parts.tls,
            copies: copy::Copies::default(),
            pulling: Default::default(),
            files: Arc::default(),
            tasks: tasks.clone(),
            stop: parts.stop,
        }));
        tasks.spawn(task::boxed(images.clone().keep_clean()));
        images
    }

    pub fn catalogue(&self) -> &Catalogue {
        &self.0.catalogue
    }

    pub fn has_pool(&self, pool: &PoolName) -> bool {
        self.0.pools.directory(pool).is_some()
    }

    /// Waits for everything that runs. It ends soon after the host agent was told to stop.
    pub async fn ended(&self) {
        self.0.tasks.close();
        self.0.tasks.wait().await;
    }

    /// The name of a file under construction in a pool. Two hosts that share a pool have different ones.
    fn partial(&self, name: &str) -> String {
        format!("{PARTIAL}{name}-{}", self.0.host)
    }
}
