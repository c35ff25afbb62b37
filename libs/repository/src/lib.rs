//! Backups and archived WAL in a directory or a bucket. Both the agent and `pgctl` link this crate.
//!
//! A repository contains everything that a restore needs, in the layout of `docs/repository.md`, so it can be read
//! without an agent. An *incarnation* is the part of a repository that holds the backups and WAL of one cluster name
//! and system identifier.
//!
//! | Module | Contents |
//! |---|---|
//! | `config`, `repository` | A repository's configuration; an open repository, which reads and writes complete objects |
//! | `error` | The error types, and whether a retry can help |
//! | `store` | Access to directories and buckets, with timeouts |
//! | `format` | Object names, headers, compression, encryption and keys |
//! | `wal` | Archived WAL: storage, validation, inventory and repair |
//! | `backup` | Base backups, their metadata and their block indexes |
//! | `restore` | Planning and executing a restore, and the WAL that its recovery may use |
//! | `dump` | Logical dumps |
//! | `cluster_record` | The configuration that is needed to rebuild a cluster |
//! | `retention` | Retention policies, pins and expiration |
//! | `owner`, `adoption` | The cluster that owns an incarnation; recovery from a lost repository marker |
//! | `verify`, `inspect`, `copy` | Verifying, summarizing and copying a repository |
//!
//! Invariants:
//!
//! * An object is overwritten only to repair it or to change its encryption key. Only `retention` deletes backups and
//!   WAL.
//! * Content is returned only after its hash was verified.
//! * An object is reported missing only if the store was reached and is known to be the right one.

#![forbid(unsafe_code)]

mod adoption;
mod backup;
mod cluster_record;
mod config;
mod copy;
#[cfg(test)]
mod crash_tests;
mod damage;
mod dump;
mod error;
mod format;
mod inspect;
mod owner;
mod repository;
mod restore;
mod retention;
mod store;
#[cfg(test)]
mod test_support;
mod timestamp;
mod verify;
mod wal;

pub use adoption::{adopt, reinitialize};
pub use backup::backup_metadata::{
    BackupMetadata, BlockIndexInfo, Part, Tablespace, backups, complete_backups, manifest_of,
    readable_backups, usable_backups,
};
pub use backup::blocks::{InterruptedBackup, Seed, find_interrupted};
pub use backup::chains::{Chains, chain, unreliable};
pub use backup::changed_templates::BackupWal;
pub use backup::files::{CopiedFiles, CopyOptions, DamagedPage};
pub use backup::finish_backup::finish_backup;
pub use backup::manifest::WalRange;
pub use backup::part_list::PartList;
pub use backup::progress::{Progress, ProgressMeter};
pub use backup::summary::{BackupList, BackupSummary, list_backups};
pub use backup::uploads::BACKUP_RETRY_TIME;
pub use backup::verdict::{Mark, Objection, Unreliable, set_mark};
pub use backup::{BackupIdentity, BackupWriter, BlockReuse};
pub use cluster_record::{LatestRecord, has_record, latest_record, store_record};
pub use config::{RepositoryConfig, StoreLocation};
pub use copy::{CopyReport, SkippedObject, copy};
pub use damage::damaged_objects;
pub use dump::directory_dump::{extract_directory_dump, write_directory_dump};
pub use dump::{Dump, DumpWriter, Format as DumpFormat, dumps, expire_dumps, read_dump};
pub use error::{
    ArchiveError, ConfigError, ConnectError, DestinationError, EncodeError, Error, FileError,
    IncrementalError, KeyError, KeyProblem, PeriodError, Refusal, RemapError, SegmentError, SourceError,
    TablespaceError,
};
pub use format::cipher::Secret;
pub use format::codec::Codec;
pub use format::envelope::{Header, Kind};
pub use format::layout::IncarnationKey;
pub use format::rekey::{Rekeyed, rekey, rekey_only};
pub use inspect::{IncarnationSummary, ObjectTotals, RepositorySummary, inspect};
pub use owner::{Owner, claim, foreign_owner, owner, take_over};
pub use repository::Repository;
pub use restore::delta_restore::is_interrupted;
pub use restore::pause_check::check_pause;
pub use restore::plan_error::PlanError;
pub use restore::planner::{plan_restore, plan_with_unarchived_wal};
pub use restore::recovery::{ForkSegment, RecoveryPlan};
pub use restore::recovery_reader::{RecoveryFile, RecoveryReader};
pub use restore::recovery_setup::RecoverySetup;
pub use restore::replay_needs::{ReplayNeeds, replay_needs};
pub use restore::restore_estimate::{DrillSpeed, EstimatedTimes, RestoreEstimate, latest_drill_speed};
pub use restore::restore_plan::{RecoveryTarget, RestorePlan, RestoreRequest, plan};
pub use restore::tablespace_records::established_tablespaces;
pub use restore::tablespaces::{
    FileSystemSpace, TablespaceMapping, TablespaceRemap, check as check_places, map_tablespaces,
    required_space, restored_sizes,
};
pub use restore::timeline_choice::{Ambiguous, TimelineNote};
pub use restore::window_times::WindowTimes;
pub use restore::{Destination, RestoreStats, restore, restore_into};
pub use retention::expiry::single_backup::{
    DeletionPlan, Obstacle, RunningWork, delete_backup, plan_deletion,
};
pub use retention::expiry::{
    AuxiliaryKind, DeferredDeletion, DeletionSummary, ExpiringBackup, ExpiringItem, ExpiryReport,
    deletion_due_times, expire, expire_with_progress,
};
pub use retention::pins::{DrillProof, Pin, drill_proofs, pin, pins, unpin};
pub use retention::succession::{UpgradeOutcome, aborted_upgrades, predecessor_at, predecessors, supersede};
pub use retention::{
    ExpiredBackup, ExpiredWal, KeepReason, KeptBackup, RestoreWindow, RetentionDecision, RetentionInput,
    RetentionPeriod, RetentionPolicy, decide, windows,
};
pub use store::ListedObject;
pub use store::bucket::{Azure, Gcs, S3};
pub use timestamp::{
    format_micros as show_time_exactly, format_millis as show_time, parse as parse_time,
    parse_micros as parse_time_exactly,
};
pub use verify::damage_marks::record_damage;
pub use verify::sample::{Sample, finish_round, next_round};
pub use verify::{DefectKind, Finding, VerifyReport, encrypt_in_place, repair, repair_segment, verify};
pub use wal::discarded_wal::{DiscardedWal, discarded_wal_records, record_discarded_wal, still_missing};
pub use wal::inventory::{Inventory, SegmentRange, WalGap, inventory};
pub use wal::listing::{GapSearch, inventory_for, inventory_for_all, inventory_from};
pub use wal::page_header::{SegmentHeader, check_segment, has_pages_of};
pub use wal::read_ahead::{Fetch, FetchOutcome, ReadAhead, read_ahead_depth};
pub use wal::segment_set::SegmentSet;
pub use wal::wal_check::{WalDamage, WalFault};
pub use wal::wal_name::{Segment, WalName};
pub use wal::wal_scan::last_record_in;
pub use wal::{FetchedWal, PutOutcome, WalFileContent, WalSource};
