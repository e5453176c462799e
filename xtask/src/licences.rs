//! The libraries in the programs that we ship, and their licences.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result};
use cargo_metadata::{DependencyKind, MetadataCommand};

use crate::checkout::Checkout;

const SHIPPED: [&str; 6] = ["server", "guard", "backup", "cli", "agent", "tofu"];

/// One line for each library, and then each different text of a licence or notice once.
pub fn of_dependencies(checkout: &Checkout) -> Result<String> {
    let platform = format!("--filter-platform={}-unknown-linux-gnu", std::env::consts::ARCH);
    let metadata = MetadataCommand::new()
        .current_dir(&checkout.root)
        .other_options([platform])
        .exec()?;
    let graph = metadata
        .resolve
        .as_ref()
        .context("cargo has resolved no dependencies")?;
    let is_shipped = |name: &str| {
        name.strip_prefix("plasmavmc-")
            .is_some_and(|name| SHIPPED.contains(&name))
    };
    let roots = metadata.packages.iter().filter(|package| is_shipped(&package.name));
    let (mut queue, mut used) = (Vec::from_iter(roots.map(|package| &package.id)), BTreeSet::new());
    while let Some(id) = queue.pop() {
        if used.insert(id) {
            let linked = graph[id]
                .deps
                .iter()
                .filter(|it| it.dep_kinds.iter().any(|it| it.kind == DependencyKind::Normal));
            queue.extend(linked.map(|dependency| &dependency.pkg));
        }
    }
    let (mut list, mut texts) = (String::new(), BTreeMap::<String, Vec<&str>>::new());
    for package in used
        .into_iter()
        .map(|id| &metadata[id])
        .filter(|package| package.source.is_some())
    {
        list += &format!(
            "{} {}: {}\n",
            package.name,
            package.version,
            package.license.as_deref().unwrap_or("see below")
        );
        for file in std::fs::read_dir(package.manifest_path.with_file_name(""))?.flatten() {
            let name = file.file_name().to_string_lossy().to_uppercase();
            if ["LICEN", "COPYING", "NOTICE"]
                .iter()
                .any(|start| name.starts_with(start))
                && let Ok(text) = std::fs::read_to_string(file.path())
            {
                texts.entry(text.trim().to_owned()).or_default().push(&package.name);
            }
        }
    }
    list.extend(
        texts
            .iter()
            .map(|(text, users)| format!("\n===== {} =====\n\n{text}\n", users.join(", "))),
    );
    Ok(list)
}
