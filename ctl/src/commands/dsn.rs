//! `pgctl dsn`: prints a multi-host connection string for the cluster, or parses and explains one.

mod ca_file;
mod drivers;
mod explain;

use super::CommandContext;
use crate::failure::Failure;
use crate::member_fields::MemberFields;
use crate::output::{self, Format};
use agent_core::cluster::MemberKind;
use clap::{Subcommand, ValueEnum};
use drivers::Driver;
use proto::control::Cluster;
use serde::Serialize;
use std::path::{Path, PathBuf};
use units::{Unit, ValueError};

/// Print a multi-host libpq connection string for the cluster
///
/// Its TCP timeout ends a session whose server has died, but also one whose server takes no data for that long, as in a
/// COPY that waits for a lock. HAProxy leaves a dead primary sooner, and has no such limit.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  psql \"$(pgctl dsn)\"
  psql \"$(pgctl dsn --role replica --database app --user reader)\"
  pgctl dsn --role balanced --for jdbc
  pgctl dsn --tcp-timeout 10min               # for a load that may wait for locks
  pgctl dsn --tls ~/.postgresql/main.crt      # use TLS and verify the server
  pgctl dsn explain 'service=app sslmode=require'")]
#[command(args_conflicts_with_subcommands = true)]
pub struct Args {
    #[command(subcommand)]
    verb: Option<Verb>,
    #[command(flatten)]
    wanted: DsnOptions,
    #[command(flatten)]
    form: DsnFormat,
    /// Time after which the client abandons a silent server, such as 60s; 0 for the system's limit [default: 10s]
    #[arg(long, value_name = "DURATION", value_parser = parse_tcp_timeout)]
    tcp_timeout: Option<u64>,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Parse a connection string as libpq does and print its options; exit with code 2 if it is invalid
    #[command(after_help = "Examples:\n  pgctl dsn parse 'postgresql://ann@[::1]:5433/app?ssl=true' -o json")]
    Parse {
        /// Connection string in libpq keyword/value or URI format
        string: String,
    },
    /// Show the effective options of a connection string and the source of each
    #[command(after_help = "Examples:\n  pgctl dsn explain 'host=db1 dbname=app'\n  pgctl dsn explain ''")]
    Explain {
        /// Connection string in libpq keyword/value or URI format
        string: String,
    },
}

/// The options that determine the contents of the connection string.
#[derive(Debug, clap::Args)]
pub struct DsnOptions {
    /// Type of server to connect to
    #[arg(long, value_enum, default_value = "primary")]
    role: Role,
    /// Database name
    #[arg(long = "database", short = 'd', alias = "dbname", value_name = "NAME")]
    pub(super) dbname: Option<String>,
    /// Database user name
    #[arg(long, short = 'U', value_name = "NAME")]
    pub(super) user: Option<String>,
    /// Require TLS with server verification, and add the cluster's CA certificates to this file
    #[arg(long, value_name = "FILE")]
    pub(super) tls: Option<PathBuf>,
}

impl DsnOptions {
    pub(super) fn is_primary(&self) -> bool {
        matches!(self.role, Role::Primary)
    }
}

