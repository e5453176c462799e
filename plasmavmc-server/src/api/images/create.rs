//! CreateImage: an image from a disk of a VM, made on the host that has the disk.

use plasmavmc_core::originals::{Original, original};
use plasmavmc_proto::api::{self, CreateImageRequest};
use plasmavmc_storage::import::SourceFormat;
use plasmavmc_types::{DiskFormat, ImageName};

use super::{PEER_WITHIN, begin, refuse_taken};
use crate::api::Member;
use crate::api::backend::Backend;
use crate::api::error::ApiError;
use crate::host_agent::images::{Pull, Source};
use crate::peers::{ask, hosts};

fn find(backend: &Backend, request: &CreateImageRequest) -> Result<Original, ApiError> {
    backend.cache.read(|view| {
        let vm = backend.find_vm(view, &request.vm)?;
        let record = view.vms.get(&vm).and_then(|vm| vm.record.as_ref());
        let (asked, now) = (
            request.generation,
            record.map_or(0, |record| record.value.generation().get()),
        );
        if asked != 0 && asked != now {
            return Err(ApiError::StaleGeneration { asked, now });
        }
        Ok(original(view, vm, &request.disk)?)
    })
}

/// Makes the image on this host, or asks the one that has the disk.
pub async fn anywhere(
    place: &Member,
    backend: &Backend,
    request: CreateImageRequest,
) -> Result<api::Operation, ApiError> {
    backend.catch_up().await?;
    let holder = find(backend, &request)?.host;
    if holder == backend.host {
        return here(place, backend, &request).await;
    }
    let found = backend.cache.read(|view| {
        let (_, name, address) = hosts(view).find(|(id, ..)| *id == holder)?;
        Some((name.to_string(), address.clone()))
    });
    let (host, address) = found.ok_or_else(|| ApiError::HostNotFound(holder.to_string()))?;
    let asked = ask(&place.tls.connects, &address, PEER_WITHIN, |mut server| async move {
        server.create_image(backend.forwarded(request)).await
    });
    asked.await.map_err(|status| ApiError::of_host(&host, status))
}

/// Makes the image on this host.
pub async fn here(place: &Member, backend: &Backend, request: &CreateImageRequest) -> Result<api::Operation, ApiError> {
    let images = place.images.as_ref().ok_or(ApiError::Witness)?;
    let image = ImageName::new(request.name.as_str())?;

    backend.catch_up().await?;
    let original = find(backend, request)?;
    let from = format!("disk {} of VM {}", original.disk.name, original.spec.name);
    let pull = Pull {
        image: image.clone(),
        pool: original.pool.clone(),
        format: match original.disk.format {
            DiskFormat::Qcow2 => SourceFormat::Qcow2,
            DiskFormat::Raw => SourceFormat::Raw,
        },
        user: original.user.clone(),
        replaces: request.replace,
        source: Source::Disk {
            original: Box::new(original),
            from: from.clone(),
        },
    };
    refuse_taken(backend, images, &image, &from, request.replace)?;
    begin(backend, images, pull).await
}
