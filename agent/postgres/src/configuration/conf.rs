//! Writes the files that PostgreSQL reads at a start or reload: the agent's include file `pgctl.conf`, the WAL
//! receiver's password file, and the agent's entries in `pg_hba.conf` and `pg_ident.conf`.
//!
//! The input is a `ServerConf`, the desired state of the server, such as its upstream and whether it accepts clients.
//! The include directive is kept as the last line of `postgresql.conf`, so that the agent's settings take precedence.
//!
//! Further files, the *blocks*, make certain connections fail:
//!
//! * The *login block* stops logins, including those of superusers, while a major upgrade has moved the clients
//!   elsewhere.
//! * The *publisher block* keeps a restored copy of a subscriber from connecting to its publisher.
//! * The *consumer block* keeps logical replication consumers from decoding on a manually promoted standby.

mod auto_conf;
mod ineffective;
mod render;
pub(crate) mod seed;

use crate::configuration::ManagedSetting;
use crate::configuration::certificates::remove_snakeoil;
use crate::configuration::conf_text::{parse_setting, parse_settings};
use crate::configuration::consumer_block::CONSUMER_BLOCK_FILE;
use crate::configuration::login_block::LOGIN_BLOCK_FILE;
use crate::configuration::owned_settings::{
    CLIENTS_PARAMETER, FORMER_PASSFILE, RESPECTED_PARAMETERS, clients_value, logical_slot_settings,
    managed_settings, passfile,
};
use crate::{ConfigFiles, PgError, ServerConf, configuration::hba, data_directory::durable_file};
use pg_conf_files::setting_lines;
use std::collections::BTreeMap;
use std::fmt::Write;
use std::path::Path;

pub(crate) const INCLUDE_FILE: &str = "pgctl.conf";
/// The included file that contains only `CLIENTS_PARAMETER`, which shows whether clients are accepted. The parameter
/// has no effect, but a session that sees its new value proves that the server has loaded the matching `pg_hba.conf`.
pub(crate) const CLIENTS_FILE: &str = "pgctl.clients.conf";
const INCLUDE_LINE: &str =
    "include 'pgctl.conf' # must stay the last line: the agent's settings have the last word";
/// Only the owner may access configuration files.
pub(super) const FILE_MODE: u32 = 0o600;

