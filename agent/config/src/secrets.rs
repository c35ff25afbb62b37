//! Secrets in the node configuration: redaction of `--dump-config`, and the permissions of key files.

use super::{Loaded, NodeConfig};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use toml::Value;

/// Keys whose names suggest a secret, but that hold only a path, a variable name or an ID.
const HARMLESS_KEYS: [&str; 4] = ["http.key", "security.key", "key_variable", "access_key_id"];

/// Masks the secrets in `value`, the value of the key `name`. Every string is checked, so that new keys are covered by
/// default.
pub(super) fn redact_value(name: &str, value: &mut Value) {
    match value {
        Value::String(text) if !HARMLESS_KEYS.contains(&name) => *text = redact::setting(name, text),
        Value::Array(words) if name.ends_with("command") => {
            let arguments: Vec<String> = words
                .iter()
                .filter_map(Value::as_str)
                .map(str::to_owned)
                .collect();
            words.clear();
            words.extend(redact::arguments(name, &arguments).into_iter().map(Value::String));
        }
        Value::Array(items) => items.iter_mut().for_each(|item| redact_value(name, item)),
        Value::Table(fields) => {
            for (field, inner) in fields.iter_mut() {
                redact_value(field, inner);
            }
        }
        _ => {}
    }
}

/// Masks everything in the value of the key `name` that could be an unrecognized secret: the arguments of commands, the
/// URLs, options and headers of fence devices, and the values of custom parameters.
pub(super) fn hide_arguments(name: &str, value: &mut Value) {
    match value {
        Value::String(text) if name.ends_with("command") && !text.is_empty() => redact::MASK.clone_into(text),
        Value::String(text) if name.ends_with("url") => redact::MASK.clone_into(text),
        Value::Array(words) if name.ends_with("command") => {
            words
                .iter_mut()
                .skip(1)
                .for_each(|word| *word = redact::MASK.into());
        }
        Value::Array(items) => items.iter_mut().for_each(|item| hide_arguments(name, item)),
        Value::Table(fields) if matches!(name, "options" | "headers") => {
            fields
                .iter_mut()
                .for_each(|(_, inner)| *inner = redact::MASK.into());
        }
        Value::Table(fields) if name == "postgres.parameters" => {
            for (field, inner) in fields.iter_mut() {
                let is_plain = |text: &str| text.parse::<u16>().is_ok() || matches!(text, "on" | "off");
                if field.contains('.') && !inner.as_str().is_some_and(is_plain) {
                    *inner = redact::MASK.into();
                }
                hide_arguments(field, inner);
            }
        }
        Value::Table(fields) => fields
            .iter_mut()
            .for_each(|(field, inner)| hide_arguments(field, inner)),
        _ => {}
    }
}

/// A warning for each world-readable file with secrets. Group access is a supported way to share a key.
pub(super) fn readable_files(node_file: &Path, loaded: &Loaded) -> Vec<String> {
    let mut files = key_files(&loaded.config);
    if node_file_has_secrets(loaded) {
        files.push(node_file.to_owned());
    }
    files.sort();
    files.dedup();
    files.retain(|file| is_world_readable(file));
    let warning = |file: &PathBuf| {
        format!(
            "file \"{}\" is world-readable and may contain secrets; restrict it with chmod 600",
            file.display()
        )
    };
    files.iter().map(warning).collect()
}

