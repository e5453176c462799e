//! What a new VM with an image or an ISO gets, unless its user says otherwise.

use serde::Deserialize;

use super::{AgentPolicy, GuestOs};

/// An entry of the image catalogue may have its own.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct VmDefaults {
    pub vcpus: u32,
    pub memory_mb: u64,
    /// A disk is never smaller than its image.
    pub disk_mb: u64,
    pub network: String,
    pub uefi: bool,
    pub secure_boot: bool,
    pub tpm: bool,
    pub agent: AgentPolicy,
    /// Whether a guest from this image is set up by cloud-init.
    pub cloud_init: bool,
    /// An ISO image for a second drive.
    pub drivers_iso: String,
    /// The image to use instead for a VM with USB or PCI devices, because the kernel of this one has no drivers.
    pub image_with_drivers: String,
    /// What to do once the VM runs, for people.
    pub next_step: String,
}

impl Default for VmDefaults {
    fn default() -> Self {
        Self {
            vcpus: 2,
            memory_mb: 2048,
            disk_mb: 10 * 1024,
            network: "private".to_owned(),
            uefi: false,
            secure_boot: false,
            tpm: false,
            agent: AgentPolicy::default(),
            cloud_init: true,
            drivers_iso: String::new(),
            image_with_drivers: String::new(),
            next_step: String::new(),
        }
    }
}

impl VmDefaults {
    /// For Windows, what version 11 requires.
    pub fn for_os(os: GuestOs) -> Self {
        match os {
            GuestOs::Other => Self::default(),
            GuestOs::Windows => Self {
                memory_mb: 4096,
                disk_mb: 64 * 1024,
                uefi: true,
                secure_boot: true,
                tpm: true,
                agent: AgentPolicy::Optional,
                cloud_init: false,
                drivers_iso: "virtio-win".to_owned(),
                next_step: "open the screen, reset the VM, and press a key to boot from the disc. When the installer \
                            finds no disk, choose 'Load driver' and the folder amd64 of the second disc"
                    .to_owned(),
                ..Self::default()
            },
        }
    }
}