impl ConfigFiles<'_> {
    /// Durably writes every file that the server reads at a start or reload. Returns whether its settings changed.
    pub(crate) fn write_configuration(self, conf: &ServerConf) -> Result<bool, PgError> {
        let changed = self.write_configuration_unsynced(conf)?;
        self.flush_configuration()?;
        Ok(changed)
    }

    /// Like [`ConfigFiles::write_configuration`], but does not fsync the files that change with every primary and are
    /// rewritten at each start. [`flush_configuration`](ConfigFiles::flush_configuration) does that.
    pub(crate) fn write_configuration_unsynced(self, conf: &ServerConf) -> Result<bool, PgError> {
        let data_dir = &self.config.data_dir;
        // Replace any configuration file that the server's OS user cannot read with a copy that it owns.
        crate::configuration::hba_repair::restore_ownership(data_dir);
        let passfile_text = self.passfile_content(conf);
        let former_passfile = data_dir.join(FORMER_PASSFILE);
        if former_passfile.exists() {
            durable_file::remove(&former_passfile)?;
        }
        durable_file::replace_unsynced(&passfile(self.config), &passfile_text, FILE_MODE)?;
        // If the configuration is kept outside the data directory, as on Debian, copy it in.
        self.import_external_configuration()?;
        // During a major upgrade, copy the old server's configuration. The cutover compares both configurations later,
        // so a failure here need not keep the server from running.
        let mut changed = self.import_configuration(conf).unwrap_or_else(|error| {
            tracing::warn!(%error, "could not copy the old server's configuration");
            true
        });
        changed |= self.instance.certificate_files().write_certificates()?;
        changed |= self.write_admission_files(conf)?;
        self.write_publisher_block(conf)?;
        changed |= self.write_hba_files(conf)?;
        if !data_dir.join(INCLUDE_FILE).exists() {
            // The agent did not start this server. Remove `ALTER SYSTEM` values so that the agent's settings apply at
            // this reload.
            self.clean_auto_conf(conf)?;
        }
        self.instance.logical_slots().record_written_settings(conf);
        changed |= self.write_consumer_block(conf)?;
        self.instance.wal_files().write_archive_filter(conf)?;
        let text = self.render(conf);
        changed |= durable_file::replace_unsynced(&data_dir.join(INCLUDE_FILE), &text, FILE_MODE)?;
        changed |= self.write_include_line()?;
        // Record what was written, and which of the operator's settings it leaves without effect.
        self.instance.conf_state().remember_conf(conf);
        self.refresh_ineffective_settings();
        Ok(changed)
    }

    /// Makes the agent's include line the last line of `postgresql.conf`. Returns whether the file changed.
    pub(crate) fn write_include_line(self) -> Result<bool, PgError> {
        let main = self.config.data_dir.join("postgresql.conf");
        let content = os_account::read(&main).map_err(PgError::file("read", &main))?;
        durable_file::replace(&main, with_include_last(&content), FILE_MODE)
    }

    /// Makes `pgctl.conf` and the replacement of the password file durable.
    ///
    /// The password file's content needs no fsync. Once the directory is flushed, the old passwords are gone. A file
    /// that lost the new ones only keeps the WAL receiver from logging in, and every start rewrites it.
    pub(crate) fn flush_configuration(self) -> Result<(), PgError> {
        self.flush_settings_content()?;
        durable_file::sync_parent(&self.config.data_dir.join(INCLUDE_FILE))
    }

    /// Fsyncs `pgctl.conf` but not its directory. After a power loss, the file is intact but may be the previous one.
    pub(crate) fn flush_settings_content(self) -> Result<(), PgError> {
        let path = self.config.data_dir.join(INCLUDE_FILE);
        let flushed = os_account::open(&path).and_then(|file| file.sync_all());
        flushed.map_err(PgError::file("flush", &path))
    }

    /// Returns the operator's settings. In ascending precedence, they come from the server's own files, the
    /// cluster-wide settings and `node.toml`. From the files, only `RESPECTED_PARAMETERS` are taken.
    pub(crate) fn settings(self, conf: &ServerConf) -> BTreeMap<String, String> {
        let mut settings = settings_in(&self.config.data_dir.join("postgresql.conf"));
        settings.retain(|name, _| RESPECTED_PARAMETERS.contains(&name.as_str()));
        // Ignore TLS settings that refer to Debian's default "snakeoil" certificate, which the operator did not choose.
        remove_snakeoil(&mut settings);
        let configured = self
            .instance
            .user_settings()
            .operator_settings(conf)
            .parameters
            .into_iter();
        settings.extend(configured.map(|(name, value)| (name.to_ascii_lowercase(), value)));
        settings
    }

    /// Like [`ConfigFiles::settings`], but takes all parameters from the files, and none that PostgreSQL has rejected.
    pub(super) fn all_settings(self, conf: &ServerConf) -> BTreeMap<String, String> {
        let mut settings = settings_in(&self.config.data_dir.join("postgresql.conf"));
        for (name, value) in self.instance.user_settings().operator_settings(conf).parameters {
            if !self.rejected.has_parameter(&name, &value) {
                settings.insert(name.to_ascii_lowercase(), value);
            }
        }
        settings
    }

    /// Returns all settings whose values the agent decides, including those for TLS and logical slots.
    pub(crate) fn owned_settings(self, conf: &ServerConf) -> Vec<ManagedSetting> {
        let mut control = self.instance.data_directory().control_data().ok().flatten();
        // A server that recovers a backup keeps limits such as `max_connections` as high as at its previous start,
        // because it may replay the same WAL again.
        if let Some(control) = control.as_mut().filter(|_| conf.recovery.is_some()) {
            let written = os_account::read(self.config.data_dir.join(INCLUDE_FILE)).unwrap_or_default();
            super::limits::keep_raised_limits(control, &parse_settings(&String::from_utf8_lossy(&written)));
        }
        let credentials = self.instance.credentials();
        let user_settings = self.settings(conf);
        let mut owned = managed_settings(
            self.config,
            &user_settings,
            conf,
            control.as_ref(),
            &credentials,
            self.instance.observer().server_version(),
        );
        owned.extend(
            self.instance
                .certificate_files()
                .certificate_settings(&user_settings),
        );
        owned.extend(logical_slot_settings(
            self.instance.logical_slots().settings(conf),
            &user_settings,
        ));
        owned
    }

    /// Returns the password file for the WAL receiver. It has entries only for the upstreams of `conf`, so that a WAL
    /// receiver with an older configuration cannot log in again.
    pub(super) fn passfile_content(self, conf: &ServerConf) -> String {
        let Some(upstream) = &conf.upstream else {
            return String::new();
        };
        let escape = |text: &str| text.replace('\\', "\\\\").replace(':', "\\:");
        let credentials = self.instance.credentials();
        let user = escape(&credentials.replication_user);
        let password = conf.upstream_password.as_ref();
        let password = escape(password.unwrap_or(&credentials.replication_password).expose());
        let entry = |host: &str, port: u16| format!("{}:{port}:*:{user}:{password}\n", escape(host));
        let mut text = entry(&upstream.host, upstream.port);
        for (host, port) in &conf.other_upstreams {
            text.push_str(&entry(host, *port));
        }
        text
    }

    /// Writes the small included files that decide whether clients are accepted. They are not fsynced, because they
    /// are rewritten at each start.
    pub(crate) fn write_admission_files(self, conf: &ServerConf) -> Result<bool, PgError> {
        let data_dir = &self.config.data_dir;
        let mut setting = format!("{CLIENTS_PARAMETER} = '{}'\n", clients_value(conf));
        if conf.refuse_clients {
            setting.push_str(super::schedulers::STOP_JOBS);
        }
        if conf.active_login_block().is_some() {
            let _ = writeln!(setting, "include_if_exists '{LOGIN_BLOCK_FILE}'");
        }
        let mut changed = self.write_login_block(conf)?;
        for (name, text) in [
            (hba::REFUSED_FILE, hba::refused_databases(conf.refuse_clients)),
            (CLIENTS_FILE, &setting),
        ] {
            changed |= durable_file::replace_unsynced(&data_dir.join(name), text, FILE_MODE)?;
        }
        Ok(changed)
    }

    /// Writes the agent's entries into `pg_hba.conf` and `pg_ident.conf`. Returns whether either file changed.
    pub(crate) fn write_hba_files(self, conf: &ServerConf) -> Result<bool, PgError> {
        let (data_dir, account) = (&self.config.data_dir, self.instance.account());
        let rollout_role = self.config.rollout_role.as_deref();
        let superuser = &self.config.superuser;
        let operator_settings = self.instance.user_settings().operator_settings(conf);
        // The preview role may query the new cluster of a major upgrade before the cutover. Allow it only on a standby,
        // which is read-only whatever the role does.
        let old_server = self
            .instance
            .old_server()
            .filter(|_| conf.refuse_clients && conf.upstream.is_some());
        let preview_role = old_server.and_then(|old_server| old_server.preview_role.as_deref());
        let mut operator_entries = operator_settings.hba;
        operator_entries.retain(|line| !self.rejected.has_hba_entry(line));
        let hba_block = hba::hba_entries(
            &self.instance.credentials(),
            superuser,
            rollout_role,
            preview_role,
            &operator_entries,
        );
        let ident_block =
            hba::ident_entries(&account.name, superuser, rollout_role, &operator_settings.ident);
        let hba_changed = write_agent_entries(&data_dir.join("pg_hba.conf"), &hba_block)?;
        let ident_changed = write_agent_entries(&data_dir.join("pg_ident.conf"), &ident_block)?;
        Ok(hba_changed || ident_changed)
    }
}

