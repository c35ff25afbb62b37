//! A streaming parser for the ustar archives in which base backups and dumps are stored.

use crate::error::ArchiveError;
use crate::store::WRITE_MAX;
use pg_formats::tar_header::{self, BLOCK_BYTES, TarHeader};

/// A file, directory or link in the archive.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Entry {
    /// A relative path without `.` and `..` components.
    pub path: String,
    pub kind: EntryKind,
    pub mode: u32,
    pub bytes: u64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum EntryKind {
    File,
    Directory,
    /// A symbolic link, with its target.
    Link(String),
}

/// Receives each entry of an archive: `begin`, then `content` in chunks of at most [`WRITE_MAX`] bytes, then `end`.
pub(crate) trait Visitor {
    fn begin(&mut self, entry: &Entry) -> Result<(), ArchiveError>;
    fn content(&mut self, entry: &Entry, piece: &[u8]) -> Result<(), ArchiveError>;
    fn end(&mut self, entry: &Entry) -> Result<(), ArchiveError>;
}

/// Parses an archive incrementally, and passes its entries to a visitor.
#[derive(Debug, Default)]
pub(crate) struct TarParser {
    /// The bytes of the next header that have arrived so far.
    header: Vec<u8>,
    current: Option<Entry>,
    /// The content bytes of `current` that are still to come.
    remaining: u64,
    /// The padding bytes to skip before the next header.
    padding: u64,
    /// Whether the archive's end marker was seen.
    ended: bool,
}

impl TarParser {
    /// Parses the next bytes of the archive.
    pub(crate) fn feed(&mut self, mut bytes: &[u8], visitor: &mut impl Visitor) -> Result<(), ArchiveError> {
        while !bytes.is_empty() {
            if let Some(entry) = &self.current
                && self.remaining > 0
            {
                let (piece, rest) = bytes.split_at(clamp_len(self.remaining, bytes.len()).min(WRITE_MAX));
                visitor.content(entry, piece)?;
                self.remaining -= piece.len() as u64;
                bytes = rest;
                self.end_if_done(visitor)?;
            } else if self.padding > 0 {
                let skipped = clamp_len(self.padding, bytes.len());
                self.padding -= skipped as u64;
                bytes = &bytes[skipped..];
            } else {
                let needed = (BLOCK_BYTES - self.header.len()).min(bytes.len());
                self.header.extend_from_slice(&bytes[..needed]);
                bytes = &bytes[needed..];
                if let Ok(block) = self.header.as_slice().try_into() {
                    self.header.clear();
                    self.process_header(&TarHeader(block), visitor)?;
                }
            }
        }
        Ok(())
    }

    /// Checks that the archive is complete.
    pub(crate) fn finish(&self) -> Result<(), ArchiveError> {
        // pg_basebackup 13 and 14 do not pad the manifest that they append, so the second of the two
        // terminating zero blocks is incomplete.
        let is_trailer = self.ended && self.header.iter().all(|byte| *byte == 0);
        if self.current.is_some() || self.remaining > 0 || !(self.header.is_empty() || is_trailer) {
            return Err(ArchiveError::TruncatedFile);
        }
        if !self.ended {
            return Err(ArchiveError::NoEndMarker);
        }
        Ok(())
    }

    fn process_header(&mut self, header: &TarHeader, visitor: &mut impl Visitor) -> Result<(), ArchiveError> {
        if header.is_end_marker() {
            self.ended = true;
            return Ok(());
        }
        if self.ended {
            return Err(ArchiveError::DataAfterEnd);
        }
        let entry = parse_header(header)?;
        self.remaining = entry.bytes;
        self.padding = entry.bytes.next_multiple_of(BLOCK_BYTES as u64) - entry.bytes;
        visitor.begin(&entry)?;
        self.current = Some(entry);
        self.end_if_done(visitor)
    }

    fn end_if_done(&mut self, visitor: &mut impl Visitor) -> Result<(), ArchiveError> {
        if self.remaining == 0
            && let Some(entry) = self.current.take()
        {
            visitor.end(&entry)?;
        }
        Ok(())
    }
}

fn clamp_len(remaining: u64, available: usize) -> usize {
    usize::try_from(remaining).unwrap_or(usize::MAX).min(available)
}

fn parse_header(header: &TarHeader) -> Result<Entry, ArchiveError> {
    if !header.has_valid_checksum() {
        return Err(ArchiveError::HeaderChecksum);
    }
    let name = parse_text(header.name())?;
    let prefix = parse_text(header.prefix())?;
    let path = if prefix.is_empty() {
        name
    } else {
        format!("{prefix}/{name}")
    };
    let path = sanitize_path(&path)?;
    let invalid = |field| ArchiveError::HeaderField {
        field,
        path: path.clone(),
    };
    let mode = header.mode().ok_or_else(|| invalid("mode"))?;
    let bytes = header.size().ok_or_else(|| invalid("size"))?;
    let kind = match header.type_flag() {
        tar_header::FILE | 0 => EntryKind::File,
        tar_header::DIRECTORY => EntryKind::Directory,
        tar_header::LINK => EntryKind::Link(parse_text(header.link_target())?),
        other => {
            return Err(ArchiveError::UnsupportedType {
                path,
                flag: char::from(other),
            });
        }
    };
    Ok(Entry {
        bytes: if kind == EntryKind::File { bytes } else { 0 },
        path,
        kind,
        mode: u32::try_from(mode & 0o777).unwrap_or(0o600),
    })
}

/// Normalizes a path, and rejects one that could escape the destination directory.
pub(crate) fn sanitize_path(path: &str) -> Result<String, ArchiveError> {
    let components: Vec<&str> = path
        .split('/')
        .filter(|component| !component.is_empty() && *component != ".")
        .collect();
    if path.starts_with('/') || components.contains(&"..") {
        return Err(ArchiveError::UnsafePath(path.to_owned()));
    }
    Ok(components.join("/"))
}

fn parse_text(field: &[u8]) -> Result<String, ArchiveError> {
    std::str::from_utf8(field)
        .map(str::to_owned)
        .map_err(|_| ArchiveError::NameEncoding)
}

#[cfg(test)]
pub(crate) mod tests;
