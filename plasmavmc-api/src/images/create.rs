//! CreateImage: an image from a disk of a VM, made on the host that has the disk.

use plasmavmc_core::images::{SourceDisk, source_disk};
use plasmavmc_core::vms::lifecycle::Rejection;
use plasmavmc_proto::api;
use plasmavmc_proto::api::CreateImageRequest;
use plasmavmc_store::peers::NodeRpcClient;
use plasmavmc_types::ShortName;

use super::forward_to_host;
use crate::Member;
use crate::backend::Backend;
use crate::error::ApiError;

pub fn find_source_disk(backend: &Backend, request: &CreateImageRequest) -> Result<SourceDisk, ApiError> {
    backend.read_view(|view| {
        let vm = backend.find_vm(view, &request.vm)?;
        let requested = request.generation;
        let current = view.vm_record(vm).map_or(0, |record| record.generation().get());
        if requested != 0 && requested != current {
            return Err(Rejection::stale_generation(requested, current).into());
        }
        Ok(source_disk(
            view,
            vm,
            &request.disk,
            parse_snapshot(&request.snapshot)?.as_ref(),
        )?)
    })
}

/// Forwards the call to the host that has the disk.
pub async fn forward_to_disk_host(
    member: &Member,
    backend: &Backend,
    request: CreateImageRequest,
) -> Result<api::Operation, ApiError> {
    backend.catch_up().await?;
    let holder = find_source_disk(backend, &request)?.host;
    let call = |mut server: NodeRpcClient| async move { server.create_image(backend.forwarded_request(request)).await };
    forward_to_host(member, holder, call).await
}

pub(crate) fn parse_snapshot(name: &str) -> Result<Option<ShortName>, ApiError> {
    Ok((!name.is_empty()).then(|| ShortName::new(name)).transpose()?)
}
