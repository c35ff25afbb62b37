//! `pgctl generate`: prints configuration for proxies and monitoring tools, with the cluster's addresses.

use super::CommandContext;
use crate::failure::Failure;
use crate::inapplicable::Inapplicable;
use crate::output;
use clap::ValueEnum;
use proto::control::{Cluster, Member};

/// The shipped HAProxy configuration, which contains example addresses.
const HAPROXY: &str = include_str!("../../../deploy/haproxy/haproxy.cfg");

const ALERTS: &str = include_str!("../../../deploy/prometheus/alerts.yml");
const GRAFANA: &str = include_str!("../../../deploy/grafana/pgctl.json");

/// Generate configuration for proxies and monitoring tools, with the cluster's addresses
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pgctl generate haproxy > /etc/haproxy/haproxy.cfg
  pgctl generate prometheus
  pgctl generate alerts > /etc/prometheus/pgctl-alerts.yml
  pgctl generate keepalived --address 10.0.0.100/24 --interface eth0
  pgctl generate pgbouncer --tls-cert pooler.crt --tls-key pooler.key --server-ca main.crt")]
pub struct Args {
    /// Configuration to generate
    #[arg(value_enum)]
    program: Program,
    /// For keepalived: the virtual IP (VIP) address
    #[arg(long, value_name = "IP/BITS")]
    address: Option<String>,
    /// For keepalived: the node that will use the file, if the agents do not listen on the loopback address
    #[arg(long, value_name = "NODE")]
    node: Option<String>,
    /// For keepalived: the network interface of the virtual IP
    #[arg(long, value_name = "NAME")]
    interface: Option<String>,
    /// For PgBouncer: its certificate [default: Debian's self-signed certificate]
    #[arg(long, value_name = "FILE", requires = "tls_key", value_parser = absolute_path)]
    tls_cert: Option<String>,
    /// For PgBouncer: the private key of its certificate
    #[arg(long, value_name = "FILE", requires = "tls_cert", value_parser = absolute_path)]
    tls_key: Option<String>,
    /// For PgBouncer: the CA certificate that verifies the servers, from `pgctl dsn --tls FILE`
    #[arg(long, value_name = "FILE", value_parser = absolute_path)]
    server_ca: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Program {
    /// HAProxy, routing port 5000 to the primary and port 5001 to the standbys
    Haproxy,
    /// PgBouncer, connecting to the primary through HAProxy on the same machine
    Pgbouncer,
    /// Prometheus scrape configuration for all agents
    Prometheus,
    /// Prometheus alerting rules
    Alerts,
    /// Grafana dashboard
    Grafana,
    /// keepalived, managing a virtual IP on the primary
    Keepalived,
}

pub async fn run(ctx: impl Fn() -> Result<CommandContext, Failure>, args: &Args) -> Result<(), Failure> {
    let Args {
        program,
        address,
        node,
        interface,
        tls_cert,
        tls_key,
        server_ca,
    } = args;
    let unused = Inapplicable("on this configuration");
    for (option, value, user) in [
        ("--address", address, Program::Keepalived),
        ("--node", node, Program::Keepalived),
        ("--interface", interface, Program::Keepalived),
        ("--tls-cert", tls_cert, Program::Pgbouncer),
        ("--tls-key", tls_key, Program::Pgbouncer),
        ("--server-ca", server_ca, Program::Pgbouncer),
    ] {
        unused.warn(option, value.is_some() && user != *program);
    }
    let cluster = async || ctx()?.session.cluster().await;
    let text = match program {
        Program::Haproxy => {
            let lease_ms = super::config::read_number(&ctx()?, "timing.lease_ms").await?;
            adjust_checks_for_lease(&haproxy(&cluster().await?)?, lease_ms)
        }
        Program::Pgbouncer => pgbouncer(args),
        Program::Prometheus => prometheus(&cluster().await?),
        Program::Alerts => ALERTS.to_owned(),
        Program::Grafana => GRAFANA.to_owned(),
        Program::Keepalived => keepalived(&cluster().await?, args)?,
    };
    output::line(text.trim_end())
}

/// Generates a keepalived configuration in which each node polls its own agent. A node releases the virtual IP within a
/// second after its lease expires.
fn keepalived(cluster: &Cluster, args: &Args) -> Result<String, Failure> {
    let (Some(address), Some(interface)) = (&args.address, &args.interface) else {
        return Err(Failure::usage(
            "keepalived needs --address IP/BITS and --interface NAME",
        ));
    };
    let agent = agent_http_address(cluster, args.node.as_deref())?;
    let (name, router_id) = (&cluster.name, virtual_router_id(&cluster.name));
    Ok(format!(
        r#"global_defs {{
    enable_script_security
    script_user nobody
}}
vrrp_script primary {{
    script "/usr/bin/curl -fs -m 1 -o /dev/null http://{agent}/primary"
    interval 1
    timeout 1
    fall 1
    rise 1
}}
vrrp_instance {name} {{
    state BACKUP
    interface {interface}
    virtual_router_id {router_id}
    priority 100
    advert_int 1
    virtual_ipaddress {{
        {address}
    }}
    track_script {{
        primary
    }}
}}
"#
    ))
}

