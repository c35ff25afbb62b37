//! Keeps logical replication consumers from decoding on a standby after a manual promotion. They would keep that
//! server's commits, and skip those of the primary.
//!
//! This is for the versions in which `synchronized_standby_slots` cannot hold them back. Decoding first unlinks the
//! slot's spill files, `pg_replslot/NAME/xid*`, and fails if one of them is a directory. That directory is the *block*.
//! The server's start fails for the same reason, so the block is created only by `recovery_end_command`.

use super::conf::FILE_MODE;
use super::conf_text::quote_setting;
use super::owned_settings::accepts_missing_slot;
use crate::data_directory::durable_file;
use crate::replication::logical_slots::slot_names;
use crate::server::promotion_record;
use crate::{ConfigFiles, PgError, ServerConf};
use agent_core::cluster::SyncRule;
use pg_formats::layout::slot::DATABASE;
use std::path::Path;

/// The included file with the command. Backup tools omit files with this prefix, so no restored copy has it.
pub(crate) const CONSUMER_BLOCK_FILE: &str = "pgsql_tmp.pgctl-consumer-block.conf";
pub(super) const PARAMETER: &str = "recovery_end_command";
/// The name explains the cause, because PostgreSQL's error quotes it.
const DIRECTORY: &str = "xid-pgctl-manually-promoted-standby-serves-no-consumer";

impl ConfigFiles<'_> {
    /// Returns whether the server could decode but must send consumers no commit, and no parameter ensures that.
    pub(super) fn needs_consumer_block(self, conf: &ServerConf) -> bool {
        let is_logical = |level: &String| level.trim().eq_ignore_ascii_case("logical");
        conf.synchronous_standby_names == SyncRule::unsatisfiable()
            && !accepts_missing_slot(self.instance.observer().server_version())
            && self.settings(conf).get("wal_level").is_some_and(is_logical)
    }

    /// Writes the file with the command, or removes it. Returns whether it changed.
    pub(super) fn write_consumer_block(self, conf: &ServerConf) -> Result<bool, PgError> {
        let path = self.config.data_dir.join(CONSUMER_BLOCK_FILE);
        if self.needs_consumer_block(conf) {
            let own = self.all_settings(conf).remove(PARAMETER).unwrap_or_default();
            let text = format!("{PARAMETER} = {}\n", quote_setting(&command(&own)));
            return durable_file::replace_unsynced(&path, &text, FILE_MODE);
        }
        // This needs no fsync, because it is repeated before each start.
        match os_account::remove_file(&path) {
            Ok(()) => Ok(true),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(false),
            Err(error) => Err(PgError::file("remove", &path)(error)),
        }
    }
}

/// Removes the block from each slot. Call it only while no server runs.
pub(crate) fn remove_consumer_block(data_dir: &Path) -> Result<(), PgError> {
    for slot in slot_names(data_dir).unwrap_or_default() {
        let directory = data_dir.join("pg_replslot").join(slot).join(DIRECTORY);
        if directory.exists() {
            os_account::remove_dir_all(&directory).map_err(PgError::file("remove", &directory))?;
        }
    }
    Ok(())
}

/// Returns the `recovery_end_command`, which ends with the operator's `own`. It contains no `%`, which PostgreSQL
/// expands.
fn command(own: &str) -> String {
    // Only a logical slot has a database.
    let block_slots = format!(
        "for s in pg_replslot/*; do test -f $s/state && test $(od -An -tu4 -j{} -N4 $s/state) != 0 \
         && mkdir $s/{DIRECTORY}; done",
        DATABASE.start
    );
    // From version 16 on, a consumer may be streaming already.
    let end_senders = "for p in /proc/[0-9]*; do test $p/cwd -ef . \
        && grep -qsE '^postgres: (.*: )?walsender ' $p/cmdline && kill ${p#/proc/}; done";
    // The record exists only during the agent's own promotion.
    let record = promotion_record::FILE;
    // The shell runs the first line even if the second has a syntax error.
    format!("test -e {record} || ({block_slots}; {end_senders}; true)\n{own}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_manual_promotion_blocks_the_logical_slots() {
        const INVALID: &str = "echo it's";
        for (is_manual, own) in [
            (true, ""),
            (true, "touch own"),
            (false, "touch own"),
            (true, INVALID),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let slot = |name: &str| dir.path().join("pg_replslot").join(name);
            for (name, database) in [("logical", 5_u32), ("physical", 0)] {
                let mut state = [1; 200];
                state[DATABASE].copy_from_slice(&database.to_ne_bytes());
                std::fs::create_dir_all(slot(name)).unwrap();
                std::fs::write(slot(name).join("state"), state).unwrap();
            }
            if !is_manual {
                std::fs::write(dir.path().join(promotion_record::FILE), "").unwrap();
            }
            let mut shell = std::process::Command::new("/bin/sh");
            let output = shell.args(["-c", &command(own)]).current_dir(&dir).output();
            assert!(
                output
                    .as_ref()
                    .is_ok_and(|it| own == INVALID || (it.status.success() && it.stderr.is_empty())),
                "{output:?}"
            );
            assert_eq!(slot("logical").join(DIRECTORY).exists(), is_manual);
            assert!(!slot("physical").join(DIRECTORY).exists());
            assert_eq!(dir.path().join("own").exists(), own == "touch own");
            remove_consumer_block(dir.path()).unwrap();
            assert!(!slot("logical").join(DIRECTORY).exists());
        }
    }
}
