//! The format of the snapshot file. A node keeps only one snapshot.

use super::frame::{self, BadHeader, FrameRead, HEADER_LEN};
use super::{OpenError, SNAPSHOT_FILE};
use crate::types::Snapshot;
use crate::wire;
use prost::Message;
use proto::peer;
use std::io;
use units::Size;

const MAGIC: [u8; 8] = *b"pgctlsnp";

/// Encodes `snapshot` as the content of the file.
pub(super) fn write(snapshot: &Snapshot) -> io::Result<Vec<u8>> {
    let message = wire::encode_snapshot(snapshot).encode_to_vec();
    let frame = frame::frame(&message).ok_or_else(|| {
        io::Error::new(
            io::ErrorKind::FileTooLarge,
            format!("Raft snapshot is too large ({})", Size(message.len() as u64)),
        )
    })?;
    let mut bytes = frame::header(MAGIC).to_vec();
    bytes.extend(frame);
    Ok(bytes)
}

/// Decodes the file. It is replaced atomically and cannot be torn, so any defect is damage.
pub(super) fn read(bytes: &[u8], path: &str) -> Result<Snapshot, OpenError> {
    let damaged = |offset: usize, why: String| OpenError::Damaged {
        path: path.to_owned(),
        offset: offset as u64,
        why,
    };
    frame::check_header(bytes, MAGIC).map_err(|bad| match bad {
        BadHeader::Damaged(why) => damaged(0, why.to_owned()),
        BadHeader::Newer { found } => OpenError::Newer {
            path: path.to_owned(),
            found,
            known: frame::FORMAT,
        },
    })?;
    match frame::read_frame(bytes, HEADER_LEN) {
        FrameRead::Frame { contents, next } if next == bytes.len() => {
            let message =
                peer::Snapshot::decode(contents).map_err(|error| damaged(HEADER_LEN, error.to_string()))?;
            wire::decode_snapshot(message).map_err(|error| damaged(HEADER_LEN, error.to_string()))
        }
        FrameRead::Frame { next, .. } => Err(damaged(
            next,
            format!("unexpected data after the snapshot in {SNAPSHOT_FILE}"),
        )),
        FrameRead::Damaged(why) => Err(damaged(HEADER_LEN, why.to_owned())),
        FrameRead::End | FrameRead::Torn => Err(damaged(HEADER_LEN, "unexpected end of file".to_owned())),
    }
}
