//! `manual`: builds the manual with mdBook, and fails if a link is broken or a page is missing in its summary.
//!
//! The sources are the Markdown files as they are read in the repository. In the book, `docs/` is the root, and the other
//! files that it links to are below that.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use anyhow::{Context, Result, ensure};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use sha2::{Digest, Sha256};

use crate::checkout::Checkout;
use crate::files::{copy_directory, copy_file, write_file};
use crate::{setup, step};

const OTHER_FILES: [&str; 5] = [
    "CHANGELOG.md",
    "packaging/README.md",
    "packaging/grafana.json",
    "packaging/prometheus-rules.yml",
    "tests/proofs.toml",
];
const BOOK: &str = r#"
book = { title = "PlasmaVMC", language = "en" }
build = { create-missing = false, use-default-preprocessors = false }
[output.html]
print.enable = false
input-404 = ""
no-section-label = true
# A search for "won't" has the plain apostrophe.
smart-punctuation = false
[output.html.search]
use-boolean-and = true
boost-title = 4
"#;
/// The summary lists the pages from here on for developers. They would crowd the search of users.
const FIRST_UNSEARCHED: &str = "- [Changelog]";

pub fn run(checkout: &Checkout) -> Result<ExitCode> {
    println!("{}", build(checkout)?.join("index.html").display());
    Ok(ExitCode::SUCCESS)
}

/// Returns the directory of the built files.
pub fn build(checkout: &Checkout) -> Result<PathBuf> {
    setup::MDBOOK.ensure_installed(checkout)?;
    fs::create_dir_all(&checkout.target)?;
    let (book, output) = (tempfile::tempdir_in(&checkout.target)?, checkout.target.join("manual"));
    let sources = book.path().join("src");
    stage_sources(&checkout.root, &sources)?;
    let summary = fs::read_to_string(sources.join("SUMMARY.md"))?;
    let (_, last_pages) = summary
        .split_once(FIRST_UNSEARCHED)
        .context("the summary has no changelog")?;
    let unsearched = between(last_pages, "(", ")").map(|page| format!("chapter.{page:?}.enable = false\n"));
    fs::write(
        book.path().join("book.toml"),
        format!("{BOOK}{}", String::from_iter(unsearched)),
    )?;
    let mut mdbook = Command::new(setup::MDBOOK.find(checkout)?);
    mdbook
        .env("MDBOOK_LOG", "warn")
        .arg("build")
        .arg(book.path())
        .arg("--dest-dir")
        .arg(&output);
    step::run("build the manual", &mut mdbook)?;

    let (mut problems, mut hashes) = (Vec::new(), BTreeSet::new());
    for source in files(&sources, "md")? {
        let name = source.strip_prefix(&sources)?;
        if name != "SUMMARY.md" && !output.join(name).with_extension("html").exists() {
            problems.push(format!("{} is not in docs/SUMMARY.md", name.display()));
        }
    }
    for page in files(&output, "html")? {
        let html = fs::read_to_string(&page)?;
        let links = between(&html, " href=\"", "\"").chain(between(&html, " src=\"", "\""));
        let broken = links.filter(|link| !link_works(&page, link));
        problems.extend(broken.map(|link| format!("{}: the link to {link} is broken", page.display())));
        let scripts = between(&html, "<script>", "</script>");
        hashes.extend(scripts.map(|script| format!("'sha256-{}'", BASE64_STANDARD.encode(Sha256::digest(script)))));
    }
    ensure!(problems.is_empty(), "the manual has problems:\n{}", problems.join("\n"));
    // For the content security policy of the server.
    fs::write(output.join("inline-scripts"), Vec::from_iter(hashes).join(" "))?;
    Ok(output)
}

fn stage_sources(root: &Path, sources: &Path) -> Result<()> {
    copy_directory(&root.join("docs"), sources)?;
    copy_directory(&root.join("runbooks"), &sources.join("runbooks"))?;
    OTHER_FILES
        .iter()
        .try_for_each(|name| copy_file(&root.join(name), &sources.join(name), 0o644))?;
    for file in files(sources, "md")? {
        let mut text = fs::read_to_string(&file)?
            .replace("](../docs/", "](../")
            .replace("](docs/", "](");
        if file.parent() == Some(sources) {
            text = text.replace("](../", "](");
        }
        write_file(&file, text.as_bytes(), 0o644)?;
    }
    Ok(())
}

fn files(directory: &Path, extension: &str) -> Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(directory).with_context(|| format!("cannot read {}", directory.display()))? {
        match entry?.path() {
            path if path.is_dir() => found.extend(files(&path, extension)?),
            path if path.extension().is_some_and(|it| it == extension) => found.push(path),
            _ => {}
        }
    }
    Ok(found)
}

fn between<'a>(text: &'a str, start: &'a str, end: &'a str) -> impl Iterator<Item = &'a str> {
    text.split(start).skip(1).filter_map(move |rest| rest.split(end).next())
}

/// Links to other sites are not followed, because the result must be the same tomorrow.
fn link_works(page: &Path, link: &str) -> bool {
    let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
    let target = if file.is_empty() {
        page.to_owned()
    } else {
        page.with_file_name(file)
    };
    let has_anchor = || fs::read_to_string(&target).is_ok_and(|html| html.contains(&format!(" id=\"{anchor}\"")));
    link.starts_with("https://") || (target.is_file() && (anchor.is_empty() || has_anchor()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_needs_its_file_and_its_heading() {
        let directory = tempfile::tempdir().unwrap();
        let page = directory.path().join("a.html");
        fs::write(&page, "<h2 id=\"here\">").unwrap();
        let links = ["a.html#here", "#here", "a.html#gone", "b.html"];
        assert_eq!(links.map(|link| link_works(&page, link)), [true, true, false, false]);
    }
}
