//! `plasmavmc.ImageService`.

pub(super) mod create;

use std::time::Duration;

use plasmavmc_core::scope::Scope;
use plasmavmc_core::view::ClusterView;
use plasmavmc_core::volumes::drop_image;
use plasmavmc_proto::api::image_service_server::ImageService;
use plasmavmc_proto::api::{
    self, CreateImageRequest, DeleteImageRequest, DeleteImageResponse, ImageFormat, ImportImageRequest, ImportedFile,
    ListImagesRequest, ListImagesResponse, ListOffersRequest, ListOffersResponse, PullImageRequest,
};
use plasmavmc_storage::fetch::Checksum;
use plasmavmc_storage::import::SourceFormat;
use plasmavmc_types::{
    Address, Checks, DiskLocation, Image, ImageDigest, ImageName, Invalid, Operation, PoolName, Role, Task, UserName,
};
use tonic::{Request, Response, Status, Streaming};

use super::backend::Backend;
use super::caller::Caller;
use super::error::ApiError;
use super::{Api, Member, operations};
use crate::clock::wall_ms;
use crate::host_agent::images::{Download, Images, Pull, PullError, Source};
use crate::peers::ask;
use crate::store::{Key, Transaction};

/// The pool for images whose caller names none.
pub(super) const USUAL_POOL: &str = "default";
const MAX_FILE_NAME_BYTES: usize = 255;
/// How long a client may be silent while it sends a file.
const SENDS_WITHIN: Duration = Duration::from_secs(60);
/// How long another server may take to begin a pull.
const PEER_WITHIN: Duration = Duration::from_secs(10);

pub(super) async fn list(backend: &Backend, stale: bool) -> Result<ListImagesResponse, ApiError> {
    if !stale {
        backend.catch_up().await?;
    }
    let images = backend.cache.read(|view| {
        let images = view.images.values();
        // For a moment, a copy gives away a disk of a VM that is cloned.
        let images = images.filter(|image| !(backend.scope.is_limited() && image.value.name.is_copy()));
        images.map(|image| shown(&backend.scope, view, &image.value)).collect()
    });
    Ok(ListImagesResponse { images })
}

/// The image, with the VMs that have disks made from its file, or have it in a CD-ROM drive.
fn shown(scope: &Scope, view: &ClusterView, image: &Image) -> api::Image {
    let file = image.digest.volume();
    let uses = |location: &DiskLocation| matches!(location, DiskLocation::Volume { volume, .. } if *volume == file);
    let users = view.vm_records().filter(|record| scope.has(record.spec()));
    let users = users.filter(|record| record.spec().locations().any(uses));
    let mut vms: Vec<String> = users.map(|record| record.spec().name.to_string()).collect();
    vms.sort();
    api::Image {
        name: image.name.to_string(),
        digest: image.digest.to_string(),
        size_mb: image.size_mb,
        file_bytes: image.file_bytes,
        source: match scope.is_limited() {
            // It may be the disk of another VM.
            true => String::new(),
            false => image.source.clone(),
        },
        user: image.user.as_ref().map(ToString::to_string).unwrap_or_default(),
        created_at_ms: image.created_at_ms,
        vms,
        iso: image.iso,
    }
}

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
            problem: format!("is {number}, which means nothing to this version"),
        }),
    }
}

