//! Detects this machine's name, address, PostgreSQL binaries and existing data, as defaults for `pgctl init` and `pgctl
//! join`.

use super::{NodeOptions, absolute, setup_error};
use crate::failure::Failure;
use crate::pg_tools::major_version;
use nix::unistd::{Uid, User};
use pg_conf_files::{DEBIAN_CONFIG_DIR, existing_port};
use pg_formats::SUPPORTED_VERSIONS;
use pg_formats::lock_file::{LOCK_FILE, LockFile};
use proto::control::Cluster;
use std::net::{IpAddr, UdpSocket};
use std::path::{Path, PathBuf};

/// An address that is reserved for documentation, so that the route to it is the default route.
const ON_DEFAULT_ROUTE: &str = "192.0.2.1:9";

/// Derives a node name from the first label of the host name: lowercase, at most 40 characters, and with `-` in place
/// of characters other than letters, digits and `_`.
pub(super) fn name() -> String {
    let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    let short = host
        .trim()
        .split('.')
        .next()
        .unwrap_or_default()
        .to_ascii_lowercase();
    short
        .chars()
        .map(|c| {
            if c.is_ascii_alphanumeric() || c == '_' {
                c
            } else {
                '-'
            }
        })
        .take(40)
        .collect()
}

/// Returns `--address`, or else detects this machine's address: the source address of the route to `member`, the only
/// address, or that of the default route.
pub(super) fn address(options: &NodeOptions, member: Option<&str>) -> Result<IpAddr, Failure> {
    let interfaces = nix::ifaddrs::getifaddrs().into_iter().flatten();
    let local_ips = interfaces.filter_map(|interface| Some(interface.address?.as_sockaddr_in()?.ip()));
    let local_ips: Vec<IpAddr> = local_ips
        .filter(|ip| !ip.is_loopback() && !ip.is_link_local())
        .map(IpAddr::from)
        .collect();
    let detected = match (member, local_ips.as_slice()) {
        (Some(member), _) => source_address_for(member),
        (None, [only]) => Some(*only),
        (None, _) => source_address_for(ON_DEFAULT_ROUTE),
    };
    options.address.or(detected).ok_or_else(|| {
        setup_error(
            format!("could not choose an address among {local_ips:?}"),
            "Specify it with --address.",
        )
    })
}

/// Connecting a UDP socket chooses a route, and sends nothing.
fn source_address_for(target: &str) -> Option<IpAddr> {
    ["0.0.0.0:0", "[::]:0"].iter().find_map(|any| {
        let socket = UdpSocket::bind(any).ok()?;
        socket.connect(target).ok()?;
        Some(socket.local_addr().ok()?.ip())
    })
}

/// This node's PostgreSQL installation and data directory.
pub(super) struct Server {
    pub account: User,
    pub data_dir: PathBuf,
    pub bin_dir: PathBuf,
    pub is_running: bool,
    /// The socket directory of the running server. The agent must use the same one to adopt it.
    pub socket_dir: Option<PathBuf>,
    /// The port of the existing server that the node adopts, or `None` if there is no data directory yet.
    pub adopted_port: Option<u16>,
}

/// Chooses the account, data directory and binaries, and checks that any existing data can be adopted. `cluster` is the
/// cluster to join, or `None` for the first node.
pub(super) fn server(
    options: &NodeOptions,
    cluster_name: &str,
    cluster: Option<&Cluster>,
) -> Result<Server, Failure> {
    let account = register_account()?;
    let data_dir = absolute(
        options
            .data_dir
            .as_ref()
            .unwrap_or(&account.dir.join(cluster_name)),
    )?;
    let data_version = existing_version(&data_dir, cluster)?;
    let is_running = data_version.is_some() && is_running(&data_dir);
    if is_running && !data_dir.join("postgresql.conf").exists() {
        let message = format!(
            "the server in \"{}\" is running, with its configuration in another directory",
            data_dir.display()
        );
        return Err(setup_error(
            message,
            "Stop it with \"sudo systemctl disable --now postgresql\", and repeat the command.",
        ));
    }
    let socket_dir = is_running.then(|| socket_dir(&data_dir)).transpose()?;
    let adopted_port = data_version.is_some().then(|| configured_port(&data_dir));
    let bin_dir = binaries(
        options.bin_dir.as_deref(),
        data_version.or(cluster.and_then(cluster_version)),
    )?;
    Ok(Server {
        account,
        data_dir,
        bin_dir,
        is_running,
        socket_dir,
        adopted_port,
    })
}

/// Under root, the server runs as `postgres`. Otherwise it runs as the current user.
fn register_account() -> Result<User, Failure> {
    let account = match Uid::effective() {
        uid if uid.is_root() => User::from_name("postgres"),
        uid => User::from_uid(uid),
    };
    let account = account.ok().flatten();
    let account = account.ok_or_else(|| {
        setup_error(
            "user \"postgres\" does not exist".to_owned(),
            "Install PostgreSQL first.",
        )
    })?;
    if Uid::effective().is_root() {
        // From now on, the `os_account` functions access files with this account's permissions instead of root's.
        os_account::register(&account).map_err(|error| Failure::local(error.to_string()))?;
    }
    Ok(account)
}

/// Returns the highest major version that a member reports.
fn cluster_version(cluster: &Cluster) -> Option<u32> {
    let majors = cluster.members.iter().map(|member| member.version_num / 10_000);
    majors.max().filter(|major| *major > 0)
}

