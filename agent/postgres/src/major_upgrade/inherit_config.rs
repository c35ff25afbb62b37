//! Copies the operator's configuration from the old server of a major upgrade to the new server on the same node.
//!
//! A file is copied again only when the old server's file has changed, so an edit made for the new version stays.

use crate::configuration::conf::with_include_last;
use crate::configuration::external_config::{portable_settings, render_imported};
use crate::configuration::hba;
use crate::configuration::operator_files::{Files, operator_files, write_operator_file};
use crate::data_directory::durable_file;
use crate::{ConfigFiles, PgError, ServerConf};
use agent_core::cluster::ARCHIVE_PARAMETERS;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// The file with the digests of the files as last copied. It is in the data directory, so that a new standby gets it
/// together with those files.
const DIGESTS_FILE: &str = "pgctl.imported";
const FILE_MODE: u32 = 0o600;
const AUTHENTICATION_FILES: [&str; 2] = ["pg_hba.conf", "pg_ident.conf"];

/// The old server on this node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OldServer {
    pub data_dir: PathBuf,
    /// `None` in the file of an earlier release.
    #[serde(default)]
    pub port: Option<u16>,
    /// The options that make `initdb` create a cluster like the old one.
    pub initdb: Vec<String>,
    /// A role that may log in to the new standbys before the cutover.
    #[serde(default)]
    pub preview_role: Option<String>,
}

/// The old server's configuration without the agent's own lines; empty while its data directory is being replaced.
fn old_configuration(data_dir: &Path) -> Result<Files, PgError> {
    if !data_dir.join("postgresql.conf").exists() {
        return Ok(Files::new());
    }
    let mut files = operator_files(data_dir)?;
    for name in ["postgresql.conf", "postgresql.auto.conf"] {
        let path = data_dir.join(name);
        let mut settings = portable_settings(&path);
        settings.retain(|name, _| !ARCHIVE_PARAMETERS.contains(&name.as_str()));
        files.insert(name.into(), render_imported(&path, &settings).into_bytes());
    }
    for name in AUTHENTICATION_FILES {
        let path = data_dir.join(name);
        let content = os_account::read(&path).map_err(PgError::file("read", &path))?;
        files.insert(name.into(), hba::without_block(&content));
    }
    Ok(files)
}

fn digest(content: &[u8]) -> String {
    hex::encode(Sha256::digest(content))
}

