//! Reads objects for verification, and parses the archives of base backups.

use super::files::Files;
use super::pages::{Pages, PagesSay};
use super::{Findings, Verified, Wrong, name_of};
use crate::blocks::{check_part, read_index};
use crate::catalogue::{Catalogue, hash_of};
use crate::error::Error;
use crate::layout::Line;
use crate::page_header::check_segment;
use crate::repository::Repository;
use crate::store::Listed;
use crate::tablespaces::Seen;
use crate::tar::{Entry, EntryKind, Visitor, Walker};
use crate::wal_check::{OpenRecord, check_records};
use crate::wal_name::Segment;
use agent_core::pg::{SystemId, TimelineHistory, TimelineId};
use futures::StreamExt;
use futures::future::OptionFuture;
use std::collections::{BTreeMap, BTreeSet};

/// The number of objects read concurrently.
const AT_ONCE: usize = 3;
/// The maximum number of differing files listed per backup.
const NAMED: usize = 20;

pub(super) struct Reading<'a, P> {
    pub repository: &'a Repository,
    pub line: &'a Line,
    /// The total number of stored bytes to read.
    pub all: u64,
    pub progress: P,
    pub verified: Verified,
    pub found: Findings,
    /// Used to recognize the last segment of a timeline, which is incomplete.
    pub histories: Vec<TimelineHistory>,
    /// The number of each timeline's last archived segment.
    pub last_segments: BTreeMap<TimelineId, u64>,
}

