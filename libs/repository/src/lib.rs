//! Backups and archived WAL in an object store.
//!
//! A repository is a directory or a bucket. Everything that a restore needs lies in it, in the open layout of
//! `docs/repository.md`, so that it can be read when no agent is left. This crate links neither the agent nor `pgctl`; both
//! use it.
//!
//! | file | does |
//! |---|---|
//! | `config`, `bucket` | what an operator says of a repository |
//! | `store`, `cloud`, `io_timeout` | the object store behind deadlines: create if absent, read, list; stores that are reached by HTTP; directories that hang |
//! | `envelope`, `codec`, `cipher`, `keys` | one object: header, compression, encryption |
//! | `encryption`, `rekey` | the record of the current key, which every write is checked against; key rotation |
//! | `layout` | the names of objects |
//! | `repository` | one repository opened: objects by name, whole or not at all |
//! | `wal_name`, `page_header` | what a file in `pg_wal` is, and whether it is what its name says |
//! | `wal`, `wal_repair` | archived WAL: put and get; what lies damaged under a file's name |
//! | `inventory`, `given_up` | which segments are there, which are missing, and which belong to a line; which were let go of |
//! | `tar`, `backup`, `backup_metadata`, `finish_backup` | base backups; one whose writer died between the repositories |
//! | `blocks`, `uploads`, `part_reader` | block indexes: incremental and resumed backups, delta restores; parallel transfers |
//! | `control_file` | the CRC of `pg_control` in a base backup |
//! | `unreliable` | incremental backups from defective WAL summaries |
//! | `tablespaces`, `tablespace_records` | where they were, and where a restore puts them; WAL that makes one |
//! | `wal_records`, `target_search` | the records in a segment; where among them the target of a restore is |
//! | `dump`, `directory_dump` | logical dumps; those of several files |
//! | `drill_results` | what drills found |
//! | `plan`, `restore`, `delta_restore`, `incremental` | what a restore would do, and doing it |
//! | `retention`, `pins`, `expiry` | what is kept and what goes: the decision, what a person says about it, carrying it out |
//! | `owner`, `succession` | which cluster archives into a line; which line replaced it |
//! | `verify` | reading it all, and mending it from another repository |
//! | `copy` | filling it from another repository |
//! | `inspect`, `adoption` | what lies there; a lost marker, or all lost with it |
//! | `recovery`, `read_ahead` | what a restored server may fetch, and what it must find |
//!
//! *Invariant:* an object is created once and never overwritten, unless it is damaged; only `expiry` deletes.
//! *Invariant:* content is given out only after its hash was verified.
//! *Invariant:* "it is not there" is said only by a store that was reached and is known to be the right one.

#![forbid(unsafe_code)]

mod format;
mod adoption;
mod backup;
mod config;
mod copy;
#[cfg(test)]
mod crash_tests;
mod dump;
mod error;
mod owner;
mod repository;
mod retention;
mod store;
mod inspect;
mod timestamp;
mod restore;
mod verify;
mod wal;

pub use restore::abandoned::{Ambiguous, TimelineNote};
pub use adoption::{adopt, reinitialize};
pub use backup::{BackupIdentity, BackupWriter, Progress, BlockReuse};
pub use backup::blocks::{InterruptedBackup, Seed, find_interrupted};
pub use store::bucket::{Azure, Gcs, S3};
pub use backup::backup_metadata::{BlockIndexInfo, BackupMetadata, Part, backups, chain, complete_backups, manifest_of, readable_backups};
pub use format::cipher::Secret;
pub use format::codec::Codec;
pub use config::{StoreLocation, RepositoryConfig};
pub use backup::control_file::ControlCheck;
pub use copy::{CopyReport, SkippedObject, copy};
pub use dump::{Dump, DumpWriter, Format as DumpFormat, dumps, expire_dumps, read_dump};
pub use dump::directory_dump::{extract_directory_dump, write_directory_dump};
pub use format::encryption::KeyProblem;
pub use format::envelope::{Header, Kind};
pub use error::Error;
pub use retention::expiry::{DeletionSummary, ExpiryReport, ExpiringBackup, ExpiringItem, DeferredDeletion, AuxiliaryKind, expire, expire_with_progress, deletion_due_times};
pub use restore::restore_estimate::{RestoreEstimate, DrillSpeed, EstimatedTimes, latest_drill_speed};
pub use wal::discarded_wal::{DiscardedWal, discarded_wal_records, record_discarded_wal, still_missing};
pub use wal::inventory::{WalGap, Inventory, SegmentRange, inventory};
pub use format::layout::IncarnationKey;
pub use wal::listing::{GapSearch, inventory_for, inventory_for_all, inventory_from};
pub use retention::pins::{Pin, DrillProof, pin, pins, drill_proofs, unpin};
pub use restore::delta_restore::is_interrupted;
pub use owner::{Owner, claim, foreign_owner, owner, take_over};
pub use wal::page_header::{SegmentHeader, check_segment, has_pages_of};
pub use restore::restore_plan::{RestorePlan, RecoveryTarget, PlanError, RestoreRequest, plan};
pub use wal::read_ahead::ReadAhead;
pub use restore::recovery::{ForkSegment, RecoveryPlan};
pub use restore::recovery_setup::RecoverySetup;
pub use format::rekey::{Rekeyed, rekey, rekey_only};
pub use repository::Repository;
pub use retention::{RetentionPeriod, ExpiredWal, ExpiredBackup, RetentionInput, KeptBackup, RetentionPolicy, KeepReason, RetentionDecision, RestoreWindow, decide, windows};
pub use store::ListedObject;
pub use retention::succession::{predecessors, supersede};
pub use inspect::{ObjectTotals, IncarnationSummary, RepositorySummary, inspect};
pub use restore::tablespaces::{TablespaceMapping, TablespaceRemap, FileSystemSpace, Tablespace, check as check_places, map_tablespaces, required_space, restored_sizes};
pub use backup::finish_backup::finish_backup;
pub use timestamp::{
    parse as parse_time, parse_micros as parse_time_exactly, format_millis as show_time,
    format_micros as show_time_exactly,
};
pub use restore::{Destination, RestoreStats, restore, restore_into, restore_delta};
pub use backup::unreliable::{Unreliable, unreliable};
pub use verify::{Finding, Sample, VerifyReport, DefectKind, encrypt_in_place, repair, repair_segment, verify};
pub use wal::{FetchedWal, WalSource, PutOutcome, WalFileContent};
pub use wal::wal_check::{WalDamage, WalFault};
pub use wal::wal_name::{Segment, WalName};
pub use wal::wal_scan::first_commit_after;
pub use restore::target_search::{check_commit_after_target, plan_with_wal_search};
