//! Begins the operations that add an image to a pool of this host.

use std::time::Duration;

use plasmavmc_api::backend::Backend;
use plasmavmc_api::error::ApiError;
use plasmavmc_api::images::create::find;
use plasmavmc_api::images::{
    Expected, USUAL_POOL, host_with, is_from_elsewhere, new_name, refuse_file_name, refuse_replacing,
};
use plasmavmc_api::operations;
use plasmavmc_core::view::ClusterView;
use plasmavmc_core::vms::lifecycle::Rejection;
use plasmavmc_disks::images::{Download, Images, Pull, PullError, Source};
use plasmavmc_proto::api;
use plasmavmc_proto::api::{CreateImageRequest, ImageFormat, ImportImageRequest, ImportedFile, PullImageRequest};
use plasmavmc_storage::fetch::Checksum;
use plasmavmc_storage::import::SourceFormat;
use plasmavmc_store::Key;
use plasmavmc_types::{Checks, DiskFormat, ImageName, Invalid, Operation, PoolName, Role, Task, UserName};
use tonic::Streaming;

use super::Host;

/// How long a client may be silent while it sends a file.
const SENDS_WITHIN: Duration = Duration::from_secs(60);

/// What a client says about an image, checked.
struct Wanted {
    image: ImageName,
    pool: PoolName,
    user: Option<UserName>,
    sha256: Option<Checksum>,
}

impl Wanted {
    fn read(name: &str, pool: &str, user: &str, sha256: &str) -> Result<Self, Invalid> {
        let mut checks = Checks::of("image");
        let image = checks.take("name", new_name(name));
        let pool = if pool.is_empty() { USUAL_POOL } else { pool };
        let pool = checks.take("pool", PoolName::new(pool));
        let user = (!user.is_empty()).then(|| checks.take("user", UserName::new(user)));
        let sha256 = (!sha256.is_empty()).then(|| {
            let checksum = Checksum::try_from(sha256.to_owned());
            checks.take(
                "sha256",
                checksum.map_err(|problem| Invalid::whole("checksum", problem)),
            )
        });
        let read = image.zip(pool).map(|(image, pool)| Self {
            image,
            pool,
            user: user.flatten(),
            sha256: sha256.flatten(),
        });
        checks
            .finish(read)?
            .ok_or_else(|| Invalid::whole("image", "is incomplete"))
    }
}

fn format_of(number: i32) -> Result<SourceFormat, ApiError> {
    match ImageFormat::try_from(number) {
        Ok(ImageFormat::Qcow2) => Ok(SourceFormat::Qcow2),
        Ok(ImageFormat::Raw) => Ok(SourceFormat::Raw),
        Ok(ImageFormat::Vmdk) => Ok(SourceFormat::Vmdk),
        Ok(ImageFormat::Vhdx) => Ok(SourceFormat::Vhdx),
        Ok(ImageFormat::Vdi) => Ok(SourceFormat::Vdi),
        Ok(ImageFormat::Iso) => Ok(SourceFormat::Iso),
        Err(_) => Err(ApiError::Field {
            field: "format".to_owned(),
            problem: format!("is {number}, which this version does not support"),
        }),
    }
}

/// The operation that pulls or creates an image of this name now.
fn in_progress<'a>(view: &'a ClusterView, image: &ImageName) -> Option<&'a Operation> {
    view.unfinished_operations()
        .find(|operation| operation.task.image() == Some(image))
}

/// Begins a pull on this host. A repeated request joins the pull that is in progress.
async fn begin(backend: &Backend, images: &Images, pull: Pull) -> Result<api::Operation, ApiError> {
    let mut joined = None;
    let begun = backend.engine.begin(|view, id| {
        if let Some(other) = in_progress(view, &pull.image) {
            joined = (other.task == pull.task() && !matches!(pull.source, Source::Sent { .. })).then_some(other.id);
            return Err(PullError::UnderWay(pull.image.clone()).into());
        }
        let write = backend.admit(view, id, pull.task(), backend.host)?;
        match &pull.source {
            Source::Disk { original, .. } if view.revision_of(&Key::VmRecord(original.vm)) != original.revision => {
                Err(ApiError::Contended { tries: 1 })
            }
            // The VM is still off.
            Source::Disk { original, .. } => Ok(write.expect(Key::VmRecord(original.vm), original.revision)),
            _ => Ok(write),
        }
    });
    let id = match begun.await {
        Ok(running) => {
            let id = running.id;
            backend.engine.spawn(images.clone().run(running, pull));
            id
        }
        Err(error) => joined.ok_or(error)?,
    };
    operations::shown(backend, id)
}

fn pull_of(backend: &Backend, images: &Images, wanted: Wanted, request: &PullImageRequest) -> Result<Pull, ApiError> {
    let given = wanted.sha256;
    Ok(match request.url.as_str() {
        "" => {
            let catalogue = images.catalogue();
            let offer = catalogue.find(&wanted.image).ok_or_else(|| {
                let nearest = catalogue.nearest(wanted.image.as_str()).into_iter();
                ApiError::NoOffer {
                    name: wanted.image.to_string(),
                    nearest: nearest.map(ToString::to_string).collect(),
                }
            })?;
            let is_other = |view: &ClusterView| is_from_elsewhere(view, &wanted.image, &offer.url);
            if !request.replace && backend.cache.read(is_other) {
                return Err(Rejection::needs_admin(format!("replace image {}", wanted.image)).into());
            }
            Pull {
                source: Source::Url(Download {
                    url: offer.url.clone(),
                    checksums: offer.checksums.clone(),
                    checksum: given.or_else(|| offer.sha256.clone()),
                }),
                format: offer.format,
                user: wanted.user.or_else(|| Some(offer.user.clone())),
                replaces: request.replace,
                image: wanted.image,
                pool: wanted.pool,
            }
        }
        url => {
            refuse_taken(backend, images, &wanted.image, url, request.replace)?;
            Pull {
                source: Source::Url(Download {
                    url: url.to_owned(),
                    checksums: None,
                    checksum: given,
                }),
                format: format_of(request.format)?,
                user: wanted.user,
                replaces: request.replace,
                image: wanted.image,
                pool: wanted.pool,
            }
        }
    })
}

