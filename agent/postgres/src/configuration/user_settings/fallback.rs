//! Falls back on the operator's last working settings if the server does not start with the wanted ones.
//!
//! PostgreSQL can accept a setting and still fail to start with it, such as `shared_buffers` larger than the machine's
//! memory. A set of settings passes through these states:
//!
//! | State | Meaning |
//! |---|---|
//! | wanted | The operator has configured them. |
//! | `tried` | The latest start uses them, and that server has not accepted a connection yet. |
//! | `good` | A server has accepted connections with them. They are saved in the state directory. |
//! | `withheld` | A server has exited on its own with them, so the `good` ones are applied instead. |
//!
//! Withheld settings are retried when they change, at each requested restart, and at each agent start.

use super::OperatorSettings;
use crate::{ServerConf, UserSettings};
use agent_ports::durable;
use parking_lot::Mutex;
use pg_formats::relevant_lines;
use std::path::Path;

/// The file with the last working settings, in the agent's state directory.
const LAST_GOOD_FILE: &str = "server-settings.json";

/// The outcomes of recent server starts.
#[derive(Default)]
pub(crate) struct StartAttempts(Mutex<AttemptState>);

/// A start records its settings in `tried`. If it succeeds they become `good`, and if it fails they may become
/// `withheld`.
#[derive(Default)]
struct AttemptState {
    /// The last working settings, if any are known.
    good: Option<OperatorSettings>,
    /// Whether `good` is current, so that [`LAST_GOOD_FILE`] need not be read.
    is_good_loaded: bool,
    /// The settings of the latest start, until that server accepts connections.
    tried: Option<OperatorSettings>,
    withheld: Option<Withheld>,
}

/// Settings that are not applied, because a server has failed to start with them.
struct Withheld {
    settings: OperatorSettings,
    /// The server's error message.
    why: String,
}

/// The wanted settings while they are withheld, and the ones that are applied instead.
struct Fallback {
    withheld: OperatorSettings,
    good: OperatorSettings,
    /// The server's error message.
    why: String,
}

impl StartAttempts {
    /// Returns the last working settings if `wanted` are withheld, and otherwise `wanted`.
    pub(super) fn settings_to_apply(&self, wanted: OperatorSettings) -> OperatorSettings {
        self.0.lock().settings_to_apply(wanted)
    }
}

impl AttemptState {
    /// Reads the last working settings from `path`, unless they are current.
    fn load_good(&mut self, path: &Path) {
        if !self.is_good_loaded {
            self.good = std::fs::read(path)
                .ok()
                .and_then(|text| serde_json::from_slice(&text).ok());
            self.is_good_loaded = true;
        }
    }

    fn set_good(&mut self, settings: OperatorSettings) {
        self.good = Some(settings);
        self.is_good_loaded = true;
    }

    /// Returns the last working settings if `wanted` are withheld, and otherwise `wanted`.
    fn settings_to_apply(&self, wanted: OperatorSettings) -> OperatorSettings {
        match (&self.withheld, &self.good) {
            (Some(withheld), Some(good)) if withheld.settings == wanted => good.clone(),
            _ => wanted,
        }
    }
}

