//! Merges the tar archives that a server sends, one per tablespace, into a single archive.
//!
//! The output has a link for each tablespace, then each tablespace's files under `pg_tblspc/OID/` (as the manifest
//! names them), then the data directory, and finally the manifest.

use agent_core::pg::tar_header::{BLOCK_BYTES, FILE, LINK, NAME_MAX, NameTooLong, TarHeader};

/// The two empty blocks that end an archive.
const END_MARKER_BYTES: usize = 2 * BLOCK_BYTES;
const MANIFEST: &str = "backup_manifest";

/// Why the server's archives could not be merged.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum MergeError {
    #[error(
        "tablespace {oid} is an in-place tablespace ({location}), which PostgreSQL supports only for \
         testing; drop it"
    )]
    InPlaceTablespace { oid: u32, location: String },
    #[error("cannot back up the tablespace at \"{location}\": its path is longer than {NAME_MAX} bytes")]
    LocationTooLong { location: String },
    #[error("file name \"{name}\" is too long for a tar archive")]
    NameTooLong { name: String },
    #[error("file \"{name}\" has no valid size in the server's archive")]
    InvalidSize { name: String },
    #[error("the server's archive ends in the middle of a file")]
    Truncated,
    #[error("the server's archive has data after its end marker")]
    DataAfterEnd,
    #[error("the server sent no backup manifest")]
    NoManifest,
}

/// Consumes the archives one after another. [`Merger::take`] returns the merged output.
#[derive(Debug, Default)]
pub(crate) struct Merger {
    /// The prefix for the names in the current archive.
    prefix: String,
    header: Vec<u8>,
    /// The bytes of the current file's content and padding that are still to come.
    remaining: u64,
    /// Whether the current archive's end marker was seen.
    ended: bool,
    manifest: Vec<u8>,
    out: Vec<u8>,
}

impl Merger {
    /// Writes the link for a tablespace.
    pub(crate) fn add_tablespace(&mut self, oid: u32, location: &str) -> Result<(), MergeError> {
        if !location.starts_with('/') {
            return Err(MergeError::InPlaceTablespace {
                oid,
                location: location.to_owned(),
            });
        }
        let mut link = new_header(&format!("pg_tblspc/{oid}"), LINK, 0)?;
        link.set_link_target(location)
            .map_err(|NameTooLong| MergeError::LocationTooLong {
                location: location.to_owned(),
            })?;
        self.out.extend(link.0);
        Ok(())
    }

    /// Starts the next archive: that of a tablespace or, with `None`, of the data directory.
    pub(crate) fn begin(&mut self, tablespace: Option<u32>) -> Result<(), MergeError> {
        self.check_at_boundary()?;
        self.prefix = tablespace.map_or(String::new(), |oid| format!("pg_tblspc/{oid}/"));
        self.ended = false;
        Ok(())
    }

    fn check_at_boundary(&self) -> Result<(), MergeError> {
        match self.remaining > 0 || !self.header.is_empty() {
            true => Err(MergeError::Truncated),
            false => Ok(()),
        }
    }

    /// Consumes the next bytes of the current archive.
    pub(crate) fn feed(&mut self, mut bytes: &[u8]) -> Result<(), MergeError> {
        while !bytes.is_empty() {
            if self.remaining > 0 {
                let count = usize::try_from(self.remaining)
                    .unwrap_or(usize::MAX)
                    .min(bytes.len());
                self.out.extend_from_slice(&bytes[..count]);
                self.remaining -= count as u64;
                bytes = &bytes[count..];
                continue;
            }
            let count = (BLOCK_BYTES - self.header.len()).min(bytes.len());
            self.header.extend_from_slice(&bytes[..count]);
            bytes = &bytes[count..];
            if let Ok(block) = self.header.as_slice().try_into() {
                self.header.clear();
                self.process_header(TarHeader(block))?;
            }
        }
        Ok(())
    }

    fn process_header(&mut self, mut header: TarHeader) -> Result<(), MergeError> {
        if header.is_end_marker() {
            self.ended = true;
            return Ok(());
        }
        if self.ended {
            return Err(MergeError::DataAfterEnd);
        }
        let name = String::from_utf8_lossy(header.name()).into_owned();
        // The links to tablespaces were already written.
        if header.type_flag() == LINK && name.trim_start_matches("./").starts_with("pg_tblspc/") {
            return Ok(());
        }
        let bytes = header
            .size()
            .ok_or_else(|| MergeError::InvalidSize { name: name.clone() })?;
        self.remaining = bytes.next_multiple_of(BLOCK_BYTES as u64);
        if !self.prefix.is_empty() {
            let name = format!("{}{name}", self.prefix);
            header
                .set_name(&name)
                .map_err(|NameTooLong| MergeError::NameTooLong { name })?;
        }
        self.out.extend(header.0);
        Ok(())
    }

    /// Consumes the next bytes of the manifest.
    pub(crate) fn feed_manifest(&mut self, bytes: &[u8]) {
        self.manifest.extend_from_slice(bytes);
    }

