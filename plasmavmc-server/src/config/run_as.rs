//! The user that QEMU runs as, from /etc/passwd and /etc/group. No other source is used, since this program may start
//! before the network does.

use std::path::Path;

use plasmavmc_guard::wire::ProcessOwner;

/// Finds the user with this name, and all its groups.
pub fn find_user(name: &str) -> Result<ProcessOwner, String> {
    find_user_in_files(name, Path::new("/etc/passwd"), Path::new("/etc/group"))
}

fn find_user_in_files(name: &str, passwd_file: &Path, group_file: &Path) -> Result<ProcessOwner, String> {
    let read =
        |path: &Path| std::fs::read_to_string(path).map_err(|error| format!("cannot read {}: {error}", path.display()));
    let (passwd, group) = (read(passwd_file)?, read(group_file)?);
    let unknown = || format!("user {name:?} not found in {}", passwd_file.display());
    let entry = passwd
        .lines()
        .map(|line| line.split(':').collect::<Vec<_>>())
        .find(|fields| fields.first() == Some(&name))
        .ok_or_else(unknown)?;
    let number = |at: usize| entry.get(at).and_then(|text| text.parse::<u32>().ok());
    let (Some(uid), Some(gid)) = (number(2), number(3)) else {
        return Err(format!(
            "the entry for {name:?} in {} is malformed",
            passwd_file.display()
        ));
    };
    let mut groups: Vec<u32> = group
        .lines()
        .filter_map(|line| {
            let fields: Vec<_> = line.split(':').collect();
            let is_member = fields.get(3)?.split(',').any(|member| member == name);
            fields.get(2)?.parse().ok().filter(|_| is_member)
        })
        .collect();
    groups.push(gid);
    groups.sort_unstable();
    groups.dedup();
    Ok(ProcessOwner { uid, gid, groups })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_user_comes_with_its_groups() {
        let directory = tempfile::tempdir().unwrap();
        let (passwd, group) = (directory.path().join("passwd"), directory.path().join("group"));
        std::fs::write(&passwd, "root:x:0:0::/:/bin/sh\nvm:x:64:65::/:/bin/sh\nbad:x:y\n").unwrap();
        std::fs::write(&group, "root:x:0:\nkvm:x:108:other,vm\nvm:x:65:\nbroken\n").unwrap();
        let find = |name| find_user_in_files(name, &passwd, &group);
        let owner = find("vm").unwrap();
        assert_eq!((owner.uid, owner.gid, owner.groups), (64, 65, vec![65, 108]));
        assert!(find("nobody").unwrap_err().contains("not found in"));
        assert!(find("bad").unwrap_err().contains("malformed"));
    }
}