impl ConfigFiles<'_> {
    fn imported_digests(self) -> BTreeMap<String, String> {
        let content = os_account::read(self.config.data_dir.join(DIGESTS_FILE)).unwrap_or_default();
        serde_json::from_slice(&content).unwrap_or_default()
    }

    /// Returns the old server's files that have not been copied yet, or have changed since they were.
    fn changed_files(self) -> Result<Files, PgError> {
        let Some(old) = self.instance.old_server() else {
            return Ok(Files::new());
        };
        let imported = self.imported_digests();
        let mut files = old_configuration(&old.data_dir)?;
        files.retain(|name, content| imported.get(&*name.to_string_lossy()) != Some(&digest(content)));
        Ok(files)
    }

    /// Returns whether the next reconfiguration will copy files of the old server.
    ///
    /// # Errors
    /// Fails if those files cannot be read.
    pub async fn has_configuration_to_import(self) -> Result<bool, PgError> {
        self.instance
            .run_blocking(|instance| Ok(!instance.config_files().changed_files()?.is_empty()))
            .await
    }

    /// Copies the old server's files that have changed. Returns whether there were any.
    pub(crate) fn import_configuration(self, conf: &ServerConf) -> Result<bool, PgError> {
        let (Some(old), files) = (self.instance.old_server(), self.changed_files()?) else {
            return Ok(false);
        };
        if files.is_empty() {
            return Ok(false);
        }
        let data_dir = &self.config.data_dir;
        let mut digests = self.imported_digests();
        for (name, content) in files {
            digests.insert(name.to_string_lossy().into_owned(), digest(&content));
            // A reload at any moment must find the agent's lines, which reject clients and set the synchronous
            // standbys.
            let content = match name.to_str() {
                Some("postgresql.conf") => with_include_last(&content),
                Some(file) if AUTHENTICATION_FILES.contains(&file) => {
                    // Keep the agent's block from the new server's file, and append the old server's entries.
                    let current_content = os_account::read(data_dir.join(file)).unwrap_or_default();
                    let lines = current_content.split_inclusive(|byte| *byte == b'\n');
                    let block = lines.take(hba::block_line_count(&current_content)).flatten();
                    block.copied().chain(content).collect()
                }
                Some("postgresql.auto.conf") => self.without_owned_settings(&content, conf),
                _ => content,
            };
            write_operator_file(&old.data_dir, data_dir, &name, &content)?;
        }
        let text = serde_json::json!(digests).to_string();
        durable_file::replace(&data_dir.join(DIGESTS_FILE), text, FILE_MODE)?;
        tracing::info!(from = %old.data_dir.display(), "copied the old server's configuration");
        Ok(true)
    }

    /// Removes from `postgresql.auto.conf` the settings that the agent manages, the parameter of the login block,
    /// and the limits that the upgrade has raised. That file is read last, so it would override them.
    fn without_owned_settings(self, content: &[u8], conf: &ServerConf) -> Vec<u8> {
        let owned = self.owned_settings(conf);
        let text = String::from_utf8_lossy(content);
        let is_owned = |line: &&str| {
            let name = line.split_once(" = ").map(|(name, _)| name);
            let is_raised =
                |name: &str| name.starts_with("max_") && self.config.parameters.contains_key(name);
            name.is_some_and(is_raised)
                || name == Some(pg_client::login_block::PARAMETER)
                || owned.iter().any(|owned| Some(owned.name) == name)
        };
        let lines = text.split_inclusive('\n').filter(|line| !is_owned(line));
        lines.collect::<String>().into_bytes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_operators_files_and_lines_are_copied() {
        let directory = tempfile::tempdir().expect("a directory");
        let hba = hba::with_block(b"host all app all trust\n", "local all postgres peer\n");
        for (name, content) in [
            (
                "postgresql.conf",
                &b"work_mem = 7MB\narchive_command = 'cp'\nlog_directory = logs\ninclude 'pgctl.conf'\n"[..],
            ),
            (
                "pgctl.conf",
                b"port = 5432\ninclude_if_exists 'pgctl.clients.conf'\n",
            ),
            (
                "pgctl.clients.conf",
                b"include_if_exists 'pgsql_tmp.pgctl-login-block.conf'\n",
            ),
            (crate::LOGIN_BLOCK_FILE, b"local_preload_libraries = 'closed'\n"),
            ("pg_hba.conf", &hba),
            ("pg_ident.conf", b""),
            ("server.crt", b"certificate"),
            ("tls/root.crt", b"authority"),
            ("logs/monday.csv", b"line"),
            ("postmaster.pid", b"1"),
            ("standby.signal", b""),
            ("base/1/1259", b"page"),
        ] {
            let path = directory.path().join(name);
            std::fs::create_dir_all(path.parent().expect("a parent")).expect("writable");
            std::fs::write(path, content).expect("writable");
        }
        let files = old_configuration(directory.path()).expect("readable");
        let names: Vec<_> = files.keys().filter_map(|name| name.to_str()).collect();
        assert_eq!(
            names.join(" "),
            "pg_hba.conf pg_ident.conf postgresql.auto.conf postgresql.conf server.crt tls/root.crt"
        );
        let text = |name: &str| String::from_utf8_lossy(&files[Path::new(name)]).into_owned();
        assert_eq!(text("pg_hba.conf"), "host all app all trust\n");
        assert_eq!(
            text("postgresql.conf").lines().skip(1).collect::<Vec<_>>(),
            ["log_directory = 'logs'", "work_mem = '7MB'"]
        );
    }
}
