//! What people set and the server refuses: it is taken out of the server's way and told, and never keeps the agent's own
//! settings from taking effect.
//!
//! PostgreSQL reads its configuration as a whole. One unknown name makes it refuse a reload with all that was in it, and one
//! wrong value or access rule makes it refuse to start. So where a reload or a start fails, the server's program
//! is asked what it has against the configuration, and what it names is put out of force: it was not in force anyway.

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

/// How often the program is asked: it finds wrong values only where it knows all names, and names only where the syntax is right.
const ROUNDS: usize = 5;
/// How the agent marks a line that it has put out of force.
const MARK: &str = "# refused by PostgreSQL, and put out of force by pgctl-agent";

/// What is out of force, and why. Of the agent's configuration it is kept in memory alone: its next start tries it again.
#[derive(Default)]
pub(crate) struct Refused {
    inner: Mutex<Inner>,
}

#[derive(Default)]
struct Inner {
    /// Of the operators' parameters, by name: the value that is refused, and why. Another value is tried.
    parameters: BTreeMap<String, (String, String)>,
    /// Of the operator's `hba`, by line.
    rules: BTreeMap<String, String>,
    /// Of files, in words.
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

    /// All of it, in words.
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
    /// Puts out of force what the server's program refuses in the configuration as it lies on the disk. True if there was
    /// anything.
    ///
    /// # Errors
    /// When the program cannot be run, or a file cannot be written.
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

    /// What the program says against the configuration. It reads it, and starts nothing.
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

    /// False where it is not known whose setting it is, or it is the agent's own.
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

    /// Where the value of a setting comes from: of several lines the last one counts.
    fn last_line_that_sets(&self, setting: &str) -> Option<(PathBuf, usize)> {
        let data_dir = &self.config().data_dir;
        // ALTER SYSTEM's file is read after all others.
        let files = ["postgresql.conf", "postgresql.auto.conf"];
        let mut lines = files
            .into_iter()
            .flat_map(|name| setting_lines(&data_dir.join(name)));
        let last = lines.rfind(|line| line.name.eq_ignore_ascii_case(setting))?;
        Some((last.file, last.number))
    }

    /// Makes a comment of a line that has no effect, so that it can still be read there.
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

    /// Puts an access rule out of force, wherever it was written. `included`: in that file, and not in `pg_hba.conf` itself.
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

    /// After a start that failed: puts the access rules out of force that the server has named in its log.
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

/// `why` a setting is refused, with the nearest name that the server knows. `postgres` is its program.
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

/// What `postgres` with these arguments says while it reads its configuration, which is all that it does.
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

/// The numbers of the lines of `file` for which the server did not start, in whatever language its log is, with the message before
/// each. Without the last word, that the file could not be loaded, it was not for them.
fn refused_rules(log: &str, file: &str) -> Vec<(usize, String)> {
    let message = |line: &str| line.split_once(":  ").map(|(_, text)| text.to_owned());
    let number_in = |text: &str| {
        let rest = text.replace(file, " ");
        rest.split(|c: char| !c.is_ascii_digit())
            .find_map(|digits| digits.parse().ok())
    };
    // It names these where they cannot match, as without `ssl`, and takes the line all the same.
    let warns = |line: &&str| line.contains("hostssl") || line.contains("hostgssenc");
    let lines: Vec<&str> = log.lines().collect();
    let (mut found, mut failed) = (Vec::new(), false);
    for (at, line) in lines.iter().enumerate() {
        // Some versions leave the folder out of their last word.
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
