//! Gives a new node the *shared keys* of `node.toml`, which are the same on all nodes, and the files that they name.
//!
//! They come from the *cluster record*, the copy of a cluster's configuration that each data node's agent can send.

use super::node_file::{NodeFile, hba_entry};
use super::{NodeOptions, private_file, repositories, setup_error};
use crate::failure::Failure;
use crate::member_fields::MemberFields;
use crate::new_file::NewFile;
use crate::session::{Intent, Session};
use agent_core::cluster::{ClusterRecord, MemberKind};
use agent_core::shared_config::{SharedBy, SharedConfig, SharedFile};
use nix::sys::socket::SockaddrStorage;
use nix::unistd::{Group, User};
use proto::control::Cluster;
use proto::supervision::GetRecordRequest;
use proto::supervision::configuration_client::ConfigurationClient;
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use toml::Value;
use tonic::{Code, Response};
use trust::{Credentials, Principal, Trust};

/// Fetches the cluster record from the primary, or else from another data node. Returns `None` if the agents that
/// respond are too old to send it.
pub(super) async fn fetch_record(
    cluster: &Cluster,
    secret_file: &Path,
    timeout: Duration,
) -> Result<Option<ClusterRecord>, Failure> {
    let credentials = Credentials::open(secret_file, Principal::Agent);
    let trust = Trust {
        credentials: Some(Arc::new(
            credentials.map_err(|error| Failure::usage(error.to_string()))?,
        )),
        plaintext: false,
    };
    let rpc = async |channel| match ConfigurationClient::new(channel)
        .get_record(GetRecordRequest {})
        .await
    {
        Err(status) if status.code() == Code::Unimplemented => Ok(Response::new(None)),
        reply => Ok(reply?.map(|reply| Some(reply.record))),
    };
    let mut sources: Vec<_> = cluster
        .members
        .iter()
        .filter(|member| member.kind() != Some(MemberKind::Witness))
        .collect();
    // The primary (`holder`) sorts first.
    sources.sort_by_key(|member| !member.holder);
    let (mut has_old_agent, mut first_failure) = (false, None);
    for source in sources {
        let session = Session::new(vec![source.peer.clone()], timeout, trust.clone());
        match session.call_with_channel(Intent::Read, rpc).await {
            Ok(Some(json)) => {
                let invalid =
                    |_| Failure::local(format!("node \"{}\" sent an invalid configuration", source.name));
                return serde_json::from_slice(&json).map(Some).map_err(invalid);
            }
            Ok(None) => has_old_agent = true,
            Err(failure) => first_failure = first_failure.or(Some(failure)),
        }
    }
    match first_failure {
        // If one agent is too old, those that failed probably are too.
        Some(failure) if !has_old_agent => Err(failure),
        _ => Ok(None),
    }
}

/// Copies `shared` into `file`, which was built from `options`, and writes the missing files. They are removed on drop
/// unless they are finished.
pub(super) fn apply(
    file: &mut NodeFile,
    shared: &SharedConfig,
    options: &NodeOptions,
) -> Result<Vec<NewFile>, Failure> {
    // Without `--allow`, the cluster's entries replace a new node's default ones.
    if options.allow.is_empty() {
        file.remove("postgres.hba");
    }
    let mut files = Vec::new();
    for (key, entry) in shared {
        let is_only_for_data_nodes = entry.shared_by != SharedBy::AllNodes;
        if key == "cluster.name" || (file.is_witness() && is_only_for_data_nodes) {
            continue;
        }
        let mut value = Value::try_from(&entry.value)
            .map_err(|error| Failure::local(format!("invalid value for shared key \"{key}\": {error}")))?;
        adapt_to_node(file, key, &mut value, options)?;
        for (path, content) in &entry.files {
            if !is_replaced_by_option(key, &value, path) {
                files.push(NamedFile {
                    key,
                    path: Path::new(path),
                    content: content.as_ref(),
                });
            }
        }
        file.set(key, value);
    }
    install_files(&files)
}

/// Applies the node's `options` to the `value` of a shared key. For virtual IPs, sets this machine's interface in
/// `file`.
fn adapt_to_node(
    file: &mut NodeFile,
    key: &str,
    value: &mut Value,
    options: &NodeOptions,
) -> Result<(), Failure> {
    match (key, value) {
        ("postgres.hba", Value::Array(lines)) => add_hba_entries(lines, &options.allow),
        (repositories::KEY, Value::Array(entries)) => repositories::apply_options(entries, options)?,
        ("address.primary", Value::Array(addresses)) if !addresses.is_empty() => {
            let name = interface(file, addresses)?;
            file.set("address.interface", name.into());
        }
        _ => {}
    }
    Ok(())
}

