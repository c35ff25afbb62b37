//! The checks that libpq makes before connecting: enumerated values, numbers and incompatible combinations.

use crate::conninfo::defaults::EffectiveOption;
use crate::conninfo::error::ConninfoError;

/// The options with a fixed set of values.
const ENUM_OPTIONS: [(&str, &[&str]); 7] = [
    ("channel_binding", &["disable", "prefer", "require"]),
    (
        "sslmode",
        &[
            "disable",
            "allow",
            "prefer",
            "require",
            "verify-ca",
            "verify-full",
        ],
    ),
    ("sslnegotiation", &["postgres", "direct"]),
    ("sslcertmode", &["disable", "allow", "require"]),
    ("gssencmode", &["disable", "prefer", "require"]),
    (
        "target_session_attrs",
        &[
            "any",
            "read-write",
            "read-only",
            "primary",
            "standby",
            "prefer-standby",
        ],
    ),
    ("load_balance_hosts", &["disable", "random"]),
];

const INTEGER_OPTIONS: [&str; 6] = [
    "connect_timeout",
    "keepalives",
    "keepalives_idle",
    "keepalives_interval",
    "keepalives_count",
    "tcp_user_timeout",
];

/// The TLS versions, oldest first.
const TLS_VERSIONS: [&str; 4] = ["TLSv1", "TLSv1.1", "TLSv1.2", "TLSv1.3"];
const PROTOCOL_VERSIONS: [&str; 3] = ["3.0", "3.2", "latest"];

const AUTH_METHODS: [&str; 7] = ["password", "md5", "gss", "sspi", "scram-sha-256", "oauth", "none"];

/// Returns the effective value of an option. An empty value counts as unset.
#[must_use]
pub fn value<'a>(options: &'a [EffectiveOption], name: &str) -> Option<&'a str> {
    let option = options.iter().find(|option| option.keyword.name == name)?;
    Some(option.value.as_str()).filter(|value| !value.is_empty())
}

/// Validates the options as libpq does before connecting.
///
/// # Errors
/// libpq would reject the options.
pub fn check(options: &[EffectiveOption]) -> Result<(), ConninfoError> {
    if let Some(methods) = value(options, "require_auth") {
        check_require_auth(methods)?;
    }
    for (name, choices) in ENUM_OPTIONS {
        match value(options, name) {
            Some(value) if !choices.contains(&value) => return Err(ConninfoError::choice(name, value)),
            _ => {}
        }
    }
    let sslmode = value(options, "sslmode").unwrap_or("prefer");
    let is_weak = matches!(sslmode, "disable" | "allow" | "prefer");
    if is_weak && value(options, "sslnegotiation") == Some("direct") {
        return Err(ConninfoError::WeakForDirect(sslmode.to_owned()));
    }
    if sslmode != "verify-full" && value(options, "sslrootcert") == Some("system") {
        return Err(ConninfoError::WeakForSystem(sslmode.to_owned()));
    }
    let (oldest, newest) = ("ssl_min_protocol_version", "ssl_max_protocol_version");
    if is_inverted_range(options, (oldest, newest), &TLS_VERSIONS)? {
        return Err(ConninfoError::TlsRange);
    }
    let (oldest, newest) = ("min_protocol_version", "max_protocol_version");
    if is_inverted_range(options, (oldest, newest), &PROTOCOL_VERSIONS)? {
        return Err(ConninfoError::ProtocolRange);
    }
    for name in INTEGER_OPTIONS {
        match value(options, name) {
            Some(value) if value.trim().parse::<i32>().is_err() => {
                return Err(ConninfoError::Number {
                    name,
                    value: value.to_owned(),
                });
            }
            _ => {}
        }
    }
    Ok(())
}

/// Returns whether the minimum version is higher than the maximum.
fn is_inverted_range(
    options: &[EffectiveOption],
    (oldest, newest): (&'static str, &'static str),
    versions: &[&str],
) -> Result<bool, ConninfoError> {
    let rank = |name: &'static str| match value(options, name) {
        None => Ok(None),
        Some(value) => {
            let rank = versions
                .iter()
                .position(|known| known.eq_ignore_ascii_case(value));
            rank.map(Some).ok_or_else(|| ConninfoError::choice(name, value))
        }
    };
    Ok(match (rank(oldest)?, rank(newest)?) {
        (Some(oldest), Some(newest)) => oldest > newest,
        _ => false,
    })
}

/// Validates a list of authentication methods. Either all of them or none must be negated with `!`.
fn check_require_auth(methods: &str) -> Result<(), ConninfoError> {
    let mut seen = Vec::new();
    for method in methods.split(',') {
        let (name, excluded) = match method.strip_prefix('!') {
            Some(name) => (name, true),
            None => (method, false),
        };
        let first = seen.first().map_or(excluded, |(_, excluded)| *excluded);
        if excluded != first {
            let method = name.to_owned();
            return Err(match excluded {
                true => ConninfoError::NegativeAuthMethod(method),
                false => ConninfoError::PositiveAuthMethod(method),
            });
        }
        if !AUTH_METHODS.contains(&name) {
            return Err(ConninfoError::choice("require_auth", method));
        }
        if seen.contains(&(name, excluded)) {
            return Err(ConninfoError::DuplicateAuthMethod(method.to_owned()));
        }
        seen.push((name, excluded));
    }
    Ok(())
}
