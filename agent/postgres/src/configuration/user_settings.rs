//! The operator's settings for this server: the cluster-wide settings, overridden by `node.toml`.
//!
//! PostgreSQL can accept a setting and still fail to start with it, such as `shared_buffers` larger than the machine's
//! memory. So the last working settings are saved, and used if a server exits on its own before accepting connections.
//! The wanted settings are retried when they change, and at each agent start.

use crate::{Instance, ServerConf};
use agent_core::cluster::ServerSettings;
use agent_core::pg::telling_lines;
use agent_core::redact;
use agent_ports::durable;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// The file with the last working settings, in the agent's state directory.
const LAST_GOOD: &str = "server-settings.json";

/// The operator's parameters, and entries for `pg_hba.conf` and `pg_ident.conf`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Operators {
    pub parameters: BTreeMap<String, String>,
    pub hba: Vec<String>,
    pub ident: Vec<String>,
}

impl Operators {
    /// Merges the settings of `node.toml` over those of `cluster`. The node's `hba` entries come first, because the
    /// first match applies.
    pub fn merged(
        cluster: &ServerSettings,
        parameters: &BTreeMap<String, String>,
        hba: &[String],
    ) -> Operators {
        let mut merged = cluster.parameters.clone();
        for (name, value) in parameters {
            merged.remove(&name.to_ascii_lowercase());
            merged.insert(name.clone(), value.clone());
        }
        Operators {
            parameters: merged,
            hba: hba.iter().chain(&cluster.hba).cloned().collect(),
            ident: cluster.ident.clone(),
        }
    }

    /// Describes how these settings differ from `other`, which are in effect.
    fn unlike(&self, other: &Operators) -> String {
        let names = self.parameters.keys().chain(other.parameters.keys());
        let names: std::collections::BTreeSet<&String> = names.collect();
        let value = |of: &Operators, name: &String| {
            let value = of.parameters.get(name);
            value.map_or_else(|| "not set".to_owned(), |value| redact::setting(name, value))
        };
        let differing = names
            .into_iter()
            .filter(|name| self.parameters.get(*name) != other.parameters.get(*name))
            .map(|name| {
                format!(
                    "{name} = {} (in effect: {})",
                    value(self, name),
                    value(other, name)
                )
            });
        let mut told: Vec<String> = differing.collect();
        if (&self.hba, &self.ident) != (&other.hba, &other.ident) {
            told.push("changed pg_hba.conf or pg_ident.conf entries".to_owned());
        }
        told.join(", ")
    }
}

/// The outcomes of recent server starts.
#[derive(Default)]
pub(crate) struct Trials(Mutex<Inner>);

#[derive(Default)]
struct Inner {
    /// The last working settings. The outer `None` means that the file has not been read yet.
    good: Option<Option<Operators>>,
    /// The settings of the latest start, until that server accepts connections.
    tried: Option<Operators>,
    /// The settings with which a server failed to start, and its error message.
    held: Option<(Operators, String)>,
}

