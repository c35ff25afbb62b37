//! Handles the *shared keys* of `node.toml`: those that should have the same value on several nodes, such as
//! `postgres.hba`. A key's `shared_by` says on which nodes.
//!
//! `pgctl join` copies their values to a new node, together with the files that they name, and the repositories store
//! them for disaster recovery. Agents compare digests of the values in order to report differences. The operator can
//! exempt a key from that comparison in `node.overrides`.

use super::keys::{self, Scope};
use super::reader::Reader;
use super::{NodeConfig, dump, fencing, secrets, shared_files};
use agent_core::shared_config::{ConfigDigests, SharedConfig, SharedFile, SharedValue, is_within};
use pg_formats::overrides_setting;
use sha2::{Digest, Sha256};
use std::collections::BTreeMap;
use toml::Value;

const PARAMETERS: &str = "postgres.parameters";
/// Parameters that depend on a machine's size, paths or name. `pgctl join` copies them, but nodes may differ in them.
const MACHINE_PARAMETERS: [&str; 14] = [
    "autovacuum_work_mem",
    "effective_cache_size",
    "effective_io_concurrency",
    "huge_page_size",
    "huge_pages",
    "krb_server_keyfile",
    "log_directory",
    "maintenance_io_concurrency",
    "maintenance_work_mem",
    "shared_buffers",
    "ssl_cert_file",
    "ssl_key_file",
    "ssl_passphrase_command",
    "wal_buffers",
];
/// The compared fields of a repository. Nodes may reach it by different paths and credentials; its ID and its key are
/// verified when it is opened.
const REPOSITORY_FIELDS: [&str; 4] = ["name", "compression", "compression_level", "retention"];

/// Returns the shared keys that are set, as the operator wrote them, without their files.
pub(super) fn supplied(reader: &Reader) -> SharedConfig {
    let values = keys::all().into_iter().filter_map(|key| {
        let Scope::Shared(shared_by) = key.scope else {
            return None;
        };
        let shared = SharedValue {
            shared_by,
            value: reader.structured(&key.name)?.try_deserialize().ok()?,
            files: Default::default(),
        };
        Some((key.name, shared))
    });
    values.collect()
}

/// Reads `node.overrides`.
pub(super) fn overrides(reader: &mut Reader) -> Vec<String> {
    const KEY: &str = "node.overrides";
    let mut shared = keys::all();
    shared.retain(|key| matches!(key.scope, Scope::Shared(_)));
    let listed = reader.list(KEY);
    let names: Vec<String> = listed
        .iter()
        .map(|it| it.to_string().to_ascii_lowercase())
        .collect();
    for name in &names {
        if !shared.iter().any(|key| is_within(name, &key.name)) {
            reader.add_problem(KEY, format!("\"{name}\" is not a shared key"));
        }
    }
    names
}

impl NodeConfig {
    /// Returns the shared keys with their secrets and files.
    #[must_use]
    pub fn shared_with_secrets(&self) -> SharedConfig {
        let mut shared = self.shared.clone();
        for file in shared_files::list(self) {
            if let Some(value) = shared.get_mut(file.key) {
                value.files.insert(file.path.display().to_string(), file.read());
            }
        }
        shared
    }

    /// Returns the shared keys with placeholders for their secrets, and only the paths of their files.
    #[must_use]
    pub fn shared_without_secrets(&self) -> SharedConfig {
        let mut shared = self.shared.clone();
        for (key, entry) in &mut shared {
            let value = match key.as_str() {
                "fencing.devices" => Ok(fencing::to_toml(&self.fencing.devices)),
                _ => Value::try_from(&entry.value),
            };
            let mut value = value.unwrap_or_else(|_| redact::MASK.into());
            secrets::redact_value(key, &mut value);
            entry.value = serde_json::json!(value);
        }
        for file in shared_files::list(self) {
            if let Some(value) = shared.get_mut(file.key) {
                value.files.insert(file.path.display().to_string(), None);
            }
        }
        shared
    }

