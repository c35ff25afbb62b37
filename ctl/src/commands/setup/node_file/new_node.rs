//! Builds the content of a new node's `node.toml` from the options and from what is found on this machine.

use super::super::{NodeOptions, machine, repositories, service, setup_error, volumes};
use super::{NO_NETWORK, hba_entry, secret_file};
use crate::failure::Failure;
use agent_core::cluster::InitialState;
use nix::unistd::Uid;
use node_toml::defaults;
use proto::control::Cluster;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use toml::{Table, toml};

/// The `pg_hba.conf` address that matches every subnet of this machine.
const OWN_SUBNETS: &str = "samenet";

/// Returns the content of the file at `path`. `cluster` is the cluster to join, or `None` for the first node.
pub(super) fn content(
    path: &Path,
    options: &NodeOptions,
    cluster_name: &str,
    ip: IpAddr,
    cluster: Option<&Cluster>,
) -> Result<Table, Failure> {
    let state_dir = options.state_dir()?;
    volumes::require(path, &state_dir)?;
    require_unused_state_dir(options, &state_dir)?;
    service::check_writable_by_service(options, &state_dir)?;
    let mut table = agent_sections(path, options, cluster_name, ip, &state_dir);
    if options.witness {
        return Ok(table);
    }
    let server = machine::server(options, cluster_name, cluster)?;
    volumes::require(path, &server.data_dir)?;
    let port = options
        .port
        .or(server.adopted_port)
        .unwrap_or(defaults::POSTGRES_PORT);
    service::check_server(options, &server, port)?;
    table.extend(postgres_section(options, &server, SocketAddr::new(ip, port)));
    // A joining node gets its repositories from the cluster.
    if cluster.is_none() && options.repository.is_some() {
        let mut entries = Vec::new();
        repositories::apply_options(&mut entries, options)?;
        table.extend(toml! { archive = { repositories = entries } });
    }
    Ok(table)
}

/// Fails if the directory has the files of an earlier node.
fn require_unused_state_dir(options: &NodeOptions, state_dir: &Path) -> Result<(), Failure> {
    let count_entries = || {
        let entries = std::fs::read_dir(state_dir).into_iter().flatten().flatten();
        let names = entries.map(|entry| entry.file_name());
        names
            .filter(|name| !options.replaced_state_files.iter().any(|it| name == it))
            .count()
    };
    // An `init` whose agent never started has left only its options. They must not apply to this node.
    let initial = state_dir.join(InitialState::FILE);
    let pending = limits::read(&initial).ok();
    let pending = pending.and_then(|json| serde_json::from_slice::<InitialState>(&json).ok());
    if options.replaced_state_files.is_empty() && count_entries() == 1 && pending.is_some_and(|it| it.is_new)
    {
        std::fs::remove_file(&initial).ok();
    }
    if count_entries() > 0 {
        return Err(setup_error(
            format!(
                "state directory \"{}\" belongs to an earlier node",
                state_dir.display()
            ),
            "Restore that node's node.toml, or move the directory away.",
        ));
    }
    Ok(())
}

/// Returns the sections that a witness has too.
fn agent_sections(
    path: &Path,
    options: &NodeOptions,
    cluster_name: &str,
    ip: IpAddr,
    state_dir: &Path,
) -> Table {
    let name = options.name.clone().unwrap_or_else(machine::name);
    let peer = SocketAddr::new(ip, options.peer_port.unwrap_or(defaults::PEER_PORT)).to_string();
    let http = SocketAddr::new(ip, options.http_port.unwrap_or(defaults::HTTP_PORT)).to_string();
    let state = state_dir.display().to_string();
    let secret = secret_file(path).display().to_string();
    let (own_name, own_peer) = (name.clone(), peer.clone());
    // In `toml!`, the name on the right of each `=` is a Rust variable.
    toml! {
        [node]
        name = name
        state_dir = state
        [cluster]
        name = cluster_name
        members = [{ name = own_name, peer = own_peer }]
        [peer]
        listen = peer
        [http]
        listen = http
        [security]
        secret_file = secret
    }
}

/// `address` is where clients and other nodes reach the server.
fn postgres_section(options: &NodeOptions, server: &machine::Server, address: SocketAddr) -> Table {
    let data_dir = server.data_dir.display().to_string();
    let bin_dir = server.bin_dir.display().to_string();
    let user = server.account.name.clone();
    let wildcard = if address.is_ipv4() { "0.0.0.0" } else { "[::]" };
    let listen = format!("{wildcard}:{}", address.port());
    let advertise = address.to_string();
    let sockets = match &server.socket_dir {
        Some(dir) => dir.display().to_string(),
        None if Uid::effective().is_root() => "/run/postgresql".to_owned(),
        None => "/tmp".to_owned(),
    };
    let hba = hba_entries(options, server);
    let initdb = options.initdb_option.clone();
    let is_running = server.is_running;
    toml! {
        [postgres]
        data_dir = data_dir
        bin_dir = bin_dir
        os_user = user
        listen = listen
        advertise = advertise
        socket_dir = sockets
        hba = hba
        initdb_options = initdb
        adopt_running = is_running
    }
}

/// Without `--allow`, a new server admits its own subnets. An adopted one gets no entry, because that would take
/// precedence over its existing entries.
fn hba_entries(options: &NodeOptions, server: &machine::Server) -> Vec<String> {
    if !options.allow.is_empty() {
        return options.allow.iter().map(|network| hba_entry(network)).collect();
    }
    let is_adopted = server.adopted_port.is_some();
    vec![hba_entry(if is_adopted { NO_NETWORK } else { OWN_SUBNETS })]
}
