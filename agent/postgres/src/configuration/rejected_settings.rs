//! Disables and reports the operator's settings that PostgreSQL rejects, so that they never block the agent's own
//! settings.
//!
//! PostgreSQL reads its configuration as a whole. One unknown name makes it reject an entire reload, and one invalid
//! value or `pg_hba.conf` entry prevents a start. So after a failed reload or start, `postgres` is run to list the
//! errors, and those settings are disabled. They had no effect anyway.

use crate::configuration::conf::INCLUDE_FILE;
use crate::configuration::config_errors::{ConfigProblem, parse_problems};
use crate::{PgError, ServerConf, UserSettings, configuration::hba, data_directory::durable_file};
use agent_ports::suggest::closest_match;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// The maximum number of times that the configuration is checked. Several rounds are needed, because PostgreSQL reports
/// unknown names only once the syntax is valid, and invalid values only once all names are valid.
const MAX_ROUNDS: usize = 5;
/// The comment prefix for a line that the agent has disabled.
const DISABLED_PREFIX: &str = "# refused by PostgreSQL, and put out of force by pgctl-agent";

/// The disabled settings and the reasons. Those from pgctl's configuration are remembered only in memory, so the next
/// agent start or requested restart retries them.
#[derive(Default)]
pub(crate) struct RejectedSettings {
    inner: Mutex<Rejections>,
}

#[derive(Default)]
struct Rejections {
    /// The rejected parameters, by name. A different value is tried again.
    parameters: BTreeMap<String, RejectedValue>,
    /// The reason for each rejected `postgres.hba` entry.
    hba_entries: BTreeMap<String, String>,
    /// Descriptions of the lines that were commented out in files.
    lines: Vec<String>,
}

struct RejectedValue {
    value: String,
    why: String,
}

impl RejectedSettings {
    pub(crate) fn has_parameter(&self, name: &str, value: &str) -> bool {
        let inner = self.inner.lock();
        inner
            .parameters
            .get(name)
            .is_some_and(|rejected| rejected.value == value)
    }

    /// Forgets the rejected parameters and entries, so that the next write includes them again.
    pub(crate) fn forget(&self) {
        let mut inner = self.inner.lock();
        inner.parameters.clear();
        inner.hba_entries.clear();
    }

    pub(crate) fn has_hba_entry(&self, line: &str) -> bool {
        self.inner.lock().hba_entries.contains_key(line)
    }

    /// Returns a message for each rejected setting.
    pub(crate) fn messages(&self) -> Vec<String> {
        let inner = self.inner.lock();
        let parameters = inner
            .parameters
            .iter()
            .map(|(name, rejected)| format!("{name} of postgres.parameters: {}", rejected.why));
        let hba_entries = inner
            .hba_entries
            .iter()
            .map(|(line, why)| format!("\"{}\" of postgres.hba: {why}", redact::text(line)));
        parameters
            .chain(hba_entries)
            .chain(inner.lines.iter().cloned())
            .collect()
    }
}

