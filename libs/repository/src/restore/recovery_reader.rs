//! Answers the `restore_command` of a restored server, for both `pgctl wal get` and the agent.
//!
//! The following segments are fetched, scanned, written and flushed in advance, so that a request is a check and a
//! link. They are written to unnamed files (`O_TMPFILE`) on the file system of `pg_wal`. The kernel removes those when
//! they are closed or the machine crashes, so no partial, stale or leftover file can exist. If such a file cannot be
//! written, as on NFS or a full disk, the segment stays in memory.
//!
//! Invariant: a file is served once, because the server then owns it and may recycle it.

use crate::error::Error;
use crate::repository::Repository;
use crate::restore::recovery::{RecoveryPlan, SegmentScan};
use crate::store::WRITE_MAX;
use crate::wal::read_ahead::{Fetch, ReadAhead, prefetched, read_ahead_depth};
use crate::wal::wal_name::WalName;
use nix::fcntl::{AT_FDCWD, AtFlags, OFlag};
use parking_lot::Mutex;
use std::borrow::Cow;
use std::fs::{File, Permissions};
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Serves the WAL of one recovery.
pub struct RecoveryReader {
    recovery: Arc<Recovery>,
    /// The number of segments to read ahead.
    depth: usize,
    read_ahead: Mutex<ReadAhead<RecoveryFile, Error>>,
}

struct Recovery {
    plan: RecoveryPlan,
    data_dir: PathBuf,
}

/// A WAL file for a restored server.
pub struct RecoveryFile {
    content: Content,
    /// `None` unless the file is a segment.
    scan: Option<SegmentScan>,
}

pub(super) enum Content {
    Memory(Vec<u8>),
    /// An unnamed, flushed file, and its size.
    Spooled(File, usize),
}

impl RecoveryReader {
    /// Creates a reader for the server on `data_dir`, which reads up to `read_ahead_bytes` in advance.
    #[must_use]
    pub fn new(plan: RecoveryPlan, data_dir: &Path, read_ahead_bytes: u64) -> RecoveryReader {
        let data_dir = data_dir.to_owned();
        RecoveryReader {
            depth: read_ahead_depth(read_ahead_bytes, plan.segment_bytes),
            recovery: Arc::new(Recovery { plan, data_dir }),
            read_ahead: Mutex::default(),
        }
    }

    #[must_use]
    pub fn plan(&self) -> &RecoveryPlan {
        &self.recovery.plan
    }

    /// Returns the file that the server requests now, and starts to fetch the segments after it. Returns `None` only if
    /// the server may safely treat the file as nonexistent.
    ///
    /// # Errors
    /// After any error, recovery must fail instead of ending normally. [`Error::Refused`] means that the segment is
    /// damaged or creates a tablespace in a forbidden location.
    pub async fn serve(
        &self,
        repository: &Repository,
        name: WalName,
    ) -> Result<Option<Arc<RecoveryFile>>, Error> {
        let started = self.advance_read_ahead(repository, name);
        // A segment with invalid records may have been repaired since it was fetched.
        let is_intact = |file: &Arc<RecoveryFile>| file.scan.as_ref().is_some_and(SegmentScan::is_intact);
        let file = match prefetched(started).await.filter(is_intact) {
            None => Box::pin(Arc::clone(&self.recovery).fetch(repository.clone(), name)).await?,
            file => file,
        };
        let Some(file) = file else { return Ok(None) };
        self.validate(repository, name, file).await.map(Some)
    }

    /// Takes the fetch of `name` that was started in advance, if any, and starts to fetch the segments after `name`.
    fn advance_read_ahead(
        &self,
        repository: &Repository,
        name: WalName,
    ) -> Option<Fetch<RecoveryFile, Error>> {
        let mut read_ahead = self.read_ahead.lock();
        let started = read_ahead.take(name);
        if let WalName::Segment(segment) = name {
            read_ahead.advance(&self.plan().next_segments(segment, self.depth), |name| {
                let fetching = Arc::clone(&self.recovery).fetch(repository.clone(), name);
                async move { fetching.await.map_err(Arc::new) }
            });
        }
        started
    }

    /// Like [`RecoveryReader::serve`], for a file from another source.
    pub async fn serve_content(
        &self,
        repository: &Repository,
        name: WalName,
        content: Vec<u8>,
    ) -> Result<Arc<RecoveryFile>, Error> {
        let file = Arc::clone(&self.recovery).prepare(name, content).await?;
        self.validate(repository, name, file).await
    }

    /// Rejects a segment that is damaged or creates a tablespace in a forbidden location.
    async fn validate(
        &self,
        repository: &Repository,
        name: WalName,
        file: Arc<RecoveryFile>,
    ) -> Result<Arc<RecoveryFile>, Error> {
        if let (WalName::Segment(segment), Some(scan)) = (name, &file.scan) {
            let Recovery { plan, data_dir } = &*self.recovery;
            Box::pin(plan.validate_segment(repository, segment, &file.content, scan, data_dir)).await?;
        }
        Ok(file)
    }
}

