//! Environments: objects that were declared together, for example in the files of one folder.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::{ImageName, LabelKey, LabelValue, ShortName, VmId, VmName};

/// What an environment has created, and which of its scripts have succeeded.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Environment {
    pub name: ShortName,
    /// The label of the limited users to whom it belongs. `None`: it belongs to the users who see all VMs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<(LabelKey, LabelValue)>,
    #[serde(default)]
    pub objects: BTreeSet<EnvironmentObject>,
    #[serde(default)]
    pub scripts: BTreeSet<CompletedScript>,
    pub applied_at_ms: u64,
    /// Who applied it last.
    pub applied_by: String,
}

impl Environment {
    /// The same environment after `change` was applied to every id of a VM in it.
    #[must_use]
    pub fn map_vm_ids(&self, change: impl Fn(&mut VmId)) -> Self {
        let objects = self.objects.iter().cloned().map(|mut object| {
            if let EnvironmentObject::Vm { id, .. } = &mut object {
                change(id);
            }
            object
        });
        let scripts = self.scripts.iter().cloned().map(|mut script| {
            change(&mut script.vm);
            script
        });
        Self {
            objects: objects.collect(),
            scripts: scripts.collect(),
            ..self.clone()
        }
    }
}

/// An object that an environment has created. They are deleted in this order, because VMs use the others.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EnvironmentObject {
    /// Only the VM with this id: another one of that name was created by somebody else.
    Vm {
        id: VmId,
        name: VmName,
    },
    Network(ShortName),
    Image(ImageName),
}

/// A script that has succeeded in a guest, identified by its content at that time.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct CompletedScript {
    pub vm: VmId,
    pub name: ShortName,
    /// The hash of its text and its check, in hexadecimal digits.
    pub sha256: String,
}
