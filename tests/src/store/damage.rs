//! Damage to files: flipped bits, zeroed ranges, truncated ends.

use std::collections::BTreeMap;
use std::fmt;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use anyhow::Context;
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;

/// The damage and the file, for reports.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Damage {
    /// Relative to the member's directory.
    pub file: PathBuf,
    pub what: String,
}

impl fmt::Display for Damage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.file.display(), self.what)
    }
}

/// Damages one file under a directory that no process uses. `None` if all files are empty or missing.
pub fn damage_random_file(directory: &Path, random: &mut StdRng) -> anyhow::Result<Option<Damage>> {
    // Picks a kind of file first, then a file of that kind. Otherwise the many small files would get all the damage.
    let mut kinds: BTreeMap<String, Vec<PathBuf>> = BTreeMap::new();
    for file in list_files(directory)? {
        kinds
            .entry(file_kind(file.strip_prefix(directory).unwrap_or(&file)))
            .or_default()
            .push(file);
    }
    let kinds: Vec<(String, Vec<PathBuf>)> = kinds.into_iter().collect();
    let chosen = kinds.choose_weighted(random, |(kind, _)| kind_weight(kind)).ok();
    let chosen = chosen.and_then(|(_, files)| files.choose_weighted(random, |file| size_weight(file)).ok());
    let Some(path) = chosen else {
        return Ok(None);
    };
    let file = File::options().read(true).write(true).open(path)?;
    let length = file.metadata()?.len();
    let what = match random.random_range(0..10) {
        0..6 => flip_bits(&file, length, random),
        6..9 => truncate_file(&file, length, random),
        _ => zero_range(&file, length, random),
    };
    let what = what.with_context(|| format!("damaging {}", path.display()))?;
    Ok(Some(Damage {
        file: path.strip_prefix(directory).unwrap_or(path).to_owned(),
        what,
    }))
}

/// The part of a store that a file belongs to: the first component of its path.
pub fn file_kind(relative: &Path) -> String {
    let first = relative.components().next();
    first
        .map(|part| part.as_os_str().to_string_lossy().into_owned())
        .unwrap_or_default()
}

/// Directories contain the main data of the store; single files are many and small.
fn kind_weight(kind: &str) -> u32 {
    match kind {
        "log" => 5,
        "state" | "snapshots" => 3,
        "watermark" => 2,
        _ => 1,
    }
}

/// Bigger files are hit more often, but small ones still get some damage.
fn size_weight(file: &Path) -> u32 {
    std::fs::metadata(file)
        .map_or(0, |file| file.len())
        .checked_ilog2()
        .unwrap_or(0)
        + 1
}

fn list_files(directory: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(directory).with_context(|| format!("listing {}", directory.display()))? {
        let entry = entry?;
        let name = entry.file_name();
        let name = name.to_string_lossy();
        if name.starts_with("quarantine") || name.starts_with("damaged") {
            // Files that were set aside after an earlier case are no longer used.
            continue;
        }
        if entry.file_type()?.is_dir() {
            found.extend(list_files(&entry.path())?);
        } else if entry.metadata()?.len() > 0 {
            found.push(entry.path());
        }
    }
    found.sort();
    Ok(found)
}

fn flip_bits(file: &File, length: u64, random: &mut StdRng) -> std::io::Result<String> {
    let count = if random.random_bool(0.5) {
        1
    } else {
        random.random_range(2..9)
    };
    let mut places = Vec::new();
    for _ in 0..count {
        let (offset, bit) = (random.random_range(0..length), random.random_range(0..8));
        let mut byte = [0];
        file.read_exact_at(&mut byte, offset)?;
        file.write_all_at(&[byte[0] ^ (1 << bit)], offset)?;
        places.push(format!("{offset}.{bit}"));
    }
    Ok(format!("flipped {} of {length} bytes", places.join(" ")))
}

fn truncate_file(file: &File, length: u64, random: &mut StdRng) -> std::io::Result<String> {
    // Half of the cuts are near the end, where a lost tail is hard to notice.
    let lost = if random.random_bool(0.5) {
        random.random_range(1..=length.min(300))
    } else {
        random.random_range(1..=length)
    };
    file.set_len(length - lost)?;
    Ok(format!("cut {lost} of {length} bytes"))
}

fn zero_range(file: &File, length: u64, random: &mut StdRng) -> std::io::Result<String> {
    let offset = random.random_range(0..length);
    let count = random.random_range(1..=512).min(length - offset);
    file.write_all_at(&vec![0; usize::try_from(count).unwrap_or(0)], offset)?;
    Ok(format!("zeroed {count} of {length} bytes at {offset}"))
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;

    use super::*;
    use crate::lab::hosts::OwnedDirectory;

    #[test]
    fn damage_changes_a_file() {
        let directory = OwnedDirectory::create("damage-test").expect("a directory");
        let mut random = StdRng::seed_from_u64(3);
        assert_eq!(
            damage_random_file(directory.path(), &mut random).expect("nothing to do"),
            None
        );
        std::fs::create_dir(directory.path().join("log")).expect("a directory");
        let file = directory.path().join("log/chunk");
        let content = vec![0xa5; 1000];
        for _ in 0..50 {
            std::fs::write(&file, &content).expect("a file");
            let damage = damage_random_file(directory.path(), &mut random)
                .expect("damage")
                .expect("a file to damage");
            assert_eq!(damage.file, Path::new("log/chunk"));
            // Two flips of the same bit would cancel out, but this seed does not produce that.
            assert_ne!(std::fs::read(&file).expect("the file"), content, "{damage:?}");
        }
    }
}
