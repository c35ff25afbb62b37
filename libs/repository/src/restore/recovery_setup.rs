//! Prepares a restored data directory for recovery. `pgctl restore` and restore drills both use this module, so a drill
//! fails where a restore would.
//!
//! `configure` writes the recovery settings, and `hand_over` then gives the server access to the WAL. The second step
//! is needed because the server's OS account cannot read `node.toml`, and never receives a repository's key or
//! credentials. It reads an unencrypted directory repository directly if the file modes allow that. Otherwise the WAL
//! is copied into the data directory.
//!
//! The `os_account` functions access files with the permissions of the server's account.

mod target_settings;

use crate::backup::backup_metadata::BackupMetadata;
use crate::config::RepositoryConfig;
use crate::error::{Error, ignore_not_found};
use crate::format::layout::{IncarnationKey, MARKER};
use crate::repository::Repository;
use crate::restore::recovery::{OPEN_RECORD_FILE, RecoveryPlan};
use crate::restore::restore_plan::{RecoveryTarget, RestorePlan};
use crate::wal::inventory::Inventory;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

/// Files that belong to the server that was backed up, and must not apply to the restored one.
const FILES_TO_REMOVE: [&str; 4] = [
    "standby.signal",
    "recovery.signal",
    "postmaster.pid",
    "pgctl.pass",
];
const RECOVERY_PLAN_FILE: &str = "pgctl.recovery.json";
/// Precedes the settings that are appended to `postgresql.auto.conf`.
const SETTINGS_HEADING: &[u8] = b"\n# Written by pgctl restore.\n";
/// The settings file that an agent generates. Overrides in this file disappear if an agent later manages the directory.
const AGENT_SETTINGS: &str = "pgctl.conf";
/// The directory, inside the data directory, through which the server gets its WAL. It holds a repository configuration
/// and any copied WAL. `recovery_end_command` removes it.
const HANDOVER_DIR: &str = "pgctl-recovery";
/// The first server version with `recovery_prefetch`.
const PREFETCH_VERSION: u32 = 150_000;

/// The recovery of one restored data directory.
#[derive(Clone, Copy)]
pub struct RecoverySetup<'a> {
    /// The restored data directory.
    pub data: &'a Path,
    pub config: &'a RepositoryConfig,
    pub repository: &'a Repository,
    /// The part of the repository that holds this cluster's backups and WAL.
    pub incarnation: &'a IncarnationKey,
    /// The list of archived WAL.
    pub inventory: &'a Inventory,
    pub plan: &'a RestorePlan,
    pub backup: &'a BackupMetadata,
    /// Whether the restore is temporary, as in a drill (a test restore). It must then write nothing outside its own
    /// directory.
    pub is_temporary: bool,
}