impl Trials {
    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Instance {
    /// Returns the operator's settings to apply: the wanted ones, or the last working ones if the server failed to
    /// start with those.
    pub(crate) fn operators(&self, conf: &ServerConf) -> Operators {
        let wanted = self.wanted(conf);
        let trials = self.trials().lock();
        match (&trials.held, &trials.good) {
            (Some((held, _)), Some(Some(good))) if *held == wanted => good.clone(),
            _ => wanted,
        }
    }

    fn wanted(&self, conf: &ServerConf) -> Operators {
        let config = self.config();
        Operators::merged(&conf.settings, &config.parameters, &config.hba)
    }

    /// Like [`Instance::operators`], for the configuration that was written last.
    pub(crate) fn last_operators(&self) -> Operators {
        let config = self.config();
        match self.last_conf() {
            Some(conf) => self.operators(&conf),
            None => Operators::merged(&ServerSettings::default(), &config.parameters, &config.hba),
        }
    }

    /// The names of the cluster's settings for which `node.toml` has another value.
    pub(crate) fn overridden_by_node_file(&self) -> Vec<String> {
        let Some(conf) = self.last_conf() else {
            return Vec::new();
        };
        let differing = self.config().parameters.iter().filter_map(|(name, own)| {
            let (name, shared) = conf
                .settings
                .parameters
                .get_key_value(&name.to_ascii_lowercase())?;
            (!crate::configuration::owned_settings::same_value(own, shared)).then(|| name.clone())
        });
        differing.collect()
    }

    /// Records that the cause of the last failed start was found and disabled, so that the other settings are not
    /// blamed.
    pub(crate) fn last_failure_is_mended(&self) {
        self.trials().lock().tried = None;
    }

    /// Chooses the settings for the next start, based on the outcome of the last one.
    pub(crate) fn choose_settings(&self, conf: &ServerConf) {
        let wanted = self.wanted(conf);
        let path = self.config().state_dir.join(LAST_GOOD);
        let mut trials = self.trials().lock();
        let inner = &mut *trials;
        let good = inner.good.get_or_insert_with(|| {
            let text = std::fs::read(&path).ok()?;
            serde_json::from_slice(&text).ok()
        });
        // A server that was stopped by the agent says nothing about its settings.
        let failed = inner.tried.take().filter(|_| self.process().last_end().is_some());
        match (failed, good) {
            (Some(tried), Some(good)) if tried == wanted && *good != wanted => {
                let why = last_words(&self.log_of_last_start());
                tracing::error!(
                    settings = wanted.unlike(good),
                    why,
                    "could not start the server; retrying with the last working settings"
                );
                inner.held = Some((wanted.clone(), why));
            }
            // The settings were not the cause.
            (Some(_), _) => inner.held = None,
            (None, _) => {}
        }
        if inner.held.as_ref().is_some_and(|(held, _)| *held != wanted) {
            inner.held = None;
        }
        let good = inner.good.clone().flatten().filter(|_| inner.held.is_some());
        inner.tried = Some(good.unwrap_or(wanted));
    }

    /// Records that the latest server accepts connections, so its settings work.
    pub(crate) fn came_up(&self) {
        let Some(tried) = self.trials().lock().tried.take() else {
            return;
        };
        if self.trials().lock().good.as_ref() == Some(&Some(tried.clone())) {
            return;
        }
        let path = self.config().state_dir.join(LAST_GOOD);
        let text = serde_json::to_vec(&tried).unwrap_or_default();
        self.trials().lock().good = Some(Some(tried));
        // Write in the background. If this fails, the next agent merely has no settings to fall back on.
        std::thread::spawn(move || {
            if let Err(error) = durable::replace(&path, &text) {
                tracing::warn!(%error, "could not record the last working settings");
            }
        });
    }

    /// Describes the settings that are withheld because the server failed to start with them.
    #[must_use]
    pub fn held_settings(&self) -> Option<String> {
        let wanted = self.wanted(&self.last_conf()?);
        let trials = self.trials().lock();
        let (held, why) = trials.held.as_ref().filter(|(held, _)| *held == wanted)?;
        let good = trials.good.as_ref()?.as_ref()?;
        Some(format!(
            "the server does not start with {}: {why}",
            held.unlike(good)
        ))
    }
}

/// Extracts the reason for a server's exit from its log.
fn last_words(log: &str) -> String {
    let severe = |line: &&str| ["FATAL:", "PANIC:"].iter().any(|word| line.contains(word));
    let log = redact::server_log(log);
    let lines = telling_lines(&log, usize::MAX);
    let found = lines.iter().copied().find(severe).or(lines.last().copied());
    let text = found.unwrap_or("the server logged nothing");
    let text = text.split_once(":  ").map_or(text, |(_, text)| text);
    text.trim().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_nodes_file_stands_over_the_cluster() {
        let pair = |name: &str, value: &str| (name.to_owned(), value.to_owned());
        let cluster = ServerSettings {
            parameters: BTreeMap::from([pair("work_mem", "64MB"), pair("jit", "off")]),
            hba: vec!["host all all all scram-sha-256".to_owned()],
            ident: Vec::new(),
        };
        let file = BTreeMap::from([pair("Work_Mem", "8MB")]);
        let merged = Operators::merged(&cluster, &file, &["host all reader all reject".to_owned()]);
        assert_eq!(
            merged.parameters,
            BTreeMap::from([pair("Work_Mem", "8MB"), pair("jit", "off")])
        );
        assert_eq!(merged.hba[0], "host all reader all reject");
        let before = Operators::default();
        assert_eq!(
            merged.unlike(&before),
            "Work_Mem = 8MB (in effect: not set), jit = off (in effect: not set), changed pg_hba.conf or \
             pg_ident.conf entries"
        );
    }

    #[test]
    fn the_cause_of_an_end_is_told_and_not_its_consequence() {
        let log = "2026-12-20 10:00:00 GMT [7] LOG:  starting PostgreSQL 15.18\n\
            2026-12-20 10:00:00 GMT [7] FATAL:  could not map anonymous shared memory: Cannot allocate memory\n\
            2026-12-20 10:00:00 GMT [7] HINT:  reduce shared_buffers\n\
            2026-12-20 10:00:00 GMT [7] LOG:  database system is shut down\n";
        assert_eq!(
            last_words(log),
            "could not map anonymous shared memory: Cannot allocate memory"
        );
    }
}
