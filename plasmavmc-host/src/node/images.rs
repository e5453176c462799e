//! Begins the operations that add an image to a pool of this host.

use std::time::Duration;

use plasmavmc_api::backend::Backend;
use plasmavmc_api::error::ApiError;
use plasmavmc_api::images::create::find_source_disk;
use plasmavmc_api::images::{
    DEFAULT_POOL, ExpectedImage, check_file_name, check_may_replace, has_other_source, host_with_pool, parse_new_name,
};
use plasmavmc_api::operations;
use plasmavmc_core::view::ClusterView;
use plasmavmc_core::vms::lifecycle::{Rejection, rejection};
use plasmavmc_disks::images::{Download, ImageManager, ImagePull, PullError, PullSource};
use plasmavmc_images::fetch::Checksum;
use plasmavmc_images::import::SourceFormat;
use plasmavmc_proto::api;
use plasmavmc_proto::api::{CreateImageRequest, ImageFormat, ImportImageRequest, ImportedFile, PullImageRequest};
use plasmavmc_store::Key;
use plasmavmc_store::chain::error_chain;
use plasmavmc_types::{
    Code, DiskFormat, ImageName, Operation, OperationError, PoolName, Reason, Role, Task, UserName, ValidationError,
    Validator,
};
use tonic::Streaming;

use super::LocalNode;

/// How long a client may be silent while it sends a file.
const UPLOAD_IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// The validated image parameters of a request.
struct ImageParams {
    image: ImageName,
    pool: PoolName,
    user: Option<UserName>,
    sha256: Option<Checksum>,
}

impl ImageParams {
    fn parse(name: &str, pool: &str, user: &str, sha256: &str) -> Result<Self, ValidationError> {
        let mut checks = Validator::new("image");
        let image = checks.ok_or_record("name", parse_new_name(name));
        let pool = if pool.is_empty() { DEFAULT_POOL } else { pool };
        let pool = checks.ok_or_record("pool", PoolName::new(pool));
        let user = (!user.is_empty()).then(|| checks.ok_or_record("user", UserName::new(user)));
        let sha256 = (!sha256.is_empty()).then(|| {
            let checksum = Checksum::try_from(sha256.to_owned());
            checks.ok_or_record(
                "sha256",
                checksum.map_err(|problem| ValidationError::new("checksum", problem)),
            )
        });
        let read = image.zip(pool).map(|(image, pool)| Self {
            image,
            pool,
            user: user.flatten(),
            sha256: sha256.flatten(),
        });
        checks
            .into_result(read)?
            .ok_or_else(|| ValidationError::new("image", "is incomplete"))
    }

    fn into_pull(self, source: PullSource, format: SourceFormat, replaces: bool) -> ImagePull {
        ImagePull {
            source,
            format,
            replaces,
            user: self.user,
            image: self.image,
            pool: self.pool,
        }
    }
}

fn parse_format(number: i32) -> Result<SourceFormat, ApiError> {
    match ImageFormat::try_from(number) {
        Ok(ImageFormat::Qcow2) => Ok(SourceFormat::Qcow2),
        Ok(ImageFormat::Raw) => Ok(SourceFormat::Raw),
        Ok(ImageFormat::Vmdk) => Ok(SourceFormat::Vmdk),
        Ok(ImageFormat::Vhdx) => Ok(SourceFormat::Vhdx),
        Ok(ImageFormat::Vdi) => Ok(SourceFormat::Vdi),
        Ok(ImageFormat::Iso) => Ok(SourceFormat::Iso),
        Err(_) => Err(ApiError::invalid_field(
            "format",
            format!("is {number}, which this version does not support"),
        )),
    }
}

fn pull_error(error: PullError) -> ApiError {
    let message = error_chain(&error);
    let reason = match &error {
        PullError::NoPool(_) => Reason::PoolNotFound,
        PullError::InProgress(_) => Reason::InProgress,
        PullError::Size { .. } | PullError::Checksum { .. } => Reason::WrongFile,
        _ => return Reason::NotPulled.error(message).with_code(Code::Unavailable).into(),
    };
    reason.error(message).into()
}

/// The operation that pulls or creates an image of this name now.
fn active_image_operation<'a>(view: &'a ClusterView, image: &ImageName) -> Option<&'a Operation> {
    view.unfinished_operations()
        .find(|operation| operation.task.image() == Some(image))
}

