//! Backups and archived WAL in an object store.
//!
//! A repository is a directory or a bucket. Everything that a restore needs lies in it, in the open layout of
//! `docs/repository.md`, so that it can be read when no agent is left. This crate links neither the agent nor `pgctl`; both
//! use it.
//!
//! | file | does |
//! |---|---|
//! | `config`, `bucket` | what an operator says of a repository |
//! | `store`, `cloud`, `patience` | the object store behind deadlines: create if absent, read, list; stores that are reached by HTTP; directories that hang |
//! | `envelope`, `codec`, `cipher`, `keys` | one object: header, compression, encryption |
//! | `encryption`, `rekey` | the record of the current key, which every write is checked against; key rotation |
//! | `layout` | the names of objects |
//! | `repository` | one repository opened: objects by name, whole or not at all |
//! | `wal_name`, `page_header` | what a file in `pg_wal` is, and whether it is what its name says |
//! | `wal`, `mending` | archived WAL: put and get; what lies damaged under a file's name |
//! | `inventory`, `given_up` | which segments are there, which are missing, and which belong to a line; which were let go of |
//! | `tar`, `backup`, `catalogue`, `take_up` | base backups; one whose writer died between the repositories |
//! | `blocks`, `uploads`, `part_reader` | block indexes: incremental and resumed backups, delta restores; parallel transfers |
//! | `control_file` | the CRC of `pg_control` in a base backup |
//! | `unreliable` | incremental backups from defective WAL summaries |
//! | `tablespaces`, `tablespace_records` | where they were, and where a restore puts them; WAL that makes one |
//! | `wal_records`, `whereabouts` | the records in a segment; where among them the target of a restore is |
//! | `dump`, `dump_folder` | logical dumps; those of several files |
//! | `evidence` | what drills found |
//! | `plan`, `unpack`, `over`, `increment` | what a restore would do, and doing it |
//! | `retention`, `marks`, `expiry` | what is kept and what goes: the decision, what a person says about it, carrying it out |
//! | `owner`, `succession` | which cluster archives into a line; which line replaced it |
//! | `verify` | reading it all, and mending it from another repository |
//! | `copy` | filling it from another repository |
//! | `survey`, `adoption` | what lies there; a lost marker, or all lost with it |
//! | `recovery`, `read_ahead` | what a restored server may fetch, and what it must find |
//!
//! *Invariant:* an object is created once and never overwritten, unless it is damaged; only `expiry` deletes.
//! *Invariant:* content is given out only after its hash was verified.
//! *Invariant:* "it is not there" is said only by a store that was reached and is known to be the right one.

#![forbid(unsafe_code)]

mod abandoned;
#[cfg(test)]
mod abandoned_tests;
mod adoption;
mod backup;
mod ballast;
mod blocks;
mod bucket;
mod catalogue;
mod cipher;
mod cloud;
mod codec;
mod config;
mod control_file;
mod copy;
#[cfg(test)]
mod deaths_tests;
mod dump;
mod dump_folder;
mod early_flush;
mod encryption;
#[cfg(test)]
mod encryption_tests;
mod envelope;
mod error;
mod evidence;
mod expiry;
#[cfg(test)]
mod faulty_store;
mod forecast;
mod given_up;
mod increment;
mod inventory;
mod keys;
mod layout;
mod listing;
mod marks;
mod mending;
mod over;
mod owner;
mod page_header;
mod part_reader;
mod patience;
mod permissions;
mod plan;
mod read_ahead;
mod recovery;
mod recovery_setup;
mod rekey;
mod repository;
mod retention;
mod staging;
mod store;
mod succession;
mod survey;
mod tablespace_records;
mod tablespaces;
#[cfg(test)]
mod tablespaces_tests;
mod take_up;
mod tar;
mod timestamp;
mod unpack;
mod unreliable;
mod uploads;
mod verify;
mod wal;
mod wal_check;
mod wal_conflict;
mod wal_name;
mod wal_records;
mod wal_scan;
mod whereabouts;
mod writing;

pub use abandoned::{Ambiguous, TimelineNote};
pub use adoption::{adopt, begin_anew};
pub use backup::{BackupFacts, BackupWriter, Progress, Reuse};
pub use blocks::{Interrupted, Seed, interrupted};
pub use bucket::{Azure, Gcs, S3};
pub use catalogue::{Blocks, Catalogue, Part, backups, chain, complete, manifest_of, readable_backups};
pub use cipher::Secret;
pub use codec::Codec;
pub use config::{Place, RepositoryConfig};
pub use control_file::ControlCheck;
pub use copy::{Copied, LeftOut, copy};
pub use dump::{Dump, DumpWriter, Format as DumpFormat, dumps, forget_dumps, read_dump};
pub use dump_folder::{read_folder, write_folder};
pub use encryption::KeyProblem;
pub use envelope::{Header, Kind};
pub use error::Error;
pub use expiry::{Deleted, Expiry, Going, Leaving, PutOff, Sort, expire, expire_telling, marked};
pub use forecast::{Forecast, Pace, Times, pace};
pub use given_up::{GivenUp, given_up, note_given_up, still_missing};
pub use inventory::{Hole, Inventory, Span, inventory};
pub use layout::Line;
pub use listing::{GapSearch, inventory_for, inventory_for_all, inventory_from};
pub use marks::{Pin, Proof, pin, pins, proofs, unpin};
pub use over::is_interrupted;
pub use owner::{Owner, claim, foreign_owner, owner, take_over};
pub use page_header::{SegmentFacts, check_segment, has_pages_of};
pub use plan::{Plan, Target, Unplannable, Wish, plan};
pub use read_ahead::ReadAhead;
pub use recovery::{LastSegment, RecoveryOrder};
pub use recovery_setup::RecoverySetup;
pub use rekey::{Rekeyed, rekey, rekey_only};
pub use repository::Repository;
pub use retention::{Age, Doomed, Expired, Facts, Kept, Policy, Reason, Verdict, Window, decide, windows};
pub use store::Listed;
pub use succession::{predecessors, supersede};
pub use survey::{Heap, LineSurvey, Survey, survey};
pub use tablespaces::{Placed, Remap, Room, Tablespace, check as check_places, place, room, sizes};
pub use take_up::take_up;
pub use timestamp::{
    parse as parse_time, parse_exactly as parse_time_exactly, show as show_time,
    show_exactly as show_time_exactly,
};
pub use unpack::{Destination, Unpacked, restore, restore_into, restore_over};
pub use unreliable::{Unreliable, unreliable};
pub use verify::{Finding, Share, Verified, Wrong, encrypt_in_place, mend, mend_segment, verify};
pub use wal::{Fetched, Source, Stored, WalFileContent};
pub use wal_check::{Damage, Fault};
pub use wal_name::{Segment, WalName};
pub use wal_scan::first_commit_after;
pub use whereabouts::{nothing_later, plan_by_wal};
