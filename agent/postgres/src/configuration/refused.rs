//! Disables and reports the operator's settings that PostgreSQL rejects, so that they never block the agent's own
//! settings.
//!
//! PostgreSQL reads its configuration as a whole. One unknown name makes it reject an entire reload, and one invalid
//! value or `pg_hba.conf` entry prevents a start. So after a failed reload or start, `postgres` is run to list the
//! errors, and those settings are disabled. They had no effect anyway.

use crate::configuration::conf::{INCLUDE_FILE, setting_lines};
use crate::configuration::config_errors::{Complaint, complaints};
use crate::{Instance, PgError, ServerConf, configuration::hba, data_directory::durable_file};
use agent_core::redact;
use agent_ports::nearest::nearest;
use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::{Mutex, MutexGuard, PoisonError};

/// How many times the configuration is checked. PostgreSQL reports invalid values only once all names are valid, and
/// names only once the syntax is.
const ROUNDS: usize = 5;
/// The comment prefix for a line that the agent has disabled.
const MARK: &str = "# refused by PostgreSQL, and put out of force by pgctl-agent";

/// The disabled settings and the reasons. Those from pgctl's configuration are remembered only in memory, so the next
/// agent start retries them.
#[derive(Default)]
pub(crate) struct Refused {
    inner: Mutex<Inner>,
}

#[derive(Default)]
struct Inner {
    /// The rejected value and the reason, by parameter name. A different value is tried again.
    parameters: BTreeMap<String, (String, String)>,
    /// The reason for each rejected `postgres.hba` entry.
    rules: BTreeMap<String, String>,
    /// Descriptions of the lines that were commented out in files.
    lines: Vec<String>,
}

impl Refused {
    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn parameter(&self, name: &str, value: &str) -> bool {
        let inner = self.lock();
        inner
            .parameters
            .get(name)
            .is_some_and(|(refused, _)| refused == value)
    }

    pub(crate) fn rule(&self, line: &str) -> bool {
        self.lock().rules.contains_key(line)
    }

    /// Returns a message for each rejected setting.
    pub(crate) fn told(&self) -> Vec<String> {
        let inner = self.lock();
        let parameters = inner
            .parameters
            .iter()
            .map(|(name, (_, why))| format!("{name} of postgres.parameters: {why}"));
        let rules = inner
            .rules
            .iter()
            .map(|(line, why)| format!("\"{}\" of postgres.hba: {why}", redact::text(line)));
        parameters
            .chain(rules)
            .chain(inner.lines.iter().cloned())
            .collect()
    }
}

impl Instance {
    /// Disables the settings in the configuration files that PostgreSQL rejects. Returns whether there were any.
    pub(crate) fn put_refused_out_of_force(&self, conf: &ServerConf) -> Result<bool, PgError> {
        let mut any = false;
        for _ in 0..ROUNDS {
            let mut found = false;
            for complaint in self.refusals()? {
                found |= self.put_out_of_force(&complaint, conf)?;
            }
            if !found {
                break;
            }
            any = true;
            self.last_failure_is_mended();
            self.write_configuration(conf)?;
        }
        Ok(any)
    }

    /// Runs `postgres` to check the configuration, without starting a server.
    fn refusals(&self) -> Result<Vec<Complaint>, PgError> {
        let data_dir = &self.config().data_dir;
        let main = data_dir.join("postgresql.conf");
        let mut command = self
            .account()
            .command(&self.binaries().program("postgres"), |_| {});
        command.arg("-D").arg(data_dir);
        command.args(["-c", &format!("config_file={}", main.display())]);
        Ok(complaints(&said_of(command)?))
    }

