//! Formats the effective configuration for `--dump-config` and for support bundles.

use super::integrations::{hooks_to_toml, poolers_to_toml};
use super::model::{LogFormat, NodeConfig, Postgres};
use super::{archive, fencing};
use agent_core::cluster::{SETTING_KEYS, SourceSite};
use std::collections::BTreeMap;
use std::fmt::{Display, Write};
use std::num::NonZeroUsize;
use std::path::Path;
use toml::{Value, toml};

/// Returns the effective configuration as TOML, with a `# from ...` comment after each value.
pub(super) fn dump(config: &NodeConfig, origins: &BTreeMap<String, String>) -> String {
    to_toml(effective(config), |key| {
        let origin = match origins.get(key) {
            Some(origin) => origin.as_str(),
            // A profile such as `timing = "wan"` sets all five timing values.
            None if key.starts_with("bootstrap.timing.") && origins.contains_key("bootstrap.timing") => {
                "bootstrap.timing"
            }
            None => "default",
        };
        format!("  # from {origin}")
    })
}

/// Returns the effective configuration as TOML for a support bundle. Because others will read it, it hides all
/// arguments of commands, not only the recognized secrets.
#[must_use]
pub fn dump_for_report(config: &NodeConfig) -> String {
    let mut values = effective(config);
    for (key, value) in &mut values {
        super::secrets::hide_arguments(key, value);
    }
    to_toml(values, |_| String::new())
}

/// Redacts and formats `values`. `comment` returns the text that follows the value of a key.
fn to_toml(values: Vec<(String, Value)>, comment: impl Fn(&str) -> String) -> String {
    let mut text = String::new();
    let mut section = String::new();
    for (key, mut value) in values {
        super::secrets::redact_value(&key, &mut value);
        let Some((head, rest)) = key.split_once('.') else {
            continue;
        };
        if head != section {
            section = head.to_owned();
            // Writing into a String cannot fail.
            let _ = writeln!(text, "{}[{section}]", if text.is_empty() { "" } else { "\n" });
        }
        let _ = writeln!(text, "{rest} = {value}{}", comment(&key));
    }
    text
}

/// Formats `cluster.follows` without its password. That is the connection string of the source cluster (`site`), from
/// which a standby cluster replicates.
fn source_conninfo(site: &SourceSite) -> String {
    let list =
        |part: fn(&(String, u16)) -> String| site.servers.iter().map(part).collect::<Vec<_>>().join(",");
    let (hosts, ports) = (
        list(|server| server.0.clone()),
        list(|server| server.1.to_string()),
    );
    let tls = site.tls.iter().map(|(name, value)| format!(" {name}={value}"));
    format!(
        "host={hosts} port={ports} user={}{}",
        site.user,
        tls.collect::<String>()
    )
}

