//! Disks: `path=/x.qcow2,size=10G`, or `pool=default,volume=web-root,size=10G,from=/srv/debian.qcow2`, or
//! `pool=default,image=debian-12`.

use plasmavmc_envfile::image_files::parse_image;
use plasmavmc_envfile::new_vm::{DEFAULT_POOL, complete_disk, volume_location};
use plasmavmc_json::size::{parse_bandwidth_mb, parse_size_mb};
use plasmavmc_proto::api::{
    BackingImage, Disk, DiskAio, DiskBus, DiskCache, DiskDiscard, DiskFormat, DiskLocation, disk_location,
};
use plasmavmc_types::whole_disk_id;

use super::pairs::OptionList;

const OPTION_KEYS: &[&str] = &[
    "path",
    "pool",
    "volume",
    "size",
    "image",
    "from",
    "from-format",
    "kept-from",
    "format",
    "bus",
    "cache",
    "aio",
    "discard",
    "serial",
    "name",
    "iops",
    "bandwidth",
];
const FORMATS: &[(&str, DiskFormat)] = &[("qcow2", DiskFormat::Qcow2), ("raw", DiskFormat::Raw)];
const BUSES: &[(&str, DiskBus)] = &[
    ("virtio-blk", DiskBus::VirtioBlk),
    ("virtio-scsi", DiskBus::VirtioScsi),
    ("sata", DiskBus::Sata),
];
const CACHE_MODES: &[(&str, DiskCache)] = &[
    ("none", DiskCache::None),
    ("writeback", DiskCache::Writeback),
    ("writethrough", DiskCache::Writethrough),
    ("directsync", DiskCache::Directsync),
    ("unsafe", DiskCache::Unsafe),
];
const AIO_MODES: &[(&str, DiskAio)] = &[
    ("auto", DiskAio::Auto),
    ("threads", DiskAio::Threads),
    ("native", DiskAio::Native),
];
const DISCARD_MODES: &[(&str, DiskDiscard)] = &[("unmap", DiskDiscard::Unmap), ("ignore", DiskDiscard::Ignore)];

/// A disk as the user wrote it. It gets its name, and the name of its volume, once the VM's name is known.
#[derive(Debug, Clone, PartialEq)]
pub struct DiskArg {
    disk: Disk,
    /// Whether the user specified a pool or path.
    has_location: bool,
}

impl DiskArg {
    /// The disk that a guest boots from, made from an image of the cluster. Without a size, the image decides.
    pub fn root_disk(image: String, size_mb: Option<u64>, pool: Option<String>) -> Self {
        Self::from_disk(Disk {
            name: "root".to_owned(),
            location: pool.map(|pool| volume_location(&pool, "")),
            size_mb: size_mb.unwrap_or(0),
            image,
            ..Disk::default()
        })
    }

    /// A disk from a spec file. Without a location, it is a volume in the default pool.
    pub fn from_disk(mut disk: Disk) -> Self {
        let has_location = disk.location.is_some();
        disk.location.get_or_insert_with(|| volume_location(DEFAULT_POOL, ""));
        Self { disk, has_location }
    }

    /// Unless the user chose a location, uses the pool of the VM's first writable volume. Another pool could prevent
    /// failover.
    #[must_use]
    pub fn inherit_pool(mut self, others: &[Disk]) -> Self {
        let pool = others.iter().filter(|disk| !disk.read_only).find_map(|disk| {
            match disk.location.as_ref()?.location.as_ref()? {
                disk_location::Location::Volume(volume) => Some(volume.pool.clone()),
                disk_location::Location::Path(_) => None,
            }
        });
        if let Some(pool) = pool.filter(|_| !self.has_location) {
            self.disk.location = Some(volume_location(&pool, ""));
        }
        self
    }

    /// See [`complete_disk`].
    pub fn into_disk(self, vm: &str, index: usize, generation: Option<u64>) -> Disk {
        complete_disk(self.disk, vm, index, generation)
    }
}