/// Refuses a name that means another image, now or for whoever pulls it by its name.
fn refuse_taken(
    backend: &Backend,
    images: &Images,
    name: &ImageName,
    source: &str,
    replace: bool,
) -> Result<(), ApiError> {
    let what = match backend.cache.read(|view| is_from_elsewhere(view, name, source)) {
        true => "an image with that name already exists from a different source",
        false if images.catalogue().find(name).is_some() => "that name belongs to an image in the catalogue",
        false => return Ok(()),
    };
    match replace {
        true => Ok(()),
        false => Err(ApiError::ImageNameTaken {
            name: name.to_string(),
            what,
        }),
    }
}

/// Receives the file of an image, and imports it.
pub async fn import(
    place: &Host,
    backend: &Backend,
    mut sent: Streaming<ImportImageRequest>,
    role: Role,
) -> Result<api::Operation, ApiError> {
    let missing = || ApiError::Field {
        field: "file".to_owned(),
        problem: "is required: the first message must describe the file".to_owned(),
    };
    let first = next(&mut sent).await?.ok_or_else(missing)?;
    let file: ImportedFile = first.file.ok_or_else(missing)?;
    refuse_file_name(&file.source)?;
    place.backend.catch_up().await?;
    let may_replace = |view: &ClusterView| refuse_replacing(view, role, &file.name, file.replace);
    place.backend.cache.read(may_replace)?;
    let wanted = Wanted::read(&file.name, &file.pool, &file.user, &file.sha256)?;
    let images = place.images.as_ref().filter(|images| images.has_pool(&wanted.pool));
    let Some(images) = images else {
        let (host, _) = host_with(&place.backend, &wanted.pool)?;
        return Err(ApiError::PoolElsewhere {
            pool: wanted.pool.to_string(),
            host,
        });
    };
    refuse_taken(&place.backend, images, &wanted.image, &file.source, file.replace)?;
    let format = format_of(file.format)?;
    if backend.cache.read(|view| in_progress(view, &wanted.image).is_some()) {
        return Err(PullError::UnderWay(wanted.image).into());
    }
    let mut upload = images.receive(&wanted.pool, file.file_bytes, wanted.sha256).await?;
    upload.write(first.data).await?;
    while let Some(message) = next(&mut sent).await? {
        upload.write(message.data).await?;
    }
    let pull = Pull {
        source: Source::Sent {
            file: upload.finish().await?,
            from: file.source,
        },
        format,
        user: wanted.user,
        replaces: file.replace,
        image: wanted.image,
        pool: wanted.pool,
    };
    begin(backend, images, pull).await
}

async fn next(sent: &mut Streaming<ImportImageRequest>) -> Result<Option<ImportImageRequest>, ApiError> {
    let message = tokio::time::timeout(SENDS_WITHIN, sent.message()).await;
    let message = message.map_err(|_| ApiError::RequestLate(SENDS_WITHIN))?;
    Ok(message?)
}

/// Pulls an image on this host.
pub(super) async fn pull(
    place: &Host,
    backend: &Backend,
    request: PullImageRequest,
) -> Result<api::Operation, ApiError> {
    place.backend.catch_up().await?;
    let wanted = Wanted::read(&request.name, &request.pool, &request.user, &request.sha256)?;
    if let Some(other) = backend.cache.read(|view| in_progress(view, &wanted.image).cloned())
        && matches!(other.task, Task::PullImage { .. })
    {
        return operations::shown(backend, other.id);
    }
    match place.images.as_ref().filter(|images| images.has_pool(&wanted.pool)) {
        Some(images) => {
            let pull = pull_of(backend, images, wanted, &request)?;
            begin(backend, images, pull).await
        }
        None => Err(ApiError::PoolNotFound(wanted.pool)),
    }
}

pub fn expected(place: &Host, request: &PullImageRequest) -> Result<Expected, ApiError> {
    let wanted = Wanted::read(&request.name, &request.pool, &request.user, &request.sha256)?;
    match place.images.as_ref().filter(|images| images.has_pool(&wanted.pool)) {
        Some(images) => {
            let pull = pull_of(&place.backend, images, wanted, request)?;
            Ok(Expected {
                iso: pull.format == SourceFormat::Iso,
                user: pull.user,
            })
        }
        // The host that has the pool may know other publishers.
        None => {
            host_with(&place.backend, &wanted.pool)?;
            Ok(Expected {
                iso: format_of(request.format)? == SourceFormat::Iso,
                user: wanted.user,
            })
        }
    }
}

/// Makes an image from a disk on this host.
pub async fn create(place: &Host, backend: &Backend, request: &CreateImageRequest) -> Result<api::Operation, ApiError> {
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