/// Begins a pull on this host. A repeated request joins the pull that is in progress.
async fn start_pull(
    local: &LocalNode,
    backend: &Backend,
    images: &ImageManager,
    pull: ImagePull,
) -> Result<api::Operation, ApiError> {
    let mut joined = None;
    let begun = backend.engine.begin_local_operation(|view, id| {
        if let Some(other) = active_image_operation(view, &pull.image) {
            joined =
                (other.task == pull.task() && !matches!(pull.source, PullSource::Uploaded { .. })).then_some(other.id);
            return Err(pull_error(PullError::InProgress(pull.image.clone())));
        }
        let write = backend.admit_operation(view, id, pull.task(), backend.host)?;
        match &pull.source {
            PullSource::Disk { original, .. } if view.revision_of(&Key::VmRecord(original.vm)) != original.revision => {
                Err(ApiError::Contended { tries: 1 })
            }
            // The VM is still off.
            PullSource::Disk { original, .. } => Ok(write.expect(Key::VmRecord(original.vm), original.revision)),
            _ => Ok(write),
        }
    });
    let id = match begun.await {
        Ok(running) => {
            let id = running.id;
            let source = match &pull.source {
                PullSource::Disk { original, .. } => local.disks.clone().zip(Some(original.clone())),
                _ => None,
            };
            let reporter = running.reporter.clone();
            let verify = plasmavmc_store::task::boxed(async move {
                let on_progress = |bytes| reporter.add_done_bytes(bytes);
                match source {
                    Some((disks, source)) => disks
                        .verify_source(&source, &on_progress)
                        .await
                        .map_err(OperationError::from),
                    None => Ok(()),
                }
            });
            backend.engine.spawn(images.clone().run_pull(running, pull, verify));
            id
        }
        Err(error) => joined.ok_or(error)?,
    };
    operations::get_cached(backend, id)
}

fn build_pull(
    backend: &Backend,
    images: &ImageManager,
    mut params: ImageParams,
    request: &PullImageRequest,
) -> Result<ImagePull, ApiError> {
    let given = params.sha256.take();
    let pull = match request.url.as_str() {
        "" => {
            let catalogue = images.catalogue();
            let offer = catalogue.find(&params.image).ok_or_else(|| {
                let nearest = catalogue.similar_names(params.image.as_str()).into_iter();
                ApiError::NotInCatalogue {
                    name: params.image.to_string(),
                    nearest: nearest.map(ToString::to_string).collect(),
                }
            })?;
            let is_other = |view: &ClusterView| has_other_source(view, &params.image, &offer.url);
            if !request.replace && backend.cache.read(is_other) {
                return Err(Rejection::needs_admin(format!("replace image {}", params.image)).into());
            }
            let source = PullSource::Url(Download {
                url: offer.url.clone(),
                checksums: offer.checksums.clone(),
                checksum: given.or_else(|| offer.sha256.clone()),
            });
            params.user.get_or_insert_with(|| offer.user.clone());
            params.into_pull(source, offer.format, request.replace)
        }
        url => {
            check_name_available(backend, images, &params.image, url, request.replace)?;
            let source = PullSource::Url(Download {
                url: url.to_owned(),
                checksums: None,
                checksum: given,
            });
            params.into_pull(source, parse_format(request.format)?, request.replace)
        }
    };
    if let PullSource::Url(download) = &pull.source
        && download.checksum.is_none()
        && download.checksums.is_none()
        && !request.allow_unverified
    {
        let message = format!(
            "no checksum is known for image {}, so its download cannot be verified: pull it with its SHA-256 checksum, \
             or with allow_unverified",
            pull.image
        );
        let refusal = rejection(Reason::NoChecksum, message);
        return Err(refusal.with_detail("image", &pull.image).into());
    }
    Ok(pull)
}

