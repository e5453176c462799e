//! A mirror of Debian's packages and a registry of container images, for guests that reach no internet.
//!
//! The images have the names that the example uses. They are made of busybox, and stand in for the real programs.

use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use axum::extract::State;
use axum::http::{StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use tokio::net::TcpListener;
use tokio_util::task::AbortOnDropHandle;

use crate::lab::cluster::run_tool;
use crate::lab::machine::guest_dir_containing;

/// The debian guest has this address in its list of mirrors.
pub const MIRROR_ADDRESS: &str = "10.77.0.1:5000";
const MANIFEST_MEDIA_TYPE: &str = "application/vnd.docker.distribution.manifest.v2+json";

/// Name, tag and program of each image. The wiki shows what its database has answered, which it finds by its
/// variables.
const IMAGES: [(&str, &str, &str); 2] = [
    (
        "library/postgres",
        "16",
        "cd /var/lib/postgresql/data; echo database $POSTGRES_DB >index.html; exec httpd -f -p 5432",
    ),
    (
        "requarks/wiki",
        "2",
        "until wget -O index.html http://$DB_HOST:$DB_PORT/; do sleep 1; done; exec httpd -f -p 3000",
    ),
];

/// Serves until the returned value is dropped. `directory` must not exist yet.
pub async fn serve(directory: &Path) -> Result<AbortOnDropHandle<()>> {
    let packages = guest_dir_containing("mirror", "busybox")?;
    std::fs::create_dir(directory)?;
    symlink(packages.join("debian"), directory.join("debian"))?;
    let layer = build_image_layer(directory, &packages.join("busybox"))?;
    for (name, tag, program) in IMAGES {
        add_image(&directory.join("v2").join(name), tag, program, &layer)?;
    }
    let listener = TcpListener::bind(MIRROR_ADDRESS).await?;
    let routes = axum::Router::new()
        .fallback(serve_file)
        .with_state(directory.to_owned());
    // It fails only if it cannot accept connections, which the guests then show.
    let serving = async move { drop(axum::serve(listener, routes).await) };
    Ok(AbortOnDropHandle::new(tokio::spawn(serving)))
}

async fn serve_file(State(directory): State<PathBuf>, uri: Uri) -> Response {
    let path = uri.path().trim_start_matches('/');
    match tokio::fs::read(directory.join(path)).await {
        Ok(bytes) if path.contains("/manifests/") => {
            ([(header::CONTENT_TYPE, MANIFEST_MEDIA_TYPE)], bytes).into_response()
        }
        Ok(bytes) => bytes.into_response(),
        // Docker asks this first, to learn that there is a registry.
        Err(_) if path == "v2/" => StatusCode::OK.into_response(),
        Err(_) => StatusCode::NOT_FOUND.into_response(),
    }
}

/// The files of both images, as a tar archive.
fn build_image_layer(directory: &Path, busybox: &Path) -> Result<Vec<u8>> {
    let programs = directory.join("layer/bin");
    std::fs::create_dir_all(&programs)?;
    std::fs::copy(busybox, programs.join("busybox"))?;
    for name in ["sh", "httpd", "wget", "sleep"] {
        symlink("busybox", programs.join(name))?;
    }
    run_tool("tar", &["-cf", "layer.tar", "-C", "layer", "bin"], directory)?;
    std::fs::read(directory.join("layer.tar")).context("reading the layer")
}

fn add_image(repository: &Path, tag: &str, program: &str, layer: &[u8]) -> Result<()> {
    let put = |kind: &str, name: &str, bytes: &[u8]| {
        std::fs::create_dir_all(repository.join(kind))?;
        std::fs::write(repository.join(kind).join(name), bytes)
    };
    let digest = |bytes: &[u8]| format!("sha256:{}", hex::encode(Sha256::digest(bytes)));
    let blob = |media_type: &str, bytes: &[u8]| -> Result<Value> {
        put("blobs", &digest(bytes), bytes)?;
        Ok(json!({ "mediaType": media_type, "size": bytes.len(), "digest": digest(bytes) }))
    };
    let config = json!({
        "architecture": "amd64",
        "os": "linux",
        "config": { "Env": ["PATH=/bin"], "Cmd": ["sh", "-c", program] },
        "rootfs": { "type": "layers", "diff_ids": [digest(layer)] },
    });
    let manifest = json!({
        "schemaVersion": 2,
        "mediaType": MANIFEST_MEDIA_TYPE,
        "config": blob("application/vnd.docker.container.image.v1+json", config.to_string().as_bytes())?,
        "layers": [blob("application/vnd.docker.image.rootfs.diff.tar", layer)?],
    });
    let manifest = manifest.to_string().into_bytes();
    put("manifests", tag, &manifest)?;
    Ok(put("manifests", &digest(&manifest), &manifest)?)
}
