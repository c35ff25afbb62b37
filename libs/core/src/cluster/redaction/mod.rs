//! Replaces the secrets in cluster settings with placeholders, and restores them when a client sends the settings back.
//!
//! A setting's value consists of *entries*: one per rule in `postgres.hba`, and a single one in any other setting. The
//! cluster retains several versions of its settings. `<redacted:7.2>` refers to entry 2 of the same setting in version
//! 7, the oldest retained version with that entry.
//!
//! A placeholder is not derived from the secret, but differs after a rotation. Clients can therefore compare, edit and
//! roll back settings without reading secrets.
//!
//! To compare a client's entry with a stored one, the secrets in both are reduced to the same constant, `MASK`. For a
//! stored entry, `redact::setting` and `redact::text` do that.

#[cfg(test)]
mod tests;

use super::{ClusterState, SETTING_KEYS, Settings};
use redact::{MASK, PLACEHOLDER};
use std::collections::BTreeMap;

const HBA: &str = "postgres.hba";

/// Redacts a stored event or audit record, which may list changes of settings.
#[must_use]
pub fn redact_record(input: &str) -> String {
    redact::record(input, |key| {
        key.starts_with("postgres.") || SETTING_KEYS.iter().any(|known| known.name == key)
    })
}

/// A placeholder that matches no stored secret.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "cannot keep the redacted secret in setting \"{key}\": the text around it does not identify one stored value; \
     specify the secret in place of the placeholder"
)]
pub struct UnknownSecret {
    pub key: String,
}

/// Converts between stored settings and the form that clients see.
pub struct RedactedSettings {
    /// Each retained version's number and settings, oldest first. The last one is in effect.
    versions: Vec<(u64, BTreeMap<String, String>)>,
}

/// One entry of a setting in a retained version.
struct StoredEntry<'a> {
    version: u64,
    /// The position of the entry in its setting, from 1.
    number: usize,
    text: &'a str,
}

impl StoredEntry<'_> {
    fn placeholder(&self) -> String {
        placeholder(self.version, self.number)
    }
}

impl RedactedSettings {
    #[must_use]
    pub fn from_state(state: &ClusterState) -> RedactedSettings {
        let past = state.past_settings.iter().map(|past| &past.settings);
        RedactedSettings::new(past.chain([&state.settings]))
    }