/// Returns the files with keys or credentials that the configuration names.
fn key_files(config: &NodeConfig) -> Vec<PathBuf> {
    let mut files: Vec<PathBuf> = Vec::new();
    files.extend(config.security.secret_file.clone());
    files.extend(config.security.pki.as_ref().map(|pki| pki.key.clone()));
    files.extend(config.http_tls.as_ref().map(|[_, key]| key.clone()));
    if let Some(postgres) = &config.postgres {
        let follows = config.cluster.follows.as_ref();
        let sslkey = follows.and_then(|site| site.tls.get("sslkey"));
        files.extend(sslkey.map(|file| postgres.data_dir.join(file)));
        files.extend(postgres.environment_file.clone());
        for (name, file) in &postgres.parameters {
            if ["ssl_key_file", "krb_server_keyfile"].contains(&name.to_ascii_lowercase().as_str()) {
                files.push(postgres.data_dir.join(file));
            }
        }
    }
    for repository in &config.repositories {
        files.extend(repository.key_file.clone());
        if let Some(gcs) = &repository.gcs {
            files.extend(gcs.service_account_file.clone());
        }
        if let Some(azure) = &repository.azure {
            files.extend(azure.access_key_file.clone());
        }
    }
    files
}

fn node_file_has_secrets(loaded: &Loaded) -> bool {
    let config = &loaded.config;
    let mut buckets = config.repositories.iter().filter_map(|it| it.s3.as_ref());
    !config.fencing.devices.is_empty()
        || config.cluster.follows.is_some()
        || !config.poolers.is_empty()
        || loaded.dump().contains(redact::MASK)
        || buckets.any(|s3| s3.secret_access_key.is_some())
}