    /// Disables the setting that `complaint` refers to. Returns false if it cannot be located, or is managed by the
    /// agent.
    fn put_out_of_force(&self, complaint: &Complaint, conf: &ServerConf) -> Result<bool, PgError> {
        let ours = self.config().data_dir.join(INCLUDE_FILE);
        let place = complaint.place.clone().or_else(|| {
            let name = complaint.setting.as_deref()?;
            self.last_line_that_sets(name)
        });
        match (place, &complaint.setting) {
            (Some((file, line)), _) if file != ours => {
                self.comment_out(&file, line, &complaint.why)?;
                Ok(true)
            }
            (_, Some(setting)) => {
                let parameters = self.operators(conf).parameters;
                let mut parameters = parameters.iter();
                let Some((name, value)) = parameters.find(|(name, _)| name.eq_ignore_ascii_case(setting))
                else {
                    tracing::error!(
                        why = complaint.why,
                        "PostgreSQL rejected a setting managed by the agent"
                    );
                    return Ok(false);
                };
                let postgres = self.binaries().program("postgres");
                let postgres = self.account().command(&postgres, |_| {});
                let why = nearest_setting(postgres, setting, &complaint.why);
                let why = redact::setting_error(name, value, &why);
                tracing::error!(
                    setting = name,
                    why,
                    "PostgreSQL rejected a setting in postgres.parameters"
                );
                let refused = (value.clone(), why);
                let before = self.refused().lock().parameters.insert(name.clone(), refused);
                Ok(before.is_none_or(|(before, _)| before != *value))
            }
            (_, None) => {
                tracing::error!(why = complaint.why, "PostgreSQL rejected its configuration");
                Ok(false)
            }
        }
    }

    /// Returns the file and line from which a setting gets its value.
    fn last_line_that_sets(&self, setting: &str) -> Option<(PathBuf, usize)> {
        let data_dir = &self.config().data_dir;
        // `postgresql.auto.conf` is read after all other files.
        let files = ["postgresql.conf", "postgresql.auto.conf"];
        let mut lines = files
            .into_iter()
            .flat_map(|name| setting_lines(&data_dir.join(name)));
        let last = lines.rfind(|line| line.name.eq_ignore_ascii_case(setting))?;
        Some((last.file, last.number))
    }

    /// Comments out a rejected line and adds the reason, so that the operator can still see it.
    fn comment_out(&self, file: &Path, number: usize, why: &str) -> Result<(), PgError> {
        let content = os_account::read(file).map_err(PgError::file("read", file))?;
        let mut lines: Vec<Vec<u8>> = content.split(|byte| *byte == b'\n').map(<[u8]>::to_vec).collect();
        let Some(line) = number.checked_sub(1).and_then(|at| lines.get_mut(at)) else {
            return Ok(());
        };
        if line.starts_with(b"#") {
            return Ok(());
        }
        let (shown, why) = redact::rejected_line(String::from_utf8_lossy(line).trim(), why);
        let why = why.replace(['\n', '\r'], " ");
        let mut comment = format!("{MARK} ({why}): ").into_bytes();
        comment.append(line);
        *line = comment;
        let metadata = std::fs::metadata(file).map_err(PgError::file("read", file))?;
        durable_file::replace(file, lines.join(&b'\n'), metadata.mode() & 0o777)?;
        let told = format!("\"{shown}\", line {number} of {}: {why}", file.display());
        tracing::error!(
            line = shown,
            file = %file.display(),
            why,
            "commented out a configuration line that PostgreSQL rejected"
        );
        self.refused().lock().lines.push(told);
        Ok(())
    }

    /// Disables the `pg_hba.conf` entry on line `number`. If `included` is set, the line is in that file.
    pub(crate) fn refuse_rule(
        &self,
        included: Option<&Path>,
        number: usize,
        why: &str,
    ) -> Result<(), PgError> {
        let file = self.config().data_dir.join("pg_hba.conf");
        if let Some(included) = included.filter(|included| *included != file) {
            return self.comment_out(included, number, why);
        }
        let content = os_account::read(&file).map_err(PgError::file("read", &file))?;
        let line = number
            .checked_sub(1)
            .and_then(|at| content.split(|byte| *byte == b'\n').nth(at))
            .map(|line| String::from_utf8_lossy(line).into_owned());
        match line.filter(|line| self.last_operators().hba.contains(line)) {
            Some(line) if number <= hba::lines_of_block(&content) => {
                let (shown, why) = redact::rejected_line(&line, why);
                tracing::error!(line = shown, why, "PostgreSQL rejected an entry in postgres.hba");
                self.refused().lock().rules.insert(line, why);
                Ok(())
            }
            _ => self.comment_out(&file, number, why),
        }
    }