    /// Returns digests of the effective values, so that an explicit default or another spelling is no difference.
    /// `members` are the hosts of all servers. `alter_system` has the parameters that override those of `node.toml`;
    /// if they are unknown, no parameter is compared.
    #[must_use]
    pub fn digests(&self, members: &[&str], alter_system: Option<BTreeMap<String, String>>) -> ConfigDigests {
        let (known, files) = (keys::all(), shared_files::list(self));
        let mut result = ConfigDigests {
            overrides: self.node.overrides.clone(),
            ..ConfigDigests::default()
        };
        let mut values = dump::effective(self);
        match alter_system {
            // This entry comes last, so its digests replace those of the same parameters in `node.toml`.
            Some(parameters) => values.push((PARAMETERS.to_owned(), alter_system_table(parameters))),
            None => result.overrides.push(PARAMETERS.to_owned()),
        }
        for (key, value) in values {
            let Some(Scope::Shared(shared_by)) = known.iter().find(|it| it.name == key).map(|it| it.scope)
            else {
                continue;
            };
            let compared = files.iter().filter(|file| file.key == key && file.is_compared());
            let named_files: Vec<SharedFile> = compared.filter_map(|file| file.read()).collect();
            for (name, text) in comparable_parts(&key, value, members) {
                let digest = short_digest(&text, &named_files);
                result.digests.insert(name, (shared_by, digest));
            }
        }
        result
    }
}

/// Returns the first four bytes of the SHA-256 of `text` and the contents of `files`.
fn short_digest(text: &str, files: &[SharedFile]) -> u32 {
    let mut hasher = Sha256::new_with_prefix(text);
    for file in files {
        hasher.update(file.content.expose());
    }
    let hash = hasher.finalize();
    u32::from_be_bytes([hash[0], hash[1], hash[2], hash[3]])
}

/// Converts the compared parameters of `postgresql.auto.conf` to the form of `postgres.parameters`.
fn alter_system_table(mut parameters: BTreeMap<String, String>) -> Value {
    parameters.retain(|name, value| is_operator_parameter(name, value));
    let fields = parameters
        .into_iter()
        .map(|(name, value)| (name, Value::from(value)));
    Value::Table(fields.collect())
}

/// Returns whether a parameter in `postgresql.auto.conf` takes effect, and is not left over from a restore.
fn is_operator_parameter(name: &str, value: &str) -> bool {
    overrides_setting(name, value).is_none() && !name.starts_with("recovery_")
}

/// Splits a value into the parts that are compared separately, each with its name and canonical text.
fn comparable_parts(key: &str, value: Value, members: &[&str]) -> Vec<(String, String)> {
    let whole = |text: String| vec![(key.to_owned(), text)];
    match (key, value) {
        // These values mean that the key is not set.
        (_, Value::Boolean(false)) => Vec::new(),
        (_, Value::Array(items)) if items.is_empty() => Vec::new(),
        (PARAMETERS, Value::Table(parameters)) => parameters
            .into_iter()
            .map(|(name, value)| (name.to_ascii_lowercase(), value))
            .filter(|(name, _)| !MACHINE_PARAMETERS.contains(&name.as_str()))
            .map(|(name, value)| (format!("{key}.{name}"), value.to_string()))
            .collect(),
        ("archive.repositories", Value::Array(repositories)) => repository_parts(key, &repositories),
        ("postgres.hba", Value::Array(lines)) => {
            let lines = lines.iter().filter_map(Value::as_str);
            let mut entries: Vec<String> = lines.map(|line| canonical_hba_entry(line, members)).collect();
            entries.retain(|entry| !entry.is_empty());
            entries.dedup();
            whole(entries.join("\n"))
        }
        // Only the file's content matters.
        ("postgres.environment_file", _) => whole(String::new()),
        ("postgres.names" | "address.primary" | "poolers.pgbouncer", Value::Array(items)) => {
            let mut items: Vec<String> = items.iter().map(Value::to_string).collect();
            items.sort();
            whole(items.join("\n"))
        }
        (_, value) => whole(value.to_string()),
    }
}

/// Returns one part for each compared field of each repository.
fn repository_parts(key: &str, repositories: &[Value]) -> Vec<(String, String)> {
    let mut parts = Vec::new();
    for repository in repositories {
        let Some(name) = repository.get("name").and_then(Value::as_str) else {
            continue;
        };
        for field in REPOSITORY_FIELDS {
            if let Some(value) = repository.get(field) {
                parts.push((format!("{key}.{name}.{field}"), value.to_string()));
            }
        }
    }
    parts
}

