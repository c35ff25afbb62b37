//! Formats connection strings for specific drivers, for `pgctl dsn --for`. Most of them do not use libpq and accept
//! different options.

use super::{
    CONNECT_TIMEOUT, DsnOptions, Role, absolute, escaped, escaped_host, target_session_attrs,
    tls_uri_options, uri, uri_with,
};
use clap::ValueEnum;

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum Driver {
    /// pgJDBC 42.5.5 or newer
    Jdbc,
    /// pgx; use a current version 5 to skip a hung server
    Go,
    /// Postgres.js; --tls requires version 4
    Node,
    /// psycopg
    #[value(alias = "psycopg")]
    Python,
    /// asyncpg
    Asyncpg,
    /// Npgsql 6 or newer
    Dotnet,
}

/// `tcp_timeouts` are libpq options, so only a driver that uses libpq gets them.
pub(super) fn connection_string(
    driver: Driver,
    hosts: &[(String, String)],
    args: &DsnOptions,
    tcp_timeouts: &[String],
) -> String {
    // pgx, Postgres.js and asyncpg send unknown options to the server, which rejects the connection.
    let timeout = format!("connect_timeout={CONNECT_TIMEOUT}");
    let target = format!("target_session_attrs={}", target_session_attrs(args.role));
    match driver {
        Driver::Python => uri(hosts, args, tcp_timeouts),
        Driver::Asyncpg => uri_with(hosts, args, &target),
        Driver::Go => uri_with(hosts, args, &format!("{target}&{timeout}")),
        Driver::Node => {
            // Postgres.js rejects "any", and its "read-write" and "read-only" do not detect a standby.
            let target = match args.role {
                Role::Primary => "target_session_attrs=primary&",
                Role::Replica => "target_session_attrs=prefer-standby&",
                Role::ReadOnly => "target_session_attrs=standby&",
                Role::Any | Role::Balanced => "",
            };
            uri_with(hosts, args, &format!("{target}{timeout}"))
        }
        Driver::Jdbc => jdbc(hosts, args),
        Driver::Dotnet => dotnet(hosts, args),
    }
}

/// Returns warnings about behavior that this driver cannot provide with any connection string.
pub(super) fn warnings(driver: Driver, role: Role, has_tcp_timeout: bool) -> Vec<&'static str> {
    let mut warnings = Vec::new();
    if driver == Driver::Asyncpg {
        warnings
            .push("asyncpg cannot skip a server that does not respond; consider \"pgctl generate haproxy\"");
    }
    if driver != Driver::Python && has_tcp_timeout {
        warnings.push("--tcp-timeout is ignored, because this driver has no such option");
    }
    if driver != Driver::Python {
        warnings.push(
            "this driver can wait for many minutes on a machine that has lost power; give the application a \
             timeout, or use \"pgctl generate haproxy\"",
        );
    }
    if role == Role::Balanced && matches!(driver, Driver::Go | Driver::Node | Driver::Asyncpg) {
        warnings
            .push("this driver cannot choose a random server; the string is the same as for \"--role any\"");
    }
    warnings
}

fn jdbc(hosts: &[(String, String)], args: &DsnOptions) -> String {
    let hosts: Vec<String> = hosts
        .iter()
        .map(|(host, port)| format!("{}:{}", escaped_host(host), escaped(port)))
        .collect();
    let server = match args.role {
        Role::Primary => "primary",
        Role::Any | Role::Balanced => "any",
        Role::Replica => "preferSecondary",
        Role::ReadOnly => "secondary",
    };
    let user = args.user.as_deref().map(|user| format!("user={}", escaped(user)));
    let balance = (args.role == Role::Balanced).then(|| "loadBalanceHosts=true".to_owned());
    let parameters = user
        .into_iter()
        .chain([format!("targetServerType={server}")])
        .chain(balance)
        .chain([format!("connectTimeout={CONNECT_TIMEOUT}")])
        // A hung server still accepts TCP connections. This limit, in milliseconds, is below connectTimeout because
        // some versions share connectTimeout among all hosts.
        .chain([format!("sslResponseTimeout={}", CONNECT_TIMEOUT * 1000 / 2)]);
    format!(
        "jdbc:postgresql://{}/{}?{}",
        hosts.join(","),
        args.dbname.as_deref().map(escaped).unwrap_or_default(),
        parameters.collect::<Vec<_>>().join("&") + &tls_uri_options(args.tls.as_deref())
    )
}

fn dotnet(hosts: &[(String, String)], args: &DsnOptions) -> String {
    let hosts: Vec<String> = hosts
        .iter()
        .map(|(host, port)| format!("{host}:{port}"))
        .collect();
    let mut words = vec![("Host", hosts.join(","))];
    words.extend(args.dbname.clone().map(|name| ("Database", name)));
    words.extend(args.user.clone().map(|name| ("Username", name)));
    // Npgsql rejects this option with a single host. Without it, "read-only" would connect to the primary.
    if hosts.len() > 1 || args.role == Role::ReadOnly {
        words.push((
            "Target Session Attributes",
            target_session_attrs(args.role).to_owned(),
        ));
    }
    if args.role == Role::Balanced {
        words.push(("Load Balance Hosts", "true".to_owned()));
    }
    words.push(("Timeout", CONNECT_TIMEOUT.to_string()));
    if let Some(file) = &args.tls {
        words.push(("SSL Mode", "VerifyFull".to_owned()));
        words.push(("Root Certificate", absolute(file)));
    }
    let words = words
        .into_iter()
        .map(|(name, value)| format!("{name}={}", in_quotes(value)));
    words.collect::<Vec<_>>().join(";")
}

/// Quotes a value for ADO.NET if it contains special characters.
fn in_quotes(value: String) -> String {
    let is_special = |c: char| matches!(c, ';' | '=' | '\'' | '"') || c.is_whitespace() || c.is_control();
    match value.contains(is_special) {
        true => format!("\"{}\"", value.replace('"', "\"\"")),
        false => value,
    }
}