/// Returns whether the repositories' `value` no longer names the file at `path`, as after `--repository-key-file`.
fn is_replaced_by_option(key: &str, value: &Value, path: &str) -> bool {
    key == repositories::KEY && !value.to_string().contains(path)
}

fn add_hba_entries(lines: &mut Vec<Value>, networks: &[String]) {
    let mut added: Vec<Value> = networks.iter().map(|network| hba_entry(network).into()).collect();
    added.retain(|entry| !lines.contains(entry));
    lines.extend(added);
}

/// A file that the value of a shared key names.
struct NamedFile<'a> {
    key: &'a str,
    path: &'a Path,
    /// `None` if the operator must install the file.
    content: Option<&'a SharedFile>,
}

fn has_content(path: &Path, source: &SharedFile) -> bool {
    limits::read(path).ok().as_deref() == Some(source.content.expose().as_bytes())
}

/// Writes the files that this machine lacks. It never overwrites one.
fn install_files(files: &[NamedFile<'_>]) -> Result<Vec<NewFile>, Failure> {
    let (mut written, mut missing) = (Vec::new(), Vec::new());
    for &NamedFile { key, path, content } in files {
        if path.exists() {
            if content.is_some_and(|source| !has_content(path, source)) {
                eprintln!(
                    "warning: keeping file \"{}\" ({key}), which differs from the cluster's",
                    path.display()
                );
            }
        } else if let Some(source) = content
            && let Some((uid, gid)) = local_owner(source)
        {
            let file = private_file(path, source.content.expose(), 0o600)?;
            file.set_access(uid, gid, source.mode & 0o777)?;
            eprintln!("copied file \"{}\" ({key})", path.display());
            written.push(file);
        } else {
            missing.push(format!("\"{}\" ({key})", path.display()));
        }
    }
    if missing.is_empty() {
        return Ok(written);
    }
    Err(setup_error(
        format!(
            "the cluster's configuration names files that this machine lacks: {}",
            missing.join(", ")
        ),
        "Install them, and repeat the command. Binaries, files of packages, a host's own certificates, and files \
         whose owner does not exist here are not copied.",
    ))
}

/// Returns the user and group IDs that the file's owner has on this machine.
pub(super) fn local_owner(file: &SharedFile) -> Option<(u32, u32)> {
    let (user, group) = (
        User::from_name(&file.user).ok()??,
        Group::from_name(&file.group).ok()??,
    );
    Some((user.uid.as_raw(), group.gid.as_raw()))
}

/// Chooses the interface for the virtual IPs: the one in their subnet, or else the one with this node's address.
fn interface(file: &NodeFile, addresses: &[Value]) -> Result<String, Failure> {
    if let Some(name) = addresses
        .iter()
        .filter_map(Value::as_str)
        .find_map(interface_in_subnet)
    {
        return Ok(name);
    }
    let (host, _) = file.peer()?.rsplit_once(':').unwrap_or_default();
    let name = interface_in_subnet(host.trim_matches(['[', ']'])).ok_or_else(|| {
        setup_error(
            format!("no network interface has address {host}"),
            "Specify one with --address.",
        )
    })?;
    eprintln!(
        "warning: no interface is in the subnet of the virtual IP; using \"{name}\" as address.interface"
    );
    Ok(name)
}

/// Returns the interface whose subnet contains `address`, which may be in CIDR notation.
pub(super) fn interface_in_subnet(address: &str) -> Option<String> {
    let wanted: IpAddr = address.split('/').next()?.parse().ok()?;
    // Converts an address to a number, if it has the same family as the wanted one.
    let bits = |address: Option<SockaddrStorage>| match wanted {
        IpAddr::V4(_) => Some(u128::from(address?.as_sockaddr_in()?.ip().to_bits())),
        IpAddr::V6(_) => Some(address?.as_sockaddr_in6()?.ip().to_bits()),
    };
    let wanted = bits(Some(std::net::SocketAddr::new(wanted, 0).into()))?;
    nix::ifaddrs::getifaddrs().ok()?.find_map(|interface| {
        let (own, mask) = (bits(interface.address)?, bits(interface.netmask)?);
        (own & mask == wanted & mask).then_some(interface.interface_name)
    })
}