/// The options that select the syntax of the connection string.
#[derive(Debug, clap::Args)]
struct DsnFormat {
    /// Print the connection string as a URI
    #[arg(long)]
    uri: bool,
    /// Print the connection string in this driver's format
    #[arg(long = "for", value_enum, value_name = "DRIVER", conflicts_with = "uri")]
    driver: Option<Driver>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Role {
    /// The primary
    #[value(alias = "read-write")]
    Primary,
    /// The first server that responds
    Any,
    /// A standby if there is one (libpq 14 or newer)
    #[value(alias = "prefer-standby")]
    Replica,
    /// Only a read-only server
    ReadOnly,
    /// A random server for each connection (libpq 16 or newer)
    Balanced,
}

#[derive(Serialize)]
struct Dsn {
    dsn: String,
}

/// Runs the command. `ctx` is called only if the cluster is needed.
pub async fn run(
    ctx: impl FnOnce() -> Result<CommandContext, Failure>,
    format: Format,
    args: &Args,
) -> Result<(), Failure> {
    match &args.verb {
        Some(Verb::Parse { string }) => explain::parse(format, string),
        Some(Verb::Explain { string }) => explain::explain(format, string),
        None => print_cluster_dsn(&ctx()?, args).await,
    }
}

async fn print_cluster_dsn(ctx: &CommandContext, args: &Args) -> Result<(), Failure> {
    let options = &args.wanted;
    let hosts = servers(ctx, options).await?;
    let timeouts = tcp_timeouts(match args.tcp_timeout {
        Some(timeout_ms) => timeout_ms,
        None => default_tcp_timeout(super::config::read_number(ctx, "timing.promise_ms").await?),
    });
    let dsn = match args.form.driver {
        Some(driver) => {
            for warning in drivers::warnings(driver, options.role, args.tcp_timeout.is_some()) {
                eprintln!("warning: {warning}");
            }
            drivers::connection_string(driver, &hosts, options, &timeouts)
        }
        None if args.form.uri => uri(&hosts, options, &timeouts),
        None => keywords(&hosts, options, &timeouts),
    };
    match ctx.format {
        Format::Json => output::json(&Dsn { dsn }),
        Format::Table => output::line(dsn),
    }
}

/// Returns the cluster's connection string in libpq keyword/value format. It has no TCP timeouts, because psql also
/// loads dumps.
///
/// # Errors
/// Fails if no agent responds, or if no server has reported its address yet.
pub(super) async fn connection_string(ctx: &CommandContext, options: &DsnOptions) -> Result<String, Failure> {
    Ok(keywords(&servers(ctx, options).await?, options, &[]))
}

/// Returns the servers' hosts and ports. With `--tls`, it also updates the CA certificate file.
async fn servers(ctx: &CommandContext, options: &DsnOptions) -> Result<Vec<(String, String)>, Failure> {
    let cluster = ctx.session.cluster().await?;
    let hosts = hosts(&cluster);
    if hosts.is_empty() {
        return Err(Failure::Refused {
            id: "no-server".to_owned(),
            message: "no member has reported its PostgreSQL address yet".to_owned(),
            hint: "Check the members with \"pgctl list\".".to_owned(),
        });
    }
    if !options.is_primary() {
        warn_about_login_rules(&cluster);
    }
    if let Some(file) = &options.tls {
        ca_file::write(ctx, &cluster, file).await?;
    }
    Ok(hosts)
}

/// Warns about the standbys that may reject a login that the primary accepts, because libpq then tries no further host.
fn warn_about_login_rules(cluster: &Cluster) {
    let data_nodes = cluster
        .members
        .iter()
        .filter(|it| it.kind() == Some(MemberKind::Data));
    for member in data_nodes.filter(|it| is_never_promoted(it)) {
        eprintln!(
            "warning: the login rules of node \"{}\" are not compared with the primary's, because it is never promoted \
             automatically; a client that it rejects tries no other host",
            member.name
        );
    }
}

/// Returns the host and port of every data node. The primary comes first, so that clients that need it find it on the
/// first attempt. Standbys that may have their own login rules come last, so that those clients never get to them.
pub(super) fn hosts(cluster: &Cluster) -> Vec<(String, String)> {
    let mut members: Vec<_> = cluster
        .members
        .iter()
        .filter(|member| member.kind() == Some(MemberKind::Data))
        .collect();
    // `holder` marks the lease holder, which is the primary.
    members.sort_by_key(|member| (!member.holder, is_never_promoted(member)));
    let address = |text: &str| {
        text.rsplit_once(':')
            .map(|(host, port)| (host.to_owned(), port.to_owned()))
    };
    members
        .into_iter()
        .filter_map(|member| address(&member.postgres))
        .collect()
}

fn is_never_promoted(member: &proto::control::Member) -> bool {
    let tag = |name: &str| member.tags.get(name).map(String::as_str);
    let is_delayed = tag("delay")
        .and_then(agent_core::cluster::parse_delay_ms)
        .is_some_and(|ms| ms > 0);
    let is_excluded =
        member.nofailover || tag("nofailover") == Some("true") || tag("failover_priority") == Some("0");
    !member.holder && (is_excluded || is_delayed)
}

fn target_session_attrs(role: Role) -> &'static str {
    match role {
        Role::Primary => "read-write",
        Role::Any | Role::Balanced => "any",
        Role::Replica => "prefer-standby",
        Role::ReadOnly => "read-only",
    }
}