/// A key and its value, if it has one.
type Entry = (&'static str, Option<Value>);

fn value(value: impl Into<Value>) -> Option<Value> {
    Some(value.into())
}

fn text(text: impl Display) -> Option<Value> {
    value(text.to_string())
}

fn path(path: impl AsRef<Path>) -> Option<Value> {
    text(path.as_ref().display())
}

fn integer(number: impl TryInto<i64>) -> Option<Value> {
    value(number.try_into().unwrap_or(i64::MAX))
}

fn list<T>(items: impl IntoIterator<Item = T>, format: impl Fn(T) -> Option<Value>) -> Option<Value> {
    Some(Value::Array(items.into_iter().filter_map(format).collect()))
}

/// Returns every key that has a value, as `section.key`, in the order in which the `keys` module lists them.
pub(super) fn effective(config: &NodeConfig) -> Vec<(String, Value)> {
    let mut entries = node_and_cluster(config);
    entries.extend(listeners(config));
    entries.extend(config.postgres.iter().flat_map(postgres));
    entries.extend(other_sections(config));
    let settings = SETTING_KEYS
        .iter()
        .filter(|setting| setting.name != "timing")
        .map(|setting| {
            let text = setting.value(&config.bootstrap);
            let value = text.parse().map_or_else(|_| text.into(), Value::Integer);
            (format!("bootstrap.{}", setting.name), value)
        });
    entries
        .into_iter()
        .filter_map(|(key, value)| Some((key.to_owned(), value?)))
        .chain(settings)
        .collect()
}

fn node_and_cluster(config: &NodeConfig) -> Vec<Entry> {
    let (node, cluster) = (&config.node, &config.cluster);
    let members = list(&cluster.members, |member| {
        value(toml! {
            name = (member.name.as_str())
            peer = (member.peer.to_string())
            witness = (member.witness)
        })
    });
    let offsets = list(cluster.forward_port_offsets.iter().copied(), integer);
    let source = cluster.follows.as_ref();
    let conninfo = source.map(source_conninfo);
    let slot = source.and_then(|site| site.slot.as_deref());
    vec![
        ("node.name", text(&node.name)),
        ("node.state_dir", path(&node.state_dir)),
        ("node.tags", value(node.tags.clone())),
        ("node.nofailover", value(node.nofailover)),
        ("node.overrides", list(&node.overrides, text)),
        ("cluster.name", text(&cluster.name)),
        ("cluster.members", members),
        ("cluster.refuses_clients", value(cluster.refuses_clients)),
        ("cluster.awaits_data", value(cluster.awaits_data)),
        ("cluster.join_only", value(cluster.join_only)),
        ("cluster.forward_port_offsets", offsets),
        ("cluster.follows", text(conninfo.unwrap_or_default())),
        ("cluster.follows_slot", text(slot.unwrap_or_default())),
    ]
}

fn listeners(config: &NodeConfig) -> Vec<Entry> {
    let security = &config.security;
    let (tls, pki) = (config.http_tls.as_ref(), security.pki.as_ref());
    let plaintext = if security.plaintext { "accepted" } else { "refused" };
    vec![
        ("peer.listen", text(config.peer.listen)),
        ("peer.advertise", text(&config.peer.advertise)),
        ("http.listen", text(config.http.listen)),
        ("http.advertise", text(&config.http.advertise)),
        ("http.patroni_compatible", value(config.patroni_compatible)),
        ("http.certificate", tls.and_then(|[file, _]| path(file))),
        ("http.key", tls.and_then(|[_, file]| path(file))),
        (
            "security.secret_file",
            security.secret_file.as_ref().and_then(path),
        ),
        ("security.ca", pki.and_then(|pki| path(&pki.ca))),
        ("security.certificate", pki.and_then(|pki| path(&pki.certificate))),
        ("security.key", pki.and_then(|pki| path(&pki.key))),
        ("security.plaintext", text(plaintext)),
    ]
}

fn postgres(postgres: &Postgres) -> Vec<Entry> {
    let tablespace_map: BTreeMap<String, String> = postgres
        .tablespace_map
        .iter()
        .map(|(from, to)| (from.display().to_string(), to.display().to_string()))
        .collect();
    let environment_file = postgres.environment_file.as_ref();
    vec![
        ("postgres.data_dir", path(&postgres.data_dir)),
        ("postgres.bin_dir", postgres.bin_dir.as_ref().and_then(path)),
        ("postgres.listen", text(postgres.listen)),
        ("postgres.advertise", text(&postgres.advertise)),
        ("postgres.socket_dir", path(&postgres.socket_dir)),
        ("postgres.adopt_running", value(postgres.adopt_running)),
        ("postgres.names", list(&postgres.names, text)),
        ("postgres.os_user", postgres.os_user.as_ref().and_then(text)),
        ("postgres.superuser", text(&postgres.superuser)),
        ("postgres.hba", list(&postgres.hba, text)),
        ("postgres.parameters", value(postgres.parameters.clone())),
        ("postgres.initdb_options", list(&postgres.initdb_options, text)),
        (
            "postgres.log_max_bytes",
            value(postgres.log_max_bytes.cast_signed()),
        ),
        ("postgres.environment_file", environment_file.and_then(path)),
        ("postgres.wal_dir", postgres.wal_dir.as_ref().and_then(path)),
        ("postgres.tablespace_map", value(tablespace_map)),
    ]
}

fn other_sections(config: &NodeConfig) -> Vec<Entry> {
    let (fencing, addresses) = (&config.fencing, config.addresses.as_ref());
    let workers = config.backup_workers.map(NonZeroUsize::get);
    let format = match config.log.format {
        LogFormat::Text => "text",
        LogFormat::Json => "json",
    };
    vec![
        ("fencing.kernel_lease", text(fencing.kernel_lease.name())),
        ("fencing.watchdog", text(fencing.watchdog.name())),
        ("fencing.watchdog_device", path(&fencing.watchdog_device)),
        ("fencing.watchdog_timeout_s", integer(fencing.watchdog_timeout_s)),
        ("fencing.suspend_s", integer(fencing.suspend.as_secs())),
        ("fencing.devices", Some(fencing::to_toml(&fencing.devices))),
        (
            "archive.repositories",
            Some(archive::to_toml(&config.repositories)),
        ),
        ("archive.omit_secrets", value(config.omits_secrets)),
        ("archive.workers", workers.and_then(integer)),
        ("rollout.role", config.rollout_role.as_ref().and_then(text)),
        ("hooks.run", Some(hooks_to_toml(&config.hooks))),
        ("address.primary", addresses.and_then(|it| list(&it.all, text))),
        ("address.interface", addresses.and_then(|it| text(&it.interface))),
        ("poolers.pgbouncer", Some(poolers_to_toml(&config.poolers))),
        ("log.level", text(&config.log.level)),
        ("log.format", text(format)),
    ]
}
