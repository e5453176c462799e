//! Rule: which crate may depend on which.
//!
//! types <- core, guard, proto; types, guard <- kvm; chainfire does not depend on VM code; only the server combines
//! them; no crate depends on the server. In addition, the pure crates list every external crate that they may use,
//! and some crates must never depend on certain others, not even indirectly.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::Path;

use anyhow::{Context, Result};
use cargo_metadata::{DependencyKind, Metadata, MetadataCommand};

use super::Violation;

/// The allowed dependencies of one of our crates.
struct Layer {
    name: &'static str,
    /// Crates of this workspace, for all kinds of dependencies.
    workspace: &'static [&'static str],
    /// External crates, except in tests; `None`: any crate that is not in `never`.
    external: Option<&'static [&'static str]>,
    /// Crates that must not be direct or indirect dependencies, except in tests.
    never: &'static [&'static str],
}

const TYPES: &str = "plasmavmc-types";
const ENVFILE: &str = "plasmavmc-envfile";
const SANDBOX: &str = "plasmavmc-sandbox";
const BACKUP_PROTOCOL: &str = "plasmavmc-backup-protocol";
const EVERYTHING_BELOW_SERVER: &[&str] = &[
    TYPES,
    "plasmavmc-core",
    "plasmavmc-kvm",
    "plasmavmc-guard",
    "plasmavmc-net",
    "plasmavmc-images",
    "plasmavmc-identity",
    "plasmavmc-agent",
    "plasmavmc-proto",
    "plasmavmc-web",
    "plasmavmc-json",
    "chainfire",
    "plasmavmc-store",
    "plasmavmc-api",
    "plasmavmc-disks",
    "plasmavmc-host",
];
const RUNTIMES_AND_STORES: &[&str] = &["tokio", "mio", "tonic", "hyper", "openraft", "raft-log", "sled", "rand"];
const STORES_AND_SERVERS: &[&str] = &["tonic", "hyper", "openraft", "raft-log", "sled", "rand"];
const STORES: &[&str] = &["openraft", "raft-log", "sled"];

