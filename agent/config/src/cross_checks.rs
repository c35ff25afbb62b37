//! Checks the constraints between values of `node.toml` that are individually valid, and warns about risky
//! combinations.

use super::FencePolicy;
use super::model::{ClusterMember, NodeConfig, Security};
use super::reader::Reader;
use std::path::Path;

/// Records every conflict in `reader`. `own_member` is this node's entry in `cluster.members`.
pub(super) fn check(reader: &mut Reader, config: &NodeConfig, own_member: Option<&ClusterMember>) {
    check_witness(reader, config, own_member);
    check_paths(reader, config);
    check_ports(reader, config);
}

/// Checks that a node has a `[postgres]` section unless it is a witness, a member that only votes.
fn check_witness(reader: &mut Reader, config: &NodeConfig, own_member: Option<&ClusterMember>) {
    let Some(own_member) = own_member else { return };
    if own_member.witness && config.postgres.is_some() {
        reader.add_problem(
            "cluster.members",
            format!(
                "witness \"{}\" cannot have a [postgres] section; remove the section or witness = true",
                own_member.name
            ),
        );
    }
    if !own_member.witness && config.postgres.is_none() {
        reader.add_problem(
            "cluster.members",
            format!(
                "node \"{}\" has no [postgres] section; add one, or set witness = true",
                own_member.name
            ),
        );
    }
    if config.postgres.is_none() && config.node.nofailover {
        reader.add_problem("node.nofailover", "does not apply to a witness; remove the key");
    }
}

fn check_paths(reader: &mut Reader, config: &NodeConfig) {
    let Some(postgres) = &config.postgres else { return };
    let inside = |inner: &Path, outer: &Path| inner.starts_with(outer);
    if inside(&config.node.state_dir, &postgres.data_dir)
        || inside(&postgres.data_dir, &config.node.state_dir)
    {
        reader.add_problem(
            "node.state_dir",
            format!(
                "must not overlap postgres.data_dir ({:?}), because reinitializing the data directory \
                 must not affect the agent's Raft state",
                postgres.data_dir.display().to_string()
            ),
        );
    }
    if inside(&postgres.socket_dir, &postgres.data_dir) {
        reader.add_problem("postgres.socket_dir", "must be outside the data directory");
    }
}

fn check_ports(reader: &mut Reader, config: &NodeConfig) {
    let mut used = vec![
        ("peer.listen", config.peer.listen),
        ("http.listen", config.http.listen),
    ];
    used.extend(
        config
            .postgres
            .as_ref()
            .map(|postgres| ("postgres.listen", postgres.listen)),
    );
    for (index, (key, address)) in used.iter().enumerate() {
        for (other, taken) in &used[..index] {
            let addresses_overlap =
                address.ip() == taken.ip() || address.ip().is_unspecified() || taken.ip().is_unspecified();
            if address.port() == taken.port() && addresses_overlap {
                reader.add_problem(
                    key,
                    format!("address {taken} is already used by {other}; choose another port"),
                );
            }
        }
    }
}

/// Returns warnings for settings that are valid but probably unintended.
pub(super) fn warnings(config: &NodeConfig) -> Vec<String> {
    let mut warnings = cluster_size_warnings(config);
    if config
        .postgres
        .as_ref()
        .is_some_and(|postgres| postgres.hba.is_empty())
    {
        warnings.push(
            "postgres.hba is empty: only local clients can connect, unless the cluster setting \
             postgres.hba allows others"
                .to_owned(),
        );
    }
    warnings.extend(authentication_warning(config));
    warnings.extend(virtual_ip_warning(config));
    warnings.extend(watchdog_warnings(config));
    if !is_listed(config) {
        warnings.push(format!(
            "node \"{}\" is not in cluster.members and waits to join until you run \"pgctl member add \
             {}\"",
            config.node.name, config.node.name
        ));
    }
    warnings
}

/// Returns whether this node is in `cluster.members`.
fn is_listed(config: &NodeConfig) -> bool {
    let mut members = config.cluster.members.iter();
    members.any(|member| member.name == config.node.name)
}

fn cluster_size_warnings(config: &NodeConfig) -> Vec<String> {
    let mut warnings = Vec::new();
    // With `join_only`, the list only names agents to contact, and says nothing about the cluster's size.
    if config.cluster.join_only {
        return warnings;
    }
    let members = &config.cluster.members;
    if members.len().is_multiple_of(2) {
        warnings.push(format!(
            "{} members tolerate no more failures than {}; add a witness or remove a member",
            members.len(),
            members.len() - 1
        ));
    }
    let data_nodes = members.iter().filter(|member| !member.witness).count();
    if data_nodes < 2 && is_listed(config) {
        warnings.push("only one member runs PostgreSQL, so failover is not possible".to_owned());
    }
    warnings
}

fn authentication_warning(config: &NodeConfig) -> Option<String> {
    match &config.security {
        Security {
            secret_file: None,
            pki: None,
            ..
        } => Some(format!(
            "authentication is disabled on {}: any client that reaches this port has full control of \
             the cluster and its data; create a secret with \"pgctl secret new\" and set \
             security.secret_file (see docs/security.md)",
            config.peer.listen
        )),
        Security { plaintext: true, .. } => Some(format!(
            "unauthenticated clients are still accepted on {}; remove security.plaintext once every \
             agent has the secret",
            config.peer.listen
        )),
        Security { .. } => None,
    }
}

fn virtual_ip_warning(config: &NodeConfig) -> Option<String> {
    let addresses = config.addresses.as_ref()?;
    let listen = config.postgres.as_ref()?.listen;
    if listen.ip().is_unspecified() {
        return None;
    }
    Some(format!(
        "PostgreSQL listens only on {listen} and is unreachable at virtual IP {addresses}; set \
         postgres.listen = \"0.0.0.0:{}\" and set postgres.advertise to this node's address",
        listen.port()
    ))
}

/// The watchdog resets the machine of a hung primary, and its timeout must fit the timing of the primary's lease.
fn watchdog_warnings(config: &NodeConfig) -> Vec<String> {
    let mut warnings = Vec::new();
    if config.fencing.watchdog == FencePolicy::Off {
        return warnings;
    }
    let checks = config
        .bootstrap
        .timing
        .watchdog_check(config.fencing.watchdog_timeout_s);
    for check in checks.into_iter().filter(|check| !check.holds) {
        // `arithmetic` shows the inequality that does not hold.
        warnings.push(format!(
            "the watchdog cannot be armed with the lease timing in [bootstrap]: {}: {}",
            check.rule, check.arithmetic
        ));
    }
    warnings
}
