//! Validates the operator's parameters and `pg_hba.conf` entries with the PostgreSQL binaries, before any server loads
//! them.

use crate::configuration::conf_text::quote_setting;
use crate::configuration::config_errors::parse_problems;
use crate::configuration::owned_settings::{managed_settings, same_value};
use crate::configuration::rejected_settings::{config_check_output, with_suggestion};
use crate::configuration::user_settings::OperatorSettings;
use crate::processes::account::Account;
use crate::processes::binaries::Binaries;
use crate::readiness::proposed;
use crate::{ConfigFiles, InstanceConfig, PgError, ServerConf};
use agent_core::cluster::ServerSettings;
use std::io::Write;
use std::path::Path;
use std::process::{Command, Stdio};

/// Returns a message for each entry of `parameters` and `hba` that PostgreSQL would reject. They are tested in a
/// temporary directory.
///
/// # Errors
///
/// Fails if no suitable binaries are found or they cannot be run.
pub fn rejected_settings(config: &InstanceConfig) -> Result<Vec<String>, PgError> {
    config.check()?;
    let account = Account::resolve(config)?;
    // `Binaries::find` runs a program as the server's OS user, so the account must be resolved first.
    let binaries = Binaries::find(config.bin_dir.as_deref(), &config.data_dir)?;
    let dir = ScratchDir::create_in(&std::env::temp_dir())?;
    let mut rejected = rejected_parameters(config, &binaries, &account, &dir.0)?;
    if !config.hba.is_empty() {
        rejected.extend(rejected_hba_entries(config, &binaries, &account, &dir.0)?);
    }
    Ok(rejected)
}

impl ConfigFiles<'_> {
    /// Returns a message for each setting of `node.toml` with which this server would not start.
    ///
    /// # Errors
    /// As for [`rejected_settings`].
    pub fn validate_node_settings(self) -> Result<Vec<String>, PgError> {
        let mut rejected = rejected_settings(self.config)?;
        if rejected.is_empty() {
            rejected = proposed::obstacles(self.instance, &self.config.parameters);
        }
        Ok(rejected)
    }

    /// Returns a message for each of the cluster-wide `settings` that this server would reject or the agent would
    /// override.
    pub fn validate_settings(self, settings: &ServerSettings) -> Result<Vec<String>, PgError> {
        let config = InstanceConfig {
            parameters: settings.parameters.clone(),
            hba: settings.hba.clone(),
            environment_file: None,
            initdb_options: Vec::new(),
            ..self.config.clone()
        };
        let mut rejected = rejected_settings(&config)?;
        if rejected.is_empty() {
            let merged = OperatorSettings::merged(settings, &self.config.parameters, &[]);
            rejected = proposed::obstacles(self.instance, &merged.parameters);
        }
        // Also report parameters that the agent manages itself and would set to another value.
        let conf = ServerConf {
            settings: settings.clone(),
            ..ServerConf::standalone()
        };
        let credentials = self.instance.credentials();
        let managed = managed_settings(
            &config,
            &settings.parameters,
            &conf,
            None,
            &credentials,
            self.instance.major(),
        );
        // If the agent does not manage archiving, the operator's `restore_command` applies whenever the server has an
        // upstream.
        let managed = managed
            .into_iter()
            .filter(|managed| managed.name != "restore_command" || config.wal_commands.is_some());
        for managed in managed {
            let wanted = settings.parameters.get(managed.name);
            if let Some(wanted) = wanted.filter(|wanted| !same_value(&managed.value, wanted)) {
                // `conf` has only a placeholder for `max_slot_wal_keep_size`, so do not show that value.
                let outcome = match managed.name {
                    "max_slot_wal_keep_size" => "pgctl manages this setting".to_owned(),
                    _ => format!("the value stays {:?}", redact::text(&managed.value)),
                };
                let wanted = redact::setting(managed.name, wanted);
                rejected.push(format!(
                    "postgres.parameters: {} = {wanted}: {outcome}, because {}",
                    managed.name, managed.why
                ));
            }
        }
        Ok(rejected)
    }
}

/// A temporary directory of the server's account, which is removed on drop.
pub(crate) struct ScratchDir(pub std::path::PathBuf);

impl ScratchDir {
    const PREFIX: &str = "pgctl-check-";
    /// No check takes this long.
    const ABANDONED_AFTER: std::time::Duration = std::time::Duration::from_secs(600);

    /// Removes the directories that killed processes have left, as far as the server's account may.
    fn remove_abandoned(parent: &Path) {
        for entry in std::fs::read_dir(parent).into_iter().flatten().flatten() {
            let age = || entry.metadata().ok()?.modified().ok()?.elapsed().ok();
            if entry.file_name().to_string_lossy().starts_with(Self::PREFIX)
                && age() > Some(Self::ABANDONED_AFTER)
            {
                let _ = os_account::remove_dir_all(entry.path());
            }
        }
    }