    /// Appends the manifest and the end marker, after all input was consumed.
    pub(crate) fn finish(&mut self) -> Result<(), MergeError> {
        self.check_at_boundary()?;
        if self.manifest.is_empty() {
            return Err(MergeError::NoManifest);
        }
        let manifest = std::mem::take(&mut self.manifest);
        self.out
            .extend(new_header(MANIFEST, FILE, manifest.len() as u64)?.0);
        let padding = manifest.len().next_multiple_of(BLOCK_BYTES) - manifest.len();
        self.out.extend(manifest);
        self.out.resize(self.out.len() + padding + END_MARKER_BYTES, 0);
        Ok(())
    }

    /// Returns the number of output bytes that have not been taken.
    pub(crate) fn buffered_len(&self) -> usize {
        self.out.len()
    }

    /// Removes and returns the output so far.
    pub(crate) fn take(&mut self) -> Vec<u8> {
        let capacity = self.out.capacity();
        std::mem::replace(&mut self.out, Vec::with_capacity(capacity))
    }
}

fn new_header(name: &str, type_flag: u8, size: u64) -> Result<TarHeader, MergeError> {
    TarHeader::new(name, type_flag, size).map_err(|NameTooLong| MergeError::NameTooLong {
        name: name.to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(name: &str, kind: u8, target: &str, content: &[u8]) -> Vec<u8> {
        let mut header = TarHeader::new(name, kind, content.len() as u64).expect("the name should fit");
        header.set_link_target(target).expect("the target should fit");
        let mut entry = header.0.to_vec();
        entry.extend_from_slice(content);
        entry.resize(entry.len().next_multiple_of(BLOCK_BYTES), 0);
        entry
    }

    /// Merges a sample tablespace and data directory, feeding the input in chunks of `step` bytes.
    fn merged(step: usize) -> Vec<u8> {
        let tablespace_archive = [
            entry("PG_15_202209061", b'5', "", b""),
            entry("PG_15_202209061/5/16385", FILE, "", &[7; 1000]),
            vec![0; END_MARKER_BYTES],
        ];
        let base = [
            entry("backup_label", FILE, "", b"START"),
            entry("./pg_tblspc/16384", LINK, "/srv/fast", b""),
            entry("global/pg_control", FILE, "", &[9; 512]),
            vec![0; END_MARKER_BYTES],
        ];
        let mut merger = Merger::default();
        merger.add_tablespace(16_384, "/srv/fast").expect("a tablespace");
        let mut out = merger.take();
        for (oid, archive) in [(Some(16_384), tablespace_archive.concat()), (None, base.concat())] {
            merger.begin(oid).expect("the archive starts");
            for chunk in archive.chunks(step) {
                merger.feed(chunk).expect("the chunk is accepted");
                out.extend(merger.take());
            }
        }
        for chunk in b"{ manifest }".chunks(step) {
            merger.feed_manifest(chunk);
        }
        merger.finish().expect("the archive is complete");
        out.extend(merger.take());
        out
    }

    #[test]
    fn merges_archives_for_any_chunk_size() {
        let expected = [
            entry("pg_tblspc/16384", LINK, "/srv/fast", b""),
            entry("pg_tblspc/16384/PG_15_202209061", b'5', "", b""),
            entry("pg_tblspc/16384/PG_15_202209061/5/16385", FILE, "", &[7; 1000]),
            entry("backup_label", FILE, "", b"START"),
            entry("global/pg_control", FILE, "", &[9; 512]),
            entry(MANIFEST, FILE, "", b"{ manifest }"),
            vec![0; END_MARKER_BYTES],
        ]
        .concat();
        for step in [1, 511, 512, 513, 100_000] {
            assert!(
                merged(step) == expected,
                "the output differs for chunks of {step} bytes"
            );
        }
    }

    #[test]
    fn rejects_incomplete_or_invalid_archives() {
        let mut merger = Merger::default();
        assert!(
            merger.add_tablespace(1, "pg_tblspc/1").is_err(),
            "an in-place tablespace must be rejected"
        );
        assert!(
            merger
                .add_tablespace(1, &format!("/{}", "x".repeat(NAME_MAX)))
                .is_err()
        );
        assert!(
            merger.finish().is_err(),
            "a backup without a manifest must be rejected"
        );
        let file = entry("a", FILE, "", b"content");
        merger.begin(Some(1)).expect("begins");
        merger.feed(&file[..600]).expect("the chunk is accepted");
        assert!(
            merger.begin(None).is_err(),
            "an archive that ends inside a file must be rejected"
        );
        let mut merger = Merger::default();
        merger.begin(None).expect("begins");
        let after_end = [vec![0; END_MARKER_BYTES], file].concat();
        assert_eq!(merger.feed(&after_end), Err(MergeError::DataAfterEnd));
        let mut merger = Merger::default();
        merger.begin(Some(1)).expect("begins");
        let long = entry(&"x".repeat(NAME_MAX), FILE, "", b"");
        assert!(
            matches!(merger.feed(&long), Err(MergeError::NameTooLong { .. })),
            "a name that is too long with its prefix must be rejected"
        );
    }
}