const LAYERS: &[Layer] = &[
    Layer {
        name: TYPES,
        workspace: &[],
        external: Some(&["ipnet", "serde", "strum", "thiserror", "uuid"]),
        never: RUNTIMES_AND_STORES,
    },
    Layer {
        name: "plasmavmc-core",
        workspace: &[TYPES],
        external: Some(&["ipnet", "serde", "serde_json", "thiserror"]),
        never: RUNTIMES_AND_STORES,
    },
    Layer {
        name: "plasmavmc-kvm",
        // Starts and stops its VMs through the guard's client, understands the agent in the guest, and contains a guest.
        workspace: &[TYPES, SANDBOX, "plasmavmc-guard", "plasmavmc-agent", "plasmavmc-tiny"],
        external: None,
        never: STORES,
    },
    Layer {
        name: "plasmavmc-guard",
        workspace: &[TYPES, SANDBOX],
        external: None,
        // Single-threaded, synchronous, no network. Its client library may use tokio; a test in the crate checks that
        // the guard itself does not.
        never: STORES_AND_SERVERS,
    },
    Layer {
        name: SANDBOX,
        workspace: &[TYPES],
        external: None,
        never: RUNTIMES_AND_STORES,
    },
    Layer {
        name: "plasmavmc-net",
        workspace: &[TYPES, SANDBOX],
        external: None,
        never: STORES_AND_SERVERS,
    },
    Layer {
        name: "plasmavmc-images",
        // Reads the headers of images, and runs qemu-img.
        workspace: &[TYPES, SANDBOX, "plasmavmc-kvm"],
        external: None,
        never: STORES,
    },
    Layer {
        name: "plasmavmc-backup",
        // Speaks HTTPS as the downloads of images do.
        workspace: &[TYPES, SANDBOX, BACKUP_PROTOCOL, "plasmavmc-images"],
        external: None,
        never: STORES,
    },
    Layer {
        name: BACKUP_PROTOCOL,
        workspace: &[TYPES],
        external: Some(&["serde", "serde_json", "thiserror"]),
        never: RUNTIMES_AND_STORES,
    },
    Layer {
        name: "plasmavmc-identity",
        workspace: &[TYPES],
        external: None,
        never: STORES,
    },
    Layer {
        name: "plasmavmc-agent",
        // Every guest runs it, so it has to stay small.
        workspace: &[],
        external: None,
        never: RUNTIMES_AND_STORES,
    },
    Layer {
        name: "plasmavmc-tiny",
        // Its build script compiles it into a kernel, without cargo.
        workspace: &[],
        external: Some(&[]),
        never: &[],
    },
    Layer {
        name: "plasmavmc-proto",
        workspace: &[TYPES],
        external: None,
        never: STORES,
    },
    Layer {
        name: "plasmavmc-json",
        workspace: &["plasmavmc-proto"],
        external: None,
        never: STORES,
    },
    Layer {
        name: ENVFILE,
        workspace: &[TYPES, "plasmavmc-proto", "plasmavmc-json"],
        external: Some(&["prost", "saphyr-parser", "serde_yaml_ng"]),
        never: STORES,
    },
    Layer {
        name: "plasmavmc-web",
        workspace: &[],
        external: Some(&["flate2"]),
        never: &[],
    },
    Layer {
        name: "base2histogram",
        workspace: &[],
        external: Some(&[]),
        never: &[],
    },
    Layer {
        name: "chainfire",
        workspace: &[],
        external: None,
        never: &["qapi"],
    },
    Layer {
        name: "plasmavmc-cli",
        workspace: &[
            "plasmavmc-proto",
            "plasmavmc-json",
            "plasmavmc-identity",
            ENVFILE,
            TYPES,
        ],
        external: None,
        never: STORES,
    },
    Layer {
        name: "plasmavmc-tofu",
        workspace: &["plasmavmc-json"],
        external: None,
        never: STORES,
    },
    Layer {
        name: "plasmavmc-store",
        workspace: &[TYPES, "chainfire", "plasmavmc-core", "plasmavmc-proto"],
        external: None,
        never: &["rustic_core"],
    },
    Layer {
        name: "plasmavmc-api",
        workspace: &[
            TYPES,
            "chainfire",
            "plasmavmc-core",
            "plasmavmc-proto",
            "plasmavmc-store",
            "plasmavmc-identity",
            ENVFILE,
        ],
        external: None,
        // Converts, asks core, and commits or forwards. It touches no QEMU, pool or repository.
        never: &["plasmavmc-kvm", "plasmavmc-disks", "plasmavmc-host", "rustic_core"],
    },
    Layer {
        name: "plasmavmc-disks",
        workspace: &[
            TYPES,
            "chainfire",
            "plasmavmc-core",
            "plasmavmc-proto",
            "plasmavmc-store",
            "plasmavmc-kvm",
            "plasmavmc-images",
            BACKUP_PROTOCOL,
            SANDBOX,
        ],
        external: None,
        // It has its rules from core, and knows no caller.
        never: &["plasmavmc-api", "rustic_core"],
    },
    Layer {
        name: "plasmavmc-host",
        workspace: &[
            TYPES,
            SANDBOX,
            "chainfire",
            "plasmavmc-core",
            "plasmavmc-proto",
            "plasmavmc-store",
            "plasmavmc-api",
            "plasmavmc-disks",
            "plasmavmc-kvm",
            "plasmavmc-images",
            BACKUP_PROTOCOL,
            "plasmavmc-guard",
            "plasmavmc-net",
            "plasmavmc-identity",
        ],
        external: None,
        never: &["rustic_core"],
    },
    Layer {
        name: "plasmavmc-server",
        workspace: EVERYTHING_BELOW_SERVER,
        external: None,
        // Repositories are the work of the program plasmavmc-backup.
        never: &["rustic_core"],
    },
    Layer {
        name: "plasmavmc-sim",
        // Simulates the code that ships: the decisions and the deadline rule, but nothing that does I/O.
        workspace: &[TYPES, "plasmavmc-core", "plasmavmc-guard"],
        external: None,
        // The same as for the guard, whose client this crate does not use.
        never: STORES_AND_SERVERS,
    },
    Layer {
        name: "plasmavmc-tests",
        // Starts the server and the CLI as programs, so that an edit of theirs does not compile the tests again.
        workspace: &[
            TYPES,
            "plasmavmc-kvm",
            "plasmavmc-guard",
            "plasmavmc-net",
            "plasmavmc-identity",
            "plasmavmc-agent",
            "plasmavmc-tiny",
            "plasmavmc-proto",
            "chainfire",
        ],
        external: None,
        never: &[],
    },
    Layer {
        name: "xtask",
        workspace: &[],
        external: None,
        never: &["tokio", "tonic"],
    },
];

