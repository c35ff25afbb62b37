//! Keeps logical replication consumers from using a standby's copies of their slots after a manual promotion. They would
//! keep that server's commits, and skip those of the primary.
//!
//! This is for the versions in which `synchronized_standby_slots` cannot hold them back. Decoding loads the slot's output
//! plugin by its name, so it fails if the first directory in `dynamic_library_path` has an empty file of that name. Those
//! files are the *block*. `recovery_end_command` creates them, because the standby itself may need the plugin.

use super::conf::FILE_MODE;
use super::conf_text::quote_setting;
use crate::data_directory::durable_file;
use crate::server::promotion_record;
use crate::{ConfigFiles, PgError, ServerConf};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

/// The included file with the two settings. Backup tools omit files with this prefix, so no restored copy has it.
pub(crate) const CONSUMER_BLOCK_FILE: &str = "pgsql_tmp.pgctl-consumer-block.conf";
/// The block's directory, relative to the data directory. The name explains the cause, because PostgreSQL's error quotes
/// it.
const DIRECTORY: &str = "base/pgsql_tmp.pgctl-manually-promoted-standby-serves-no-consumer";

impl ConfigFiles<'_> {
    /// Writes the file with the settings, or removes it. Returns whether it changed.
    pub(super) fn write_consumer_block(self, conf: &ServerConf) -> Result<bool, PgError> {
        let path = self.config.data_dir.join(CONSUMER_BLOCK_FILE);
        let plugins = self.instance.logical_slots().settings(conf).blocked_plugins;
        if !plugins.is_empty() {
            let text = settings_text(&plugins, &self.all_settings(conf));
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

/// Removes the block of a stopped server, which could not start if it preloads one of the plugins.
pub(crate) fn remove_consumer_block(data_dir: &Path) -> Result<(), PgError> {
    let directory = data_dir.join(DIRECTORY);
    if directory.exists() {
        os_account::remove_dir_all(&directory).map_err(PgError::file("remove", &directory))?;
    }
    Ok(())
}

/// Returns the two settings, each followed by the operator's own value.
fn settings_text(plugins: &BTreeSet<String>, operator: &BTreeMap<String, String>) -> String {
    let value = |name: &str, default| operator.get(name).map_or(default, String::as_str);
    // The path must be absolute, and must not contain a colon.
    let first = format!("/proc/self/cwd/{DIRECTORY}");
    let others = value("dynamic_library_path", "$libdir").split(':');
    let path = Vec::from_iter(std::iter::once(first.as_str()).chain(others.filter(|it| !it.is_empty())));
    let files = Vec::from_iter(plugins.iter().map(|it| pg_quote::wal_command_word(it)));
    // The record exists only during the agent's own promotion.
    let command = format!(
        "test -e {} || (mkdir -p {DIRECTORY} && cd {DIRECTORY} && touch -- {}); {}",
        promotion_record::FILE,
        files.join(" "),
        value("recovery_end_command", ""),
    );
    format!(
        "dynamic_library_path = {}\nrecovery_end_command = {}\n",
        quote_setting(&path.join(":")),
        quote_setting(command.trim_end())
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::configuration::conf_text::parse_settings;

    fn settings(operator: &[(&str, &str)]) -> BTreeMap<String, String> {
        let plugins = BTreeSet::from(["pgoutput", "-it's; odd"].map(str::to_owned));
        let operator = operator.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned()));
        parse_settings(&settings_text(&plugins, &operator.collect()))
    }

    #[test]
    fn the_operators_search_path_follows_the_block() {
        let path = |operator| settings(operator)["dynamic_library_path"].replace(DIRECTORY, "block");
        assert_eq!(path(&[]), "/proc/self/cwd/block:$libdir");
        assert_eq!(path(&[("dynamic_library_path", "")]), "/proc/self/cwd/block");
        let own = [("dynamic_library_path", "/opt/lib:$libdir")];
        assert_eq!(path(&own), "/proc/self/cwd/block:/opt/lib:$libdir");
    }

    #[test]
    fn only_a_manual_promotion_creates_the_block() {
        for (is_manual, own) in [(true, ""), (true, "touch own"), (false, "touch own")] {
            let dir = tempfile::tempdir().unwrap();
            if !is_manual {
                std::fs::write(dir.path().join(promotion_record::FILE), "").unwrap();
            }
            let command = &settings(&[("recovery_end_command", own)])["recovery_end_command"];
            let mut shell = std::process::Command::new("/bin/sh");
            let status = shell.args(["-c", command]).current_dir(&dir).status();
            assert!(status.unwrap().success());
            for plugin in ["pgoutput", "-it's; odd"] {
                assert_eq!(dir.path().join(DIRECTORY).join(plugin).exists(), is_manual);
            }
            assert_eq!(dir.path().join("own").exists(), !own.is_empty());
        }
    }
}
