//! Rule: the top-level modules of a crate have no circular dependencies. So each module can be read, tested and moved
//! without the modules that use it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use anyhow::Result;
use syn::visit::Visit;

use super::source::SourceFile;
use super::{Violation, parse_rust};

/// Which module of a crate uses which other modules, each with a file that shows it.
type ModuleGraph = BTreeMap<String, BTreeMap<String, String>>;

pub fn check(sources: &[SourceFile]) -> Result<Vec<Violation>> {
    let mut crates: BTreeMap<&str, ModuleGraph> = BTreeMap::new();
    for source in sources.iter().filter(|source| source.is_rust()) {
        let Some((directory, file)) = source.path.split_once("/src/") else {
            continue;
        };
        let module = module_path(file);
        let is_of_tests = module.iter().any(|name| name == "tests");
        let Some(top) = module.first().filter(|top| *top != "bin" && !is_of_tests) else {
            continue;
        };
        let mut found = UsedModules {
            module: module.clone(),
            modules: BTreeSet::new(),
        };
        found.visit_file(&parse_rust(source)?);
        let uses = crates.entry(directory).or_default().entry(top.clone()).or_default();
        for other in found.modules.into_iter().filter(|other| other != top) {
            uses.entry(other).or_insert_with(|| file.to_owned());
        }
    }
    Ok(crates
        .iter()
        .flat_map(|(directory, uses)| find_cycles(directory, uses))
        .collect())
}

/// Converts `log/store.rs` to `log`, `store`. The result is empty for the root of a crate.
fn module_path(file: &str) -> Vec<String> {
    let parts = file.trim_end_matches(".rs").split('/').map(str::to_owned);
    let mut parts: Vec<String> = parts.collect();
    if matches!(parts.last().map(String::as_str), Some("mod" | "lib" | "main")) {
        parts.pop();
    }
    parts
}

/// Finds the shortest circle of each module that is in one. Reports each circle once.
fn find_cycles(directory: &str, uses: &ModuleGraph) -> Vec<Violation> {
    let mut told = BTreeSet::new();
    let mut breaches = Vec::new();
    for module in uses.keys() {
        let Some(circle) = shortest_cycle(module, uses) else {
            continue;
        };
        let members: BTreeSet<&String> = circle.iter().copied().collect();
        if !told.insert(members) {
            continue;
        }
        let steps = circle
            .windows(2)
            .map(|pair| format!("{} ({})", pair[1], uses[pair[0]][pair[1]]));
        let steps: Vec<String> = steps.collect();
        breaches.push(Violation {
            rule: "circles",
            place: directory.to_owned(),
            problem: format!(
                "{module} uses {}: give what both need a module below them",
                steps.join(", which uses ")
            ),
        });
    }
    breaches
}

/// The shortest path from a module over others back to it.
fn shortest_cycle<'a>(module: &'a String, uses: &'a ModuleGraph) -> Option<Vec<&'a String>> {
    let mut ways = VecDeque::from([vec![module]]);
    let mut seen = BTreeSet::new();
    while let Some(way) = ways.pop_front() {
        let used = way.last().and_then(|last| uses.get(*last));
        for next in used.into_iter().flat_map(BTreeMap::keys) {
            let longer: Vec<&String> = way.iter().copied().chain([next]).collect();
            if next == module {
                return Some(longer);
            }
            if seen.insert(next) {
                ways.push_back(longer);
            }
        }
    }
    None
}

/// The top-level modules that a file names outside of its tests.
struct UsedModules {
    module: Vec<String>,
    modules: BTreeSet<String>,
}

impl UsedModules {
    fn record_path(&mut self, path: &[String]) {
        let ups = path.iter().take_while(|name| *name == "super").count();
        let top = match path.first().map(String::as_str) {
            Some("crate") => path.get(1),
            Some("super") if ups == self.module.len() => path.get(ups),
            _ => None,
        };
        // Types and functions of the crate's root are not modules.
        let is_module = |name: &&String| name.starts_with(|first: char| first.is_ascii_lowercase());
        self.modules.extend(top.filter(is_module).cloned());
    }

    fn walk_use_tree(&mut self, tree: &syn::UseTree, before: &[String]) {
        let longer = |name: &syn::Ident| before.iter().cloned().chain([name.to_string()]).collect::<Vec<_>>();
        match tree {
            syn::UseTree::Path(path) => self.walk_use_tree(&path.tree, &longer(&path.ident)),
            syn::UseTree::Group(group) => group.items.iter().for_each(|item| self.walk_use_tree(item, before)),
            syn::UseTree::Name(name) => self.record_path(&longer(&name.ident)),
            syn::UseTree::Rename(rename) => self.record_path(&longer(&rename.ident)),
            syn::UseTree::Glob(_) => self.record_path(before),
        }
    }
}

impl Visit<'_> for UsedModules {
    fn visit_item_use(&mut self, item: &syn::ItemUse) {
        self.walk_use_tree(&item.tree, &[]);
    }

    fn visit_path(&mut self, path: &syn::Path) {
        let names: Vec<String> = path.segments.iter().map(|segment| segment.ident.to_string()).collect();
        self.record_path(&names);
        syn::visit::visit_path(self, path);
    }

    fn visit_item_mod(&mut self, item: &syn::ItemMod) {
        let is_test = |attribute: &syn::Attribute| {
            let mut names_test = false;
            let _ = attribute.parse_nested_meta(|meta| {
                names_test |= meta.path.is_ident("test");
                Ok(())
            });
            attribute.path().is_ident("cfg") && names_test
        };
        if item.attrs.iter().any(is_test) {
            return;
        }
        self.module.push(item.ident.to_string());
        syn::visit::visit_item_mod(self, item);
        self.module.pop();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn told(files: &[(&str, &str)]) -> Vec<String> {
        let source = |(path, text): &(&str, &str)| SourceFile {
            path: format!("house/src/{path}"),
            text: (*text).to_owned(),
        };
        let sources: Vec<SourceFile> = files.iter().map(source).collect();
        check(&sources).unwrap().iter().map(Violation::to_string).collect()
    }

    #[test]
    fn a_circle_is_told_once_with_the_files_that_close_it() {
        let circle = told(&[
            ("lib.rs", "mod roof; mod wall; mod floor;"),
            ("roof.rs", "use crate::{wall::Wall, floor};"),
            ("wall/mod.rs", ""),
            ("wall/door.rs", "fn open() { super::super::floor::step() }"),
            ("floor.rs", "type Above = crate::wall::Wall;"),
        ]);
        let expected = "house: circles: floor uses wall (floor.rs), which uses floor (wall/door.rs): give what both need a \
                        module below them";
        assert_eq!(circle, [expected]);
    }

    #[test]
    fn tests_and_the_root_may_use_everybody() {
        let clean = told(&[
            ("lib.rs", "pub use roof::Roof;"),
            ("roof.rs", "use crate::wall::Wall;"),
            (
                "wall.rs",
                "use crate::House; #[cfg(test)] mod tests { use crate::roof::Roof; }",
            ),
            ("wall/tests.rs", "use crate::roof::Roof;"),
        ]);
        assert_eq!(clean, Vec::<String>::new());
    }
}
