//! Parses and validates the connection string of a source cluster, from which a standby cluster replicates.

use agent_core::cluster::SourceSite;
use pg_client::conninfo::{ConninfoError, Environment, Options, check, effective_options};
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
/// Options that become separate fields of `SourceSite`.
const CORE_OPTIONS: [&str; 4] = ["host", "port", "user", "password"];
const DEFAULT_PORT: u16 = 5432;

/// Why the connection string or slot name of a source cluster is invalid. No variant contains the password.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SourceConninfoError {
    /// The string cannot be parsed. The parser's error can quote a part of the password, so only its redacted message
    /// is kept.
    #[error("{redacted}")]
    Syntax { redacted: String },
    #[error(
        "connection string has no {0} (example: host=10.1.0.1,10.1.0.2 port=5432 user=site password=...)"
    )]
    MissingOption(&'static str),
    #[error("invalid host {0:?}: must be a host name or an IP address")]
    InvalidHost(String),
    #[error("invalid port number: {0:?}")]
    InvalidPort(String),
    #[error("connection string has {hosts} hosts and {ports} ports")]
    PortCount { hosts: usize, ports: usize },
    #[error("invalid replication slot name {0:?}: use at most 63 lowercase letters, digits and underscores")]
    InvalidSlot(String),
    #[error("connection option \"{0}\" has no value")]
    EmptyOption(&'static str),
    #[error("connection option \"{0}\" is not supported for a source cluster; {hint}", hint = unsupported_hint(.0))]
    UnsupportedOption(&'static str),
    /// libpq would reject the value of an option.
    #[error(transparent)]
    InvalidValue(ConninfoError),
}

fn unsupported_hint(option: &str) -> String {
    match option {
        "passfile" => "specify password, which the nodes also use to replicate from each other".to_owned(),
        "sslpassword" => {
            "it would appear in process lists, so use an unencrypted key with mode 0600".to_owned()
        }
        _ => {
            let valid = [&CORE_OPTIONS[..], &TLS_OPTIONS[..], &EXTRA_OPTIONS[..]].concat();
            format!("valid options are {}", valid.join(", "))
        }
    }
}

/// Parses the connection string `text`. `slot` names a physical replication slot on the source, or is empty.
///
/// # Errors
///
/// Fails if either is invalid.
pub fn parse(text: &str, slot: &str) -> Result<SourceSite, SourceConninfoError> {
    let options = Options::parse(text).map_err(|error| {
        // The parser quotes the offending token, which can be a part of the password.
        // Redaction masks all quoted text, so unquote the harmless equals sign first.
        let message = error.to_string().replace("\"=\"", "=");
        SourceConninfoError::Syntax {
            redacted: redact::quoted(&message),
        }
    })?;
    // Despite its name, the field `tls` holds all forwarded options.
    let tls = forwarded_options(&options)?;
    let servers = servers(&options)?;
    // These are PostgreSQL's rules for a replication slot name.
    let allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_';
    if !slot.chars().all(allowed) || slot.len() > 63 {
        return Err(SourceConninfoError::InvalidSlot(slot.to_owned()));
    }
    Ok(SourceSite {
        servers,
        user: required(&options, "user")?.to_owned(),
        password: required(&options, "password")?.into(),
        tls,
        slot: Some(slot.to_owned()).filter(|slot| !slot.is_empty()),
    })
}

/// Returns the value of an option that must not be missing or empty.
fn required<'a>(options: &'a Options, name: &'static str) -> Result<&'a str, SourceConninfoError> {
    let value = options.get(name).filter(|value| !value.is_empty());
    value.ok_or(SourceConninfoError::MissingOption(name))
}

/// Pairs each host with its port.
fn servers(options: &Options) -> Result<Vec<(String, u16)>, SourceConninfoError> {
    let hosts: Vec<&str> = required(options, "host")?.split(',').map(str::trim).collect();
    if let Some(invalid) = hosts.iter().find(|host| host.is_empty() || host.starts_with('/')) {
        return Err(SourceConninfoError::InvalidHost((*invalid).to_owned()));
    }
    let ports = options.get("port").unwrap_or_default().split(',');
    let ports = ports.filter(|port| !port.is_empty()).map(|port| {
        let number = port.trim().parse::<u16>().ok().filter(|port| *port > 0);
        number.ok_or_else(|| SourceConninfoError::InvalidPort(port.to_owned()))
    });
    let mut ports: Vec<u16> = ports.collect::<Result<_, _>>()?;
    // As in libpq, a single port, or the default port, applies to every host.
    if ports.len() < 2 {
        ports = vec![ports.first().copied().unwrap_or(DEFAULT_PORT); hosts.len()];
    }
    if ports.len() != hosts.len() {
        return Err(SourceConninfoError::PortCount {
            hosts: hosts.len(),
            ports: ports.len(),
        });
    }
    Ok(hosts.into_iter().map(str::to_owned).zip(ports).collect())
}

/// Returns the options for every connection to the source cluster. An option that would have no effect is an error.
fn forwarded_options(options: &Options) -> Result<BTreeMap<String, String>, SourceConninfoError> {
    let mut forwarded = BTreeMap::new();
    for (keyword, value) in options.iter() {
        match keyword.name {
            name if EXTRA_OPTIONS.contains(&name) && value.is_empty() => {
                return Err(SourceConninfoError::EmptyOption(name));
            }
            name if TLS_OPTIONS.contains(&name) || EXTRA_OPTIONS.contains(&name) => {
                forwarded.insert(name.to_owned(), value.to_owned());
            }
            // A replication connection has no database.
            name if CORE_OPTIONS.contains(&name) || name == "dbname" => {}
            "target_session_attrs" if value == "read-write" => {}
            name => return Err(SourceConninfoError::UnsupportedOption(name)),
        }
    }
    // Check the values only if one of `EXTRA_OPTIONS` is present. Any other string may have been accepted by version
    // 0.2.0, which checked no values, and must not keep an agent from starting.
    if EXTRA_OPTIONS.iter().any(|name| forwarded.contains_key(*name)) {
        effective_options(options, &Environment::default())
            .and_then(|all| check(&all))
            .map_err(SourceConninfoError::InvalidValue)?;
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
        use SourceConninfoError::*;
        let error = |text, slot| parse(text, slot).expect_err(text);
        for (text, expected) in [
            ("host=a user=u", MissingOption("password")),
            ("user=u password=p", MissingOption("host")),
            ("host=/tmp user=u password=p", InvalidHost("/tmp".to_owned())),
            (
                "host=a,b port=1,2,3 user=u password=p",
                PortCount { hosts: 2, ports: 3 },
            ),
            ("host=a user=u passfile=/p", UnsupportedOption("passfile")),
            (
                "host=a user=u password=p sslpassword=s",
                UnsupportedOption("sslpassword"),
            ),
            (
                "host=a user=u password=p target_session_attrs=any",
                UnsupportedOption("target_session_attrs"),
            ),
        ] {
            assert_eq!(error(text, ""), expected);
        }
        assert_eq!(
            error("host=a user=u password=p", "A slot"),
            InvalidSlot("A slot".to_owned())
        );
        assert!(matches!(
            error("host=a user=u password=p connect_timeout=soon", ""),
            InvalidValue(_)
        ));
        assert!(matches!(error("host=a nonsense", ""), Syntax { .. }));
    }

    #[test]
    fn suggests_an_alternative_to_an_unsupported_option() {
        for (option, hint) in [
            ("passfile", "specify password"),
            ("sslpassword", "process lists"),
            ("options", "valid options"),
        ] {
            let message = SourceConninfoError::UnsupportedOption(option).to_string();
            assert!(message.contains(hint), "{message}");
        }
    }
}
