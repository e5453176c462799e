//! CreateImage: an image from a disk of a VM, made on the host that has the disk.

use plasmavmc_core::images::{Original, original};
use plasmavmc_core::vms::lifecycle::Rejection;
use plasmavmc_proto::api;
use plasmavmc_proto::api::CreateImageRequest;
use plasmavmc_store::peers::Server;

use super::forward;
use crate::Member;
use crate::backend::Backend;
use crate::error::ApiError;

pub fn find(backend: &Backend, request: &CreateImageRequest) -> Result<Original, ApiError> {
    backend.cache.read(|view| {
        let vm = backend.find_vm(view, &request.vm)?;
        let record = view.vms.get(&vm).and_then(|vm| vm.record.as_ref());
        let (asked, now) = (
            request.generation,
            record.map_or(0, |record| record.value.generation().get()),
        );
        if asked != 0 && asked != now {
            return Err(Rejection::stale_generation(asked, now).into());
        }
        Ok(original(view, vm, &request.disk)?)
    })
}

/// Forwards the call to the host that has the disk.
pub async fn anywhere(
    place: &Member,
    backend: &Backend,
    request: CreateImageRequest,
) -> Result<api::Operation, ApiError> {
    backend.catch_up().await?;
    let holder = find(backend, &request)?.host;
    let call = |mut server: Server| async move { server.create_image(backend.forwarded(request)).await };
    forward(place, holder, call).await
}