/// Reads one `--disk`.
pub fn parse_disk(text: &str) -> Result<DiskArg, String> {
    let mut pairs = OptionList::parse(text, OPTION_KEYS, &["readonly"])?;
    let has_volume = pairs.has("volume");
    let has_location = pairs.has("pool") || pairs.has("path");
    let location = take_location(&mut pairs)?;
    let size_mb = take_size_mb(&mut pairs, &location)?;
    let disk = Disk {
        name: pairs.take("name").unwrap_or_default().to_owned(),
        location: Some(location),
        format: pairs.take_choice("format", FORMATS)?.unwrap_or_default().into(),
        size_mb,
        bus: pairs.take_choice("bus", BUSES)?.unwrap_or_default().into(),
        read_only: pairs.take_flag("readonly")?,
        backing: take_backing_images(&mut pairs)?,
        cache: pairs.take_choice("cache", CACHE_MODES)?.unwrap_or_default().into(),
        aio: pairs.take_choice("aio", AIO_MODES)?.unwrap_or_default().into(),
        discard: pairs.take_choice("discard", DISCARD_MODES)?.unwrap_or_default().into(),
        serial: pairs.take("serial").unwrap_or_default().to_owned(),
        kept_from: take_former_vm_id(&mut pairs, has_volume)?,
        image: pairs.take("image").map(parse_image).transpose()?.unwrap_or_default(),
        iops: take_iops_limit(&mut pairs)?,
        bandwidth_mb: parse_bandwidth_mb(pairs.take("bandwidth"))?,
    };
    Ok(DiskArg { disk, has_location })
}

/// The size of the disk. 0: the image or the host's disk decides.
fn take_size_mb(pairs: &mut OptionList<'_>, location: &DiskLocation) -> Result<u64, String> {
    let path = match &location.location {
        Some(disk_location::Location::Path(path)) => path.as_str(),
        _ => "",
    };
    let is_whole = whole_disk_id(path.as_ref()).is_some();
    let Some(size) = pairs.take("size") else {
        return match is_whole || pairs.has("image") {
            true => Ok(0),
            false => Err("size is required; add size=10G".to_owned()),
        };
    };
    match parse_size_mb(size).map_err(|problem| format!("size {problem}"))? {
        0 => Err("size is 0; the minimum is 1M".to_owned()),
        size_mb => Ok(size_mb),
    }
}

fn take_iops_limit(pairs: &mut OptionList<'_>) -> Result<u32, String> {
    let Some(text) = pairs.take("iops") else {
        return Ok(0);
    };
    let number = text.parse::<u32>().ok().filter(|iops| *iops > 0);
    number.ok_or_else(|| {
        format!("iops is {text:?}; expected a positive number of I/O operations per second, such as 500")
    })
}

fn take_location(pairs: &mut OptionList<'_>) -> Result<DiskLocation, String> {
    let has_volume = pairs.has("volume");
    let location = match (pairs.take("path"), pairs.take("pool")) {
        (Some(_), Some(_)) => return Err("path and pool cannot be used together".to_owned()),
        (Some(_), None) if has_volume => return Err("volume requires pool and cannot be used with path".to_owned()),
        (Some(_), None) if pairs.has("image") => {
            return Err("image requires pool and cannot be used with path".to_owned());
        }
        (Some(path), None) => path_location(path, "path")?,
        (None, Some(pool)) => volume_location(pool, pairs.take("volume").unwrap_or_default()),
        (None, None) if has_volume => return Err("volume requires pool; add pool=default".to_owned()),
        (None, None) => volume_location(DEFAULT_POOL, ""),
    };
    Ok(location)
}

