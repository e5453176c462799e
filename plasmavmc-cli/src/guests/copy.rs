//! `plasmavmc guest cp`: copies a file into a guest, or out of it. It gets its name when it is complete.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use plasmavmc_proto::api::{Progress, ReadGuestFileRequest, WriteGuestFileRequest};
use tokio::fs::File;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;

use super::{client, failed};
use crate::context::Context;
use crate::failure::Failure;
use crate::parse::parse_vm;
use crate::private_file::PrivateFile;
use crate::progress::StepLine;

const PIECE_BYTES: usize = 256 * 1024;
/// How many pieces may wait for the server.
const WAITING: usize = 4;
/// How long the server may take for a piece.
const GOES_ON_WITHIN: Duration = Duration::from_secs(120);
/// The progress of a copy that takes longer is shown.
const SHOWN_AFTER: Duration = Duration::from_secs(1);
/// Programs do not get special rights by being copied.
const PERMISSIONS: u32 = 0o777;

/// One side of a copy.
#[derive(Debug, PartialEq, Eq)]
enum Place {
    Guest { vm: String, path: String },
    Here(PathBuf),
}

impl Place {
    /// `VM:/PATH` is in a guest. A file here whose name has a colon is written as `./NAME`.
    fn of(text: &str) -> Self {
        match text.split_once(':') {
            Some((vm, path)) if parse_vm(vm).is_ok() => Place::Guest {
                vm: vm.to_owned(),
                path: path.to_owned(),
            },
            _ => Place::Here(text.into()),
        }
    }
}

pub async fn run(context: &Context, from: &str, to: &str) -> Result<(), Failure> {
    let mut progress = Shown::new(context, format!("copy {from} to {to}"));
    match (Place::of(from), Place::of(to)) {
        (Place::Here(file), Place::Guest { vm, path }) => put(context, &file, vm, path, &mut progress).await,
        (Place::Guest { vm, path }, Place::Here(file)) => get(context, vm, path, file, &mut progress).await,
        _ => Err(Failure::Usage(
            "exactly one path must be in a guest and the other local: specify the guest path as \
             VM:/PATH"
                .to_owned(),
        )),
    }
}

async fn get(
    context: &Context,
    vm: String,
    path: String,
    mut to: PathBuf,
    progress: &mut Shown<'_>,
) -> Result<(), Failure> {
    if to.is_dir() {
        to.push(path.rsplit('/').next().unwrap_or_default());
    }
    let doing = progress.doing.clone();
    let not_written = |error| Failure::io(format!("write {}", to.display()), error);
    let mut pieces = context
        .client
        .follow(&doing, ReadGuestFileRequest { id: vm, path })
        .await?;
    let mut file = PrivateFile::create(&to).map_err(not_written)?;
    let (mut mode, mut done_bytes, mut total_bytes) = (0, 0, 0);
    loop {
        let Ok(piece) = timeout(GOES_ON_WITHIN, pieces.message()).await else {
            return Err(late(&doing));
        };
        let Some(piece) = piece.map_err(|status| failed(&doing, &status))? else {
            break;
        };
        file.write(&piece.data).map_err(not_written)?;
        mode |= piece.mode;
        total_bytes += piece.file_bytes;
        done_bytes += piece.data.len() as u64;
        progress.show(done_bytes, total_bytes);
    }
    file.keep().map_err(not_written)?;
    // A guest must not decide that other users of this machine may change the file.
    let permissions = std::fs::Permissions::from_mode(mode & PERMISSIONS & !0o022);
    std::fs::set_permissions(&to, permissions).map_err(not_written)
}

async fn put(
    context: &Context,
    from: &Path,
    vm: String,
    mut path: String,
    progress: &mut Shown<'_>,
) -> Result<(), Failure> {
    let doing = progress.doing.clone();
    let not_read = |error| Failure::io(format!("read {}", from.display()), error);
    let file = File::open(from).await.map_err(not_read)?;
    let found = file.metadata().await.map_err(not_read)?;
    if !found.is_file() {
        return Err(Failure::Usage(format!("{} is not a file", from.display())));
    }
    if path.ends_with('/') {
        path.push_str(&from.file_name().unwrap_or_default().to_string_lossy());
    }
    let first = WriteGuestFileRequest {
        id: vm,
        path,
        mode: found.permissions().mode() & PERMISSIONS,
        data: Vec::new(),
        file_bytes: Some(found.len()),
    };
    let mut client = client(context, &doing).await?;
    let (pieces, queue) = mpsc::channel(WAITING);
    tokio::select! {
        answer = client.write_guest_file(ReceiverStream::new(queue)) => match answer {
            Ok(_) => Ok(()),
            Err(status) => Err(failed(&doing, &status)),
        },
        // What is added to the file meanwhile is not part of it.
        failure = pass_on(file.take(found.len()), first, pieces, progress) => Err(failure),
    }
}

/// Returns only if something is wrong: otherwise the server answers first.
async fn pass_on(
    mut file: impl AsyncRead + Unpin,
    first: WriteGuestFileRequest,
    pieces: mpsc::Sender<WriteGuestFileRequest>,
    progress: &mut Shown<'_>,
) -> Failure {
    let (mut done_bytes, total_bytes) = (0, first.file_bytes.unwrap_or_default());
    let mut next = first;
    loop {
        done_bytes += next.data.len() as u64;
        match timeout(GOES_ON_WITHIN, pieces.send(next)).await {
            Ok(Ok(())) => progress.show(done_bytes, total_bytes),
            // The server has stopped reading. Its answer says why.
            Ok(Err(_)) => break,
            Err(_) => return late(&progress.doing),
        }
        let mut data = vec![0; PIECE_BYTES];
        match file.read(&mut data).await {
            Ok(0) => break,
            Ok(count) => data.truncate(count),
            Err(error) => return Failure::io(progress.doing.as_str(), error),
        }
        next = WriteGuestFileRequest {
            data,
            ..Default::default()
        };
    }
    drop(pieces);
    sleep(GOES_ON_WITHIN).await;
    late(&progress.doing)
}

fn late(doing: &str) -> Failure {
    Failure::BrokeOff {
        doing: doing.to_owned(),
        why: format!("the server did not respond for {} s", GOES_ON_WITHIN.as_secs()),
    }
}

/// The progress, once it is worth a line.
struct Shown<'a> {
    context: &'a Context,
    doing: String,
    begun: Instant,
    line: Option<StepLine>,
}

impl<'a> Shown<'a> {
    fn new(context: &'a Context, doing: String) -> Self {
        Self {
            context,
            doing,
            begun: Instant::now(),
            line: None,
        }
    }

    fn show(&mut self, done_bytes: u64, total_bytes: u64) {
        if self.begun.elapsed() < SHOWN_AFTER {
            return;
        }
        let line = self.line.get_or_insert_with(|| StepLine::new(&self.context.screen));
        line.say(self.doing.clone());
        line.advance(Progress {
            done_bytes,
            total_bytes,
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_in_a_guest_is_told_from_one_here() {
        let guest = |vm: &str, path: &str| Place::Guest {
            vm: vm.to_owned(),
            path: path.to_owned(),
        };
        let table = [
            ("web:/etc/hosts", guest("web", "/etc/hosts")),
            ("101:/srv/", guest("101", "/srv/")),
            ("hosts", Place::Here("hosts".into())),
            ("./a:b", Place::Here("./a:b".into())),
            ("/srv/a:b", Place::Here("/srv/a:b".into())),
            (":x", Place::Here(":x".into())),
        ];
        for (text, expected) in table {
            assert_eq!(Place::of(text), expected, "{text}");
        }
    }
}
