//! The lifecycle of an image, and of a VM whose disk is made from it.
//!
//! ```text
//!   pull ▸ create ▸ grow the disk ▸ delete the image ▸ restart ▸ stop ▸ create an image of the disk
//!        ▸ delete that, too ▸ delete the VM ──▶ no debris
//! ```
//! The disk is in another pool than the image, which is therefore copied. The image is deleted while the VM still uses
//! it: the VM can be restarted only if no file was removed too early.

use anyhow::{Result, ensure};
use plasmavmc_proto::api::{CreateImageRequest, DeleteImageRequest, Disk, PullImageRequest};
use tonic::Code;

use super::life::{VmLifecycle, disk};
use super::persistent::RetryingClient;
use crate::lab::cluster::node::SPARE_POOL;
use crate::lab::cluster::{Client, LoopbackCluster, Publisher, bare_vm_request, small_images};

const IMAGE: &str = "small";
const GOLDEN_IMAGE: &str = "golden";
/// Larger than the image.
const GROWN_DISK_MB: u64 = 16;

pub async fn run_lifecycle(cluster: &LoopbackCluster, client: &RetryingClient<'_>, case: &str) -> Result<()> {
    let files = small_images(cluster.directory(), &[IMAGE])?;
    let publisher = Publisher::start(&files, "127.0.0.1:0").await?;
    let mut life = VmLifecycle {
        cluster,
        client,
        case: case.to_owned(),
        id: String::new(),
    };
    let request = PullImageRequest {
        name: IMAGE.to_owned(),
        url: publisher.url(&format!("{IMAGE}.qcow2")),
        allow_unverified: true,
        ..PullImageRequest::default()
    };
    life.run_action("pull", async |client, _, _| {
        client.images().pull_image(request.clone()).await
    })
    .await?;

    let name = format!("vm-{case}");
    let mut request = bare_vm_request(&name);
    request.disks.push(Disk {
        image: IMAGE.to_owned(),
        size_mb: GROWN_DISK_MB - 4,
        ..disk(SPARE_POOL, &name)
    });
    life.create(request).await?;

    client.begin_step("grow");
    let mut disks = life.get_vm().await?.spec.unwrap_or_default().disks;
    for disk in &mut disks {
        disk.size_mb = GROWN_DISK_MB;
    }
    life.change_disks(disks).await?;
    delete_image(client, IMAGE).await?;
    life.restart(true).await?;
    life.stop(true).await?;
    life.run_action("create an image", async |client, vm, _| {
        let request = CreateImageRequest {
            name: GOLDEN_IMAGE.to_owned(),
            vm,
            ..CreateImageRequest::default()
        };
        client.images().create_image(request).await
    })
    .await?;
    delete_image(client, GOLDEN_IMAGE).await?;
    life.delete().await
}

async fn delete_image(client: &RetryingClient<'_>, name: &str) -> Result<()> {
    client.begin_step("delete the image");
    let request = DeleteImageRequest { name: name.to_owned() };
    let call = async |client: Client| client.images().delete_image(request.clone()).await;
    let deleted = client.call(call).await?;
    // The first request may have been executed although its answer was lost.
    let was_deleted =
        client.crash_step().is_some() && deleted.as_ref().is_err_and(|status| status.code() == Code::NotFound);
    ensure!(deleted.is_ok() || was_deleted, "{deleted:?}");
    Ok(())
}
