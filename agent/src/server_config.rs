//! Derives the local server's configuration and credentials from `node.toml` and the cluster state.

use agent_config::{NodeConfig, Postgres};
use agent_core::cluster::{ClusterState, Member, MemberKind};
use agent_ports::WalCommands;
use agent_postgres::{Credentials, InstanceConfig};
use std::collections::BTreeMap;

#[must_use]
pub fn server_config(
    config: &NodeConfig,
    postgres: &Postgres,
    wal_commands: Option<WalCommands>,
) -> InstanceConfig {
    InstanceConfig {
        node_name: config.node.name.clone(),
        cluster_name: config.cluster.name.clone(),
        data_dir: postgres.data_dir.clone(),
        bin_dir: postgres.bin_dir.clone(),
        socket_dir: postgres.socket_dir.clone(),
        listen_addresses: postgres.listen.ip().to_string(),
        port: postgres.listen.port(),
        os_user: postgres.os_user.clone(),
        parameters: postgres.parameters.clone(),
        hba: postgres.hba.clone(),
        superuser: postgres.superuser.clone(),
        rollout_role: config.rollout_role.clone(),
        tablespace_map: postgres.tablespace_map.clone(),
        wal_dir: postgres.wal_dir.clone(),
        environment_file: postgres.environment_file.clone(),
        initdb_options: postgres.initdb_options.clone(),
        wal_commands,
        state_dir: config.node.state_dir.clone(),
    }
}

/// Returns the roles for replication and rewind. A standby cluster uses the role of the source cluster that it
/// replicates from (`following.site`).
#[must_use]
pub fn credentials(state: &ClusterState) -> Credentials {
    if let Some(following) = state.following.as_ref().filter(|_| state.is_standby_cluster()) {
        let site = &following.site;
        return Credentials {
            replication_user: site.user.clone(),
            replication_password: site.password.clone(),
            rewind_user: site.user.clone(),
            rewind_password: site.password.clone(),
            source_tls_options: site.tls.clone(),
        };
    }
    let secrets = &state.secrets;
    Credentials {
        source_tls_options: BTreeMap::new(),
        replication_user: "pgctl_replication".to_owned(),
        replication_password: secrets.replication_password.clone(),
        rewind_user: "pgctl_rewind".to_owned(),
        rewind_password: secrets.rewind_password.clone(),
    }
}

/// Returns this node's member entry for the replicated state.
#[must_use]
pub fn member(config: &NodeConfig) -> Member {
    Member {
        name: config.node.name.clone(),
        kind: if config.is_witness() {
            MemberKind::Witness
        } else {
            MemberKind::Data
        },
        peer: config.peer.advertise.to_string(),
        http: config.http.advertise.to_string(),
        postgres: config
            .postgres
            .as_ref()
            .map(|postgres| postgres.advertise.to_string())
            .unwrap_or_default(),
        tags: config.node.tags.clone(),
        nofailover: config.node.nofailover,
    }
}

/// Returns the host names and addresses at which the server can be reached, for its certificate.
#[must_use]
pub fn server_names(config: &NodeConfig, postgres: &Postgres) -> Vec<String> {
    let host = std::fs::read_to_string("/proc/sys/kernel/hostname").ok();
    let host = host.map(|name| name.trim().to_owned());
    let configured = [postgres.advertise.host.clone(), postgres.listen.ip().to_string()];
    let virtual_ips = config.addresses.iter().flat_map(|addresses| &addresses.all);
    let virtual_ips = virtual_ips.map(|address| address.ip.to_string());
    let loopback = ["localhost", "127.0.0.1", "::1"].map(str::to_owned);
    let mut names = Vec::new();
    for name in configured
        .into_iter()
        .chain(postgres.names.clone())
        .chain(virtual_ips)
        .chain(host)
        .chain(loopback)
    {
        // A host without a name has a placeholder, which is not valid in a certificate.
        let plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | ':' | '*');
        let is_valid = !name.is_empty() && name.chars().all(plain);
        if is_valid && !names.contains(&name) {
            names.push(name);
        }
    }
    names
}
