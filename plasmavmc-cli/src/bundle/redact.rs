//! Removes secrets: the values of fields and of kernel parameters whose names suggest one, and what users tell
//! cloud-init or run in guests, which often contains passwords.

use plasmavmc_json::Node;

const REDACTED_TEXT: &str = "(removed)";
const SECRET_WORDS: [&str; 6] = ["pass", "secret", "token", "key", "credential", "user_data"];

/// Returns the tree without secrets.
pub fn redact_secrets(node: &Node) -> Node {
    match node {
        Node::Mapping(fields) => {
            let field = |(name, value): (&Node, &Node)| match (name.as_str().unwrap_or_default(), value) {
                ("script" | "notes", Node::String(text)) if !text.is_empty() => (name.clone(), REDACTED_TEXT.into()),
                ("cmdline", Node::String(text)) => (name.clone(), redact_cmdline(text).into()),
                (secret, Node::String(text)) if is_secret(secret) && !text.is_empty() => {
                    (name.clone(), REDACTED_TEXT.into())
                }
                _ => (name.clone(), redact_secrets(value)),
            };
            Node::Mapping(fields.iter().map(field).collect())
        }
        Node::Sequence(items) => items.iter().map(redact_secrets).collect(),
        other => other.clone(),
    }
}

fn is_secret(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    SECRET_WORDS.iter().any(|word| name.contains(word))
}

fn redact_cmdline(cmdline: &str) -> String {
    let word = |word: &str| match word.split_once('=') {
        Some((name, _)) if is_secret(name) => format!("{name}={REDACTED_TEXT}"),
        // A URL contains the user's password before the host.
        Some((name, value)) if value.contains("://") && value.contains('@') => format!("{name}={REDACTED_TEXT}"),
        _ => word.to_owned(),
    };
    cmdline.split(' ').map(word).collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use plasmavmc_proto::api::{CloudInit, DirectBoot, ReadyWhen, Vm, VmSpec};

    use super::*;
    use plasmavmc_json::to_node;

    #[test]
    fn secrets_are_removed_and_the_rest_stays() {
        let cmdline = "console=ttyS0 rootPassword=hunter2 url=http://u:p@h/x api_token=abc quiet".to_owned();
        let direct_boot = DirectBoot {
            kernel: "/k".to_owned(),
            cmdline,
            ..DirectBoot::default()
        };
        let cloud_init = CloudInit {
            user: "debian".to_owned(),
            user_data: "#cloud-config\npassword: rosebud\n".to_owned(),
            ..CloudInit::default()
        };
        let spec = VmSpec {
            direct_boot: Some(direct_boot),
            cloud_init: Some(cloud_init),
            ready_when: Some(ReadyWhen {
                script: "PGPASSWORD=tulip psql -c ''".to_owned(),
                ..ReadyWhen::default()
            }),
            name: "web".to_owned(),
            ..VmSpec::default()
        };
        let vm = Vm {
            spec: Some(spec),
            ..Vm::default()
        };
        let text = serde_json::to_string(&redact_secrets(&to_node(&vm))).unwrap();
        for secret in ["hunter2", "u:p@h", "abc", "rosebud", "tulip"] {
            assert!(!text.contains(secret), "{text}");
        }
        for kept in ["console=ttyS0", "quiet", "\"name\":\"web\"", "\"/k\""] {
            assert!(text.contains(kept), "{kept}: {text}");
        }
    }
}
