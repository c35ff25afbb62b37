//! Validates the operator's parameters and `pg_hba.conf` entries with the PostgreSQL binaries, before any server loads
//! them.

use crate::configuration::conf_text::quote_setting;
use crate::configuration::config_errors::complaints;
use crate::configuration::owned_settings::{owned, same_value};
use crate::configuration::refused::{nearest_setting, said_of};
use crate::processes::account::Account;
use crate::processes::binaries::Binaries;
use crate::{Instance, InstanceConfig, PgError, ServerConf};
use agent_core::cluster::ServerSettings;
use agent_core::redact;
use std::io::Write;
use std::path::Path;
use std::process::{Command, Stdio};

/// Returns a message for each entry of `parameters` and `hba` that PostgreSQL would reject. They are tested in a
/// temporary directory.
///
/// # Errors
///
/// Fails if no suitable binaries are found or they cannot be run.
pub fn refused_settings(config: &InstanceConfig) -> Result<Vec<String>, PgError> {
    config.check()?;
    let account = Account::resolve(config)?;
    // This runs a program, so the account must be registered first.
    let binaries = Binaries::find(config.bin_dir.as_deref(), &config.data_dir)?;
    let folder = Folder::make()?;
    let mut refused = refused_parameters(config, &binaries, &account, &folder.0)?;
    if !config.hba.is_empty() {
        refused.extend(refused_rules(config, &binaries, &account, &folder.0)?);
    }
    Ok(refused)
}

impl Instance {
    /// Returns a message for each of the cluster-wide `settings` that this server would reject or the agent would
    /// override.
    pub fn refuses(&self, settings: &ServerSettings) -> Result<Vec<String>, PgError> {
        let config = InstanceConfig {
            parameters: settings.parameters.clone(),
            hba: settings.hba.clone(),
            environment_file: None,
            initdb_options: Vec::new(),
            ..self.config().clone()
        };
        let mut refused = refused_settings(&config)?;
        let conf = ServerConf {
            settings: settings.clone(),
            ..ServerConf::alone()
        };
        let credentials = self.credentials();
        let ours = owned(
            &config,
            &settings.parameters,
            &conf,
            None,
            &credentials,
            self.major(),
        );
        // If the agent does not manage archiving, the operator's `restore_command` applies whenever the server has an
        // upstream.
        let ours = ours
            .into_iter()
            .filter(|ours| ours.name != "restore_command" || config.wal_commands.is_some());
        for ours in ours {
            let wanted = settings.parameters.get(ours.name);
            if let Some(wanted) = wanted.filter(|wanted| !same_value(&ours.value, wanted)) {
                // `conf` has a placeholder for the slot budget, not the cluster's value.
                let kept = match ours.name {
                    "max_slot_wal_keep_size" => "pgctl manages this setting".to_owned(),
                    _ => format!("the value stays {:?}", redact::text(&ours.value)),
                };
                let wanted = redact::setting(ours.name, wanted);
                refused.push(format!(
                    "postgres.parameters: {} = {wanted}: {kept}, because {}",
                    ours.name, ours.why
                ));
            }
        }
        Ok(refused)
    }
}

struct Folder(std::path::PathBuf);

impl Folder {
    fn make() -> Result<Folder, PgError> {
        let path = std::env::temp_dir().join(format!("pgctl-check-{}", uuid::Uuid::new_v4()));
        os_account::managed::create_dir(&path, 0o700).map_err(PgError::file("create", &path))?;
        Ok(Folder(path))
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        // A failure only leaves a few temporary files behind.
        let _ = os_account::managed::remove_dir_all(&self.0);
    }
}

fn refused_parameters(
    config: &InstanceConfig,
    binaries: &Binaries,
    account: &Account,
    folder: &Path,
) -> Result<Vec<String>, PgError> {
    let file = folder.join("postgresql.conf");
    let postgres = binaries.program("postgres");
    let mut left = config.parameters.clone();
    let mut refused = Vec::new();
    // PostgreSQL reports invalid values only once all names are valid, so repeat without the rejected parameters.
    loop {
        let lines: String = left
            .iter()
            .map(|(name, value)| format!("{name} = {}\n", quote_setting(value)))
            .collect();
        os_account::write(&file, lines).map_err(PgError::file("write", &file))?;
        let mut command = account.command(&postgres, |_| {});
        command.arg("-D").arg(folder);
        let before = left.len();
        for complaint in complaints(&said_of(command)?) {
            let setting = complaint.setting.unwrap_or_default();
            let name = left
                .keys()
                .find(|name| name.eq_ignore_ascii_case(&setting))
                .cloned();
            if let Some(name) = name {
                let value = left.remove(&name).unwrap_or_default();
                let why = nearest_setting(account.command(&postgres, |_| {}), &setting, &complaint.why);
                let why = redact::setting_error(&name, &value, &why);
                refused.push(format!("postgres.parameters: {name}: {why}"));
            }
        }
        if left.len() == before {
            return Ok(refused);
        }
    }
}

/// Finds invalid `pg_hba.conf` entries by querying `pg_hba_file_rules` in single-user mode, which needs no
/// authentication.
fn refused_rules(
    config: &InstanceConfig,
    binaries: &Binaries,
    account: &Account,
    folder: &Path,
) -> Result<Vec<String>, PgError> {
    let (data, rules) = (folder.join("data"), folder.join("rules"));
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
    let asked = "SELECT line_number || ' ' || error AS refused FROM pg_hba_file_rules WHERE error IS NOT NULL AND type IS NULL\n";
    let said = run(server.arg("-D").arg(&data).arg("template1"), asked)?;
    // 	 1: refused = "3 invalid connection type "hots""	(typeid = 25, ...)
    let found = said.lines().filter_map(|line| {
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
