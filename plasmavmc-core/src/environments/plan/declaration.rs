//! What an environment declares. `index` is the position of an object in its list of the request.

use plasmavmc_types::{
    Device, Image, ImageName, Network, NetworkAddress, PoolName, ShortName, ValidationError, VmId, VmName, VmSpec,
};

use super::PlannedUpdate;
use crate::admission::{AdmissionError, NewVm};
use crate::stored::PoolRecord;
use crate::view::ClusterView;

pub struct Declaration {
    pub name: ShortName,
    /// With the position in the request.
    pub pools: Vec<(usize, PoolName, PoolRecord)>,
    pub devices: Vec<(usize, ShortName, Device)>,
    pub images: Vec<DeclaredImage>,
    pub networks: Vec<DeclaredNetwork>,
    pub vms: Vec<DeclaredVm>,
    /// Delete what the environment has created and no longer declares.
    pub prune: bool,
    pub delete_disks: bool,
    /// Restart VMs with pending changes.
    pub restart: bool,
}

pub struct DeclaredImage {
    pub index: usize,
    pub name: ImageName,
    pub url: String,
    pub sha256: String,
    pub user: String,
    /// Stands in for the image until it is pulled. `None`: it cannot be pulled.
    pub placeholder: Option<Image>,
}

impl DeclaredImage {
    /// Why the image must be pulled, as the end of a sentence; `None`: it matches the declaration. Undeclared fields
    /// are ignored, and an image made from a file or a disk has no publisher to pull from.
    pub fn pull_reason(&self, view: &ClusterView) -> Option<&'static str> {
        let Some(existing) = view.images.get(&self.name).map(|existing| &existing.value) else {
            return Some("");
        };
        let user = existing.user.as_ref().map_or("", |user| user.as_str());
        if !self.url.is_empty() && self.url != existing.source {
            Some(", because its URL has changed")
        } else if !existing.source.contains("://") {
            None
        } else if !self.sha256.is_empty() && !self.sha256.eq_ignore_ascii_case(&existing.published) {
            Some(", because its checksum has changed")
        } else if !self.user.is_empty() && self.user != user {
            Some(", because its user has changed")
        } else {
            None
        }
    }
}

pub struct DeclaredNetwork {
    pub name: String,
    pub has_subnet: bool,
}

/// A declared VM and its references to other objects.
pub struct DeclaredVm {
    pub index: usize,
    pub name: VmName,
    pub references: Vec<DeclaredReference>,
    pub images: Vec<String>,
    pub networks: Vec<String>,
    pub addresses: Vec<NetworkAddress>,
    pub exposed_ports: Vec<u32>,
    pub scripts: Vec<DeclaredScript>,
    /// It may be deleted and recreated with new disks.
    pub may_rebuild: bool,
}

/// A reference to another VM: by name if that VM is declared, because a rebuild changes its id.
pub struct DeclaredReference {
    pub field: String,
    pub vm: String,
    pub relation: VmRelation,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum VmRelation {
    Affinity,
    StartsAfterRunning,
    StartsAfterReady,
}

#[derive(Debug, Clone)]
pub struct DeclaredScript {
    pub name: ShortName,
    pub sha256: String,
    pub run: String,
    pub check: String,
    pub tries: u32,
    pub timeout_s: u32,
}

/// Converts declared objects on demand. They can name objects that exist only in the draft of the plan.
pub trait RequestConverter {
    fn new_vm_id(&self) -> VmId;
    fn convert_network(&self, draft: &ClusterView, index: usize) -> Result<Network, ValidationError>;
    /// A VM that `replaces` another keeps what the cluster has chosen for that one.
    fn convert_new_vm(
        &self,
        draft: &ClusterView,
        index: usize,
        replaces: Option<&PlannedUpdate>,
    ) -> Result<NewVm, ValidationError>;
    fn convert_updated_vm(&self, draft: &ClusterView, index: usize, old: &VmSpec) -> Result<VmSpec, AdmissionError>;
}