impl<P: FnMut(u64, u64)> Reading<'_, P> {
    pub(super) async fn read(mut self, chosen: &[&Listed], whole: &[&Catalogue]) -> Verified {
        let mut in_archives = BTreeSet::new();
        for entry in whole {
            in_archives.extend((0..entry.parts.len()).map(|number| self.line.part(&entry.id, number)));
        }
        let (parts, single): (Vec<&&Listed>, Vec<&&Listed>) = chosen
            .iter()
            .partition(|listed| in_archives.contains(&listed.key));
        let (repository, line) = (self.repository, self.line);
        let single: Vec<(String, u64)> = single
            .into_iter()
            .map(|listed| (listed.key.clone(), listed.bytes))
            .collect();
        // The keys are owned, so that the caller can run this future in a spawned task.
        let reads = single.into_iter().map(|(key, bytes)| async move {
            let looked = look(repository, line, &key).await;
            (key, bytes, looked)
        });
        // In order, because a WAL record can continue in the next segment.
        let mut reads = futures::stream::iter(reads).buffered(AT_ONCE);
        let mut open = None;
        while let Some((key, bytes, looked)) = reads.next().await {
            self.tell(bytes);
            match looked {
                Ok(Some((segment, content))) => open = self.check_wal(&key, segment, &content, open),
                Ok(None) => {}
                Err((wrong, why)) => self.found.add(&key, wrong, why),
            }
        }
        let sizes = parts
            .iter()
            .map(|listed| (listed.key.as_str(), listed.bytes))
            .collect();
        for entry in whole {
            self.take_apart(entry, &sizes).await;
        }
        self.verified.findings = self.found.found.into_values().collect();
        self.verified
    }

    fn check_wal(
        &mut self,
        key: &str,
        segment: Segment,
        content: &[u8],
        before: Option<(TimelineId, OpenRecord)>,
    ) -> Option<(TimelineId, OpenRecord)> {
        let before = before.filter(|(timeline, _)| *timeline == segment.timeline);
        match check_records(
            segment.start(content.len() as u64),
            content,
            before.map(|(_, open)| open),
        ) {
            Ok(open) => Some((segment.timeline, open?)),
            Err(damage) => {
                let mut ends = self.histories.iter().flat_map(|history| &history.switches);
                let is_last =
                    self.last_segments.get(&segment.timeline) <= Some(&segment.number(content.len() as u64));
                if !(is_last
                    && ends.any(|switch| switch.timeline == segment.timeline && switch.end <= damage.at))
                {
                    self.found.add(key, Wrong::Unsound, damage.to_string());
                }
                None
            }
        }
    }

    fn tell(&mut self, bytes: u64) {
        self.verified.objects += 1;
        self.verified.stored_bytes += bytes;
        (self.progress)(self.verified.stored_bytes, self.all);
    }

    async fn take_apart(&mut self, entry: &Catalogue, sizes: &BTreeMap<&str, u64>) {
        let (repository, line) = (self.repository, self.line);
        let numbers: Vec<usize> = (0..entry.parts.len())
            .filter(|number| entry.parts[*number].exists())
            .collect();
        let reads = numbers.into_iter().map(|number| {
            let key = line.part(&entry.id, number);
            async move {
                let part = &entry.parts[number];
                let index = entry
                    .blocks
                    .as_ref()
                    .map(|_| read_index(repository, line, &entry.id, number, part));
                let (read, index) = tokio::join!(repository.read(&key), OptionFuture::from(index));
                (number, key, read, index)
            }
        });
        let mut reads = futures::stream::iter(reads).buffered(AT_ONCE);
        let mut walker = Walker::default();
        let mut content = Content {
            files: Files::default(),
            pages: Pages::since(entry.start),
            tablespaces: Seen::default(),
        };
        let mut broken = None;
        let mut gap = false;
        let resumed_parts = entry.blocks.as_ref().map_or(0, |blocks| blocks.resumed_parts);
        while let Some((number, key, read, index)) = reads.next().await {
            let stored = sizes.get(key.as_str()).copied();
            let runs = match index.transpose() {
                Ok(runs) => runs.unwrap_or_default(),
                Err(error) => {
                    let key = line.index(&entry.id, number);
                    if let Some((wrong, why)) = wrong(repository, line, &key, error).await {
                        self.found.add(&key, wrong, why);
                    }
                    gap |= entry.is_packed();
                    Vec::new()
                }
            };
            let read = match read {
                Ok((header, piece)) if header.hash == entry.parts[number].hash => Ok(piece),
                Ok(_) => Err((
                    Wrong::Misnamed,
                    "part does not match the backup metadata".to_owned(),
                )),
                Err(error) => match wrong(repository, line, &key, error).await {
                    Some(wrong) => Err(wrong),
                    // The part was already reported as missing, or retention has deleted it meanwhile.
                    None => {
                        gap = true;
                        continue;
                    }
                },
            };
            self.tell(stored.unwrap_or(0));
            match read {
                Ok(piece) if !gap && broken.is_none() => {
                    // An interrupted attempt can have torn pages, which later parts replace.
                    let has_pages = entry.is_packed() && number >= resumed_parts;
                    let checked = check_part(&runs, &piece, |path, first, blocks| {
                        if has_pages {
                            content.pages.blocks(path, first, blocks);
                        }
                    });
                    broken = match entry.is_packed() {
                        true => checked.err(),
                        false => walker.feed(&piece, &mut content).and(checked).err(),
                    };
                }
                Ok(_) => {}
                Err((wrong, why)) => {
                    gap = true;
                    self.found.add(&key, wrong, why);
                }
            }
        }
        if gap {
            return;
        }
        self.verified.backups += 1;
        let mut unsound = Vec::new();
        let is_archive = !entry.is_packed();
        unsound.extend(broken.or_else(|| walker.finish().err().filter(|_| is_archive)));
        if unsound.is_empty() {
            if hash_of(&entry.parts) != entry.hash {
                unsound.push("part list does not match the hash of the backup".to_owned());
            }
            self.verified.tablespaces += entry.tablespaces.len() as u64;
            if is_archive {
                if content.files.manifest_hash() != entry.manifest_hash {
                    unsound.push("manifest does not match the backup metadata".to_owned());
                }
                if content.tablespaces.all() != entry.tablespaces {
                    unsound.push("tablespaces do not match the backup metadata".to_owned());
                }
                unsound.extend(content.files.differences().into_iter().take(NAMED));
            }
            if content.pages.has_torn_control_file() {
                unsound.push("file \"global/pg_control\" has an incorrect checksum".to_owned());
            }
            match content.pages.say() {
                PagesSay::Right(pages) => self.verified.pages += pages,
                PagesSay::NoChecksums => {}
                PagesSay::Wrong(named, all) => {
                    unsound.push(format!(
                        "{all} pages have an incorrect checksum: {}",
                        named.join(", ")
                    ));
                }
            }
        }
        if !unsound.is_empty() {
            let key = line.backup(&entry.id);
            self.found.add(&key, Wrong::Unsound, unsound.join("; "));
        }
    }
}