/// The id of the deleted VM that left the volume behind. An id, because the name of a deleted VM is no longer known.
fn take_former_vm_id(pairs: &mut OptionList<'_>, has_volume: bool) -> Result<String, String> {
    match pairs.take("kept-from") {
        Some(_) if !has_volume => Err("kept-from requires pool and volume of the kept disk".to_owned()),
        Some(id) if uuid::Uuid::try_parse(id).is_err() => Err(format!(
            "kept-from is {id:?}; expected the ID printed by `vm delete --keep-disks`"
        )),
        id => Ok(id.unwrap_or_default().to_owned()),
    }
}

/// `from=/image.qcow2`, or `from=POOL:VOLUME`.
fn take_backing_images(pairs: &mut OptionList<'_>) -> Result<Vec<BackingImage>, String> {
    let format = pairs.take_choice("from-format", FORMATS)?;
    let Some(from) = pairs.take("from") else {
        return match format {
            Some(_) => Err("from-format requires from".to_owned()),
            None => Ok(Vec::new()),
        };
    };
    if pairs.has("image") {
        return Err("image and from cannot be used together".to_owned());
    }
    let location = match from.split_once(':') {
        Some((pool, volume)) if !from.starts_with('/') && !pool.is_empty() && !volume.is_empty() => {
            volume_location(pool, volume)
        }
        _ => path_location(from, "from")?,
    };
    let image = BackingImage {
        location: Some(location),
        format: format.unwrap_or_default().into(),
    };
    Ok(vec![image])
}

/// The file is on a host, not on this machine, so a relative path would have no meaning there.
fn path_location(path: &str, key: &str) -> Result<DiskLocation, String> {
    if path.starts_with('/') {
        let location = Some(disk_location::Location::Path(path.to_owned()));
        Ok(DiskLocation { location })
    } else {
        Err(format!("{key} is {path:?}; expected an absolute path on the host"))
    }
}

#[cfg(test)]
mod tests {
    use plasmavmc_proto::api::Volume;

    use super::*;

    fn check(text: &str, expected: Disk) {
        assert_eq!(
            parse_disk(text).map(|words| words.into_disk("web", 1, None)),
            Ok(expected),
            "{text}"
        );
    }

    fn at_path(path: &str) -> Option<DiskLocation> {
        Some(DiskLocation {
            location: Some(disk_location::Location::Path(path.to_owned())),
        })
    }

    fn in_pool(pool: &str, volume: &str) -> Option<DiskLocation> {
        let volume = Volume {
            pool: pool.to_owned(),
            volume: volume.to_owned(),
        };
        Some(DiskLocation {
            location: Some(disk_location::Location::Volume(volume)),
        })
    }

    #[test]
    fn disks_are_read() {
        let named = |name: &str, location| Disk {
            name: name.to_owned(),
            location,
            size_mb: 10_240,
            ..Disk::default()
        };
        check("path=/x.qcow2,size=10G", named("disk1", at_path("/x.qcow2")));
        check("pool=default,size=10G", named("disk1", in_pool("default", "web-disk1")));
        check("size=10G", named("disk1", in_pool("default", "web-disk1")));
        check(
            "pool=default,volume=v,size=10G,name=root",
            named("root", in_pool("default", "v")),
        );
        let image = |location| BackingImage { location, format: 0 };
        check(
            "pool=p,volume=v,size=10G,from=/image.qcow2",
            Disk {
                backing: vec![image(at_path("/image.qcow2"))],
                ..named("disk1", in_pool("p", "v"))
            },
        );
        check(
            "pool=p,volume=v,size=10G,from=p:golden",
            Disk {
                backing: vec![image(in_pool("p", "golden"))],
                ..named("disk1", in_pool("p", "v"))
            },
        );
        check(
            "pool=p,image=debian-12",
            Disk {
                image: "debian-12".to_owned(),
                size_mb: 0,
                ..named("disk1", in_pool("p", "web-disk1"))
            },
        );
        let id = "00000001-0000-4000-8000-000000000001";
        check(
            &format!("pool=p,volume=v,size=10G,kept-from={id}"),
            Disk {
                kept_from: id.to_owned(),
                ..named("disk1", in_pool("p", "v"))
            },
        );
        let full = "path=/x,size=10G,format=raw,bus=virtio-scsi,readonly,cache=directsync,aio=native,discard=ignore,\
                    serial=S1,iops=500,bandwidth=50M";
        check(
            full,
            Disk {
                format: DiskFormat::Raw.into(),
                bus: DiskBus::VirtioScsi.into(),
                read_only: true,
                cache: DiskCache::Directsync.into(),
                aio: DiskAio::Native.into(),
                discard: DiskDiscard::Ignore.into(),
                serial: "S1".to_owned(),
                iops: 500,
                bandwidth_mb: 50,
                ..named("disk1", at_path("/x"))
            },
        );
    }