/// Dependencies between crates, by name. Two versions of one external crate count as one.
#[derive(Debug, Default)]
pub struct CrateGraph {
    ours: BTreeSet<String>,
    /// Direct dependencies of our crates, tests and build scripts included.
    any_kind: BTreeMap<String, BTreeSet<String>>,
    /// Dependencies of all crates outside of tests and build scripts.
    shipped: BTreeMap<String, BTreeSet<String>>,
}

impl CrateGraph {
    pub fn from_workspace(root: &Path) -> Result<Self> {
        let metadata = MetadataCommand::new()
            .manifest_path(root.join("Cargo.toml"))
            // Dependencies for other platforms are not part of what we ship.
            .other_options(["--filter-platform".to_owned(), "x86_64-unknown-linux-gnu".to_owned()])
            .exec()
            .context("cargo metadata failed")?;
        Self::from_metadata(&metadata)
    }

    fn from_metadata(metadata: &Metadata) -> Result<Self> {
        let names: BTreeMap<_, _> = metadata
            .packages
            .iter()
            .map(|package| (&package.id, package.name.to_string()))
            .collect();
        let mut graph = CrateGraph {
            ours: metadata.workspace_members.iter().map(|id| names[id].clone()).collect(),
            ..CrateGraph::default()
        };
        let resolve = metadata.resolve.as_ref().context("cargo metadata resolved nothing")?;
        for node in &resolve.nodes {
            for dependency in &node.deps {
                let kinds: Vec<_> = dependency.dep_kinds.iter().map(|kind| kind.kind).collect();
                graph.add_dependency(&names[&node.id], &names[&dependency.pkg], &kinds);
            }
        }
        Ok(graph)
    }

    fn add_dependency(&mut self, from: &str, to: &str, kinds: &[DependencyKind]) {
        if self.ours.contains(from) {
            self.any_kind.entry(from.to_owned()).or_default().insert(to.to_owned());
        }
        if kinds.contains(&DependencyKind::Normal) {
            self.shipped.entry(from.to_owned()).or_default().insert(to.to_owned());
        }
    }

    fn shipped_dependencies(&self, name: &str) -> impl Iterator<Item = &str> {
        self.shipped.get(name).into_iter().flatten().map(String::as_str)
    }

    /// The shortest dependency path from one crate to another, including both.
    fn dependency_path(&self, from: &str, to: &str) -> Option<Vec<String>> {
        let mut reached_from: BTreeMap<&str, &str> = BTreeMap::new();
        let mut queue = VecDeque::from([from]);
        while let Some(here) = queue.pop_front() {
            for next in self.shipped_dependencies(here) {
                if next != from && !reached_from.contains_key(next) {
                    reached_from.insert(next, here);
                    queue.push_back(next);
                }
            }
        }
        let mut way = vec![to.to_owned()];
        let mut here = to;
        while here != from {
            here = reached_from.get(here)?;
            way.push(here.to_owned());
        }
        way.reverse();
        Some(way)
    }
}

pub fn check(graph: &CrateGraph) -> Vec<Violation> {
    let mut breaches = Vec::new();
    for name in &graph.ours {
        match LAYERS.iter().find(|layer| layer.name == name) {
            Some(layer) => breaches.extend(
                check_layer(graph, layer)
                    .into_iter()
                    .map(|problem| violation(name, problem)),
            ),
            None => breaches.push(violation(
                name,
                "has no place among the layers: give it one in xtask/src/tidy/layers.rs".to_owned(),
            )),
        }
    }
    breaches
}

fn check_layer(graph: &CrateGraph, layer: &Layer) -> Vec<String> {
    let mut problems = Vec::new();
    let direct = graph.any_kind.get(layer.name).into_iter().flatten();
    for ours in direct.filter(|dependency| graph.ours.contains(*dependency)) {
        if !layer.workspace.contains(&ours.as_str()) {
            problems.push(format!(
                "must not depend on {ours} (allowed: {})",
                format_names(layer.workspace)
            ));
        }
    }
    if let Some(allowed) = layer.external {
        let shipped = graph.shipped_dependencies(layer.name);
        for outside in shipped.filter(|dependency| !graph.ours.contains(*dependency)) {
            if !allowed.contains(&outside) {
                problems.push(format!("must not use {outside} (allowed: {})", format_names(allowed)));
            }
        }
    }
    for banned in layer.never {
        if let Some(way) = graph.dependency_path(layer.name, banned) {
            problems.push(format!("must not reach {banned}, but does: {}", way.join(" -> ")));
        }
    }
    problems
}