/// Returns the HTTP address of `node`, or else the loopback address with the first member's port.
fn agent_http_address(cluster: &Cluster, node: Option<&str>) -> Result<String, Failure> {
    let Some(name) = node else {
        let port = cluster
            .members
            .iter()
            .find_map(|member| member.http.rsplit(':').next());
        let port = port.filter(|port| !port.is_empty()).unwrap_or("8008");
        return Ok(format!("127.0.0.1:{port}"));
    };
    match cluster.members.iter().find(|member| member.name == name) {
        Some(member) => Ok(member.http.clone()),
        None => Err(Failure::usage(format!(
            "node \"{name}\" is not a member of cluster \"{}\"",
            cluster.name
        ))),
    }
}

/// Derives the ID from the cluster name, so that it is equal on all nodes and unlikely to match another cluster's.
fn virtual_router_id(cluster_name: &str) -> u32 {
    let hash = cluster_name
        .bytes()
        .fold(7_u32, |sum, byte| (sum * 31 + u32::from(byte)) % 254);
    hash + 1
}

/// Generates a PgBouncer configuration with transaction pooling, which requires TLS from clients and servers.
fn pgbouncer(args: &Args) -> String {
    let certificate = args
        .tls_cert
        .as_deref()
        .unwrap_or("/etc/ssl/certs/ssl-cert-snakeoil.pem");
    let key = args
        .tls_key
        .as_deref()
        .unwrap_or("/etc/ssl/private/ssl-cert-snakeoil.key");
    let servers = match &args.server_ca {
        Some(ca) => format!(
            "; The CA belongs to this cluster alone. verify-full would need 127.0.0.1 in postgres.names.\n\
             server_tls_sslmode = verify-ca\nserver_tls_ca_file = {ca}"
        ),
        None => "; To verify the servers, generate this file with --server-ca.\nserver_tls_sslmode = require"
            .to_owned(),
    };
    format!(
        "\
; PgBouncer for a pgctl cluster: HAProxy on this machine (`pgctl generate haproxy`) finds the primary.
; PgBouncer refuses to run as root. Its systemd unit sets the account; otherwise start it with --user.
[databases]
* = host=127.0.0.1 port=5000

[pgbouncer]
listen_addr = *
listen_port = 6432
; Clients can verify only a certificate from a CA that they trust. Specify it with --tls-cert and --tls-key.
client_tls_sslmode = require
client_tls_cert_file = {certificate}
client_tls_key_file = {key}
auth_type = scram-sha-256
; PgBouncer reads the passwords from the server. auth_file needs only the password of auth_user.
; Create that role and the function as in the section \"PgBouncer\" of docs/clients.md.
auth_user = pgbouncer
auth_query = SELECT * FROM pgbouncer.get_auth($1)
auth_file = /etc/pgbouncer/userlist.txt
; The agents pause PgBouncer as this user ([poolers] in node.toml). Add its password to auth_file.
admin_users = pgctl
pool_mode = transaction
{servers}
; Reconnect quickly after a switchover. Clients wait until the connection is restored.
server_login_retry = 1
server_connect_timeout = 5
query_wait_timeout = 60
"
    )
}

/// Returns `path` as an absolute path, because PgBouncer runs in another directory.
fn absolute_path(path: &str) -> std::io::Result<String> {
    if path.contains(char::is_control) {
        return Err(std::io::ErrorKind::InvalidFilename.into());
    }
    Ok(std::path::absolute(path)?.display().to_string())
}

fn servers(cluster: &Cluster) -> impl Iterator<Item = &Member> {
    cluster
        .members
        .iter()
        .filter(|member| !member.postgres.is_empty() && !member.http.is_empty())
}

/// The rest of a node's `server` line after the addresses. `None` for other lines, including the backup server's.
fn node_options(line: &str) -> Option<&str> {
    line.split_once(" check port 8008").map(|(_, options)| options)
}

/// Raises HAProxy's `fall` count, so that it sends new connections to a primary until its checks have failed for longer
/// than the lease (the time-limited permission to be primary). The checks repeat every 500 ms, and the shipped
/// configuration has `fall 8`.
fn adjust_checks_for_lease(haproxy: &str, lease_ms: u64) -> String {
    let fall = (lease_ms.div_ceil(500) + 2).max(8);
    let haproxy = haproxy.replace(" fall 8 rise ", &format!(" fall {fall} rise "));
    // Such a lease suggests a slow network, where a connection needs more time.
    match fall {
        8 => haproxy,
        _ => haproxy.replace(
            "connect 150ms\n    retries 67\n",
            "connect 250ms\n    retries 40\n",
        ),
    }
}

