//! Parses and validates the connection string of a source cluster, from which a standby cluster replicates.

use agent_core::cluster::SourceSite;
use pg_client::conninfo::{Environment, Options, check, effective_options};
use std::collections::BTreeMap;

/// TLS options that are passed unchanged to the server's replication connections.
const TLS_OPTIONS: [&str; 5] = ["sslmode", "sslrootcert", "sslcert", "sslkey", "sslcrl"];
/// Further options that are passed on. They override pgctl's defaults.
const EXTRA_OPTIONS: [&str; 13] = [
    "sslcrldir",
    "sslcertmode",
    "sslsni",
    "ssl_min_protocol_version",
    "ssl_max_protocol_version",
    "channel_binding",
    "require_auth",
    "connect_timeout",
    "keepalives",
    "keepalives_idle",
    "keepalives_interval",
    "keepalives_count",
    "tcp_user_timeout",
];
const CORE_OPTIONS: [&str; 4] = ["host", "port", "user", "password"];
const DEFAULT_PORT: u16 = 5432;

/// Parses the connection string `text`. `slot` names a physical replication slot on the source, or is empty.
///
/// # Errors
///
/// Returns a message for the user if either is invalid.
pub fn parse(text: &str, slot: &str) -> Result<SourceSite, String> {
    let options = Options::parse(text).map_err(|error| {
        // The parser quotes the offending token, which can be a part of the password.
        let message = error.to_string().replace("\"=\"", "=");
        agent_core::redact::quoted(&message)
    })?;
    let tls = forwarded_options(&options)?;
    let required = |name: &str| {
        let value = options.get(name).filter(|value| !value.is_empty());
        value.ok_or_else(|| {
            format!(
                "connection string has no {name} (example: host=10.1.0.1,10.1.0.2 port=5432 user=site \
                 password=...)"
            )
        })
    };
    let hosts: Vec<&str> = required("host")?.split(',').map(str::trim).collect();
    if let Some(invalid) = hosts.iter().find(|host| host.is_empty() || host.starts_with('/')) {
        return Err(format!(
            "invalid host {invalid:?}: must be a host name or an IP address"
        ));
    }
    let ports = options.get("port").unwrap_or_default().split(',');
    let ports = ports.filter(|port| !port.is_empty()).map(|port| {
        let number = port.trim().parse::<u16>().ok().filter(|port| *port > 0);
        number.ok_or_else(|| format!("invalid port number: {port:?}"))
    });
    let mut ports: Vec<u16> = ports.collect::<Result<_, _>>()?;
    if ports.len() < 2 {
        ports = vec![ports.first().copied().unwrap_or(DEFAULT_PORT); hosts.len()];
    }
    if ports.len() != hosts.len() {
        return Err(format!(
            "connection string has {} hosts and {} ports",
            hosts.len(),
            ports.len()
        ));
    }
    let allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_';
    if !slot.chars().all(allowed) || slot.len() > 63 {
        return Err(format!(
            "invalid replication slot name {slot:?}: use at most 63 lowercase letters, digits and \
             underscores"
        ));
    }
    Ok(SourceSite {
        servers: hosts.into_iter().map(str::to_owned).zip(ports).collect(),
        user: required("user")?.to_owned(),
        password: required("password")?.into(),
        tls,
        slot: Some(slot.to_owned()).filter(|slot| !slot.is_empty()),
    })
}

/// Returns the options for every connection to the source cluster. An option that would have no effect is an error.
fn forwarded_options(options: &Options) -> Result<BTreeMap<String, String>, String> {
    let mut forwarded = BTreeMap::new();
    for (keyword, value) in options.iter() {
        let hint = match keyword.name {
            name if EXTRA_OPTIONS.contains(&name) && value.is_empty() => {
                return Err(format!("connection option \"{name}\" has no value"));
            }
            name if TLS_OPTIONS.contains(&name) || EXTRA_OPTIONS.contains(&name) => {
                forwarded.insert(name.to_owned(), value.to_owned());
                continue;
            }
            // A replication connection has no database.
            name if CORE_OPTIONS.contains(&name) || name == "dbname" => continue,
            "target_session_attrs" if value == "read-write" => continue,
            "passfile" => {
                "specify password, which the nodes also use to replicate from each other".to_owned()
            }
            "sslpassword" => {
                "it would appear in process lists, so use an unencrypted key with mode 0600".to_owned()
            }
            _ => format!(
                "valid options are {}",
                [&CORE_OPTIONS[..], &TLS_OPTIONS[..], &EXTRA_OPTIONS[..]]
                    .concat()
                    .join(", ")
            ),
        };
        return Err(format!(
            "connection option \"{}\" is not supported for a source cluster; {hint}",
            keyword.name
        ));
    }
    // Version 0.2.0 checked no values, and a string that it accepted must not keep an agent from starting.
    if EXTRA_OPTIONS.iter().any(|name| forwarded.contains_key(*name)) {
        effective_options(options, &Environment::default())
            .and_then(|all| check(&all))
            .map_err(|error| error.to_string())?;
    }
    Ok(forwarded)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pairs_hosts_with_ports() {
        let site = parse("host=a,b port=5433 user=u password='p w' sslmode=require", "")
            .expect("the connection string is valid");
        assert_eq!(site.servers, [("a".to_owned(), 5433), ("b".to_owned(), 5433)]);
        assert_eq!((site.user.as_str(), site.password.expose()), ("u", "p w"));
        assert_eq!(site.tls.len(), 1);
        assert_eq!(site.to_string(), "a:5433, b:5433");
        let site = parse("postgres://u:p@a:1,b:2/x", "second").expect("fine");
        assert_eq!(site.servers, [("a".to_owned(), 1), ("b".to_owned(), 2)]);
        assert_eq!(site.slot.as_deref(), Some("second"));
        assert!(
            !format!("{site:?}").contains("p\""),
            "the debug output contains the password"
        );
    }

    #[test]
    fn rejects_unusable_strings_with_a_reason() {
        for (text, slot, why) in [
            ("host=a user=u", "", "no password"),
            ("user=u password=p", "", "no host"),
            ("host=/tmp user=u password=p", "", "/tmp"),
            ("host=a,b port=1,2,3 user=u password=p", "", "2 hosts and 3 ports"),
            (
                "host=a user=u password=p connect_timeout=soon",
                "",
                "connect_timeout",
            ),
            ("host=a user=u password=p", "A slot", "A slot"),
            ("host=a user=u passfile=/p", "", "specify password"),
            ("host=a user=u password=p sslpassword=s", "", "process lists"),
            (
                "host=a user=u password=p target_session_attrs=any",
                "",
                "valid options",
            ),
            ("host=a nonsense", "", "="),
        ] {
            let message = parse(text, slot).expect_err(text);
            assert!(message.contains(why), "{text}: {message}");
        }
    }
}