fn format_names(names: &[&str]) -> String {
    if names.is_empty() {
        "none".to_owned()
    } else {
        names.join(", ")
    }
}

fn violation(name: &str, problem: String) -> Violation {
    Violation {
        rule: "layers",
        place: name.to_owned(),
        problem,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks a graph of our crates with these additional dependencies.
    fn problems(edges: &[(&str, &str, DependencyKind)]) -> Vec<String> {
        let mut graph = CrateGraph {
            ours: LAYERS.iter().map(|layer| layer.name.to_owned()).collect(),
            ..CrateGraph::default()
        };
        for (from, to, kind) in edges {
            graph.add_dependency(from, to, &[*kind]);
        }
        check(&graph).iter().map(Violation::to_string).collect()
    }

    #[test]
    fn forbidden_edges_between_our_crates_are_caught() {
        let forbidden = [
            (TYPES, "plasmavmc-core"),
            ("plasmavmc-core", "chainfire"),
            ("plasmavmc-core", "plasmavmc-kvm"),
            ("plasmavmc-kvm", "plasmavmc-proto"),
            ("plasmavmc-guard", "plasmavmc-core"),
            ("plasmavmc-agent", TYPES),
            ("chainfire", TYPES),
            ("plasmavmc-cli", "plasmavmc-core"),
            ("plasmavmc-cli", "plasmavmc-server"),
            ("plasmavmc-server", "plasmavmc-cli"),
            ("plasmavmc-server", "plasmavmc-tests"),
            ("plasmavmc-tests", "plasmavmc-server"),
            ("plasmavmc-tests", "xtask"),
            ("xtask", "chainfire"),
        ];
        for (from, to) in forbidden {
            for kind in [
                DependencyKind::Normal,
                DependencyKind::Development,
                DependencyKind::Build,
            ] {
                let found = problems(&[(from, to, kind)]);
                assert_eq!(found.len(), 1, "{from} -> {to}: {found:?}");
                assert!(
                    found[0].starts_with(&format!("{from}: layers: must not depend on {to}")),
                    "{found:?}"
                );
            }
        }
    }

    #[test]
    fn the_disks_must_not_reach_the_api() {
        let found = problems(&[("plasmavmc-disks", "plasmavmc-api", DependencyKind::Normal)]);
        assert_eq!(found.len(), 2, "{found:?}");
    }

    #[test]
    fn allowed_edges_are_not() {
        let normal = DependencyKind::Normal;
        let found = problems(&[
            ("plasmavmc-core", TYPES, normal),
            ("plasmavmc-kvm", TYPES, normal),
            ("plasmavmc-kvm", "plasmavmc-agent", normal),
            ("plasmavmc-cli", "plasmavmc-proto", normal),
            ("plasmavmc-server", "chainfire", normal),
            ("chainfire", "openraft", normal),
            ("plasmavmc-core", "proptest", DependencyKind::Development),
        ]);
        assert!(found.is_empty(), "{found:?}");
    }

    #[test]
    fn an_outside_crate_that_is_not_listed_is_caught() {
        let found = problems(&[("plasmavmc-core", "chrono", DependencyKind::Normal)]);
        assert_eq!(
            found,
            ["plasmavmc-core: layers: must not use chrono (allowed: ipnet, serde, serde_json, thiserror)"]
        );
    }

    #[test]
    fn a_banned_crate_is_caught_behind_others() {
        let normal = DependencyKind::Normal;
        let found = problems(&[("plasmavmc-guard", "innocent", normal), ("innocent", "tonic", normal)]);
        assert_eq!(
            found,
            ["plasmavmc-guard: layers: must not reach tonic, but does: plasmavmc-guard -> innocent -> tonic"]
        );
    }

    #[test]
    fn a_crate_without_a_layer_is_caught() {
        let mut graph = CrateGraph::default();
        graph.ours.insert("plasmavmc-surprise".to_owned());
        assert_eq!(check(&graph).len(), 1);
    }
}
