//! Rule: the API runs blocking work only through its module `blocking`, which takes the caller's turn and charges the time.

use super::Violation;
use super::source::{SourceFile, from_crate_name};

const FORBIDDEN: [&str; 5] = [
    "spawn_blocking",
    "block_in_place",
    "thread::spawn",
    "thread::Builder",
    "thread::scope",
];

pub fn check(source: &SourceFile) -> Vec<Violation> {
    let module = from_crate_name(&source.path).and_then(|path| path.strip_prefix("api/src/"));
    if module.is_none_or(|module| module == "blocking.rs") {
        return Vec::new();
    }
    let lines = (1..).zip(source.text.lines());
    let code = lines.filter(|(_, line)| !line.trim_start().starts_with("//"));
    code.filter_map(|(number, line)| {
        let name = FORBIDDEN.iter().find(|name| line.contains(**name))?;
        Some(Violation {
            rule: "threads",
            place: format!("{}:{number}", source.path),
            problem: format!("`{name}` is charged to no caller: use `blocking::run`"),
        })
    })
    .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_api_has_one_way_to_other_threads() {
        for (path, breaches) in [
            ("plasmavmc-api/src/a.rs", 1),
            ("plasmavmc-api/src/blocking.rs", 0),
            ("plasmavmc-host/src/a.rs", 0),
        ] {
            let source = SourceFile {
                path: path.to_owned(),
                text: "tokio::task::spawn_blocking(work)".to_owned(),
            };
            assert_eq!(check(&source).len(), breaches, "{path}");
        }
    }
}