impl UserSettings<'_> {
    /// Disables the settings in the configuration files that PostgreSQL rejects. Returns whether there were any.
    pub(crate) fn disable_rejected_settings(self, conf: &ServerConf) -> Result<bool, PgError> {
        let mut any_disabled = false;
        for _ in 0..MAX_ROUNDS {
            let mut disabled_this_round = false;
            for problem in self.find_config_problems()? {
                disabled_this_round |= self.disable_setting(&problem, conf)?;
            }
            if !disabled_this_round {
                break;
            }
            any_disabled = true;
            // The cause is found, so the next start must not blame the operator's other settings and withhold them.
            self.forget_failed_attempt();
            self.instance.config_files().write_configuration(conf)?;
        }
        Ok(any_disabled)
    }

    /// Runs `postgres` to check the configuration, without starting a server.
    fn find_config_problems(self) -> Result<Vec<ConfigProblem>, PgError> {
        let data_dir = &self.config.data_dir;
        let main = data_dir.join("postgresql.conf");
        let mut command = self.postgres_command();
        command.arg("-D").arg(data_dir);
        command.args(["-c", &format!("config_file={}", main.display())]);
        Ok(parse_problems(&config_check_output(command)?))
    }

    /// Disables the setting that `problem` refers to. Returns false if it cannot be located, or is managed by the
    /// agent.
    fn disable_setting(self, problem: &ConfigProblem, conf: &ServerConf) -> Result<bool, PgError> {
        let agent_file = self.config.data_dir.join(INCLUDE_FILE);
        // If PostgreSQL has named only the setting, find the line that sets it.
        let location = problem.location.clone().or_else(|| {
            let name = problem.setting.as_deref()?;
            self.last_line_that_sets(name)
        });
        // A line in one of the operator's files is commented out. The agent's own file is regenerated, so a parameter
        // in it is recorded as rejected instead, and omitted from the next write.
        match (location, &problem.setting) {
            (Some((file, line)), _) if file != agent_file => {
                self.comment_out(&file, line, &problem.message)?;
                Ok(true)
            }
            (_, Some(setting)) => Ok(self.reject_parameter(setting, problem, conf)),
            (_, None) => {
                tracing::error!(why = problem.message, "PostgreSQL rejected its configuration");
                Ok(false)
            }
        }
    }

    /// Records the entry `setting` of `postgres.parameters` as rejected. Returns false if there is no such entry, or if
    /// its value had been rejected already.
    fn reject_parameter(self, setting: &str, problem: &ConfigProblem, conf: &ServerConf) -> bool {
        let parameters = self.operator_settings(conf).parameters;
        let Some((name, value)) = parameters
            .iter()
            .find(|(name, _)| name.eq_ignore_ascii_case(setting))
        else {
            tracing::error!(
                why = problem.message,
                "PostgreSQL rejected a setting managed by the agent"
            );
            return false;
        };
        let why = with_suggestion(self.postgres_command(), setting, &problem.message);
        let why = redact::setting_error(name, value, &why);
        tracing::error!(
            setting = name,
            why,
            "PostgreSQL rejected a setting in postgres.parameters"
        );
        let rejected = RejectedValue {
            value: value.clone(),
            why,
        };
        let previous = self
            .rejected
            .inner
            .lock()
            .parameters
            .insert(name.clone(), rejected);
        previous.is_none_or(|previous| previous.value != *value)
    }

    /// Returns a command that runs `postgres` as the server's OS user.
    fn postgres_command(self) -> Command {
        let postgres = self.instance.binaries().program("postgres");
        self.instance.account().command(&postgres, |_| {})
    }

    /// Returns the file and line from which a setting gets its value.
    fn last_line_that_sets(self, setting: &str) -> Option<(PathBuf, usize)> {
        let data_dir = &self.config.data_dir;
        // `postgresql.auto.conf` is read after all other files.
        let mut lines = pg_conf_files::server_lines(data_dir).into_iter();
        let last = lines.rfind(|line| line.name.eq_ignore_ascii_case(setting))?;
        Some((last.file, last.number))
    }

    /// Comments out a rejected line and adds the reason, so that the operator can still see it.
    fn comment_out(self, file: &Path, number: usize, why: &str) -> Result<(), PgError> {
        let content = os_account::read(file).map_err(PgError::file("read", file))?;
        let mut lines: Vec<Vec<u8>> = content.split(|byte| *byte == b'\n').map(<[u8]>::to_vec).collect();
        let Some(line) = number.checked_sub(1).and_then(|at| lines.get_mut(at)) else {
            return Ok(());
        };
        if line.starts_with(b"#") {
            return Ok(());
        }
        let (redacted_line, why) = redact::rejected_line(String::from_utf8_lossy(line).trim(), why);
        let why = why.replace(['\n', '\r'], " ");
        let mut comment = format!("{DISABLED_PREFIX} ({why}): ").into_bytes();
        comment.append(line);
        *line = comment;
        let metadata = std::fs::metadata(file).map_err(PgError::file("read", file))?;
        durable_file::replace(file, lines.join(&b'\n'), metadata.mode() & 0o777)?;
        let message = format!("\"{redacted_line}\", line {number} of {}: {why}", file.display());
        tracing::error!(
            line = redacted_line,
            file = %file.display(),
            why,
            "commented out a configuration line that PostgreSQL rejected"
        );
        self.rejected.inner.lock().lines.push(message);
        Ok(())
    }

    /// Disables the `pg_hba.conf` entry on line `number`. If `included` is set, the line is in that included file
    /// instead.
    pub(crate) fn disable_hba_entry(
        self,
        included: Option<&Path>,
        number: usize,
        why: &str,
    ) -> Result<(), PgError> {
        let file = self.config.data_dir.join("pg_hba.conf");
        if let Some(included) = included.filter(|included| *included != file) {
            return self.comment_out(included, number, why);
        }
        let content = os_account::read(&file).map_err(PgError::file("read", &file))?;
        let line = number
            .checked_sub(1)
            .and_then(|at| content.split(|byte| *byte == b'\n').nth(at))
            .map(|line| String::from_utf8_lossy(line).into_owned());
        // The agent regenerates the block at the top of the file from the setting `postgres.hba`. An entry from that
        // block is recorded as rejected, so that the next write omits it. Any other line is commented out.
        match line.filter(|line| self.last_operator_settings().hba.contains(line)) {
            Some(line) if number <= hba::block_line_count(&content) => {
                let (redacted_line, why) = redact::rejected_line(&line, why);
                tracing::error!(
                    line = redacted_line,
                    why,
                    "PostgreSQL rejected an entry in postgres.hba"
                );
                self.rejected.inner.lock().hba_entries.insert(line, why);
                Ok(())
            }
            _ => self.comment_out(&file, number, why),
        }
    }

    /// After a failed start, disables the `pg_hba.conf` entries that the server log reports as invalid.
    pub(crate) fn disable_hba_entries_of_failed_start(self) -> Result<(), PgError> {
        if self.instance.process().last_unexpected_exit().is_none() {
            return Ok(());
        }
        let file = self.config.data_dir.join("pg_hba.conf");
        for (number, why) in rejected_hba_lines(
            &self.instance.server_logs().log_of_last_start(),
            &file.display().to_string(),
        ) {
            self.disable_hba_entry(None, number, &why)?;
            self.forget_failed_attempt();
        }
        Ok(())
    }
}