impl Recovery {
    async fn fetch(
        self: Arc<Self>,
        repository: Repository,
        name: WalName,
    ) -> Result<Option<Arc<RecoveryFile>>, Error> {
        match self.plan.fetch(&repository, name).await? {
            Some(fetched) if !self.would_truncate(name, &fetched.content) => {
                self.prepare(name, fetched.content).await.map(Some)
            }
            _ => Ok(None),
        }
    }

    /// Returns whether serving `content` would replace a more complete file in `pg_wal`, which the server has streamed
    /// or an operator has salvaged.
    ///
    /// If a timeline's first segment is not archived, the plan substitutes the parent timeline's copy (`fork_copy`),
    /// with zeros after the timeline switch. A local file with the same beginning has at least as much WAL.
    fn would_truncate(&self, name: WalName, content: &[u8]) -> bool {
        let segment_bytes = self.plan.segment_bytes.max(1);
        let (WalName::Segment(segment), Some(fork)) = (name, self.plan.fork_copy) else {
            return false;
        };
        let has_substitute_from_parent =
            segment.timeline > fork.timeline && segment.number(segment_bytes) == fork.number;
        if !has_substitute_from_parent {
            return false;
        }
        let switch_offset = usize::try_from(fork.end.0 % segment_bytes).unwrap_or(usize::MAX);
        let Some((before_switch, after_switch)) = content.split_at_checked(switch_offset) else {
            return false;
        };
        let ends_at_switch = after_switch.iter().all(|byte| *byte == 0);
        let local_path = self.data_dir.join("pg_wal").join(name.to_string());
        ends_at_switch && os_account::read(&local_path).is_ok_and(|local| local.starts_with(before_switch))
    }

    /// Checks a segment's records, and writes it to an unnamed file (spools it). Other files stay in memory.
    async fn prepare(self: Arc<Self>, name: WalName, content: Vec<u8>) -> Result<Arc<RecoveryFile>, Error> {
        let preparing = tokio::task::spawn_blocking(move || {
            let (scan, spooled) = match name {
                WalName::Segment(segment) => (
                    Some(self.plan.scan(segment, &content)),
                    spool(&self.data_dir.join("pg_wal"), &content).ok(),
                ),
                _ => (None, None),
            };
            let content = spooled.unwrap_or(Content::Memory(content));
            Arc::new(RecoveryFile { content, scan })
        });
        preparing.await.map_err(|error| Error::refused(name, error))
    }
}

/// Writes an unnamed file in `directory`. Flushing it here shortens the flush that the server waits for.
fn spool(directory: &Path, content: &[u8]) -> io::Result<Content> {
    let mut file = os_account::scope(|| {
        let mut options = File::options();
        options.read(true).write(true).mode(0o600);
        let file = options.custom_flags(OFlag::O_TMPFILE.bits()).open(directory)?;
        // Like the server, let the group read the file if it can read the directory.
        file.set_permissions(Permissions::from_mode(directory.metadata()?.mode() & 0o640))?;
        Ok(file)
    })?;
    content
        .chunks(WRITE_MAX)
        .try_for_each(|piece| file.write_all(piece))?;
    file.sync_data()?;
    Ok(Content::Spooled(file, content.len()))
}

impl Content {
    /// Returns up to `limit` bytes from the start.
    pub(super) fn head(&self, limit: usize) -> io::Result<Cow<'_, [u8]>> {
        match self {
            Content::Memory(content) => Ok(Cow::Borrowed(&content[..limit.min(content.len())])),
            Content::Spooled(file, size) => {
                let mut head = vec![0; limit.min(*size)];
                file.read_exact_at(&mut head, 0).map(|()| Cow::Owned(head))
            }
        }
    }
}

impl RecoveryFile {
    /// Gives the file the name `path`, and returns its size. Returns `None` if the caller must write
    /// [`RecoveryFile::read`] instead. An existing file is never replaced, so a late reply to an abandoned request
    /// cannot overwrite the segment of a later one.
    #[must_use]
    pub fn link(&self, path: &Path) -> Option<usize> {
        let Content::Spooled(file, size) = &self.content else {
            return None;
        };
        let source = format!("/proc/self/fd/{}", file.as_raw_fd());
        let flags = AtFlags::AT_SYMLINK_FOLLOW;
        let link = || {
            Ok(nix::unistd::linkat(
                AT_FDCWD,
                Path::new(&source),
                AT_FDCWD,
                path,
                flags,
            )?)
        };
        os_account::scope(link).ok().map(|()| *size)
    }

    /// Returns the whole content.
    pub fn read(&self) -> io::Result<Cow<'_, [u8]>> {
        self.content.head(usize::MAX)
    }
}

#[cfg(test)]
mod tests;
