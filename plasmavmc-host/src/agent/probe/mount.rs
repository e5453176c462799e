//! Checks whether the mount of a pool's directory rules out that hosts share it safely.
//!
//! Other hosts have to see the locks, and the writes of a host that lost its locks have to be refused: NFSv4 does both.
//! Other file systems are judged only by what is observed in them: see [`super::verdict`].

use std::ffi::OsString;
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

use rustix::fs::statfs;

const NFS_MAGIC: u64 = 0x6969;

/// One line of mountinfo.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Mount {
    point: PathBuf,
    fs_type: String,
    options: Vec<String>,
}

/// Why a directory cannot be a shared pool, according to its mount. Accesses the directory, so it may hang with its
/// storage.
pub fn sharing_problem(directory: &Path) -> io::Result<Option<String>> {
    let directory = std::fs::canonicalize(directory)?;
    let is_nfs = u64::try_from(statfs(&directory)?.f_type) == Ok(NFS_MAGIC);
    let mountinfo = std::fs::read("/proc/self/mountinfo")?;
    Ok(match find_mount(&mountinfo, &directory) {
        Some(mount) if is_nfs || mount.is_nfs() => nfs_problem(&mount),
        None if is_nfs => Some("cannot determine its NFS mount options".to_owned()),
        _ => None,
    })
}

impl Mount {
    fn is_nfs(&self) -> bool {
        matches!(self.fs_type.as_str(), "nfs" | "nfs4")
    }

    fn option_value(&self, option: &str) -> Option<&str> {
        let mut options = self.options.iter();
        options.find_map(|text| text.strip_prefix(option)?.strip_prefix('='))
    }
}

fn nfs_problem(mount: &Mount) -> Option<String> {
    let version = mount.option_value("vers").or_else(|| mount.option_value("nfsvers"));
    if version.is_none_or(|version| !version.starts_with('4')) {
        let version = version.unwrap_or("(unknown version)");
        return Some(format!(
            "it is mounted as NFS {version}, which allows writes from a host that has lost its \
             locks: mount it with vers=4.2"
        ));
    }
    if mount.options.iter().any(|option| option == "nolock") {
        return Some(
            "it is mounted with nolock, which hides file locks from other hosts: remove that mount option".to_owned(),
        );
    }
    let local = mount.option_value("local_lock").filter(|local| *local != "none")?;
    Some(format!(
        "it is mounted with local_lock={local}, which hides file locks from other hosts: remove that mount option"
    ))
}

/// The mount that contains a directory: the deepest one, and of several at the same path the last, which hides the
/// others.
fn find_mount(mountinfo: &[u8], directory: &Path) -> Option<Mount> {
    let lines = mountinfo.split(|byte| *byte == b'\n');
    let mounts = lines
        .filter_map(parse_mountinfo_line)
        .filter(|mount| directory.starts_with(&mount.point));
    mounts.max_by_key(|mount| mount.point.components().count())
}

/// `36 35 98:0 /mnt1 /mnt2 rw,noatime master:1 - ext3 /dev/root rw,errors=continue`
fn parse_mountinfo_line(line: &[u8]) -> Option<Mount> {
    let fields: Vec<&[u8]> = line.split(|byte| *byte == b' ').collect();
    let dash = fields.iter().position(|field| *field == b"-")?;
    let texts = [fields.get(5)?, fields.get(dash + 3)?];
    let options = texts.into_iter().flat_map(|text| text.split(|byte| *byte == b','));
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    Some(Mount {
        point: unescape_path(fields.get(4)?),
        fs_type: text(fields.get(dash + 1)?),
        options: options.map(text).collect(),
    })
}

/// Spaces and similar characters are escaped as `\040`.
fn unescape_path(field: &[u8]) -> PathBuf {
    let mut plain = Vec::new();
    let mut rest = field;
    while let Some((&first, after)) = rest.split_first() {
        let digits = after.get(..3).and_then(|digits| str::from_utf8(digits).ok());
        let escaped = digits.and_then(|digits| u8::from_str_radix(digits, 8).ok());
        match (first, escaped) {
            (b'\\', Some(byte)) => {
                plain.push(byte);
                rest = &after[3..];
            }
            _ => {
                plain.push(first);
                rest = after;
            }
        }
    }
    PathBuf::from(OsString::from_vec(plain))
}

#[cfg(test)]
mod tests {
    use super::*;

    const MOUNTS: &str = "\
22 1 8:1 / / rw,relatime shared:1 - ext4 /dev/sda1 rw\n\
40 22 0:50 / /mnt/old rw shared:2 - nfs nas:/x rw,vers=3,proto=tcp,local_lock=none,addr=10.0.0.1\n\
41 22 0:51 / /mnt/new rw - nfs4 nas:/x rw,vers=4.2,local_lock=none,addr=10.0.0.1\n\
42 22 0:52 / /mnt/a\\040b rw - nfs4 nas:/y rw,vers=4.1,local_lock=posix\n\
43 22 0:53 / /mnt/blind rw - nfs nas:/y rw,vers=4.0,nolock\n\
44 22 0:54 / /mnt/what rw - nfs nas:/y rw\n\
45 22 8:2 / /mnt/new/deep rw - xfs /dev/sdb rw\n\
46 22 8:3 / /srv rw - xfs /dev/sdc rw\n\
47 22 0:55 / /srv rw - nfs nas:/z rw,vers=3\n";

    #[test]
    fn a_mount_is_refused_for_what_it_says() {
        let check = |directory: &str, expected: Option<&str>| {
            let mount = find_mount(MOUNTS.as_bytes(), Path::new(directory)).unwrap();
            let refusal = if mount.is_nfs() { nfs_problem(&mount) } else { None };
            match (&refusal, expected) {
                (Some(text), Some(word)) => assert!(text.contains(word), "{directory}: {text}"),
                (refusal, expected) => assert_eq!(refusal.as_deref(), expected, "{directory}"),
            }
        };
        check("/home/pool", None);
        check("/mnt/old/pool", Some("NFS 3"));
        check("/mnt/older", None);
        check("/mnt/new", None);
        check("/mnt/new/deep/pool", None);
        check("/mnt/a b/pool", Some("local_lock=posix"));
        check("/mnt/blind", Some("nolock"));
        check("/mnt/what", Some("unknown version"));
        check("/srv/pool", Some("NFS 3"));
        assert_eq!(find_mount(b"nonsense\n\n1 2 3\n", Path::new("/x")), None);
    }

    #[test]
    fn a_directory_of_this_machine_may_be_a_pool() {
        let directory = tempfile::tempdir().unwrap();
        assert_eq!(sharing_problem(directory.path()).unwrap(), None);
        assert!(sharing_problem(&directory.path().join("gone")).is_err());
    }
}
