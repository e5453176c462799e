//! Conversion of VM specifications.

mod devices;
mod read;
mod write;

#[cfg(test)]
mod tests;

use plasmavmc_types::{MacAddress, ValidationError, VmId, VmRef, VmSpec};
use prost::Message;

use crate::api;

/// The maximum size of a specification as a message. Every change of a VM writes the whole specification and sends it
/// to every member.
pub const MAX_SPEC_BYTES: usize = 64 * 1024;
/// More disks, drives and cards than any VM may have. An empty one takes two bytes, so the size does not limit them.
const MAX_DEVICES: usize = 64;

/// Rejects an oversized specification. Call it before any work that grows with the request.
pub fn check_size(spec: &api::VmSpec) -> Result<(), ValidationError> {
    let (bytes, devices) = (
        spec.encoded_len(),
        spec.disks.len() + spec.cdroms.len() + spec.nics.len(),
    );
    let problem = if bytes > MAX_SPEC_BYTES {
        format!("has {bytes} bytes, at most {MAX_SPEC_BYTES} are allowed")
    } else if devices > MAX_DEVICES {
        format!("has {devices} disks, CD-ROM drives and network cards, which exceeds the limit for a VM")
    } else {
        return Ok(());
    };
    Err(ValidationError::new("VM spec", problem))
}

/// Reads a specification from a client. VMs may be given by number or name and are resolved to ids. NICs without an
/// address get a new one.
pub fn spec_from_api(
    spec: api::VmSpec,
    resolve: impl Fn(&VmRef) -> Option<VmId>,
    mut new_mac: impl FnMut() -> MacAddress,
) -> Result<VmSpec, ValidationError> {
    check_size(&spec)?;
    let find = |text: &str| {
        let reference: VmRef = text.parse().map_err(|invalid: ValidationError| invalid.to_string())?;
        resolve(&reference).ok_or_else(|| format!("refers to VM {text}, which does not exist"))
    };
    read::read(spec, &find, &mut || Some(new_mac()))
}

/// Reads a stored specification. VMs are ids, and every NIC has its address.
impl TryFrom<api::VmSpec> for VmSpec {
    type Error = ValidationError;

    fn try_from(spec: api::VmSpec) -> Result<Self, ValidationError> {
        let find = |text: &str| text.parse::<VmId>().map_err(|invalid| invalid.to_string());
        read::read(spec, &find, &mut || None)
    }
}