/// Converts a read error into a defect. Returns `None` if the object was deleted meanwhile, or is a leftover of a
/// deletion.
pub(super) async fn wrong(
    repository: &Repository,
    line: &Line,
    key: &str,
    error: Error,
) -> Option<(Wrong, String)> {
    match error {
        Error::Missing { .. } => None,
        Error::Damaged { why, .. } => Some((Wrong::Damaged, why)),
        // A deletion may remove a data key before the objects that it encrypts, and crash in between.
        Error::Key { .. } if is_left_over(repository, line, key).await => None,
        error => Some((Wrong::Unreadable, error.to_string())),
    }
}

/// Returns whether the backup or dump that an object belongs to has no metadata.
async fn is_left_over(repository: &Repository, line: &Line, key: &str) -> bool {
    let id = |folder: &str| key.strip_prefix(folder)?.strip_prefix('/')?.split('/').next();
    let of_backup = id(&line.backups()).map(|id| line.backup(id));
    let entry = of_backup.or_else(|| id(&line.dumps()).map(|id| line.dump(id)));
    match entry {
        Some(entry) => matches!(repository.exists(&entry).await, Ok(false)),
        None => false,
    }
}

/// Reads and checks one object. Returns its content if it is a WAL segment.
async fn look(
    repository: &Repository,
    line: &Line,
    key: &str,
) -> Result<Option<(Segment, Vec<u8>)>, (Wrong, String)> {
    let (header, content) = match repository.read(key).await {
        Ok(read) => read,
        Err(error) => return wrong(repository, line, key, error).await.map_or(Ok(None), Err),
    };
    let name = name_of(key);
    let is_wal = key.starts_with(&format!("{}/", line.wal()));
    let named = is_wal || key.starts_with(&format!("{}/", line.histories()));
    if named && header.name != name {
        return Err((
            Wrong::Misnamed,
            format!("object contains \"{}\" instead", header.name),
        ));
    }
    if let (true, Some(segment), Ok(system_id)) =
        (is_wal, Segment::parse(name), line.incarnation().parse::<u64>())
    {
        check_segment(segment, SystemId(system_id), &content)
            .map_err(|error| (Wrong::Unsound, error.to_string()))?;
        return Ok(Some((segment, content)));
    }
    Ok(None)
}

/// Passes an archive's entries to the file, page and tablespace checks.
struct Content {
    files: Files,
    pages: Pages,
    tablespaces: Seen,
}

impl Visitor for Content {
    fn begin(&mut self, entry: &Entry) -> Result<(), String> {
        self.files.begin();
        self.pages.begin(entry);
        match &entry.kind {
            EntryKind::Link(to) => return self.tablespaces.link(&entry.path, to),
            EntryKind::File | EntryKind::Folder => self.tablespaces.file(&entry.path, entry.bytes),
        }
        Ok(())
    }

    fn content(&mut self, entry: &Entry, piece: &[u8]) -> Result<(), String> {
        self.files.content(entry, piece);
        self.pages.content(entry, piece);
        Ok(())
    }

    fn end(&mut self, entry: &Entry) -> Result<(), String> {
        if entry.kind == EntryKind::File {
            self.files.end(entry);
        }
        Ok(())
    }
}
