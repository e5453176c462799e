//! The files of the web page, as `cargo xtask web` has built them. The page itself is in `page/`.

#![forbid(unsafe_code)]

use std::borrow::Cow;

/// Name, content, and the content compressed with gzip.
const FILES: &[(&str, &[u8], &[u8])] = include!(concat!(env!("OUT_DIR"), "/files.rs"));
/// In a debug build, this names a directory to serve instead: whoever edits the page need not build the server again.
const DIRECTORY_ENV: &str = "PAGE_DIR";

#[derive(Debug)]
pub struct File {
    pub content: Cow<'static, [u8]>,
    pub is_gzip: bool,
    pub media_type: &'static str,
    /// Its name has the hash of its content.
    pub is_immutable: bool,
}

/// The file at this path of a request.
pub fn find(path: &str, takes_gzip: bool) -> Option<File> {
    let name = match path.strip_prefix('/').filter(|name| !name.contains('/'))? {
        "" => "index.html",
        name => name,
    };
    let (media_type, is_immutable) = match name.rsplit_once('.')?.1 {
        "html" => ("text/html; charset=utf-8", false),
        "txt" => ("text/plain; charset=utf-8", false),
        "js" => ("text/javascript", true),
        "css" => ("text/css", true),
        _ => return None,
    };
    let (content, is_gzip) = match std::env::var(DIRECTORY_ENV).ok().filter(|_| cfg!(debug_assertions)) {
        Some(directory) => (std::fs::read(format!("{directory}/{name}")).ok()?.into(), false),
        None => {
            let (_, plain, gzip) = FILES.iter().find(|(known, ..)| *known == name)?;
            (Cow::Borrowed(if takes_gzip { *gzip } else { *plain }), takes_gzip)
        }
    };
    Some(File {
        content,
        is_gzip,
        media_type,
        is_immutable,
    })
}