    /// After a failed start, disables the `pg_hba.conf` entries that the server log reports as invalid.
    pub(crate) fn refuse_rules_of_the_last_start(&self) -> Result<(), PgError> {
        if self.process().last_end().is_none() {
            return Ok(());
        }
        let file = self.config().data_dir.join("pg_hba.conf");
        for (number, why) in refused_rules(&self.log_of_last_start(), &file.display().to_string()) {
            self.refuse_rule(None, number, &why)?;
            self.last_failure_is_mended();
        }
        Ok(())
    }
}

/// Appends the most similar valid parameter name to the error `why`. `postgres` is a command for the server binary.
pub(crate) fn nearest_setting(mut postgres: Command, setting: &str, why: &str) -> String {
    postgres.arg("--describe-config").stdin(Stdio::null());
    let output = postgres.output().map(|output| output.stdout).unwrap_or_default();
    let known = String::from_utf8_lossy(&output);
    let names = known.lines().filter_map(|line| line.split('\t').next());
    match nearest(setting, names).filter(|near| !near.eq_ignore_ascii_case(setting)) {
        Some(near) => format!("{why}; did you mean {near}?"),
        None => why.to_owned(),
    }
}

/// Runs `postgres` so that it only reads its configuration, and returns its standard error.
pub(crate) fn said_of(mut command: Command) -> Result<String, PgError> {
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
fn refused_rules(log: &str, file: &str) -> Vec<(usize, String)> {
    let message = |line: &str| line.split_once(":  ").map(|(_, text)| text.to_owned());
    let number_in = |text: &str| {
        let rest = text.replace(file, " ");
        rest.split(|c: char| !c.is_ascii_digit())
            .find_map(|digits| digits.parse().ok())
    };
    // The server warns about these entries if they cannot match, as without `ssl`, but still accepts them.
    let warns = |line: &&str| line.contains("hostssl") || line.contains("hostgssenc");
    let lines: Vec<&str> = log.lines().collect();
    let (mut found, mut failed) = (Vec::new(), false);
    for (at, line) in lines.iter().enumerate() {
        // Some versions omit the directory in the final message.
        let Some(text) = message(line).filter(|text| text.contains("pg_hba.conf")) else {
            continue;
        };
        match number_in(&text) {
            Some(_) if lines[at.saturating_sub(2)..at].iter().any(warns) => {}
            Some(number) => {
                let why = at.checked_sub(1).and_then(|before| message(lines[before]));
                found.push((number, why.unwrap_or_default()));
            }
            None => failed = true,
        }
    }
    if failed { found } else { Vec::new() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_refused_rules_are_found_in_any_language() {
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
            assert_eq!(refused_rules(log, "/d1/pg_hba.conf"), [(3, why.to_owned())]);
        }
        let warned = "LOG:  hostssl record cannot match because SSL is disabled\n\
            HINT:  Set ssl = on in postgresql.conf.\n\
            CONTEXT:  line 2 of configuration file \"/d1/pg_hba.conf\"\n";
        assert!(refused_rules(warned, "/d1/pg_hba.conf").is_empty());
        let both = format!("{warned}{english}").replace("load /d1/", "load ");
        assert_eq!(refused_rules(&both, "/d1/pg_hba.conf").len(), 1);
        assert!(refused_rules("LOG:  line 3 of \"/d1/pg_ident.conf\"", "/d1/pg_hba.conf").is_empty());
    }
}
