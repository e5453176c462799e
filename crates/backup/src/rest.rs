//! A repository on a server that speaks restic's REST protocol, version 2.

use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use http::{Method, Request, StatusCode, header};
use plasmavmc_backup_protocol::BackupError;
use rustic_core::Id;
use serde::Deserialize;
use ureq::{Agent, SendBody};

use crate::error::TARGET_TIMEOUT;
use crate::storage::{Extent, FileKind, Listing, parse_file_name};
use crate::upload::Uploads;

const V2_MEDIA_TYPE: &str = "application/vnd.x.restic.rest.v2";
/// A server may close a connection that was idle, or restart.
const RETRY_DELAYS: [Duration; 3] = [Duration::ZERO, Duration::from_secs(1), Duration::from_secs(3)];

pub struct RestBackend {
    agent: Agent,
    /// Without the login, and with a slash at the end.
    url: String,
    login: Option<String>,
    uploads: Arc<Uploads>,
}

#[derive(Deserialize)]
struct ListedFile {
    name: String,
    size: u64,
}

impl RestBackend {
    pub fn new(url: &str, uploads: &Arc<Uploads>) -> Result<Self, BackupError> {
        let (scheme, rest) = url.split_once("://").unwrap_or(("", url));
        let (login, location) = rest
            .rsplit_once('@')
            .map_or((None, rest), |(login, location)| (Some(login), location));
        let url = format!("{scheme}://{}/", location.trim_end_matches('/'));
        let agent = plasmavmc_images::fetch::http_client(&url, TARGET_TIMEOUT);
        Ok(Self {
            agent: agent.map_err(|_| BackupError::Address(format!("rest:{url}")))?,
            url,
            uploads: Arc::clone(uploads),
            login: login.map(|login| format!("Basic {}", BASE64_STANDARD.encode(login))),
        })
    }

    /// The body of the answer. `None`: there is no such file.
    fn request(
        &self,
        method: &Method,
        path: &str,
        range: Option<&str>,
        body: &[u8],
    ) -> Result<Option<Vec<u8>>, BackupError> {
        let once = || {
            let mut request = Request::builder().method(method).uri(format!("{}{path}", self.url));
            let headers = [
                (header::ACCEPT, Some(V2_MEDIA_TYPE)),
                (header::AUTHORIZATION, self.login.as_deref()),
                (header::RANGE, range),
            ];
            for (name, value) in headers.into_iter().filter_map(|(name, value)| Some((name, value?))) {
                request = request.header(name, value);
            }
            let mut answer = match *method == Method::POST {
                true => {
                    let request = request.header(header::CONTENT_LENGTH, body.len());
                    // Only data counts as progress. A lock is also refreshed while something else hangs.
                    if path.starts_with(FileKind::Pack.directory()) {
                        self.agent
                            .run(request.body(SendBody::from_reader(&mut self.uploads.pace(body)))?)?
                    } else {
                        self.agent.run(request.body(body)?)?
                    }
                }
                false => self.agent.run(request.body(())?)?,
            };
            let body = answer.body_mut().with_config().limit(u32::MAX.into()).read_to_vec()?;
            Ok::<_, ureq::Error>((answer.status(), body))
        };
        let mut pauses = RETRY_DELAYS.into_iter();
        loop {
            let (problem, is_transient) = match once() {
                Ok((status, body)) if status.is_success() => return Ok(Some(body)),
                Ok((StatusCode::NOT_FOUND, _)) => return Ok(None),
                Ok((StatusCode::RANGE_NOT_SATISFIABLE, _)) if range.is_some() => return Ok(Some(Vec::new())),
                Ok((StatusCode::FORBIDDEN, _)) if *method == Method::DELETE => {
                    ("the repository is append-only".to_owned(), false)
                }
                Ok((status, _)) => (status.to_string(), status.is_server_error()),
                Err(error) => (error.to_string(), true),
            };
            match pauses.next().filter(|_| is_transient) {
                Some(pause) => std::thread::park_timeout(pause),
                None => return Err(BackupError::Target(format!("{method} {}{path}: {problem}", self.url))),
            }
        }
    }

    pub fn create(&self) -> Result<(), BackupError> {
        self.request(&Method::POST, "?create=true", None, &[]).map(drop)
    }

    pub fn list(&self, kind: FileKind) -> Result<Listing, BackupError> {
        if kind == FileKind::Config {
            let config = self.read(kind, &Id::default(), None)?;
            return Ok(Listing::from_iter(config.map(|it| (Id::default(), it.len() as u64))));
        }
        let path = format!("{}/", kind.directory());
        let listed = match self.request(&Method::GET, &path, None, &[])? {
            Some(listed) => listed,
            // There is no repository yet.
            None if kind == FileKind::Key => return Ok(Listing::new()),
            // Older versions of rclone answer so if a listing has failed. All list a missing directory as empty.
            None => {
                return Err(BackupError::Target(format!(
                    "cannot list {}{path}: not found",
                    self.url
                )));
            }
        };
        let listed: Option<Vec<ListedFile>> = serde_json::from_slice(&listed)
            .map_err(|error| BackupError::Target(format!("{} is not a restic REST server: {error}", self.url)))?;
        let files = listed.into_iter().flatten();
        Ok(files
            .filter_map(|file| Some((parse_file_name(&file.name)?, file.size)))
            .collect())
    }

    pub fn read(&self, kind: FileKind, id: &Id, part: Option<Extent>) -> Result<Option<Vec<u8>>, BackupError> {
        let range = part.map(|part| {
            let last = part.offset + u64::from(part.length.saturating_sub(1));
            format!("bytes={}-{last}", part.offset)
        });
        self.request(&Method::GET, &file_path(kind, id), range.as_deref(), &[])
    }

    pub fn write(&self, kind: FileKind, id: &Id, content: &[u8]) -> Result<(), BackupError> {
        let path = file_path(kind, id);
        match self.request(&Method::POST, &path, None, content)? {
            Some(_) => Ok(()),
            None => Err(BackupError::Target(format!("POST {}{path}: not found", self.url))),
        }
    }

    pub fn remove(&self, kind: FileKind, id: &Id) -> Result<(), BackupError> {
        self.request(&Method::DELETE, &file_path(kind, id), None, &[]).map(drop)
    }
}

/// The subdirectories of the packs are the server's own affair.
fn file_path(kind: FileKind, id: &Id) -> String {
    match kind {
        FileKind::Pack => format!("{}/{}", kind.directory(), id.to_hex().as_str()),
        _ => kind.path(id),
    }
}
