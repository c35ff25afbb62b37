//! The in-memory content of the Raft log, and its conversion from and to the records of the log file.

use super::frame::{self, BadHeader, FrameRead, HEADER_LEN};
use super::{LOG_FILE, OpenError};
use crate::types::{Entry, LogId, Vote};
use crate::version_check::TooOld;
use crate::wire::{self, WireError};
use prost::Message;
use proto::peer::{self, record};
use std::collections::BTreeMap;

pub(super) const MAGIC: [u8; 8] = *b"pgctlrft";

/// The vote, log entries and commit index of one node.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct LogContent {
    pub vote: Option<Vote>,
    pub committed: Option<LogId>,
    /// Entries up to and including this one are only in the snapshot.
    pub purged: Option<LogId>,
    /// The entries by index, without gaps.
    pub entries: BTreeMap<u64, Entry>,
}

/// The error for an entry that neither follows the last one nor replaces an existing one.
#[derive(Debug, thiserror::Error)]
#[error("entry {index} is out of sequence")]
pub(super) struct OutOfSequence {
    index: u64,
}

/// The reason why a record with a valid checksum cannot be applied.
enum RecordError {
    Damaged(String),
    TooOld(TooOld),
}

impl From<WireError> for RecordError {
    fn from(error: WireError) -> RecordError {
        match error {
            WireError::TooOld(what) => RecordError::TooOld(what),
            WireError::Missing(_) | WireError::Unreadable { .. } => RecordError::Damaged(error.to_string()),
        }
    }
}

impl LogContent {
    /// Returns the ID of the last entry, or of the last purged one.
    #[must_use]
    pub fn last(&self) -> Option<LogId> {
        self.entries
            .last_key_value()
            .map(|(_, entry)| entry.log_id)
            .or(self.purged)
    }

    /// Returns whether nothing was ever written.
    #[must_use]
    pub fn is_fresh(&self) -> bool {
        *self == LogContent::default()
    }

    /// Parses a log file. Also returns the length of its valid prefix; the rest was torn by a crash.
    pub(super) fn read(bytes: &[u8], path: &str) -> Result<(LogContent, usize), OpenError> {
        let damaged = |offset: usize, why: &str| OpenError::Damaged {
            path: path.to_owned(),
            offset: offset as u64,
            why: why.to_owned(),
        };
        frame::check_header(bytes, MAGIC).map_err(|bad| match bad {
            BadHeader::Damaged(why) => damaged(0, why),
            BadHeader::Newer { found } => OpenError::Newer {
                path: path.to_owned(),
                found,
                known: frame::FORMAT,
            },
        })?;
        let mut content = LogContent::default();
        let mut offset = HEADER_LEN;
        loop {
            match frame::read_frame(bytes, offset) {
                FrameRead::End => return Ok((content, offset)),
                FrameRead::Torn => {
                    tracing::warn!(
                        file = LOG_FILE,
                        offset,
                        lost = bytes.len() - offset,
                        "truncating an incomplete Raft log record left by a crash; the record was never \
                         acknowledged"
                    );
                    return Ok((content, offset));
                }
                FrameRead::Damaged(why) => return Err(damaged(offset, why)),
                FrameRead::Frame { contents, next } => {
                    let batch =
                        peer::Batch::decode(contents).map_err(|error| damaged(offset, &error.to_string()))?;
                    for record in batch.records {
                        content
                            .apply_record(record)
                            .map_err(|record_error| match record_error {
                                RecordError::Damaged(why) => damaged(offset, &why),
                                RecordError::TooOld(what) => OpenError::TooOld {
                                    path: path.to_owned(),
                                    what,
                                },
                            })?;
                    }
                    offset = next;
                }
            }
        }
    }

    /// Returns one batch of records that recreates this content in an empty log.
    pub(super) fn as_batch(&self) -> peer::Batch {
        let mut records = Vec::with_capacity(self.entries.len() + 3);
        records.extend(self.purged.as_ref().map(purged_record));
        records.extend(self.vote.as_ref().map(vote_record));
        records.extend(self.entries.values().map(entry_record));
        records.extend(self.committed.as_ref().map(committed_record));
        peer::Batch { records }
    }

    fn apply_record(&mut self, record: peer::Record) -> Result<(), RecordError> {
        let Some(record) = record.record else {
            return Err(RecordError::TooOld(TooOld::new("a record of an unknown type")));
        };
        match record {
            record::Record::Vote(vote) => self.vote = Some(wire::decode_vote(vote)?),
            record::Record::Committed(id) => self.committed = Some(wire::decode_log_id(id)?),
            record::Record::Truncate(at) => {
                let last = at.last.map(wire::decode_log_id).transpose()?;
                self.truncate_after(last);
            }
            record::Record::Purged(id) => {
                self.purge(wire::decode_log_id(id)?);
                let first = self.entries.first_key_value().map(|(index, _)| *index);
                if first.is_some_and(|first| id.index.checked_add(1) != Some(first)) {
                    let why = format!("the entries do not follow entry {}, which was purged", id.index);
                    return Err(RecordError::Damaged(why));
                }
            }
            record::Record::Entry(entry) => self
                .put(wire::decode_entry(entry)?)
                .map_err(|error| RecordError::Damaged(error.to_string()))?,
        }
        Ok(())
    }

    /// Appends an entry after the last one, or replaces an existing one.
    pub(super) fn put(&mut self, entry: Entry) -> Result<(), OutOfSequence> {
        let index = entry.log_id.index;
        let is_in_sequence = match self.last() {
            None => true,
            Some(last) => last.index.checked_add(1) == Some(index) || self.entries.contains_key(&index),
        };
        if !is_in_sequence {
            return Err(OutOfSequence { index });
        }
        self.entries.insert(index, entry);
        Ok(())
    }

    pub(super) fn truncate_after(&mut self, last: Option<LogId>) {
        match last {
            Some(last) => self.entries.retain(|index, _| *index <= last.index),
            None => self.entries.clear(),
        }
    }

    pub(super) fn purge(&mut self, upto: LogId) {
        self.entries.retain(|index, _| *index > upto.index);
        self.purged = self.purged.max(Some(upto));
    }
}

pub(super) fn vote_record(vote: &Vote) -> peer::Record {
    peer::Record {
        record: Some(record::Record::Vote(wire::encode_vote(vote))),
    }
}

pub(super) fn entry_record(entry: &Entry) -> peer::Record {
    peer::Record {
        record: Some(record::Record::Entry(wire::encode_entry(entry))),
    }
}

pub(super) fn committed_record(id: &LogId) -> peer::Record {
    peer::Record {
        record: Some(record::Record::Committed(wire::encode_log_id(id))),
    }
}

pub(super) fn truncate_record(last: Option<&LogId>) -> peer::Record {
    let last = last.map(wire::encode_log_id);
    peer::Record {
        record: Some(record::Record::Truncate(peer::Truncation { last })),
    }
}

fn purged_record(id: &LogId) -> peer::Record {
    peer::Record {
        record: Some(record::Record::Purged(wire::encode_log_id(id))),
    }
}
