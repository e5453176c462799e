//! The command that gives a user the limits back that `user remove` has removed.
//!
//! Must never: print a command that lets the user use more VMs, or for longer, than before.

use plasmavmc_proto::api::{Limits, Role, User};

use crate::parse::format_size_mb;
use crate::show::role_name;
use crate::vms::shell_quote_if_needed;

/// What to say after `user` was removed.
pub fn removal_note(user: &User, now_ms: u64) -> String {
    let removed = format!("removed user {}", user.name);
    // An invitation would let this user in without the provider.
    if user.is_from_oidc {
        return removed;
    }
    let mut add = add_command(&user.name, user.role(), user.only.as_ref());
    if user.expires_at_ms > 0 {
        let left_s = user.expires_at_ms.saturating_sub(now_ms) / 1000;
        add.push_str(&format!(" --valid {}s", left_s.max(1)));
    }
    format!("{removed}. To add this user again with the same role and limits:\n  {add}")
}

fn add_command(name: &str, role: Role, limits: Option<&Limits>) -> String {
    let limits = join_options(&limits.map(options).unwrap_or_default());
    let (name, role) = (shell_quote_if_needed(name), role_name(role));
    format!("plasmavmc user add {name} --role {role}{limits}")
}

/// The flags that set these limits, with their values.
fn options(limits: &Limits) -> Vec<(&'static str, String)> {
    // Names every field, so that a new limit cannot be forgotten here.
    let Limits {
        key,
        value,
        max_vms,
        max_vcpus,
        max_memory_mb,
        max_disk_mb,
        networks,
        ports,
    } = limits;
    let count = |max: u64| (max > 0).then(|| max.to_string());
    let size = |mb: u64| (mb > 0).then(|| format_size_mb(mb));
    let mut all = vec![
        ("--only", Some(format!("{key}={value}"))),
        ("--max-vms", count(*max_vms)),
        ("--max-vcpus", count(*max_vcpus)),
        ("--max-memory", size(*max_memory_mb)),
        ("--max-disk", size(*max_disk_mb)),
        ("--ports", (!ports.is_empty()).then(|| ports.clone())),
    ];
    all.extend(networks.iter().map(|name| ("--network", Some(name.clone()))));
    all.into_iter()
        .filter_map(|(flag, given)| given.map(|text| (flag, text)))
        .collect()
}

/// Each option follows a space.
fn join_options(options: &[(&str, String)]) -> String {
    let mut text = String::new();
    for (flag, value) in options {
        text.push_str(&format!(" {flag} {}", shell_quote_if_needed(value)));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    const ALL: &str = "--only owner=con --max-vms 3 --max-vcpus 2 --max-memory 1536M --max-disk 1G \
        --ports 80,8000-8100 --network a --network b";

    fn user(role: Role, only: Option<Limits>) -> User {
        User {
            name: "con".to_owned(),
            role: role.into(),
            only,
            ..User::default()
        }
    }

    fn label() -> Limits {
        Limits {
            key: "owner".to_owned(),
            value: "con".to_owned(),
            ..Limits::default()
        }
    }

    fn contractor() -> User {
        let limits = Limits {
            max_vms: 3,
            max_vcpus: 2,
            max_memory_mb: 1536,
            max_disk_mb: 1024,
            networks: vec!["a".to_owned(), "b".to_owned()],
            ports: "80,8000-8100".to_owned(),
            ..label()
        };
        user(Role::Operator, Some(limits))
    }

    #[test]
    fn a_removed_user_is_added_again_with_all_limits_and_the_time_that_was_left() {
        for (expires_at_ms, valid) in [(0, ""), (70_000, " --valid 60s"), (5_000, " --valid 1s")] {
            let removed = User {
                expires_at_ms,
                ..contractor()
            };
            let note = removal_note(&removed, 10_000);
            let add = format!("\n  plasmavmc user add con --role operator {ALL}{valid}");
            assert!(note.ends_with(&add), "{note}");
        }
        let from_provider = User {
            is_from_oidc: true,
            ..contractor()
        };
        assert_eq!(removal_note(&from_provider, 0), "removed user con");
    }
}