fn is_world_readable(file: &Path) -> bool {
    std::fs::metadata(file)
        .is_ok_and(|metadata| metadata.is_file() && metadata.permissions().mode() & 0o004 != 0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{load, parse};

    /// A configuration in which every secret is the word `MARKER`, so that a leak is easy to find.
    const CONFIG_WITH_SECRETS: &str = r#"
[node]
name = "n1"
state_dir = "/var/lib/pgctl"
[cluster]
name = "demo"
members = [{ name = "n1", peer = "10.0.0.1:7432" }, { name = "n2", peer = "10.0.0.2:7432" }]
follows = "host=a user=u password=MARKER"
[security]
secret_file = "/keys/cluster"
[http]
certificate = "/keys/certificate"
key = "/keys/http"
[postgres]
data_dir = "/srv/demo"
listen = "10.0.0.1:5432"
environment_file = "/keys/environment"
hba = ["host all all all ldap ldapbindpasswd=MARKER"]
parameters = { "app.jwt_secret" = "MARKER", ssl_passphrase_command = "echo MARKER" }
[poolers]
pgbouncer = ["host=a user=u password=MARKER"]
[hooks]
run = [{ on = ["promotion"], command = ["/bin/notify", "--token", "MARKER"] }]
[fencing]
devices = [
  { node = "n1", command = ["/bin/ipmitool", "-P", "MARKER"] },
  { node = "n2", http = { url = "http://pdu/off?token=MARKER", status_url = "http://pdu/?key=MARKER" } },
]
[[archive.repositories]]
name = "far"
s3 = { bucket = "b", access_key_id = "id", secret_access_key = "MARKER" }
key_command = ["/bin/echo", "MARKER"]
[[archive.repositories]]
name = "near"
path = "/srv/backups"
key_file = "/keys/repository"
"#;

    #[test]
    fn neither_the_dump_nor_an_error_shows_a_secret() {
        let dump = parse("node.toml", CONFIG_WITH_SECRETS, []).unwrap().dump();
        assert!(!dump.contains("MARKER") && dump.contains("/keys/http"), "{dump}");
        // Each replacement makes a value with a secret invalid, so that the error might quote it.
        for (from, to) in [
            ("MARKER\"", "MARKER"),
            ("password=MARKER", "password=a MARKER"),
            ("host=a user=u password=MARKER", "postgres://u:MARKER%zz@a"),
            ("host all", "hots all"),
            ("http://pdu/off", "ftp://u:MARKER@pdu/off"),
            ("[\"/bin/echo\", \"MARKER\"]", "\"echo MARKER\""),
            ("[\"host=a user=u password=MARKER\"]", "\"password=MARKER\""),
        ] {
            let error = parse("node.toml", &CONFIG_WITH_SECRETS.replace(from, to), []).unwrap_err();
            assert!(!error.to_string().contains("MARKER"), "{error}");
        }
    }

    #[test]
    fn only_the_shared_keys_for_an_encrypted_repository_have_secrets() {
        let config = parse("node.toml", CONFIG_WITH_SECRETS, []).unwrap().config;
        let plain = serde_json::to_string(&config.shared_without_secrets()).unwrap();
        assert!(
            !plain.contains("MARKER") && plain.contains("/keys/repository"),
            "{plain}"
        );
        // `cluster.follows` is not shared.
        let complete = serde_json::to_string(&config.shared_with_secrets()).unwrap();
        assert_eq!(
            complete.matches("MARKER").count(),
            CONFIG_WITH_SECRETS.matches("MARKER").count() - 1
        );
    }

    #[test]
    fn a_placeholder_is_refused() {
        let text = CONFIG_WITH_SECRETS.replace("ldapbindpasswd=MARKER", "ldapbindpasswd=<redacted:7.2>");
        let error = parse("node.toml", &text, []).unwrap_err();
        assert!(error.to_string().contains("placeholder"), "{error}");
    }

    #[test]
    fn the_dump_keeps_harmless_arguments() {
        let text = CONFIG_WITH_SECRETS.replace("--token", "--channel");
        let dump = parse("node.toml", &text, []).unwrap().dump();
        assert_eq!(dump.matches("MARKER").count(), 1, "{dump}");
    }

    #[test]
    fn a_report_hides_unrecognized_secrets_too() {
        let text = CONFIG_WITH_SECRETS
            .replace("--token", "--channel")
            .replace("app.jwt_secret", "app.sentry_dsn")
            .replace(
                "command = [\"/bin/ipmitool\", \"-P\", \"MARKER\"]",
                "agent = \"/sbin/fence_ipmilan\", options = { hexadecimal_kg = \"MARKER\" }",
            )
            .replace("off?token=", "off/");
        let report = crate::dump_for_report(&parse("node.toml", &text, []).unwrap().config);
        assert!(
            !report.contains("MARKER") && report.contains("/bin/notify"),
            "{report}"
        );
    }

    #[test]
    fn a_relative_sslkey_and_a_missing_ca_file_get_warnings() {
        let directory = tempfile::tempdir().unwrap();
        let (node_file, key) = (
            directory.path().join("node.toml"),
            directory.path().join("site.key"),
        );
        let text = CONFIG_WITH_SECRETS
            .replace("/srv/demo", directory.path().to_str().unwrap())
            .replace("follows = \"", "follows = \"sslkey=site.key ")
            .replace("http://", "https://")
            .replace("status_url", "ca_file = \"/keys/missing\", status_url");
        std::fs::write(&node_file, text).unwrap();
        std::fs::write(&key, "").unwrap();
        std::fs::set_permissions(&key, std::fs::Permissions::from_mode(0o644)).unwrap();
        let summary = load(&node_file, []).unwrap().summary();
        assert!(summary.contains("site.key\" is world-readable"), "{summary}");
        assert!(summary.contains("CA file \"/keys/missing\""), "{summary}");
    }

    #[test]
    fn each_world_readable_key_file_gets_a_warning() {
        let directory = tempfile::tempdir().unwrap();
        let text = CONFIG_WITH_SECRETS.replace("/keys", directory.path().to_str().unwrap());
        let files = ["node.toml", "cluster", "http", "environment", "repository"]
            .map(|name| directory.path().join(name));
        for (mode, expected) in [(0o644, files.len()), (0o640, 0)] {
            for file in &files {
                std::fs::write(file, &text).unwrap();
                std::fs::set_permissions(file, std::fs::Permissions::from_mode(mode)).unwrap();
            }
            let summary = load(&files[0], []).unwrap().summary();
            assert_eq!(summary.matches("world-readable").count(), expected, "{summary}");
        }
    }
}
