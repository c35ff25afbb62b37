//! Imports a configuration that is stored outside the data directory.
//!
//! Debian's packages keep `postgresql.conf`, `pg_hba.conf` and `pg_ident.conf` in `/etc/postgresql/VERSION/NAME`. The
//! agent needs them in the data directory, which is copied as a whole to other nodes.

use crate::configuration::conf::settings_in;
use crate::configuration::conf_text::quote_setting;
use crate::configuration::operator_files::{operator_files, write_operator_file};
use crate::processes::proc_table::find_postmaster;
use crate::{ConfigFiles, PgError, data_directory::durable_file};
use pg_conf_files::{DEBIAN_CONFIG_DIR, find_external_file};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// Parameters that refer to the old location, and are not imported.
const LOCATION_PARAMETERS: [&str; 5] = [
    "data_directory",
    "hba_file",
    "ident_file",
    "config_file",
    "external_pid_file",
];
const FILE_MODE: u32 = 0o600;

impl ConfigFiles<'_> {
    /// Copies the external configuration into a data directory that has none. The original files are not changed.
    ///
    /// # Errors
    ///
    /// Fails if no configuration refers to this data directory, or on an I/O error.
    pub(crate) fn import_external_configuration(self) -> Result<(), PgError> {
        let data_dir = &self.config.data_dir;
        let main_conf = data_dir.join("postgresql.conf");
        if main_conf.exists() {
            return Ok(());
        }
        let Some((config_file, settings)) = find_configuration(data_dir, Path::new(DEBIAN_CONFIG_DIR)) else {
            return Err(PgError::Unusable {
                path: data_dir.clone(),
                why: format!(
                    "postgresql.conf is missing, and no Debian configuration in {DEBIAN_CONFIG_DIR}/VERSION/NAME \
                     refers to this data directory; copy postgresql.conf, pg_hba.conf and pg_ident.conf \
                     into the data directory"
                ),
            });
        };
        for (name, key) in [
            ("pg_hba.conf", "hba_file"),
            ("pg_ident.conf", "ident_file"),
            ("pg_hosts.conf", "hosts_file"),
        ] {
            let sibling = config_file.with_file_name(name);
            let old = settings.get(key).map_or(sibling, PathBuf::from);
            if !data_dir.join(name).exists() && old.exists() {
                let content = os_account::read(&old).map_err(PgError::file("read", &old))?;
                durable_file::replace(&data_dir.join(name), content, FILE_MODE)?;
            }
        }
        durable_file::replace(&main_conf, render_imported(&config_file, &settings), FILE_MODE)?;
        tracing::info!(from = %config_file.display(), "imported the server configuration");
        Ok(())
    }

    /// Copies the operator's configuration to the data directory `new`. Settings that the new server rejects are
    /// disabled when that server starts.
    pub(crate) fn copy_configuration_to(self, new_data_dir: &Path) -> Result<(), PgError> {
        let data_dir = &self.config.data_dir;
        let main_conf = data_dir.join("postgresql.conf");
        let text = render_imported(&main_conf, &portable_settings(&main_conf));
        durable_file::replace(&new_data_dir.join("postgresql.conf"), text, FILE_MODE)?;
        for name in ["postgresql.auto.conf", "pg_hba.conf", "pg_ident.conf"] {
            let old = data_dir.join(name);
            let content = os_account::read(&old).map_err(PgError::file("read", &old))?;
            durable_file::replace(&new_data_dir.join(name), content, FILE_MODE)?;
        }
        for (name, content) in operator_files(data_dir)? {
            write_operator_file(data_dir, new_data_dir, &name, &content)?;
        }
        Ok(())
    }

    /// Returns an explanation if the running server was started with an external configuration. Such a server reads
    /// nothing that the agent writes, so it cannot be managed.
    pub(crate) fn foreign_server_reason(self) -> Option<String> {
        let exists = |name: &str| self.config.data_dir.join(name).exists();
        // Without `PG_VERSION`, the server is the agent's own and has lost its files.
        if exists("postgresql.conf") || !exists("PG_VERSION") {
            return None;
        }
        let process = self
            .instance
            .target()
            .refresh_dir_id()
            .and_then(find_postmaster)?;
        // The file may have been deleted under a server that an agent started.
        if self
            .instance
            .target()
            .postmasters()
            .iter()
            .any(|own| own.pid == process.pid)
        {
            return None;
        }
        Some(format!(
            "a server that pgctl did not start is using the data directory (process {}: {}); stop it \
             and disable its start at boot, for example with \"systemctl disable --now postgresql\"; \
             the agent then starts the server with the same settings",
            process.pid,
            process.title()
        ))
    }
}

/// Formats a `postgresql.conf` with the settings that were read from `from`.
pub(crate) fn render_imported(from: &Path, settings: &BTreeMap<String, String>) -> String {
    let kept = settings
        .iter()
        .filter(|(name, _)| !LOCATION_PARAMETERS.contains(&name.as_str()));
    let lines: String = kept
        .map(|(name, value)| format!("{name} = {}\n", quote_setting(value)))
        .collect();
    format!(
        "# Imported from {}, which is no longer read.\n{lines}",
        from.display()
    )
}

/// Like [`settings_in`], for a file in a data directory. Paths into that directory are made relative, so that a copy
/// does not depend on it.
pub(crate) fn portable_settings(main_conf: &Path) -> BTreeMap<String, String> {
    let prefix = format!("{}/", main_conf.parent().unwrap_or(main_conf).display());
    let mut settings = settings_in(main_conf);
    for (name, value) in &mut settings {
        if let Some(relative) = value
            .strip_prefix(&prefix)
            .filter(|_| !name.ends_with("_command"))
        {
            *value = relative.to_owned();
        }
    }
    settings
}

/// Finds the configuration under `dir` that refers to `data_dir`. Returns its path and settings.
fn find_configuration(data_dir: &Path, dir: &Path) -> Option<(PathBuf, BTreeMap<String, String>)> {
    let main_conf = find_external_file(data_dir, dir)?;
    let settings = settings_in(&main_conf);
    Some((main_conf, settings))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_configuration_and_follows_includes() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = |name: &str| dir.path().join(name);
        for name in ["etc/13/main", "etc/15/main/conf.d", "data", "other"] {
            std::fs::create_dir_all(path(name)).expect("the directory can be created");
        }
        let put = |name: &str, text: String| std::fs::write(path(name), text).expect("writable");
        put(
            "etc/13/main/postgresql.conf",
            format!("data_directory = '{}'\n", path("other").display()),
        );
        put(
            "etc/15/main/postgresql.conf",
            format!(
                "data_directory = '{}'\nwork_mem = 1MB\ninclude_dir = 'conf.d'\n",
                path("data").display()
            ),
        );
        put("etc/15/main/conf.d/10.conf", "work_mem = 7MB\n".to_owned());
        let (config_file, settings) =
            find_configuration(&path("data"), &path("etc")).expect("the configuration is found");
        assert_eq!(config_file, path("etc/15/main/postgresql.conf"));
        assert_eq!(settings["work_mem"], "7MB");
        assert_eq!(find_configuration(&path("etc"), &path("etc")), None);
    }
}
