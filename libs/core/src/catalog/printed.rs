//! The commands and statements that restores and upgrades print for the operator to run.

use super::Remedy::{Command, Manual};

entries! {
    /// `restore --into` has written the directory. The `psql` command connects to the restored server.
    RESTORE_CONNECT = "restore-connect", [Command];
    /// `--clean` has kept the replaced database, because it has objects that the source lacks or could not be dropped.
    RESTORE_DROP_OLD_DATABASE = "restore-drop-old-database", [Command];
    /// `dump restore --file` has written a directory-format dump as a tar file. You choose the database.
    RESTORE_EXTRACT_DUMP = "restore-extract-dump", [Command];
    /// `restore --into` has restored a cluster that has settings, which only `pgctl init` restores.
    RESTORE_INIT_FROM_REPOSITORY = "restore-init-from-repository", [Manual];
    /// An in-place restore has reached its target, and waits for `--commit`, `--step` or `--abort`.
    RESTORE_INSPECT = "restore-inspect", [Command, Manual];
    /// `dump restore --file` has written a custom-format dump. You choose the database.
    RESTORE_LOAD_DUMP = "restore-load-dump", [Command];
    /// `dump restore --file` has written the roles and tablespaces.
    RESTORE_LOAD_GLOBALS = "restore-load-globals", [Command];
    /// `restore --commit` has queued a full backup.
    RESTORE_QUEUED_BACKUP = "restore-queued-backup", [Manual];
    /// `restore --into` has written the directory. The `pg_ctl` command starts its server.
    RESTORE_START_SERVER = "restore-start-server", [Command];
    /// A rollback after `pg_upgrade` would lose all writes since.
    UPGRADE_ACCEPT_DATA_LOSS = "upgrade-accept-data-loss", [Command];
    /// A cutover or a rollback has found differences that are not accepted.
    UPGRADE_ACCEPT_DIFFERENCES = "upgrade-accept-differences", [Manual];
    /// `finish` cannot back up the new cluster.
    UPGRADE_ACCEPT_NO_BACKUP = "upgrade-accept-no-backup", [Manual];
    /// `finish` has ended an upgrade that was started without `--replace`.
    UPGRADE_REPLACE_AGENTS = "upgrade-replace-agents", [Manual];
    /// An online cutover has succeeded, and can be rolled back.
    UPGRADE_ROLLBACK = "upgrade-rollback", [Command];
    /// Reverse replication has a gap.
    UPGRADE_ROLLBACK_IMPOSSIBLE = "upgrade-rollback-impossible", [Command];
    /// No check of `upgrade plan` blocks.
    UPGRADE_START = "upgrade-start", [Command];
    /// The new cluster has failed over before its extensions were updated.
    UPGRADE_UPDATE_EXTENSIONS = "upgrade-update-extensions", [Manual];
}