/// The time in seconds after which a client skips an unresponsive server.
const CONNECT_TIMEOUT: u32 = 2;

/// The default of `tcp_user_timeout`, in milliseconds. Shorter values end ordinary bulk loads.
const TCP_TIMEOUT_MS: u64 = 10_000;

/// Parses `--tcp-timeout` into milliseconds. A bare number is ambiguous, because libpq's unit is not that of
/// `--timeout`.
fn parse_tcp_timeout(text: &str) -> Result<u64, ValueError> {
    let timeout_ms = match text {
        "0" => 0,
        _ => Unit::Milliseconds.parse_with_unit(text)?,
    };
    i32::try_from(timeout_ms).map_or(Err(ValueError::TooLarge), |_| Ok(timeout_ms))
}

/// `promise_ms` is how long the other nodes wait after the primary's last lease renewal before they may replace it. No
/// successor serves before that, so a client gains nothing from leaving earlier.
fn default_tcp_timeout(promise_ms: u64) -> u64 {
    promise_ms.max(TCP_TIMEOUT_MS)
}

/// Returns the libpq options with which the kernel notices a dead machine.
fn tcp_timeouts(timeout_ms: u64) -> [String; 3] {
    /// Linux rejects a longer interval.
    const MAX_KEEPALIVE_SECONDS: u64 = 32_767;
    // A client that waits for a reply sends nothing else that could go unacknowledged. With five intervals in the
    // timeout, a session survives the loss of three probes.
    let limit_ms = if timeout_ms == 0 {
        TCP_TIMEOUT_MS
    } else {
        timeout_ms
    };
    let seconds = (limit_ms / 5_000).clamp(1, MAX_KEEPALIVE_SECONDS);
    [
        format!("tcp_user_timeout={timeout_ms}"),
        format!("keepalives_idle={seconds}"),
        format!("keepalives_interval={seconds}"),
    ]
}

/// Formats the connection string in libpq's keyword/value format.
fn keywords(hosts: &[(String, String)], args: &DsnOptions, timeouts: &[String]) -> String {
    let names: Vec<&str> = hosts
        .iter()
        .map(|(host, _)| host.trim_matches(['[', ']']))
        .collect();
    let ports: Vec<&str> = hosts.iter().map(|(_, port)| port.as_str()).collect();
    let mut words = vec![
        format!("host={}", quoted(&names.join(","))),
        format!("port={}", quoted(&ports.join(","))),
    ];
    words.extend(
        args.dbname
            .as_deref()
            .map(|name| format!("dbname={}", quoted(name))),
    );
    words.extend(args.user.as_deref().map(|name| format!("user={}", quoted(name))));
    words.push(format!(
        "target_session_attrs={}",
        target_session_attrs(args.role)
    ));
    words.push(format!("connect_timeout={CONNECT_TIMEOUT}"));
    if args.role == Role::Balanced {
        words.push("load_balance_hosts=random".to_owned());
    }
    if let Some(file) = &args.tls {
        words.push(format!(
            "sslmode=verify-full sslrootcert={}",
            quoted(&absolute(file))
        ));
    }
    [&words, timeouts].concat().join(" ")
}

/// Quotes a connection string value where necessary. Paths are always quoted, because scripts may depend on that.
fn quoted(value: &str) -> String {
    if value.contains('/') {
        pg_quote::conninfo_quoted(value)
    } else {
        pg_quote::conninfo_value(value)
    }
}

fn uri(hosts: &[(String, String)], args: &DsnOptions, timeouts: &[String]) -> String {
    let mut options = format!(
        "target_session_attrs={}&connect_timeout={CONNECT_TIMEOUT}",
        target_session_attrs(args.role)
    );
    if args.role == Role::Balanced {
        options.push_str("&load_balance_hosts=random");
    }
    [&[uri_with(hosts, args, &options)], timeouts].concat().join("&")
}