/// Appends the most similar valid parameter name to the error `why`. `postgres` is a command for the server binary.
pub(crate) fn with_suggestion(mut postgres: Command, setting: &str, why: &str) -> String {
    postgres.arg("--describe-config").stdin(Stdio::null());
    let output = postgres.output().map(|output| output.stdout).unwrap_or_default();
    let descriptions = String::from_utf8_lossy(&output);
    let names = descriptions.lines().filter_map(|line| line.split('\t').next());
    match closest_match(setting, names).filter(|near| !near.eq_ignore_ascii_case(setting)) {
        Some(near) => format!("{why}; did you mean {near}?"),
        None => why.to_owned(),
    }
}

/// Runs `postgres` so that it only reads its configuration, and returns its standard error. `-C` makes it print one
/// parameter and exit. The other options select untranslated messages in a fixed format.
pub(crate) fn config_check_output(mut command: Command) -> Result<String, PgError> {
    command
        .args([
            "-c",
            "lc_messages=C",
            "-c",
            "log_line_prefix=",
            "-c",
            "log_destination=stderr",
        ])
        .args(["-c", "log_min_messages=log", "-c", "log_error_verbosity=default"])
        .args(["-C", "config_file"])
        .env("LC_ALL", "C")
        .stdin(Stdio::null());
    let output = command.output().map_err(|source| PgError::Process {
        action: "run postgres to check the configuration".to_owned(),
        source,
    })?;
    Ok(String::from_utf8_lossy(&output.stderr).into_owned())
}

