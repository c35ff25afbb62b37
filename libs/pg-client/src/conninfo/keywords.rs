//! All connection keywords, in libpq's order.

/// The definition of one connection option.
#[derive(Debug, PartialEq, Eq)]
pub struct Keyword {
    pub name: &'static str,
    /// The environment variable that supplies a default.
    pub variable: Option<&'static str>,
    /// The built-in default.
    pub default: Option<&'static str>,
    /// Whether the value must be hidden in output.
    pub secret: bool,
}

/// Defines an option that is not secret, from its name, environment variable and built-in default.
const fn plain(name: &'static str, variable: Option<&'static str>, default: Option<&'static str>) -> Keyword {
    Keyword {
        name,
        variable,
        default,
        secret: false,
    }
}

const fn secret(name: &'static str, variable: Option<&'static str>) -> Keyword {
    Keyword {
        name,
        variable,
        default: None,
        secret: true,
    }
}

pub(crate) const KEYWORDS: &[Keyword] = &[
    plain("service", Some("PGSERVICE"), None),
    plain("user", Some("PGUSER"), None),
    secret("password", Some("PGPASSWORD")),
    plain("passfile", Some("PGPASSFILE"), None),
    plain("channel_binding", Some("PGCHANNELBINDING"), Some("prefer")),
    plain("connect_timeout", Some("PGCONNECT_TIMEOUT"), None),
    plain("dbname", Some("PGDATABASE"), None),
    plain("host", Some("PGHOST"), None),
    plain("hostaddr", Some("PGHOSTADDR"), None),
    plain("port", Some("PGPORT"), Some("5432")),
    plain("client_encoding", Some("PGCLIENTENCODING"), None),
    plain("options", Some("PGOPTIONS"), Some("")),
    plain("application_name", Some("PGAPPNAME"), None),
    plain("fallback_application_name", None, None),
    plain("keepalives", None, None),
    plain("keepalives_idle", None, None),
    plain("keepalives_interval", None, None),
    plain("keepalives_count", None, None),
    plain("tcp_user_timeout", None, None),
    plain("sslmode", Some("PGSSLMODE"), Some("prefer")),
    plain("sslnegotiation", Some("PGSSLNEGOTIATION"), Some("postgres")),
    plain("sslcompression", Some("PGSSLCOMPRESSION"), Some("0")),
    plain("sslcert", Some("PGSSLCERT"), None),
    plain("sslkey", Some("PGSSLKEY"), None),
    plain("sslcertmode", Some("PGSSLCERTMODE"), None),
    secret("sslpassword", None),
    plain("sslrootcert", Some("PGSSLROOTCERT"), None),
    plain("sslcrl", Some("PGSSLCRL"), None),
    plain("sslcrldir", Some("PGSSLCRLDIR"), None),
    plain("sslsni", Some("PGSSLSNI"), Some("1")),
    plain("requirepeer", Some("PGREQUIREPEER"), None),
    plain("require_auth", Some("PGREQUIREAUTH"), None),
    plain("min_protocol_version", Some("PGMINPROTOCOLVERSION"), None),
    plain("max_protocol_version", Some("PGMAXPROTOCOLVERSION"), None),
    plain(
        "ssl_min_protocol_version",
        Some("PGSSLMINPROTOCOLVERSION"),
        Some("TLSv1.2"),
    ),
    plain("ssl_max_protocol_version", Some("PGSSLMAXPROTOCOLVERSION"), None),
    // GSSAPI is not supported, so the default is that of a libpq built without it.
    plain("gssencmode", Some("PGGSSENCMODE"), Some("disable")),
    plain("krbsrvname", Some("PGKRBSRVNAME"), Some("postgres")),
    plain("gsslib", Some("PGGSSLIB"), None),
    plain("gssdelegation", Some("PGGSSDELEGATION"), Some("0")),
    plain("replication", None, None),
    plain("target_session_attrs", Some("PGTARGETSESSIONATTRS"), Some("any")),
    plain("load_balance_hosts", Some("PGLOADBALANCEHOSTS"), Some("disable")),
    secret("scram_client_key", None),
    secret("scram_server_key", None),
    plain("oauth_issuer", None, None),
    plain("oauth_client_id", None, None),
    secret("oauth_client_secret", None),
    plain("oauth_scope", None, None),
    plain("sslkeylogfile", None, None),
];

/// Looks up a keyword by name.
#[must_use]
pub fn keyword(name: &str) -> Option<&'static Keyword> {
    KEYWORDS.iter().find(|keyword| keyword.name == name)
}