/// A URI whose query consists of `options` and the TLS options.
fn uri_with(hosts: &[(String, String)], args: &DsnOptions, options: &str) -> String {
    let hosts: Vec<String> = hosts
        .iter()
        .map(|(host, port)| format!("{}:{}", escaped_host(host), escaped(port)))
        .collect();
    format!(
        "postgresql://{}{}/{}?{options}{}",
        args.user
            .as_deref()
            .map(|user| format!("{}@", escaped(user)))
            .unwrap_or_default(),
        hosts.join(","),
        args.dbname.as_deref().map(escaped).unwrap_or_default(),
        tls_uri_options(args.tls.as_deref()),
    )
}

fn tls_uri_options(ca_path: Option<&Path>) -> String {
    let file = ca_path.map(|file| escaped(&absolute(file)));
    file.map(|file| format!("&sslmode=verify-full&sslrootcert={file}"))
        .unwrap_or_default()
}

fn absolute(file: &Path) -> String {
    let absolute = std::path::absolute(file).unwrap_or_else(|_| file.to_owned());
    absolute.display().to_string()
}

/// Percent-encodes a host. An IPv6 address keeps its brackets and colons.
fn escaped_host(host: &str) -> String {
    match host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
        Some(address) if address.parse::<std::net::Ipv6Addr>().is_ok() => host.to_owned(),
        _ => escaped(host),
    }
}

