//! One PostgreSQL instance under control.
//!
//! This room decides nothing. It answers what the server is ([`Instance::observe`]) and does what it is told, each
//! operation being safe to repeat after a crash of the agent at any point of it.
//!
//! | file | does |
//! |---|---|
//! | `instance`, `config` | the handle, and what it is told |
//! | `binaries`, `account` | finds the programs and the operating system's user |
//! | `data_dir`, `durable_file` | is this folder ours to use; files that survive a crash whole |
//! | `proc_table`, `pidfd`, `cgroup`, `process` | processes: who they are, when they die |
//! | `identity`, `target`, `kill` | which of them are this node's server, also after a restart of the agent; how to end them all |
//! | `control_file`, `wal_files`, `data_mark` | what the disk says of a server that does not; which data directory it is |
//! | `conf`, `owned_settings`, `hba`, `conf_text` | the server's configuration files |
//! | `certificates` | what the server shows of itself, and by what it knows others |
//! | `limits` | what a standby must not have lower than its primary |
//! | `operators` | what people want of it: the cluster's settings, the node's over them |
//! | `refused`, `complaints`, `check`, `elsewhere` | what the server refuses of them, put out of force; those of a server that Debian has made |
//! | `session`, `look`, `observe` | SQL with deadlines; the one query; what it means |
//! | `pulse` | the small questions by which a hung server is told from a busy one |
//! | `lifecycle`, `socket_dir`, `reload`, `standby`, `promote` | start, stop, configure, cut off, promote |
//! | `control` | persistent sessions, so that a change of primary needs no new login |
//! | `shutdown`, `write_progress` | stopping the server; progress checks in place of deadlines |
//! | `heartbeat`, `hba_repair` | the agent's sequences; restoring its `pg_hba.conf` entries |
//! | `replay` | proof that a standby has replayed all its WAL before it is promoted |
//! | `history_files`, `history_archiving` | history files for skipped timeline IDs; getting them into an external archive |
//! | `site_probe` | role and WAL position of another site's servers |
//! | `epoch_row`, `roles`, `slots` | what the agents keep in the database |
//! | `logical_slots` | copies of the primary's, so that their readers go on after a failover |
//! | `backup_source`, `base_backup_stream`, `merged_archive` | what the archive reads for a base backup; with tablespaces |
//! | `schema_server`, `scratch` | what schema changes need: sessions, the schema as SQL, an empty server to try them on |
//! | `pg_upgrade`, `copy_at` | another major version's data directory out of this one |
//! | `wal_backlog`, `wal_cleanup` | archiving and removing WAL when the server cannot |
//! | `node_files`, `volumes` | files that survive a rewind or a new copy; mount point and free space checks |
//! | `wal_place` | `pg_wal` on a disk of its own |
//! | `tablespaces` | what lies outside of the data directory goes with it |
//! | `program`, `initdb`, `base_backup`, `rewind`, `fork_point`, `aside` | making, copying and mending data directories |
//!
//! *Invariant:* a server is only ever started as a standby; [`Instance::promote`] is the one way to a primary.
//! *Invariant:* nothing here deletes data that a server has written: what is in the way is renamed and named.
//! The exception is an explicit `pgctl reinit --delete-old-data`.
//! *Invariant:* no wall clock decides anything; every wait has a deadline on the client's side.

mod account;
mod aside;
mod backup_source;
mod base_backup;
mod base_backup_stream;
mod binaries;
mod certificates;
mod cgroup;
mod check;
mod clients;
mod complaints;
mod conf;
mod conf_text;
mod config;
mod control;
mod control_file;
mod converted_tablespaces;
mod copy_at;
mod data_dir;
mod data_mark;
mod durable_file;
mod elsewhere;
mod enquiry;
mod environment;
mod epoch_row;
mod error;
mod extensions;
mod following;
mod fork_point;
mod hba;
mod hba_repair;
mod heartbeat;
mod history_archiving;
mod history_files;
mod identity;
mod initdb;
mod instance;
mod kill;
mod lifecycle;
mod limits;
mod logical_slots;
mod look;
mod member_timeout;
mod merged_archive;
mod newer_programs;
mod node_files;
mod observe;
mod operators;
mod outside_slots;
mod owned_settings;
mod pending_restart;
mod pg_upgrade;
mod pidfd;
mod proc_table;
mod process;
mod program;
mod program_copy;
mod program_progress;
mod promote;
mod pulse;
mod refused;
mod reload;
mod remote_target;
mod replay;
mod restored;
mod rewind;
mod roles;
mod running;
mod schema_server;
mod scratch;
mod session;
mod shutdown;
mod site_probe;
mod slots;
mod socket_dir;
mod source;
mod standby;
mod tablespaces;
mod target;
mod volumes;
mod wal_backlog;
mod wal_cleanup;
mod wal_files;
mod wal_place;
mod walsender;
mod write_progress;

pub use base_backup_stream::{BaseBackupStream, Wanted};
pub use binaries::{SUPPORTED, find_programs};
pub use check::refused_settings;
pub use conf_text::{quote_name, sql_literal, write_conninfo};
pub use config::{
    Credentials, InstanceConfig, Overridden, Recovery, RewindReport, ServerConf, SlotView, StopMode, Stopped,
};
pub use error::PgError;
pub use hba::UPGRADE_ROLE;
pub use instance::Instance;
pub use kill::{KillFailed, KillReport, TreeKiller};
pub use pg_upgrade::{Progress, Successor};
pub use program_progress::while_program_works;
pub use pulse::{Beat, CommitPulse, KeptPulse};
pub use roles::role_for_upgrades;
pub use session::{NO_TIMEOUT, Session};
pub use slots::{SLOT_PREFIX, UPGRADE_SLOTS};
pub use volumes::reject_empty_mount_point;
pub use wal_backlog::Backlog;
pub use wal_place::{noted_wal_place, wal_elsewhere};