    fn new<'a>(versions: impl IntoIterator<Item = &'a Settings>) -> RedactedSettings {
        let versions = versions
            .into_iter()
            .map(|settings| (settings.version, settings.to_map()));
        RedactedSettings {
            versions: versions.collect(),
        }
    }

    /// Returns each retained entry of a setting, oldest version first.
    fn stored(&self, key: &str) -> Vec<StoredEntry<'_>> {
        let mut stored = Vec::new();
        for (version, values) in &self.versions {
            let Some(value) = values.get(key) else { continue };
            for (text, number) in entries(key, value).into_iter().zip(1..) {
                stored.push(StoredEntry {
                    version: *version,
                    number,
                    text,
                });
            }
        }
        stored
    }

    /// Redacts for clients the `value` that setting `key` has in `version`.
    #[must_use]
    pub fn show(&self, version: u64, key: &str, value: &str) -> String {
        let stored = self.stored(key);
        let redacted = entries(key, value).into_iter().zip(1..).map(|(entry, number)| {
            // Refer to the oldest stored entry with the same text, so that the placeholder is stable across versions.
            let oldest = stored.iter().find(|candidate| candidate.text == entry);
            let reference = oldest.map_or_else(|| placeholder(version, number), StoredEntry::placeholder);
            redact::setting_with(key, entry, &reference)
        });
        redacted.collect::<Vec<_>>().join("\n")
    }

    /// Replaces the placeholders in `settings` with the secrets that they refer to.
    ///
    /// # Errors
    /// A placeholder is ambiguous, or is in a place that could disclose its secret.
    pub fn restore(&self, settings: &mut Settings) -> Result<(), UnknownSecret> {
        for (key, value) in settings.to_map() {
            if !redact::has_placeholder(&value) {
                continue;
            }
            let unknown = || UnknownSecret { key: key.clone() };
            let restored: Option<Vec<String>> = entries(&key, &value)
                .into_iter()
                .map(|entry| self.restore_entry(&key, entry))
                .collect();
            // A placeholder that an older agent stored must not block changes to other settings.
            let current = self.versions.last().and_then(|(_, values)| values.get(&key));
            if restored.is_none() && current == Some(&value) {
                continue;
            }
            let restored = restored.ok_or_else(unknown)?.join("\n");
            settings.assign(&key, &restored).map_err(|_| unknown())?;
        }
        Ok(())
    }

    /// Returns `entry` with its secrets restored, or `None` if its placeholder does not identify exactly one stored
    /// value.
    fn restore_entry(&self, key: &str, entry: &str) -> Option<String> {
        // `PLACEHOLDER` is the text with which every placeholder starts.
        let found = entry.find(PLACEHOLDER).map(|start| &entry[start..]);
        let Some(rest) = found else {
            return Some(entry.to_owned());
        };
        let entry_placeholder = &rest[..redact::placeholder_len(rest)?];
        let edited = entry.replace(entry_placeholder, MASK);
        let mut stored = self.stored(key);
        // Normally, the placeholder names the stored entry that has its secret.
        if let Some(source) = stored
            .iter()
            .find(|source| source.placeholder() == entry_placeholder)
        {
            return restore_secrets_from(key, &edited, source.text);
        }
        // The placeholder has no version, or one that is no longer retained: keep the current secret.
        let (current_version, _) = self.versions.last()?;
        stored.retain(|source| source.version == *current_version);
        // Prefer the stored entries that equal the client's apart from their secrets. All candidates must give the same
        // result.
        let is_unedited = |source: &StoredEntry<'_>| redact::setting(key, source.text) == edited;
        if stored.iter().any(is_unedited) {
            stored.retain(is_unedited);
        }
        let mut candidates = stored
            .iter()
            .filter_map(|source| restore_secrets_from(key, &edited, source.text));
        let first = candidates.next()?;
        candidates.all(|other| other == first).then_some(first)
    }
}

fn placeholder(version: u64, number: usize) -> String {
    format!("{PLACEHOLDER}:{version}.{number}>")
}

/// Splits `pg_hba.conf` into entries, each with its continuation lines. Any other value is a single entry.
fn entries<'a>(key: &str, value: &'a str) -> Vec<&'a str> {
    let (mut entries, mut start) = (Vec::new(), 0);
    for (at, _) in value.match_indices('\n') {
        if key == HBA && !value[..at].ends_with('\\') {
            entries.push(&value[start..at]);
            start = at + 1;
        }
    }
    entries.push(&value[start..]);
    entries
}

/// Returns `edited`, a client's entry with masked secrets, with the secrets of the stored entry `source` restored. The
/// two may differ only in the clients that a `pg_hba.conf` entry matches, because any other edit could send the secret
/// to another server or program. Returns `None` if they differ otherwise.
fn restore_secrets_from(key: &str, edited: &str, source: &str) -> Option<String> {
    if redact::setting(key, source) == edited {
        return Some(source.to_owned());
    }
    if key != HBA {
        return None;
    }
    // Split the stored entry at its authentication method. The part before it, which selects the clients, may be
    // edited.
    let method = [" ldap ", " radius "]
        .iter()
        .find_map(|method| source.replace('\t', " ").find(method))?;
    let options = &source[method..];
    let clients = edited.strip_suffix(redact::text(options).as_str())?;
    let merged = format!("{clients}{options}");
    // The edited part must not add an option, a comment, a line continuation, a placeholder or an unclosed quote.
    let is_safe_edit =
        !clients.contains(['=', '#', '\\', '<']) && clients.matches('"').count().is_multiple_of(2);
    (is_safe_edit && redact::text(&merged) == edited).then_some(merged)
}