impl RecoverySetup<'_> {
    /// Whether [`RecoverySetup::hand_over`] has started in `data` and did not finish.
    #[must_use]
    pub fn is_interrupted(data: &Path) -> bool {
        data.join(HANDOVER_DIR).is_dir()
            && data.join("recovery.signal").exists()
            && !handover_config(data).exists()
    }

    /// Returns the `recovery_end_command` that removes what [`RecoverySetup::hand_over`] has written.
    #[must_use]
    pub fn end_command() -> String {
        format!("rm -rf {HANDOVER_DIR}")
    }

    /// Removes the settings and files of a finished recovery from the stopped server's data directory.
    ///
    /// # Errors
    /// Fails if a file cannot be read, written or removed.
    pub fn clean_up(data: &Path) -> io::Result<()> {
        let path = data.join("postgresql.auto.conf");
        let text = os_account::read(&path)?;
        let heading = text
            .windows(SETTINGS_HEADING.len())
            .rposition(|window| window == SETTINGS_HEADING);
        os_account::write(&path, &text[..heading.unwrap_or(text.len())])?;
        for name in [RECOVERY_PLAN_FILE, OPEN_RECORD_FILE] {
            ignore_not_found(os_account::remove_file(data.join(name)))?;
        }
        ignore_not_found(os_account::remove_dir_all(data.join(HANDOVER_DIR))).map(drop)
    }

    /// Returns the recovery plan.
    fn recovery_plan(&self) -> RecoveryPlan {
        RecoveryPlan {
            throw_away: self.is_temporary,
            ..RecoveryPlan::from_plan(self.plan, self.repository, self.incarnation, self.inventory)
        }
    }

    /// Configures a server that does not stream from a primary. The caller turns off archiving. `settings` override the
    /// generated ones. The server's `restore_command` runs the executable `pgctl` with `config_file`, or else with the file that
    /// `hand_over` writes.
    ///
    /// If a certificate file is unreadable, turns SSL off and returns that file's name.
    ///
    /// # Errors
    ///
    /// Fails if a file cannot be read or written.
    pub fn configure(
        &self,
        pgctl: &Path,
        config_file: Option<&Path>,
        settings: Vec<(&'static str, String)>,
    ) -> Result<Option<String>, Error> {
        for path in FILES_TO_REMOVE.map(|name| self.data.join(name)) {
            ignore_not_found(os_account::remove_file(&path)).map_err(Error::file("remove", &path))?;
        }
        self.write_recovery_plan()?;
        let mut generated = self.settings(pgctl, config_file);
        generated.retain(|(name, _)| settings.iter().all(|(other, _)| other != name));
        self.append_to_auto_conf(generated.into_iter().chain(settings))?;
        let unreadable_certificate = self.override_agent_settings(config_file)?;
        self.write("recovery.signal", b"")?;
        Ok(unreadable_certificate)
    }

    /// Reads a file of the data directory, if it exists.
    fn read(&self, name: &str) -> Result<Option<Vec<u8>>, Error> {
        let path = self.data.join(name);
        ignore_not_found(os_account::read(&path)).map_err(Error::file("read", &path))
    }

    fn write(&self, name: &str, content: &[u8]) -> Result<(), Error> {
        let path = self.data.join(name);
        os_account::write(&path, content).map_err(Error::file("write", &path))
    }

    fn write_recovery_plan(&self) -> Result<(), Error> {
        let json = serde_json::to_vec_pretty(&self.recovery_plan())
            .map_err(io::Error::other)
            .map_err(Error::file("write", &self.data.join(RECOVERY_PLAN_FILE)))?;
        self.write(RECOVERY_PLAN_FILE, &json)
    }

    fn append_to_auto_conf(
        &self,
        settings: impl Iterator<Item = (&'static str, String)>,
    ) -> Result<(), Error> {
        // Remove the target of any earlier recovery, because the server rejects multiple targets.
        let old = self.read("postgresql.auto.conf")?.unwrap_or_default();
        let lines = old.split_inclusive(|byte| *byte == b'\n');
        let kept = lines.filter(|text_line| !text_line.trim_ascii_start().starts_with(b"recovery_target"));
        let mut text: Vec<u8> = kept.flatten().copied().collect();
        text.extend(SETTINGS_HEADING);
        for (name, value) in settings {
            text.extend(format!("{name} = {}\n", pg_quote::setting(&value)).bytes());
        }
        self.write("postgresql.auto.conf", &text)
    }

    /// Appends overrides to the agent's settings file, if the backup has one. Returns the name of an unreadable
    /// certificate file.
    fn override_agent_settings(&self, config_file: Option<&Path>) -> Result<Option<String>, Error> {
        let Some(mut text) = self.read(AGENT_SETTINGS)? else {
            return Ok(None);
        };
        let old = String::from_utf8_lossy(&text).into_owned();
        // Certificates are stored outside the data directory, and the server does not start without them.
        let unreadable_certificate = self.unreadable_certificate(&old);
        if unreadable_certificate.is_some() {
            text.extend(b"ssl = 'off'\n");
        }
        if value_of(&old, "recovery_min_apply_delay").is_some() {
            text.extend(b"recovery_min_apply_delay = '0'\n");
        }
        // The prefetcher reads beyond the target, and would stop recovery at a gap that follows it.
        if !self.plan.holes.is_empty() && self.backup.server_version >= PREFETCH_VERSION {
            text.extend(b"recovery_prefetch = 'off'\n");
        }
        // Without `config_file`, the server uses the handover directory, which is removed when recovery ends.
        if config_file.is_none() {
            text.extend(format!("recovery_end_command = '{}'\n", Self::end_command()).bytes());
        }
        self.write(AGENT_SETTINGS, &text)?;
        Ok(unreadable_certificate)
    }

    fn unreadable_certificate(&self, settings: &str) -> Option<String> {
        ["ssl_cert_file", "ssl_key_file", "ssl_ca_file", "ssl_crl_file"]
            .into_iter()
            .filter_map(|name| value_of(settings, name))
            .find(|file| os_account::open(self.data.join(file)).is_err())
            .map(str::to_owned)
    }

    /// Returns the generated settings: the `restore_command`, the recovery target, and those that isolate the server.
    fn settings(&self, pgctl: &Path, config_file: Option<&Path>) -> Vec<(&'static str, String)> {
        let quoted = |path: &Path| pg_quote::wal_command_word(&path.to_string_lossy());
        // Despite its name, which is part of the public interface, `--order` takes the path of the recovery plan.
        let restore_command = format!(
            "{} wal get --order {} --config {} --repository {} %f %p",
            quoted(pgctl),
            quoted(&self.data.join(RECOVERY_PLAN_FILE)),
            quoted(config_file.unwrap_or(&handover_config(self.data))),
            quoted(Path::new(&self.config.name))
        );
        let data_path = |name: &str| self.data.join(name).display().to_string();
        let mut settings = vec![
            ("restore_command", restore_command),
            ("primary_conninfo", String::new()),
            ("primary_slot_name", String::new()),
            ("synchronous_standby_names", String::new()),
            ("hba_file", data_path("pg_hba.conf")),
            ("ident_file", data_path("pg_ident.conf")),
            ("log_directory", "log".to_owned()),
        ];
        settings.extend(self.plan.target_settings(self.inventory));
        settings
    }

    /// The repository's directory, if the server's account can fetch WAL from it without any secret.
    fn readable_path(&self) -> Option<&Path> {
        let path = self.config.path.as_deref().filter(|_| !self.config.encrypts())?;
        let wal = path
            .join(self.incarnation.cluster())
            .join(self.incarnation.incarnation())
            .join("wal");
        (os_account::open(path.join(MARKER)).is_ok() && os_account::open(wal).is_ok()).then_some(path)
    }

    /// Whether [`RecoverySetup::hand_over`] copies the WAL.
    #[must_use]
    pub fn copies_wal(&self) -> bool {
        self.readable_path().is_none()
    }

    /// Gives the server's account access to the WAL. Returns the number of segments that were copied.
    ///
    /// # Errors
    /// Fails if required WAL is missing or damaged, or a file cannot be written.
    pub async fn hand_over(&self) -> Result<u64, Error> {
        let directory = self.data.join(HANDOVER_DIR);
        // The backup contains this directory if its cluster was bootstrapped from an unfinished recovery.
        ignore_not_found(os_account::remove_dir_all(&directory))
            .map_err(Error::file("remove", &directory))?;
        os_account::create_dir_all(&directory).map_err(Error::file("create", &directory))?;
        // Point the server at the repository itself if it can read it. Otherwise copy the WAL into the handover
        // directory, which then serves as a repository.
        let readable = self.readable_path();
        let config = RepositoryConfig::directory(&self.config.name, readable.unwrap_or(&directory));
        let copied = match readable {
            Some(_) => 0,
            None => self.copy_wal(&config).await?,
        };
        // Write this file last, so that an interrupted copy cannot be used for a recovery.
        let path = handover_config(self.data);
        // The file has the same `archive.repositories` table as `node.toml`.
        let file = BTreeMap::from([("archive", BTreeMap::from([("repositories", [config])]))]);
        toml::to_string(&file)
            .map_err(io::Error::other)
            .and_then(|text| os_account::write(&path, text))
            .map_err(Error::file("write", &path))?;
        Ok(copied)
    }

    /// Copies the WAL that the recovery needs into the repository `destination`. Returns the number of segments.
    async fn copy_wal(&self, destination: &RepositoryConfig) -> Result<u64, Error> {
        let (recovery_plan, target) = (self.recovery_plan(), &self.plan.server_target());
        let copied = Box::pin(recovery_plan.stage(
            self.repository,
            self.inventory,
            target,
            self.backup.stop,
            destination,
        ))
        .await?;
        // PostgreSQL's prefetcher reads any number of nearly empty segments beyond the target, and would stop recovery
        // at the end of the copied WAL.
        if *target != RecoveryTarget::Latest && self.backup.server_version >= PREFETCH_VERSION {
            let path = self.data.join(AGENT_SETTINGS);
            os_account::scope(|| File::options().append(true).create(true).open(&path))
                .and_then(|mut file| writeln!(file, "recovery_prefetch = 'off'"))
                .map_err(Error::file("write", &path))?;
        }
        Ok(copied)
    }
}

/// The file that `restore_command` reads instead of `node.toml`.
fn handover_config(data: &Path) -> PathBuf {
    data.join(HANDOVER_DIR).join("repository.toml")
}

/// Returns the last quoted value of the setting `name` in the text of a configuration file.
fn value_of<'a>(settings: &'a str, name: &str) -> Option<&'a str> {
    let mut settings = settings.lines().filter_map(|text_line| text_line.split_once('='));
    settings
        .rfind(|(key, _)| key.trim() == name)?
        .1
        .split('\'')
        .nth(1)
}