/// Removes comments and spacing. Entries for single members count as equal, because a node may list its own address or
/// those of its peers.
fn canonical_hba_entry(line: &str, members: &[&str]) -> String {
    let words = line.split_whitespace().take_while(|word| !word.starts_with('#'));
    let is_member = |word: &str| members.contains(&word.trim_end_matches("/32").trim_end_matches("/128"));
    let words: Vec<&str> = words
        .map(|word| if is_member(word) { "(member)" } else { word })
        .collect();
    words.join(" ")
}

#[cfg(test)]
mod tests {
    use crate::parse;
    use std::collections::BTreeSet;

    const CONFIG: &str = r#"
[node]
name = "n1"
state_dir = "/var/lib/pgctl"
[cluster]
name = "demo"
members = [{ name = "n1", peer = "10.0.0.1:7432" }]
[postgres]
data_dir = "/srv/demo"
listen = "10.0.0.1:5432"
hba = ["host app app 10.0.0.1/32 md5"]
parameters = { work_mem = "4MB", shared_buffers = "1GB", jit = false }
[[hooks.run]]
on = ["promotion"]
command = ["/bin/sh", "SCRIPT"]
[[archive.repositories]]
name = "near"
path = "/srv/backups"
retention = { within = "14d" }
"#;

    #[test]
    fn digests_differ_only_where_the_meaning_does() {
        let script = tempfile::NamedTempFile::new().unwrap();
        let digests = |text: &str| {
            let text = text.replace("SCRIPT", script.path().to_str().unwrap());
            let config = parse("node.toml", &text, []).unwrap().config;
            config.digests(&["10.0.0.1", "10.0.0.2"], Some([].into())).digests
        };
        let original = digests(CONFIG);
        let differing = |from: &str, to: &str| {
            let edited = digests(&CONFIG.replace(from, to));
            let keys: BTreeSet<&String> = original.keys().chain(edited.keys()).collect();
            let keys = keys
                .into_iter()
                .filter(|key| original.get(*key) != edited.get(*key));
            keys.cloned().collect::<Vec<_>>().join(" ")
        };
        for (from, to, expected) in [
            ("n1", "n2", ""),
            ("1GB", "2GB", ""),
            ("/srv/backups", "/mnt/backups", ""),
            ("jit = false", "JIT = \"off\"", ""),
            ("10.0.0.1/32 md5", "10.0.0.2/32   md5 # the peer", ""),
            ("[postgres]", "[postgres]\nsuperuser = \"postgres\"", ""),
            (
                "[postgres]",
                "[postgres]\nsuperuser = \"admin\"",
                "postgres.superuser",
            ),
            ("md5", "trust", "postgres.hba"),
            ("work_mem = \"4MB\", ", "", "postgres.parameters.work_mem"),
            ("14d", "7d", "archive.repositories.near.retention"),
            ("promotion", "demotion", "hooks.run"),
        ] {
            assert_eq!(differing(from, to), expected, "{to}");
        }
        std::fs::write(&script, "echo changed").unwrap();
        assert_eq!(differing("n1", "n1"), "hooks.run");
    }

    #[test]
    fn alter_system_counts_like_a_parameter_of_the_file() {
        let parse = |text: &str| parse("node.toml", text, []).unwrap().config;
        let altered = |name: &str, value: &str| {
            parse(CONFIG).digests(&[], Some([(name.to_owned(), value.to_owned())].into()))
        };
        let unaltered = |text: &str| parse(text).digests(&[], Some([].into()));
        assert_eq!(
            altered("work_mem", "8MB"),
            unaltered(&CONFIG.replace("4MB", "8MB"))
        );
        assert_ne!(altered("timezone", "CET"), unaltered(CONFIG));
        for name in ["shared_buffers", "primary_conninfo", "recovery_target_action"] {
            assert_eq!(altered(name, "other"), unaltered(CONFIG), "{name}");
        }
        assert_eq!(
            parse(CONFIG).digests(&[], None).overrides,
            ["postgres.parameters"]
        );
    }

    #[test]
    fn only_a_shared_key_can_be_overridden() {
        let parses = |key: &str| {
            let text = CONFIG.replace("[node]", &format!("[node]\noverrides = [{key:?}]"));
            parse("node.toml", &text, []).is_ok()
        };
        assert!(parses("postgres.parameters.work_mem") && parses("hooks.run"));
        assert!(!parses("postgres.data_dir") && !parses("postgres.hbaa"));
    }
}