/// Rejects a name that belongs to a different image, existing or in the catalogue.
fn check_name_available(
    backend: &Backend,
    images: &ImageManager,
    name: &ImageName,
    source: &str,
    replace: bool,
) -> Result<(), ApiError> {
    let what = match backend.cache.read(|view| has_other_source(view, name, source)) {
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
    local: &LocalNode,
    backend: &Backend,
    mut sent: Streaming<ImportImageRequest>,
    role: Role,
) -> Result<api::Operation, ApiError> {
    let missing = || ApiError::invalid_field("file", "is required: the first message must describe the file");
    let first = next_upload_message(&mut sent).await?.ok_or_else(missing)?;
    let file: ImportedFile = first.file.ok_or_else(missing)?;
    check_file_name(&file.source)?;
    local.backend.catch_up().await?;
    let may_replace = |view: &ClusterView| check_may_replace(view, role, &file.name, file.replace);
    local.backend.cache.read(may_replace)?;
    let mut params = ImageParams::parse(&file.name, &file.pool, &file.user, &file.sha256)?;
    let images = local.images.as_ref().filter(|images| images.has_pool(&params.pool));
    let Some(images) = images else {
        let (host, _) = host_with_pool(&local.backend, &params.pool)?;
        return Err(ApiError::PoolOnOtherHost {
            pool: params.pool.to_string(),
            host,
        });
    };
    check_name_available(&local.backend, images, &params.image, &file.source, file.replace)?;
    let format = parse_format(file.format)?;
    if backend
        .cache
        .read(|view| active_image_operation(view, &params.image).is_some())
    {
        return Err(pull_error(PullError::InProgress(params.image)));
    }
    let mut upload = images
        .begin_upload(&params.pool, file.file_bytes, params.sha256.take())
        .await
        .map_err(pull_error)?;
    upload.write(first.data).await.map_err(pull_error)?;
    while let Some(message) = next_upload_message(&mut sent).await? {
        upload.write(message.data).await.map_err(pull_error)?;
    }
    let source = PullSource::Uploaded {
        file: upload.finish().await.map_err(pull_error)?,
        from: file.source,
    };
    start_pull(local, backend, images, params.into_pull(source, format, file.replace)).await
}

async fn next_upload_message(sent: &mut Streaming<ImportImageRequest>) -> Result<Option<ImportImageRequest>, ApiError> {
    let message = tokio::time::timeout(UPLOAD_IDLE_TIMEOUT, sent.message()).await;
    let message = message.map_err(|_| ApiError::RequestTimeout(UPLOAD_IDLE_TIMEOUT))?;
    Ok(message?)
}

/// Pulls an image on this host.
pub(super) async fn pull(
    local: &LocalNode,
    backend: &Backend,
    request: PullImageRequest,
) -> Result<api::Operation, ApiError> {
    local.backend.catch_up().await?;
    let params = ImageParams::parse(&request.name, &request.pool, &request.user, &request.sha256)?;
    if let Some(other) = backend
        .cache
        .read(|view| active_image_operation(view, &params.image).cloned())
        && matches!(other.task, Task::PullImage { .. })
    {
        return operations::get_cached(backend, other.id);
    }
    match local.images.as_ref().filter(|images| images.has_pool(&params.pool)) {
        Some(images) => {
            let pull = build_pull(backend, images, params, &request)?;
            start_pull(local, backend, images, pull).await
        }
        None => Err(ApiError::PoolNotFound(params.pool)),
    }
}

pub fn expected_image(local: &LocalNode, request: &PullImageRequest) -> Result<ExpectedImage, ApiError> {
    let params = ImageParams::parse(&request.name, &request.pool, &request.user, &request.sha256)?;
    match local.images.as_ref().filter(|images| images.has_pool(&params.pool)) {
        Some(images) => {
            let pull = build_pull(&local.backend, images, params, request)?;
            Ok(ExpectedImage {
                iso: pull.format == SourceFormat::Iso,
                user: pull.user,
            })
        }
        // The host that has the pool may know other publishers.
        None => {
            host_with_pool(&local.backend, &params.pool)?;
            Ok(ExpectedImage {
                iso: parse_format(request.format)? == SourceFormat::Iso,
                user: params.user,
            })
        }
    }
}

/// Makes an image from a disk on this host.
pub async fn create(
    local: &LocalNode,
    backend: &Backend,
    request: &CreateImageRequest,
) -> Result<api::Operation, ApiError> {
    let images = local.images.as_ref().ok_or(ApiError::Witness)?;
    let image = ImageName::new(request.name.as_str())?;

    backend.catch_up().await?;
    let original = find_source_disk(backend, request)?;
    let mut from = format!("disk {} of VM {}", original.disk.name, original.spec.name);
    if original.seal.is_some() {
        from = format!("{from} in snapshot {}", request.snapshot);
    }
    let pull = ImagePull {
        image: image.clone(),
        pool: original.pool.clone(),
        format: match original.disk.format {
            DiskFormat::Qcow2 => SourceFormat::Qcow2,
            DiskFormat::Raw => SourceFormat::Raw,
        },
        user: original.user.clone(),
        replaces: request.replace,
        source: PullSource::Disk {
            original: Box::new(original),
            from: from.clone(),
        },
    };
    check_name_available(backend, images, &image, &from, request.replace)?;
    start_pull(local, backend, images, pull).await
}