/// Returns the shipped HAProxy configuration with each block of `server` lines replaced by the cluster's servers.
fn haproxy(cluster: &Cluster) -> Result<String, Failure> {
    let server_lines: String = servers(cluster)
        .map(|member| {
            let port = member.http.rsplit(':').next().unwrap_or_default();
            format!(
                "    server {} {} check port {port}\n",
                member.name, member.postgres
            )
        })
        .collect();
    if server_lines.is_empty() {
        return Err(Failure::refused(
            "no-servers",
            "no node has reported its PostgreSQL and health check addresses yet",
        ));
    }
    let mut text = String::new();
    let mut in_server_block = false;
    for line in HAPROXY.split_inclusive('\n') {
        let options = node_options(line);
        match (options, in_server_block) {
            (Some(options), false) => text.extend(server_lines.lines().flat_map(|server| [server, options])),
            (Some(_), true) => {}
            (None, _) => text.push_str(line),
        }
        in_server_block = options.is_some();
    }
    Ok(text)
}

fn prometheus(cluster: &Cluster) -> String {
    let targets = cluster.members.iter().filter(|member| !member.http.is_empty());
    let targets: Vec<String> = targets.map(|member| format!("\"{}\"", member.http)).collect();
    format!(
        "scrape_configs:\n  - job_name: pgctl\n    scrape_interval: 5s\n    static_configs:\n      - targets: [{}]\n        \
         labels:\n          cluster: \"{}\"\n",
        targets.join(", "),
        cluster.name
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shipped_alerts_and_dashboard_parse() {
        let alerts = yaml_rust2::YamlLoader::load_from_str(ALERTS).expect("YAML");
        let rules = alerts[0]["groups"][0]["rules"].as_vec().expect("rules");
        assert!(
            rules
                .iter()
                .all(|rule| !rule["expr"].is_badvalue() && !rule["annotations"]["action"].is_badvalue())
        );
        serde_json::from_str::<serde_json::Value>(GRAFANA).expect("JSON");
    }

    #[test]
    fn haproxy_checks_tolerate_a_full_lease() {
        assert_eq!(adjust_checks_for_lease(HAPROXY, 2_000), HAPROXY);
        let wan = adjust_checks_for_lease(HAPROXY, 8_000);
        assert!(wan.contains("fastinter 500ms fall 18 ") && !wan.contains("connect 150ms"));
    }

    /// Returns the lines of an HAProxy section that decide which server is the primary.
    fn routing_rules(config: &str, section: &str) -> Vec<String> {
        let lines = config.lines().skip_while(|line| *line != section).skip(1);
        let keywords = [
            "use-server ",
            "http-check ",
            "http-request ",
            "stick-table ",
            "acl ",
        ];
        lines
            .take_while(|line| line.is_empty() || line.starts_with(' '))
            .map(|line| line.trim().replace("\"abns@pgctl-${.FILE}\"", "abns@pgctl"))
            .filter(|line| keywords.iter().any(|keyword| line.starts_with(keyword)))
            .collect()
    }

    #[test]
    fn container_proxies_end_sessions_like_the_shipped_configuration() {
        for config in [
            include_str!("../../../deploy/compose/haproxy.cfg"),
            include_str!("../../../deploy/helm/pgctl/templates/_helpers.tpl"),
        ] {
            for section in ["backend primary", "backend agents", "frontend roles"] {
                let expected = routing_rules(HAPROXY, section);
                assert!(!expected.is_empty(), "{section}");
                assert_eq!(routing_rules(config, section), expected, "{section}");
            }
            let quick_check = " inter 50ms fall 2 rise 1 on-marked-down shutdown-sessions\n";
            assert!(HAPROXY.contains(quick_check) && config.contains(quick_check));
        }
    }

    #[test]
    fn haproxy_config_uses_cluster_addresses() {
        let member = |name: &str, ip: &str| Member {
            name: name.to_owned(),
            postgres: format!("{ip}:5433"),
            http: format!("{ip}:8010"),
            ..Member::default()
        };
        let cluster = Cluster {
            members: vec![member("a", "10.1.0.1"), member("b", "10.1.0.2")],
            ..Cluster::default()
        };
        let text = haproxy(&cluster).expect("the configuration should be generated");
        let servers: Vec<&str> = text
            .lines()
            .filter(|line| line.contains(" check port "))
            .collect();
        let expected_lines = [
            "    server a 10.1.0.1:5433 check port 8010",
            "    server b 10.1.0.2:5433 check port 8010",
        ];
        assert_eq!(text.matches("server pgctl:hold ").count(), 1);
        assert_eq!(servers[..4], [expected_lines; 2].concat());
        assert_eq!(
            servers[4..].join(""),
            expected_lines.map(|line| format!("{line} tcp-ut 10s")).concat()
        );
        // Each of the three server blocks has one line fewer than the shipped three-node example.
        assert_eq!(text.lines().count() + 3, HAPROXY.lines().count());
    }
}
