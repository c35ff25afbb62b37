//! Formats the effective configuration for `--dump-config` and for support bundles.

use super::model::{LogFormat, NodeConfig};
use super::{archive, fencing, integrations};
use agent_core::cluster::{SETTING_KEYS, SourceSite};
use std::collections::BTreeMap;
use std::fmt::Write;
use std::path::{Path, PathBuf};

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
fn to_toml(values: Vec<(String, toml::Value)>, comment: impl Fn(&str) -> String) -> String {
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

/// Returns every key that has a value, as `section.key`, in the order in which the `keys` module lists them.
pub(super) fn effective(config: &NodeConfig) -> Vec<(String, toml::Value)> {
    let text = |text: &str| toml::Value::String(text.to_owned());
    let path = |path: &Path| toml::Value::String(path.display().to_string());
    let table = |table: &BTreeMap<String, String>| {
        toml::Value::Table(
            table
                .iter()
                .map(|(key, value)| (key.clone(), text(value)))
                .collect(),
        )
    };
    let members = config.cluster.members.iter().map(|member| {
        let mut entry = toml::Table::new();
        entry.insert("name".to_owned(), text(&member.name));
        entry.insert("peer".to_owned(), text(&member.peer.to_string()));
        entry.insert("witness".to_owned(), toml::Value::Boolean(member.witness));
        toml::Value::Table(entry)
    });
    let mut values = vec![
        ("node.name", text(&config.node.name)),
        ("node.state_dir", path(&config.node.state_dir)),
        ("node.tags", table(&config.node.tags)),
        ("node.nofailover", toml::Value::Boolean(config.node.nofailover)),
        ("node.overrides", config.node.overrides.clone().into()),
        ("cluster.name", text(&config.cluster.name)),
        ("cluster.members", toml::Value::Array(members.collect())),
        (
            "cluster.refuses_clients",
            toml::Value::Boolean(config.cluster.refuses_clients),
        ),
        (
            "cluster.awaits_data",
            toml::Value::Boolean(config.cluster.awaits_data),
        ),
        ("cluster.join_only", config.cluster.join_only.into()),
        (
            "cluster.forward_port_offsets",
            config
                .cluster
                .forward_port_offsets
                .iter()
                .map(|offset| i64::from(*offset))
                .collect::<Vec<_>>()
                .into(),
        ),
        (
            "cluster.follows",
            text(
                &config
                    .cluster
                    .follows
                    .as_ref()
                    .map(source_conninfo)
                    .unwrap_or_default(),
            ),
        ),
        (
            "cluster.follows_slot",
            text(
                config
                    .cluster
                    .follows
                    .as_ref()
                    .and_then(|site| site.slot.as_deref())
                    .unwrap_or_default(),
            ),
        ),
        ("peer.listen", text(&config.peer.listen.to_string())),
        ("peer.advertise", text(&config.peer.advertise.to_string())),
        ("http.listen", text(&config.http.listen.to_string())),
        ("http.advertise", text(&config.http.advertise.to_string())),
        ("http.patroni_compatible", config.patroni_compatible.into()),
    ];
    if let Some([certificate, key]) = &config.http_tls {
        values.extend([("http.certificate", path(certificate)), ("http.key", path(key))]);
    }
    values.extend(
        config
            .security
            .secret_file
            .as_deref()
            .map(|file| ("security.secret_file", path(file))),
    );
    if let Some(pki) = &config.security.pki {
        values.extend([
            ("security.ca", path(&pki.ca)),
            ("security.certificate", path(&pki.certificate)),
            ("security.key", path(&pki.key)),
        ]);
    }
    let plaintext = match config.security.plaintext {
        true => "accepted",
        false => "refused",
    };
    values.push(("security.plaintext", text(plaintext)));
    if let Some(postgres) = &config.postgres {
        values.push(("postgres.data_dir", path(&postgres.data_dir)));
        values.extend(
            postgres
                .bin_dir
                .as_deref()
                .map(|dir| ("postgres.bin_dir", path(dir))),
        );
        values.push(("postgres.listen", text(&postgres.listen.to_string())));
        values.push(("postgres.advertise", text(&postgres.advertise.to_string())));
        values.push(("postgres.socket_dir", path(&postgres.socket_dir)));
        values.push((
            "postgres.adopt_running",
            toml::Value::Boolean(postgres.adopt_running),
        ));
        values.push((
            "postgres.names",
            toml::Value::Array(postgres.names.iter().map(|name| text(name)).collect()),
        ));
        values.extend(
            postgres
                .os_user
                .as_deref()
                .map(|user| ("postgres.os_user", text(user))),
        );
        values.push(("postgres.superuser", text(&postgres.superuser)));
        values.push((
            "postgres.hba",
            toml::Value::Array(postgres.hba.iter().map(|line| text(line)).collect()),
        ));
        values.push(("postgres.parameters", table(&postgres.parameters)));
        values.push(("postgres.initdb_options", postgres.initdb_options.clone().into()));
        values.push((
            "postgres.log_max_bytes",
            postgres.log_max_bytes.cast_signed().into(),
        ));
        if let Some(file) = &postgres.environment_file {
            values.push(("postgres.environment_file", path(file)));
        }
        values.extend(
            postgres
                .wal_dir
                .as_deref()
                .map(|dir| ("postgres.wal_dir", path(dir))),
        );
        let path_string = |path: &PathBuf| path.display().to_string();
        let mappings = postgres.tablespace_map.iter();
        let mappings = mappings
            .map(|(from, to)| (path_string(from), path_string(to)))
            .collect();
        values.push(("postgres.tablespace_map", table(&mappings)));
    }
    values.push(("fencing.kernel_lease", text(config.fencing.kernel_lease.name())));
    values.push(("fencing.watchdog", text(config.fencing.watchdog.name())));
    values.push(("fencing.watchdog_device", path(&config.fencing.watchdog_device)));
    let timeout = i64::try_from(config.fencing.watchdog_timeout_s).unwrap_or(i64::MAX);
    values.push(("fencing.watchdog_timeout_s", toml::Value::Integer(timeout)));
    values.push((
        "fencing.suspend_s",
        toml::Value::Integer(config.fencing.suspend.as_secs().cast_signed()),
    ));
    values.push(("fencing.devices", fencing::to_toml(&config.fencing.devices)));
    values.push(("archive.repositories", archive::to_toml(&config.repositories)));
    values.push(("archive.omit_secrets", config.omits_secrets.into()));
    let workers = config
        .backup_workers
        .and_then(|workers| i64::try_from(workers.get()).ok());
    values.extend(workers.map(|workers| ("archive.workers", workers.into())));
    values.extend(
        config
            .rollout_role
            .as_deref()
            .map(|role| ("rollout.role", text(role))),
    );
    values.push(("hooks.run", integrations::hooks_to_toml(&config.hooks)));
    if let Some(addresses) = &config.addresses {
        let all = addresses.all.iter().map(|address| text(&address.to_string()));
        values.push(("address.primary", toml::Value::Array(all.collect())));
        values.push(("address.interface", text(&addresses.interface)));
    }
    values.push((
        "poolers.pgbouncer",
        integrations::poolers_to_toml(&config.poolers),
    ));
    values.push(("log.level", text(&config.log.level)));
    let format = match config.log.format {
        LogFormat::Text => "text",
        LogFormat::Json => "json",
    };
    values.push(("log.format", text(format)));
    let settings = SETTING_KEYS
        .iter()
        .filter(|setting| setting.name != "timing")
        .map(|setting| {
            let value = setting.value(&config.bootstrap);
            (
                format!("bootstrap.{}", setting.name),
                value.parse().map_or_else(|_| text(&value), toml::Value::Integer),
            )
        });
    values
        .into_iter()
        .map(|(key, value)| (key.to_owned(), value))
        .chain(settings)
        .collect()
}

#[cfg(test)]
pub(super) fn dumped_keys(config: &NodeConfig) -> Vec<String> {
    effective(config).into_iter().map(|(key, _)| key).collect()
}