    pub(crate) fn create_in(parent: &Path) -> Result<ScratchDir, PgError> {
        ScratchDir::remove_abandoned(parent);
        let path = parent.join(format!("{}{}", ScratchDir::PREFIX, uuid::Uuid::new_v4()));
        os_account::managed::create_dir(&path, 0o700).map_err(PgError::file("create", &path))?;
        Ok(ScratchDir(path))
    }
}

impl Drop for ScratchDir {
    fn drop(&mut self) {
        // A failure only leaves a few temporary files behind.
        let _ = os_account::managed::remove_dir_all(&self.0);
    }
}

fn rejected_parameters(
    config: &InstanceConfig,
    binaries: &Binaries,
    account: &Account,
    dir: &Path,
) -> Result<Vec<String>, PgError> {
    let file = dir.join("postgresql.conf");
    let postgres = binaries.program("postgres");
    let mut remaining = config.parameters.clone();
    let mut rejected = Vec::new();
    // PostgreSQL reports invalid values only once all names are valid, so repeat without the rejected parameters.
    loop {
        let lines: String = remaining
            .iter()
            .map(|(name, value)| format!("{name} = {}\n", quote_setting(value)))
            .collect();
        os_account::write(&file, lines).map_err(PgError::file("write", &file))?;
        let mut command = account.command(&postgres, |_| {});
        command.arg("-D").arg(dir);
        let names: Vec<String> = remaining.keys().cloned().collect();
        for problem in parse_problems(&config_check_output(command)?) {
            // A syntax error names only its line.
            let name = match (&problem.setting, &problem.location) {
                (Some(setting), _) => names.iter().find(|name| name.eq_ignore_ascii_case(setting)),
                (None, Some((_, line))) => line.checked_sub(1).and_then(|index| names.get(index)),
                (None, None) => None,
            };
            if let Some((name, value)) = name.and_then(|name| remaining.remove_entry(name)) {
                let why = match &problem.setting {
                    Some(setting) => {
                        with_suggestion(account.command(&postgres, |_| {}), setting, &problem.message)
                    }
                    None if name.matches('.').count() > 1 => {
                        "a name in a configuration file can have only one dot; use ALTER DATABASE ... SET"
                            .to_owned()
                    }
                    None => problem.message,
                };
                let why = redact::setting_error(&name, &value, &why);
                rejected.push(format!("postgres.parameters: {name}: {why}"));
            }
        }
        if remaining.len() == names.len() {
            return Ok(rejected);
        }
    }
}

/// Finds invalid `pg_hba.conf` entries by querying `pg_hba_file_rules` in single-user mode, which needs no
/// authentication.
fn rejected_hba_entries(
    config: &InstanceConfig,
    binaries: &Binaries,
    account: &Account,
    dir: &Path,
) -> Result<Vec<String>, PgError> {
    let (data, rules) = (dir.join("data"), dir.join("rules"));
    os_account::write(&rules, config.hba.join("\n") + "\n").map_err(PgError::file("write", &rules))?;
    let mut initdb = account.command(&binaries.program("initdb"), |_| {});
    initdb.args([
        "--no-sync",
        "--auth=peer",
        "--locale=C",
        "--encoding=UTF8",
        "--pgdata",
    ]);
    run(initdb.arg(&data), "")?;
    let mut server = account.command(&binaries.program("postgres"), |_| {});
    server.args(["--single", "-F", "-c", "lc_messages=C", "-c"]);
    server.arg(format!("hba_file={}", rules.display()));
    // A row with a type was accepted, and its error is only a warning.
    let sql = "SELECT line_number || ' ' || error AS refused FROM pg_hba_file_rules WHERE error IS NOT NULL AND type IS NULL\n";
    let output = run(server.arg("-D").arg(&data).arg("template1"), sql)?;
    // A result line looks like this: `1: refused = "3 invalid connection type "hots"" (typeid = 25, ...)`.
    let found = output.lines().filter_map(|line| {
        let (_, rest) = line.split_once("refused = \"")?;
        let (text, _) = rest.rsplit_once("\"\t(")?;
        let (number, why) = text.split_once(' ')?;
        let line = config.hba.get(number.parse::<usize>().ok()?.checked_sub(1)?)?;
        let (line, why) = redact::rejected_line(line, why);
        Some(format!("postgres.hba: line {number}, {line:?}: {why}"))
    });
    Ok(found.collect())
}

fn run(command: &mut Command, input: &str) -> Result<String, PgError> {
    let failed = |source| PgError::Process {
        action: "run the PostgreSQL binaries to validate the pg_hba.conf entries".to_owned(),
        source,
    };
    command.env("LC_ALL", "C");
    command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut child = command.spawn().map_err(failed)?;
    if let Some(mut stdin) = child.stdin.take() {
        // A program that has failed stops reading. Its exit status reports the failure.
        let _ = stdin.write_all(input.as_bytes());
    }
    let output = child.wait_with_output().map_err(failed)?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    Err(failed(std::io::Error::other(
        String::from_utf8_lossy(&output.stderr).trim().to_owned(),
    )))
}