    #[test]
    fn what_is_no_disk_is_told_why() {
        let table = [
            ("", "empty option or extra comma"),
            ("/x.qcow2", "unknown option \"/x.qcow2\"; expected one of path=, pool="),
            ("path=/x", "size is required; add size=10G"),
            ("path=x,size=1G", "path is \"x\"; expected an absolute path on the host"),
            ("path=/x,pool=p,size=1G", "path and pool cannot be used together"),
            (
                "path=/x,volume=v,size=1G",
                "volume requires pool and cannot be used with path",
            ),
            ("volume=v,size=1G", "volume requires pool; add pool=default"),
            ("path=/x,size=10", "size \"10\" has no unit"),
            ("path=/x,size=0M", "size is 0"),
            ("path=/x,size=1G,size=2G", "size is specified twice"),
            ("path=/x,size=", "size has no value"),
            ("path=/x,size", "size has no value; use size=..."),
            ("path=/x,size=1G,", "empty option or extra comma"),
            ("path=/x,size=1G,colour=red", "unknown option \"colour\""),
            (
                "path=/x,size=1G,format=vmdk",
                "format is \"vmdk\"; expected one of qcow2, raw",
            ),
            ("path=/x,size=1G,bus=ide", "bus is \"ide\"; expected one of virtio-blk"),
            (
                "path=/x,size=1G,readonly=maybe",
                "readonly is \"maybe\"; expected one of true, false",
            ),
            (
                "path=/x,size=1G,from=image",
                "from is \"image\"; expected an absolute path on the host",
            ),
            ("pool=p,size=1G,kept-from=x", "kept-from requires pool and volume"),
            (
                "pool=p,volume=v,size=1G,kept-from=db",
                "kept-from is \"db\"; expected the ID",
            ),
            ("path=/x,size=1G,from-format=raw", "from-format requires from"),
            (
                "path=/x,image=debian-12",
                "image requires pool and cannot be used with path",
            ),
            (
                "pool=p,image=debian-12,from=/x",
                "image and from cannot be used together",
            ),
            ("pool=p,image=debian-12,size=0M", "size is 0"),
            ("path=/x,size=1G,iops=0", "iops is \"0\"; expected a positive number"),
            ("path=/x,size=1G,bandwidth=50", "bandwidth \"50\" has no unit"),
            ("pool=p,image=./x.qcow2", "plasmavmc image import ./x.qcow2 --name NAME"),
        ];
        for (text, says) in table {
            let error = parse_disk(text).unwrap_err();
            assert!(error.contains(says), "{text}: {error}");
        }
    }

    #[test]
    fn a_new_disk_goes_to_the_pool_of_the_others_unless_it_names_one() {
        let others = [parse_disk("pool=nfs,size=1G").unwrap().into_disk("web", 0, None)];
        for (text, pool) in [("size=10G", "nfs"), ("pool=default,size=10G", "default")] {
            let added = parse_disk(text)
                .unwrap()
                .inherit_pool(&others)
                .into_disk("web", 1, None);
            assert_eq!(added.location, in_pool(pool, "web-disk1"), "{text}");
        }
    }
}