/// Pulls an image on this host, or on one that has the pool.
pub(super) async fn pull(
    place: &Member,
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
        None => pull_elsewhere(place, &wanted.pool, backend.forwarded(request)).await,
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

/// What pulling an image will bring, as far as it is known before.
#[derive(Debug, Clone, Default)]
pub struct Expected {
    pub iso: bool,
    pub user: Option<UserName>,
}

impl Expected {
    /// Stands in for the image while requests are checked. Disks of any size can be made from it.
    pub fn placeholder(self, name: ImageName, source: String) -> Image {
        Image {
            name,
            digest: ImageDigest::new([0; 32]),
            size_mb: 1,
            file_bytes: 0,
            source,
            published: String::new(),
            user: self.user,
            created_at_ms: 0,
            iso: self.iso,
        }
    }
}

/// Refuses what [`pull`] would refuse.
pub(super) fn expected(place: &Member, role: Role, request: PullImageRequest) -> Result<Expected, ApiError> {
    refuse_url(role, &request.url)?;
    let request = with_right_to_replace(role, request);
    let wanted = Wanted::read(&request.name, &request.pool, &request.user, &request.sha256)?;
    match place.images.as_ref().filter(|images| images.has_pool(&wanted.pool)) {
        Some(images) => {
            let pull = pull_of(&place.backend, images, wanted, &request)?;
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
                return Err(ApiError::NeedsAdmin(format!("replace image {}", wanted.image)));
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

/// Lets admins replace any image with the one that a publisher offers under its name. Others only get newer versions of
/// it. The server that has the pool does not know who asks, so the request says it.
fn with_right_to_replace(role: Role, mut request: PullImageRequest) -> PullImageRequest {
    if request.url.is_empty() {
        request.replace = role >= Role::Admin;
    }
    request
}

/// An image that is replaced is deleted, which only an admin may do. That the new one has the same source proves
/// nothing: the client says what the source of a file is.
fn refuse_replacing(view: &ClusterView, role: Role, name: &str, replace: bool) -> Result<(), ApiError> {
    let is_known = || view.images.keys().any(|known| known.as_str() == name);
    match role < Role::Admin && (replace || is_known()) {
        true => Err(ApiError::NeedsAdmin(format!("replace image {name}"))),
        false => Ok(()),
    }
}

pub(super) fn refuse_deleting(role: Role, name: &str) -> Result<(), ApiError> {
    if role < Role::Admin {
        return Err(ApiError::NeedsAdmin(format!("delete image {name}")));
    }
    Ok(())
}

/// The name for a new image. The cluster would delete one that is named like the temporary image of a clone.
fn new_name(name: &str) -> Result<ImageName, Invalid> {
    let name = ImageName::new(name)?;
    match name.copied_by() {
        Some(_) => Err(Invalid::whole(
            "image name",
            "is reserved for the temporary images of clones",
        )),
        None => Ok(name),
    }
}

/// A host reaches more than its users do: services of its own machine, and networks that they are not in.
fn refuse_url(role: Role, url: &str) -> Result<(), ApiError> {
    if role < Role::Admin && !url.is_empty() {
        return Err(ApiError::NeedsAdmin("let a host download from any address".to_owned()));
    }
    let site = url.split_once("://").map_or("", |(_, rest)| rest);
    let site = site.split(['/', '?', '#']).next().unwrap_or_default();
    match site.contains('@') {
        true => Err(ApiError::Field {
            field: "url".to_owned(),
            problem: "contains a login, which everybody would see who lists images: download the file yourself, and \
                      import it"
                .to_owned(),
        }),
        false => Ok(()),
    }
}

/// The client names the file that it sends. `apply` and later pulls trust an image whose source is their address, so a
/// name must not pass for one.
fn refuse_file_name(name: &str) -> Result<(), ApiError> {
    if name.len() <= MAX_FILE_NAME_BYTES && !name.contains(|c: char| c == '/' || c.is_control()) {
        return Ok(());
    }
    Err(ApiError::Field {
        field: "file.source".to_owned(),
        problem: format!("must be the name of a file, without a directory, of at most {MAX_FILE_NAME_BYTES} bytes"),
    })
}

fn is_from_elsewhere(view: &ClusterView, name: &ImageName, source: &str) -> bool {
    view.images.get(name).is_some_and(|known| known.value.source != source)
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
        true => "there is an image of that name from somewhere else",
        false if images.catalogue().find(name).is_some() => "a publisher offers an image of that name",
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

async fn pull_elsewhere(
    place: &Member,
    pool: &PoolName,
    request: Request<PullImageRequest>,
) -> Result<api::Operation, ApiError> {
    let (host, address) = host_with(&place.backend, pool)?;
    let asked = ask(&place.tls.connects, &address, PEER_WITHIN, |mut server| async move {
        server.pull_image(request).await
    });
    asked.await.map_err(|status| ApiError::of_host(&host, status))
}

/// A host that is alive and has the pool.
fn host_with(backend: &Backend, pool: &PoolName) -> Result<(String, Address), ApiError> {
    let found = backend.look(|view, heard| {
        let timings = view.timings();
        let hosts = view.hosts.iter().filter(|(id, _)| **id != backend.host);
        let mut hosts = hosts.filter_map(|(id, host)| Some((id, host.record.as_ref()?, host.heartbeat.as_ref()?)));
        let (_, record, _) = hosts.find(|(id, _, heartbeat)| {
            heartbeat.value.facts.pools.contains(pool) && !heard.is_doubtful(**id, &timings)
        })?;
        Some((record.value.name().to_string(), record.value.cluster_address()?.clone()))
    });
    found.ok_or_else(|| PullError::NoPool(pool.clone()).into())
}

/// Receives the file of an image, and imports it.
async fn import(
    place: &Member,
    backend: &Backend,
    mut sent: Streaming<ImportImageRequest>,
    role: Role,
) -> Result<api::Operation, ApiError> {
    let missing = || ApiError::Field {
        field: "file".to_owned(),
        problem: "is missing: the first message says what the file is".to_owned(),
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

pub(super) async fn delete(backend: &Backend, name: &str) -> Result<(), ApiError> {
    let unknown = || ApiError::ImageNotFound(name.to_owned());
    let image = ImageName::new(name).map_err(|_| unknown())?;
    backend
        .change(|view| {
            let known = view.images.get(&image).ok_or_else(unknown)?;
            let key = Key::Image(image.clone());
            let write = Transaction::new().expect(key.clone(), known.revision).delete(key);
            Ok(Some(drop_image(view, write, &known.value, wall_ms())))
        })
        .await
}

#[tonic::async_trait]
impl ImageService for Api {
    async fn list_images(&self, request: Request<ListImagesRequest>) -> Result<Response<ListImagesResponse>, Status> {
        Ok(Response::new(
            list(&self.backend(&request)?, request.get_ref().stale).await?,
        ))
    }

    async fn list_offers(&self, _: Request<ListOffersRequest>) -> Result<Response<ListOffersResponse>, Status> {
        let place = self.place()?;
        let images = place.images.as_ref().ok_or(ApiError::Witness)?;
        let offers = images.catalogue().offers().map(|offer| api::Offer {
            name: offer.name.to_string(),
            title: offer.title.clone(),
            url: offer.url.clone(),
            user: offer.user.to_string(),
        });
        Ok(Response::new(ListOffersResponse {
            offers: offers.collect(),
        }))
    }

    async fn pull_image(&self, request: Request<PullImageRequest>) -> Result<Response<api::Operation>, Status> {
        let role = Caller::of(&request).role;
        refuse_url(role, &request.get_ref().url)?;
        let backend = self.backend(&request)?;
        let request = with_right_to_replace(role, request.into_inner());
        Ok(Response::new(pull(&*self.place()?, &backend, request).await?))
    }

    async fn import_image(
        &self,
        request: Request<Streaming<ImportImageRequest>>,
    ) -> Result<Response<api::Operation>, Status> {
        let role = Caller::of(&request).role;
        Ok(Response::new(
            import(&*self.place()?, &self.backend(&request)?, request.into_inner(), role).await?,
        ))
    }

    async fn create_image(&self, request: Request<CreateImageRequest>) -> Result<Response<api::Operation>, Status> {
        let (place, role) = (self.place()?, Caller::of(&request).role);
        let backend = self.backend(&request)?;
        let mut request = request.into_inner();
        new_name(&request.name).map_err(ApiError::from)?;
        place.backend.catch_up().await?;
        let may_replace = |view: &ClusterView| refuse_replacing(view, role, &request.name, request.replace);
        place.backend.cache.read(may_replace)?;
        // The server that has the disk does not know who asks, so it gets the id of a VM that the caller sees.
        request.vm = backend
            .cache
            .read(|view| backend.find_vm(view, &request.vm))?
            .to_string();
        let created = create::anywhere(&place, &backend, request).await?;
        Ok(Response::new(created))
    }

    async fn delete_image(
        &self,
        request: Request<DeleteImageRequest>,
    ) -> Result<Response<DeleteImageResponse>, Status> {
        refuse_deleting(Caller::of(&request).role, &request.get_ref().name)?;
        delete(&self.backend(&request)?, &request.get_ref().name).await?;
        Ok(Response::new(DeleteImageResponse {}))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::{Entry, samples};

    #[test]
    fn an_operator_adds_images_and_neither_replaces_nor_deletes_those_of_others() {
        let mut view = ClusterView::default();
        let known = samples::image();
        view.put(Entry::from(known.clone()), 1);
        for role in [Role::Operator, Role::Admin] {
            let is_admin = role == Role::Admin;
            let replacing = |name: &str, replace| refuse_replacing(&view, role, name, replace).is_ok();
            assert!(replacing("new", false));
            assert_eq!(replacing("new", true), is_admin);
            assert_eq!(replacing(known.name.as_str(), false), is_admin);
            assert_eq!(refuse_deleting(role, known.name.as_str()).is_ok(), is_admin);
            assert_eq!(refuse_deleting(role, "copy-1f").is_ok(), role == Role::Admin);
            assert_eq!(refuse_url(role, "http://169.254.169.254/").is_ok(), is_admin);
            assert_eq!(refuse_url(role, ""), Ok(()));
            assert!(refuse_url(role, "https://ann:secret@example.org/x").is_err());
            // Only an admin's pull from a publisher replaces an image that came from elsewhere.
            let asked = PullImageRequest {
                replace: !is_admin,
                ..PullImageRequest::default()
            };
            assert_eq!(with_right_to_replace(role, asked).replace, is_admin);
        }
        assert!(is_from_elsewhere(&view, &known.name, "https://example.org/other"));
        assert!(!is_from_elsewhere(&view, &known.name, &known.source));
    }

    #[test]
    fn the_name_of_an_uploaded_file_is_short_and_cannot_pass_for_an_address() {
        assert_eq!(refuse_file_name("débian 12.qcow2"), Ok(()));
        for name in ["https://example.org/debian.qcow2", "a\x1b[2J", &"a".repeat(256)] {
            assert!(refuse_file_name(name).is_err(), "{name}");
        }
    }
}