impl UserSettings<'_> {
    /// Chooses the settings for the next start, based on the outcome of the last one. The choice is recorded in
    /// `start_attempts`, from which `operator_settings` then returns it.
    pub(crate) fn choose_settings(self, conf: &ServerConf) {
        let wanted = self.wanted_settings(conf);
        let path = self.config.state_dir.join(LAST_GOOD_FILE);
        let mut state = self.start_attempts.0.lock();
        state.load_good(&path);
        // A server that the agent stopped is no evidence that its settings are bad.
        if let Some(failed) = state.tried.take()
            && self.instance.process().last_unexpected_exit().is_some()
        {
            let withheld = match &state.good {
                Some(good) if failed == wanted && *good != wanted => Some(self.withhold(failed, good)),
                // The settings were not the cause.
                _ => None,
            };
            state.withheld = withheld;
        }
        // If the operator has changed the settings since the failure, try the new ones.
        state.withheld.take_if(|withheld| withheld.settings != wanted);
        let chosen = state.settings_to_apply(wanted);
        state.tried = Some(chosen);
    }

    /// Logs that the server did not start with the `failed` settings, and finds the reason in its log.
    fn withhold(self, failed: OperatorSettings, good: &OperatorSettings) -> Withheld {
        let why = exit_reason(&self.instance.server_logs().log_of_last_start());
        tracing::error!(
            settings = failed.describe_differences(good),
            why,
            "could not start the server; retrying with the last working settings"
        );
        Withheld {
            settings: failed,
            why,
        }
    }

    /// Records that the latest server accepts connections, so its settings work.
    pub(crate) fn record_successful_start(self) {
        let Some(tried) = self.start_attempts.0.lock().tried.take() else {
            return;
        };
        if self.start_attempts.0.lock().good.as_ref() == Some(&tried) {
            return;
        }
        let path = self.config.state_dir.join(LAST_GOOD_FILE);
        let text = serde_json::to_vec(&tried).unwrap_or_default();
        self.start_attempts.0.lock().set_good(tried);
        // Write in the background. If this fails, the next agent merely has no settings to fall back on.
        std::thread::spawn(move || {
            if let Err(error) = durable::replace(&path, &text) {
                tracing::warn!(%error, "could not record the last working settings");
            }
        });
    }

    /// Records that the cause of the last failed start was found and disabled, so that the other settings are not
    /// blamed.
    pub(crate) fn forget_failed_attempt(self) {
        self.start_attempts.0.lock().tried = None;
    }

    /// Makes the next start try the wanted settings, including those that failed or were rejected before. Their cause,
    /// such as a missing library, may be gone.
    pub fn retry_wanted_settings(self) {
        self.rejected.forget();
        let mut attempts = self.start_attempts.0.lock();
        (attempts.tried, attempts.withheld) = (None, None);
    }

    /// Describes the settings that are withheld because the server failed to start with them.
    #[must_use]
    pub fn withheld_settings(self) -> Option<String> {
        let Fallback { withheld, good, why } = self.current_fallback()?;
        Some(format!(
            "the server does not start with {}: {why}",
            withheld.describe_differences(&good)
        ))
    }

    /// Returns the names of the withheld settings. They wait for a restart.
    pub(crate) fn withheld_names(self) -> Vec<String> {
        let Some(Fallback { withheld, good, .. }) = self.current_fallback() else {
            return Vec::new();
        };
        let parameters = withheld.differing_parameters(&good);
        let mut names: Vec<String> = parameters.iter().map(|name| name.to_ascii_lowercase()).collect();
        if withheld.has_other_entries_than(&good) {
            names.push("pg_hba.conf".to_owned());
        }
        names
    }

    /// Returns `None` unless the wanted settings are withheld.
    fn current_fallback(self) -> Option<Fallback> {
        // Every observation gets here, so avoid the merge below in the usual case.
        let is_withholding = self.start_attempts.0.lock().withheld.is_some();
        if !is_withholding {
            return None;
        }
        let wanted = self.wanted_settings(&self.instance.conf_state().last_conf()?);
        let attempts = self.start_attempts.0.lock();
        let withheld = attempts
            .withheld
            .as_ref()
            .filter(|withheld| withheld.settings == wanted)?;
        Some(Fallback {
            withheld: wanted,
            good: attempts.good.clone()?,
            why: withheld.why.clone(),
        })
    }
}

/// Extracts the reason for a server's exit from its log.
fn exit_reason(log: &str) -> String {
    let severe = |line: &&str| ["FATAL:", "PANIC:"].iter().any(|word| line.contains(word));
    let log = redact::server_log(log);
    // `usize::MAX` sets no limit on the number of lines. Prefer the first severe line, and otherwise take the last.
    let lines = relevant_lines(&log, usize::MAX);
    let found = lines.iter().copied().find(severe).or(lines.last().copied());
    let text = found.unwrap_or("the server logged nothing");
    // Drop the prefix up to the severity, such as `FATAL:`.
    let text = text.split_once(":  ").map_or(text, |(_, text)| text);
    text.trim().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exit_reason_is_the_first_fatal_message() {
        let log = "2026-12-20 10:00:00 GMT [7] LOG:  starting PostgreSQL 15.18\n\
            2026-12-20 10:00:00 GMT [7] FATAL:  could not map anonymous shared memory: Cannot allocate memory\n\
            2026-12-20 10:00:00 GMT [7] HINT:  reduce shared_buffers\n\
            2026-12-20 10:00:00 GMT [7] LOG:  database system is shut down\n";
        assert_eq!(
            exit_reason(log),
            "could not map anonymous shared memory: Cannot allocate memory"
        );
    }
}