/// Finds the lines of `file` that prevented a start, each with its error message, in a log of any language. Returns
/// nothing unless the log also reports that the file could not be loaded.
fn rejected_hba_lines(log: &str, file: &str) -> Vec<(usize, String)> {
    let lines: Vec<&str> = log.lines().collect();
    let mut found = Vec::new();
    let mut load_failed = false;
    for (at, line) in lines.iter().enumerate() {
        // Some versions omit the directory in the final message.
        let Some(message) = message_of(line).filter(|message| message.contains("pg_hba.conf")) else {
            continue;
        };
        // Only the final "could not load" has no line number.
        let Some(number) = line_number_in(message, file) else {
            load_failed = true;
            continue;
        };
        // This message locates an error, whose text is on the preceding log line.
        let preceding = &lines[..at];
        if !ends_with_warning(preceding) {
            let why = preceding.last().copied().and_then(message_of);
            found.push((number, why.unwrap_or_default().to_owned()));
        }
    }
    if load_failed { found } else { Vec::new() }
}

/// Returns the text after the severity of a log line.
fn message_of(log_line: &str) -> Option<&str> {
    log_line.split_once(":  ").map(|(_, text)| text)
}

/// Returns the first number in a `message` about `file`.
fn line_number_in(message: &str, file: &str) -> Option<usize> {
    // Remove the path first, because it may contain digits.
    let rest = message.replace(file, " ");
    rest.split(|c: char| !c.is_ascii_digit())
        .find_map(|digits| digits.parse().ok())
}

/// Returns whether the last message in `log_lines` is about an entry that cannot match, such as `hostssl` without
/// `ssl`. The server still accepts that entry. The warning has one or two lines, depending on whether it has a hint.
fn ends_with_warning(log_lines: &[&str]) -> bool {
    let mut last_two = log_lines.iter().rev().take(2);
    last_two.any(|line| line.contains("hostssl") || line.contains("hostgssenc"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_rejected_entries_in_any_language() {
        let english = "2026-12-19 18:44:04.685 GMT [19387] LOG:  invalid connection type \"hots\"\n\
            2026-12-19 18:44:04.685 GMT [19387] CONTEXT:  line 3 of configuration file \"/d1/pg_hba.conf\"\n\
            2026-12-19 18:44:04.685 GMT [19387] FATAL:  could not load /d1/pg_hba.conf\n";
        let german = "LOG:  ungültiger Verbindungstyp »hots«\n\
            ZUSAMMENHANG:  Zeile 3 in Konfigurationsdatei »/d1/pg_hba.conf«\n\
            FATAL:  konnte /d1/pg_hba.conf nicht laden\n";
        for (log, why) in [
            (english, "invalid connection type \"hots\""),
            (german, "ungültiger Verbindungstyp »hots«"),
        ] {
            assert_eq!(rejected_hba_lines(log, "/d1/pg_hba.conf"), [(3, why.to_owned())]);
        }
        let warned = "LOG:  hostssl record cannot match because SSL is disabled\n\
            HINT:  Set ssl = on in postgresql.conf.\n\
            CONTEXT:  line 2 of configuration file \"/d1/pg_hba.conf\"\n";
        assert!(rejected_hba_lines(warned, "/d1/pg_hba.conf").is_empty());
        let both = format!("{warned}{english}").replace("load /d1/", "load ");
        assert_eq!(rejected_hba_lines(&both, "/d1/pg_hba.conf").len(), 1);
        assert!(rejected_hba_lines("LOG:  line 3 of \"/d1/pg_ident.conf\"", "/d1/pg_hba.conf").is_empty());
    }
}