/// Percent-encodes every byte that is not unreserved in a URI.
fn escaped(text: &str) -> String {
    let plain = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.' | b'~');
    text.bytes()
        .map(|byte| {
            if plain(byte) {
                char::from(byte).to_string()
            } else {
                format!("%{byte:02X}")
            }
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use proto::control::Member;

    fn cluster() -> Cluster {
        let member = |name: &str, kind: &str| Member {
            name: name.to_owned(),
            kind: kind.to_owned(),
            postgres: if kind == "data" {
                format!("{name}:5432")
            } else {
                String::new()
            },
            holder: name == "n2",
            ..Member::default()
        };
        Cluster {
            members: vec![member("n1", "data"), member("n2", "data"), member("w", "witness")],
            ..Cluster::default()
        }
    }

    fn args(role: Role, dbname: Option<&str>, user: Option<&str>) -> DsnOptions {
        DsnOptions {
            role,
            dbname: dbname.map(str::to_owned),
            user: user.map(str::to_owned),
            tls: None,
        }
    }

    #[test]
    fn lists_all_servers_with_primary_first() {
        assert_eq!(
            keywords(
                &hosts(&cluster()),
                &args(Role::Primary, None, None),
                &tcp_timeouts(1_250)
            ),
            "host=n2,n1 port=5432,5432 target_session_attrs=read-write connect_timeout=2 tcp_user_timeout=1250 \
             keepalives_idle=1 keepalives_interval=1"
        );
    }

    #[test]
    fn default_tcp_timeout_is_at_least_ten_seconds() {
        assert_eq!(
            [610, 2_300, 9_000, 30_000].map(default_tcp_timeout),
            [10_000, 10_000, 10_000, 30_000]
        );
    }

    #[test]
    fn keepalives_match_the_tcp_timeout() {
        // The first three are the values with which docs/benchmarks.md was measured.
        for (text, timeout, keepalive) in [
            ("400ms", 400, 1),
            ("1250ms", 1_250, 1),
            ("7200ms", 7_200, 1),
            ("10s", 10_000, 2),
            ("1min", 60_000, 12),
            ("24d", 2_073_600_000, 32_767),
            ("0", 0, 2),
        ] {
            assert_eq!(
                tcp_timeouts(parse_tcp_timeout(text).unwrap()).join(" "),
                format!(
                    "tcp_user_timeout={timeout} keepalives_idle={keepalive} keepalives_interval={keepalive}"
                )
            );
        }
        for text in ["10", "-1s", "25d", "0.5ms", ""] {
            assert!(parse_tcp_timeout(text).is_err(), "{text}");
        }
    }

    #[test]
    fn a_driver_without_tcp_timeouts_warns_of_the_option() {
        for driver in Driver::value_variants() {
            let count = |has_option| drivers::warnings(*driver, Role::Primary, has_option).len();
            assert_eq!(
                count(true) > count(false),
                *driver != Driver::Python,
                "{driver:?}"
            );
        }
    }

    #[test]
    fn quotes_special_characters_in_names() {
        assert_eq!(quoted("/etc/main.crt"), "'/etc/main.crt'");
        let args = args(Role::Replica, Some("my db"), Some("o'neil"));
        assert!(
            keywords(&hosts(&cluster()), &args, &[])
                .contains(r"dbname='my db' user='o\'neil' target_session_attrs=prefer-standby")
        );
        assert!(
            uri(&hosts(&cluster()), &args, &[]).starts_with("postgresql://o%27neil@n2:5432,n1:5432/my%20db?")
        );
    }

    #[test]
    fn each_driver_gets_its_own_form() {
        let hosts = hosts(&cluster());
        let for_driver = |driver, role| {
            drivers::connection_string(
                driver,
                &hosts,
                &args(role, Some("app"), Some("ann")),
                &tcp_timeouts(default_tcp_timeout(2_300)),
            )
        };
        assert_eq!(
            for_driver(Driver::Jdbc, Role::Balanced),
            "jdbc:postgresql://n2:5432,n1:5432/app?user=ann&targetServerType=any&loadBalanceHosts=true&connectTimeout=2&sslResponseTimeout=1000"
        );
        assert_eq!(
            for_driver(Driver::Dotnet, Role::Primary),
            "Host=n2:5432,n1:5432;Database=app;Username=ann;Target Session Attributes=read-write;Timeout=2"
        );
        let single =
            drivers::connection_string(Driver::Dotnet, &hosts[..1], &args(Role::Primary, None, None), &[]);
        assert_eq!(single, "Host=n2:5432;Timeout=2");
        assert!(
            for_driver(Driver::Node, Role::Primary)
                .ends_with("?target_session_attrs=primary&connect_timeout=2")
        );
        assert!(for_driver(Driver::Asyncpg, Role::Balanced).ends_with("?target_session_attrs=any"));
        for driver in [Driver::Go, Driver::Asyncpg, Driver::Python] {
            let uri = for_driver(driver, Role::Primary);
            assert!(
                uri.starts_with("postgresql://ann@n2:5432,n1:5432/app?target_session_attrs=read-write"),
                "{uri}"
            );
            // The other drivers would send these options to the server, which rejects them.
            assert_eq!(uri.contains("&tcp_user_timeout=10000&"), driver == Driver::Python);
        }
    }

    /// Parses a connection string as libpq does.
    fn parse_conninfo(text: &str) -> Vec<(String, String)> {
        let (mut words, mut rest) = (Vec::new(), text);
        while let Some((key, after)) = rest.split_once('=') {
            let is_quoted = after.starts_with('\'');
            let mut value = String::new();
            let mut chars = after.chars();
            if is_quoted {
                chars.next();
            }
            loop {
                match chars.next() {
                    Some('\\') => value.extend(chars.next()),
                    Some('\'') if is_quoted => break,
                    Some(' ') if !is_quoted => break,
                    Some(c) => value.push(c),
                    None => break,
                }
            }
            words.push((key.trim().to_owned(), value));
            rest = chars.as_str();
        }
        words
    }

    proptest! {
        #[test]
        fn special_characters_cannot_inject_connection_options(
            address in mangled::text("db1.example:5432"),
            dbname in mangled::any_text(0..20),
            user in mangled::any_text(0..20),
        ) {
            let member = Member {
                kind: "data".to_owned(),
                postgres: address,
                ..Member::default()
            };
            let hosts = hosts(&Cluster {
                members: vec![member],
                ..Cluster::default()
            });
            let args = args(Role::Any, Some(&dbname), Some(&user));
            if let [(host, port)] = hosts.as_slice() {
                let found = parse_conninfo(&keywords(&hosts, &args, &[]));
                let expected = [
                    ("host", host.trim_matches(['[', ']'])),
                    ("port", port.as_str()),
                    ("dbname", &dbname),
                    ("user", &user),
                    ("target_session_attrs", "any"),
                    ("connect_timeout", "2"),
                ];
                let expected: Vec<(String, String)> =
                    expected.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect();
                prop_assert_eq!(found, expected);
                let uri = uri(&hosts, &args, &[]);
                prop_assert_eq!(uri.matches('?').count(), 1, "{}", uri);
                prop_assert!(uri.chars().all(|c| c.is_ascii_graphic()), "{}", uri);
            }
        }
    }
}
