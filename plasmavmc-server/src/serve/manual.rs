//! Serves the manual, which the package has installed. It is the same for everybody, and needs no login.

use std::path::{Path, PathBuf};

use axum::body::Body;
use axum::extract::State;
use axum::response::{IntoResponse, Redirect, Response};
use http::header::{CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, X_CONTENT_TYPE_OPTIONS};
use http::{StatusCode, Uri};
use tokio_util::io::ReaderStream;

pub const ROUTES: [&str; 3] = ["/docs", "/docs/", "/docs/{*file}"];
/// The hashes of mdBook's inline scripts. The manual shares its origin with the web page, so no other script may run.
const SCRIPT_HASHES_FILE: &str = "inline-scripts";
const POLICY: &str = "default-src 'self'; style-src 'self' 'unsafe-inline'; img-src 'self' data:; base-uri 'none'; \
    frame-ancestors 'none'; script-src 'self'";

/// The file below the directory, and its media type.
fn resolve(name: &str) -> Option<(&Path, &'static str)> {
    let name = if name.is_empty() { "index.html" } else { name };
    let media_type = match name.rsplit_once('.')?.1 {
        "html" => "text/html; charset=utf-8",
        "css" => "text/css",
        "js" => "text/javascript",
        "png" => "image/png",
        "gif" => "image/gif",
        "svg" => "image/svg+xml",
        "woff2" => "font/woff2",
        _ => "text/plain; charset=utf-8",
    };
    let is_plain = |part: &str| !part.is_empty() && !part.starts_with('.');
    name.split('/').all(is_plain).then_some((Path::new(name), media_type))
}

pub async fn serve(State(directory): State<PathBuf>, uri: Uri) -> Response {
    let Some(name) = uri.path().strip_prefix("/docs/") else {
        return Redirect::temporary("/docs/").into_response();
    };
    let Ok(hashes) = tokio::fs::read_to_string(directory.join(SCRIPT_HASHES_FILE)).await else {
        let text = "the manual is not installed on this host: it comes with the package, or see the setting manual\n";
        return (StatusCode::NOT_FOUND, text).into_response();
    };
    let opened = match resolve(name) {
        Some((file, media_type)) => tokio::fs::File::open(directory.join(file))
            .await
            .ok()
            .zip(Some(media_type)),
        None => None,
    };
    let Some((file, media_type)) = opened else {
        return (StatusCode::NOT_FOUND, "the manual has no such page: start at /docs/\n").into_response();
    };
    let policy = format!("{POLICY} {}", hashes.trim());
    let headers = [
        (CONTENT_TYPE, media_type),
        (CONTENT_SECURITY_POLICY, &policy),
        (CACHE_CONTROL, "max-age=600"),
        (X_CONTENT_TYPE_OPTIONS, "nosniff"),
    ];
    (headers, Body::from_stream(ReaderStream::with_capacity(file, 32 << 10))).into_response()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_name_leads_out_of_the_directory() {
        assert_eq!(resolve("runbooks/a.html").unwrap().0, Path::new("runbooks/a.html"));
        for name in [
            "../tls/ca.key",
            "a/../../ca.key",
            "/etc/a.key",
            "a//b.html",
            ".hidden.html",
        ] {
            assert_eq!(resolve(name), None, "{name}");
        }
    }
}
