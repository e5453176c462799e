//! Streams a snapshot to another member or to a backup client in parts, never as a whole.

use bytes::Bytes;
use futures::{Stream, StreamExt};

use crate::proto;
use crate::state::SnapshotFile;

const CHUNK_BYTES: usize = 256 << 10;

/// The messages that carry a snapshot.
pub fn snapshot_messages(start: proto::SnapshotStart, file: SnapshotFile) -> impl Stream<Item = proto::SnapshotPart> {
    use proto::snapshot_part::Part;
    let first = futures::stream::iter([proto::SnapshotPart {
        part: Some(Part::Start(start)),
    }]);
    first.chain(chunks(file).map(|data| proto::SnapshotPart {
        part: Some(Part::Data(data)),
    }))
}

/// The bytes of a snapshot in parts. An unreadable part ends the stream early, which the receiver detects.
pub fn chunks(file: SnapshotFile) -> impl Stream<Item = Bytes> {
    futures::stream::unfold((file, 0), |(file, offset)| async move {
        let data = match file.read_at(offset, CHUNK_BYTES) {
            Ok(data) if !data.is_empty() => data,
            Ok(_) => return None,
            Err(error) => {
                tracing::warn!(%error, path = %file.path.display(), "failed to read a snapshot");
                return None;
            }
        };
        let next = offset + data.len() as u64;
        Some((data, (file, next)))
    })
}
