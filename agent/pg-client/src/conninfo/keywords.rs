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

const fn word(name: &'static str, variable: Option<&'static str>, default: Option<&'static str>) -> Keyword {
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
    word("service", Some("PGSERVICE"), None),
    word("user", Some("PGUSER"), None),
    secret("password", Some("PGPASSWORD")),
    word("passfile", Some("PGPASSFILE"), None),
    word("channel_binding", Some("PGCHANNELBINDING"), Some("prefer")),
    word("connect_timeout", Some("PGCONNECT_TIMEOUT"), None),
    word("dbname", Some("PGDATABASE"), None),
    word("host", Some("PGHOST"), None),
    word("hostaddr", Some("PGHOSTADDR"), None),
    word("port", Some("PGPORT"), Some("5432")),
    word("client_encoding", Some("PGCLIENTENCODING"), None),
    word("options", Some("PGOPTIONS"), Some("")),
    word("application_name", Some("PGAPPNAME"), None),
    word("fallback_application_name", None, None),
    word("keepalives", None, None),
    word("keepalives_idle", None, None),
    word("keepalives_interval", None, None),
    word("keepalives_count", None, None),
    word("tcp_user_timeout", None, None),
    word("sslmode", Some("PGSSLMODE"), Some("prefer")),
    word("sslnegotiation", Some("PGSSLNEGOTIATION"), Some("postgres")),
    word("sslcompression", Some("PGSSLCOMPRESSION"), Some("0")),
    word("sslcert", Some("PGSSLCERT"), None),
    word("sslkey", Some("PGSSLKEY"), None),
    word("sslcertmode", Some("PGSSLCERTMODE"), None),
    secret("sslpassword", None),
    word("sslrootcert", Some("PGSSLROOTCERT"), None),
    word("sslcrl", Some("PGSSLCRL"), None),
    word("sslcrldir", Some("PGSSLCRLDIR"), None),
    word("sslsni", Some("PGSSLSNI"), Some("1")),
    word("requirepeer", Some("PGREQUIREPEER"), None),
    word("require_auth", Some("PGREQUIREAUTH"), None),
    word("min_protocol_version", Some("PGMINPROTOCOLVERSION"), None),
    word("max_protocol_version", Some("PGMAXPROTOCOLVERSION"), None),
    word(
        "ssl_min_protocol_version",
        Some("PGSSLMINPROTOCOLVERSION"),
        Some("TLSv1.2"),
    ),
    word("ssl_max_protocol_version", Some("PGSSLMAXPROTOCOLVERSION"), None),
    // GSSAPI is not supported, so the default is that of a libpq built without it.
    word("gssencmode", Some("PGGSSENCMODE"), Some("disable")),
    word("krbsrvname", Some("PGKRBSRVNAME"), Some("postgres")),
    word("gsslib", Some("PGGSSLIB"), None),
    word("gssdelegation", Some("PGGSSDELEGATION"), Some("0")),
    word("replication", None, None),
    word("target_session_attrs", Some("PGTARGETSESSIONATTRS"), Some("any")),
    word("load_balance_hosts", Some("PGLOADBALANCEHOSTS"), Some("disable")),
    secret("scram_client_key", None),
    secret("scram_server_key", None),
    word("oauth_issuer", None, None),
    word("oauth_client_id", None, None),
    secret("oauth_client_secret", None),
    word("oauth_scope", None, None),
    word("sslkeylogfile", None, None),
];

/// Looks up a keyword by name.
#[must_use]
pub fn keyword(name: &str) -> Option<&'static Keyword> {
    KEYWORDS.iter().find(|keyword| keyword.name == name)
}