/// Returns the major version of the data directory that the node would adopt, or `None` if it is empty or missing. Any
/// other content is an error.
fn existing_version(data_dir: &Path, cluster: Option<&Cluster>) -> Result<Option<u32>, Failure> {
    let unusable = |reason: &str| {
        let message = format!("cannot use directory \"{}\": {reason}", data_dir.display());
        setup_error(
            message,
            "Nothing was changed. Move it away, or choose another one with --data-dir.",
        )
    };
    let is_empty = match std::fs::read_dir(data_dir) {
        Ok(mut entries) => entries.next().is_none(),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => true,
        Err(error) => return Err(unusable(&error.to_string())),
    };
    if is_empty {
        return Ok(None);
    }
    let version = os_account::read_to_string(data_dir.join("PG_VERSION"))
        .ok()
        .and_then(|text| text.trim().split('.').next()?.parse().ok());
    // The system identifier is the first eight bytes of `pg_control`.
    let system_id = os_account::read(data_dir.join("global/pg_control"))
        .ok()
        .and_then(|it| it.first_chunk().copied().map(u64::from_ne_bytes));
    let (Some(version), Some(system_id)) = (version, system_id) else {
        return Err(unusable(
            "it is neither empty nor a data directory that the server's user can read",
        ));
    };
    match cluster {
        Some(cluster) if system_id.to_string() != cluster.system_id => {
            Err(unusable("it contains another database cluster"))
        }
        None if data_dir.join("standby.signal").exists() => {
            Err(unusable("it is a standby; run \"pgctl init\" on its primary"))
        }
        _ => Ok(Some(version)),
    }
}

fn lock_file(data_dir: &Path) -> Option<LockFile> {
    LockFile::parse(&os_account::read_to_string(data_dir.join(LOCK_FILE)).ok()?)
}

/// The port on which the server runs or ran until a crash, or else the one in its configuration.
fn configured_port(data_dir: &Path) -> u16 {
    lock_file(data_dir)
        .and_then(|file| file.port)
        .or_else(|| existing_port(data_dir, Path::new(DEBIAN_CONFIG_DIR)))
        .unwrap_or(node_toml::defaults::POSTGRES_PORT)
}

/// Returns the first socket directory of a running server.
fn socket_dir(data_dir: &Path) -> Result<PathBuf, Failure> {
    // `@` marks a socket in the abstract namespace. A relative path starts at the data directory.
    lock_file(data_dir)
        .and_then(|file| file.socket_dir)
        .filter(|dir| !dir.to_string_lossy().starts_with('@'))
        .map(|dir| data_dir.join(dir).components().collect::<PathBuf>())
        .ok_or_else(|| {
            setup_error(
                format!(
                    "cannot adopt the running server in \"{}\": it has no Unix-domain socket file",
                    data_dir.display()
                ),
                "Stop the server, and repeat the command.",
            )
        })
}

/// Returns whether the postmaster named in `postmaster.pid` exists and has `data_dir` as its working directory.
fn is_running(data_dir: &Path) -> bool {
    let pid = lock_file(data_dir)
        .filter(|file| !file.single_user)
        .map(|file| file.pid);
    let directory = pid.and_then(|pid| std::fs::read_link(format!("/proc/{pid}/cwd")).ok());
    directory.is_some() && directory == data_dir.canonicalize().ok()
}

/// Returns the directory of the newest supported PostgreSQL binaries, restricted to major version `required` if that is
/// set. Searches only `given` if it is set, and otherwise `PATH` and the usual installation directories.
pub(super) fn binaries(given: Option<&Path>, required: Option<u32>) -> Result<PathBuf, Failure> {
    let candidates = match given {
        Some(given) => vec![absolute(given)?],
        None => usual_bin_dirs(),
    };
    let installed: Vec<(u32, PathBuf)> = candidates
        .into_iter()
        .filter_map(|path| Some((major_version(&path)?, path)))
        .collect();
    let is_usable = |major: &u32| {
        SUPPORTED_VERSIONS.contains(major) && required.is_none_or(|required| required == *major)
    };
    let newest = installed
        .iter()
        .filter(|(major, _)| is_usable(major))
        .max_by_key(|(major, _)| *major);
    if let Some((_, path)) = newest {
        return Ok(path.clone());
    }
    let found: Vec<u32> = installed.iter().map(|(major, _)| *major).collect();
    Err(no_usable_version(required, &found))
}

fn usual_bin_dirs() -> Vec<PathBuf> {
    let bin_dirs_under = |parent: &str, prefix: &'static str| {
        let entries = std::fs::read_dir(parent).into_iter().flatten().flatten();
        entries
            .filter(move |entry| entry.file_name().to_string_lossy().starts_with(prefix))
            .map(|entry| entry.path().join("bin"))
    };
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path)
        .chain(bin_dirs_under("/usr/local", "pgsql"))
        .chain(bin_dirs_under("/usr", "pgsql-"))
        .chain(bin_dirs_under("/usr/lib/postgresql", ""))
        .collect()
}

fn no_usable_version(required: Option<u32>, found: &[u32]) -> Failure {
    let supported = format!("{} to {}", SUPPORTED_VERSIONS.start(), SUPPORTED_VERSIONS.end());
    let message = match required {
        Some(major) if !SUPPORTED_VERSIONS.contains(&major) => {
            format!("PostgreSQL {major} is not supported; pgctl supports {supported}")
        }
        Some(major) => format!("PostgreSQL {major} is required, but the versions found are {found:?}"),
        None => format!("PostgreSQL {supported} is required, but the versions found are {found:?}"),
    };
    setup_error(
        message,
        "Install the PostgreSQL server package, or specify its binaries with --bin-dir.",
    )
}