/// Puts `entries` at the start of an authentication file, which is created if necessary. Returns whether it changed.
fn write_agent_entries(path: &Path, entries: &str) -> Result<bool, PgError> {
    let content = match os_account::read(path) {
        Ok(content) => content,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Vec::new(),
        Err(error) => return Err(PgError::file("read", path)(error)),
    };
    durable_file::replace(path, hba::with_block(&content, entries), FILE_MODE)
}

/// Returns the settings of a configuration file and its includes, except those in the agent's files.
pub(crate) fn settings_in(path: &Path) -> BTreeMap<String, String> {
    let is_agents = |file: &Path| {
        [INCLUDE_FILE, CLIENTS_FILE, LOGIN_BLOCK_FILE, CONSUMER_BLOCK_FILE]
            .iter()
            .any(|name| file.ends_with(name))
    };
    let lines = setting_lines(path).into_iter();
    lines
        .filter(|line| !is_agents(&line.file))
        .map(|line| (line.name, line.value))
        .collect()
}

/// Returns the lines for which `keep` is true. Their bytes are preserved, because comments may be in any encoding.
pub(crate) fn filter_lines(content: &[u8], keep: impl Fn(&str) -> bool) -> Vec<u8> {
    let mut kept = Vec::with_capacity(content.len());
    for line in content.split_inclusive(|byte| *byte == b'\n') {
        if keep(&String::from_utf8_lossy(line)) {
            kept.extend_from_slice(line);
        }
    }
    if !kept.is_empty() && !kept.ends_with(b"\n") {
        kept.push(b'\n');
    }
    kept
}

pub(super) fn is_agent_include(line: &str) -> bool {
    parse_setting(line).is_some_and(|(name, value)| name == "include" && value == INCLUDE_FILE)
}

/// Returns `content` with the agent's include line at the end and nowhere else.
pub(crate) fn with_include_last(content: &[u8]) -> Vec<u8> {
    let mut text = filter_lines(content, |line| !is_agent_include(line));
    text.extend_from_slice(INCLUDE_LINE.as_bytes());
    text.push(b'\n');
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn include_line_is_last_and_unique() {
        let once = with_include_last(b"port = 1 # gr\xfc\xdfe\ninclude 'pgctl.conf'\nwork_mem = '4MB'");
        let expected = [
            b"port = 1 # gr\xfc\xdfe\nwork_mem = '4MB'\n",
            INCLUDE_LINE.as_bytes(),
            b"\n",
        ];
        assert_eq!(once, expected.concat());
        assert_eq!(with_include_last(&once), once, "writing it again changes nothing");
    }

    #[test]
    fn the_operators_settings_include_other_files_but_not_the_agents() {
        let dir = tempfile::tempdir().unwrap();
        for (name, text) in [
            (
                "postgresql.conf",
                "include 'logging.conf'\ninclude 'pgctl.conf'\n",
            ),
            ("logging.conf", "log_directory = '/logs'\n"),
            (INCLUDE_FILE, "log_directory = '/default'\nport = 5433\n"),
        ] {
            std::fs::write(dir.path().join(name), text).unwrap();
        }
        let expected = BTreeMap::from([("log_directory".to_owned(), "/logs".to_owned())]);
        assert_eq!(settings_in(&dir.path().join("postgresql.conf")), expected);
    }
}
