//! The lab: the environment in which tests run real clusters on one machine. It owns a temporary directory and an
//! optional virtual network, creates simulated hosts, and cleans up when it is dropped.

use std::fs;
use std::net::Ipv4Addr;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};

use anyhow::{Context, Result};
use tempfile::TempDir;

use crate::children::Lifetime;
use crate::host::Host;
use crate::leaks::find_leaks;
use crate::network::Network;
use crate::os_user::OsUser;

/// The environment for one or more clusters. Clones share it. Dropping the last clone cleans up.
#[derive(Clone, Debug)]
pub struct Lab {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    // Field order matters: the network's processes must stop before the directory is removed.
    network: Option<Arc<Network>>,
    dir: TempDir,
    run_id: String,
    lifetime: Lifetime,
    servers_run_as: OsUser,
    /// The number of hosts that have been assigned a switch port.
    hosts: AtomicU8,
}

/// The directories in which agents create their servers' control groups, for cgroup v2 and for the hybrid hierarchy.
pub const CONTROL_GROUPS: [&str; 2] = ["/sys/fs/cgroup/pgctl", "/sys/fs/cgroup/unified/pgctl"];

impl Drop for Inner {
    /// Removes this run's empty control groups. A real machine would lose them on power-off, but the lab's hosts share
    /// this machine's hierarchy.
    fn drop(&mut self) {
        if self.lifetime == Lifetime::Detached {
            return;
        }
        for groups in CONTROL_GROUPS {
            for group in fs::read_dir(groups).into_iter().flatten().flatten() {
                if group.file_name().to_string_lossy().contains(&self.run_id) {
                    // A group that is not empty is still in use, so ignore the error.
                    let _ = fs::remove_dir(group.path());
                }
            }
        }
        let leaks = find_leaks(self.dir.path());
        unmount_below(self.dir.path());
        // Do not mask the failure of a test that is already panicking.
        assert!(
            leaks.is_empty() || std::thread::panicking(),
            "cluster secrets were found in {leaks:?}"
        );
    }
}

/// Unmounts everything below `dir`, which could not be removed otherwise.
fn unmount_below(dir: &Path) {
    let mounts = fs::read_to_string("/proc/self/mounts").unwrap_or_default();
    let mount_points = mounts.lines().filter_map(|line| line.split(' ').nth(1));
    let below: Vec<&str> = mount_points
        .filter(|mount_point| Path::new(mount_point).starts_with(dir))
        .collect();
    for mount_point in below.into_iter().rev() {
        // If this fails, the directory is left behind.
        let _ = Command::new("umount").args(["--lazy", mount_point]).status();
    }
}

impl Lab {
    /// Creates a lab whose hosts share this machine's loopback interface and use distinct ports.
    ///
    /// Its directory is created under `PGCTL_LAB_DIR`, or by default under the system's temporary directory.
    ///
    /// # Errors
    ///
    /// Fails if the directory cannot be created, or if no OS account is suitable for the servers.
    pub fn new() -> Result<Lab> {
        Lab::build(Lifetime::DiesWithParent, false)
    }

    /// Creates a lab in which each host has its own network namespace and address, and uses the standard ports. This
    /// enables network faults.
    ///
    /// # Errors
    ///
    /// Fails like [`Lab::new`], and also without root or kernel support for bridges.
    pub fn with_hosts() -> Result<Lab> {
        Lab::build(Lifetime::DiesWithParent, true)
    }

    /// Creates a loopback lab whose files and processes outlive both this value and this process.
    pub fn persistent() -> Result<Lab> {
        Lab::build(Lifetime::Detached, false)
    }

    fn build(lifetime: Lifetime, with_network: bool) -> Result<Lab> {
        let parent_dir = std::env::var_os("PGCTL_LAB_DIR").map_or_else(std::env::temp_dir, PathBuf::from);
        let mut dir = tempfile::Builder::new()
            .prefix("pgctl-lab-")
            .tempdir_in(&parent_dir)
            .with_context(|| format!("cannot make a folder in {}", parent_dir.display()))?;
        dir.disable_cleanup(lifetime == Lifetime::Detached);
        // The servers run under another account, which must be able to traverse the directory.
        fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o755))
            .with_context(|| format!("cannot open {} to the servers' account", dir.path().display()))?;
        let run_id = dir
            .path()
            .file_name()
            .unwrap_or_default()
            .to_string_lossy()
            .to_lowercase();
        let run_id = run_id
            .trim_start_matches("pgctl-lab-")
            .trim_start_matches('.')
            .to_owned();
        let network = if with_network {
            Some(Arc::new(Network::new(lifetime)?))
        } else {
            None
        };
        let servers_run_as = OsUser::for_servers()?;
        Ok(Lab {
            inner: Arc::new(Inner {
                network,
                dir,
                run_id,
                lifetime,
                servers_run_as,
                hosts: AtomicU8::new(0),
            }),
        })
    }

    pub fn dir(&self) -> &Path {
        self.inner.dir.path()
    }

    /// Returns a short ID that is unique to this lab, for names that are global on the machine.
    pub fn run_id(&self) -> &str {
        &self.inner.run_id
    }

    /// Returns the OS account that runs the servers.
    pub fn servers_run_as(&self) -> &OsUser {
        &self.inner.servers_run_as
    }

    /// Returns whether the lab's processes die with this process.
    pub fn lifetime(&self) -> Lifetime {
        self.inner.lifetime
    }

    /// Returns whether each host has its own address.
    pub fn has_network(&self) -> bool {
        self.inner.network.is_some()
    }

    /// Returns the virtual switch, for network faults between hosts outside a [`crate::Cluster`].
    ///
    /// # Errors
    ///
    /// Fails if the lab was created with [`Lab::new`].
    pub fn network(&self) -> Result<&Network> {
        let network = self.inner.network.as_deref();
        network.context("this lab has no virtual network; create it with Lab::with_hosts()")
    }

    /// Returns this process's address as seen from the hosts, or loopback if there is no network.
    pub fn client_address(&self) -> Ipv4Addr {
        self.inner
            .network
            .as_ref()
            .map_or(Ipv4Addr::LOCALHOST, |network| network.client_address())
    }

    /// Creates a powered-off host. Its disk is the directory `name`, owned by the servers' account.
    pub fn host(&self, name: &str) -> Result<Host> {
        let dir = self.dir().join(name);
        self.inner.servers_run_as.make_dir(&dir)?;
        let link = self.inner.network.as_ref().map(|network| {
            let index = self.inner.hosts.fetch_add(1, Ordering::Relaxed) + 1;
            (Arc::clone(network), network.port(index))
        });
        Ok(Host::new(name, &dir, self.lifetime(), link))
    }

    /// Returns `standard_port` if hosts have their own addresses, and otherwise a free loopback port.
    pub fn port_for(&self, standard_port: u16) -> Result<u16> {
        if self.has_network() {
            Ok(standard_port)
        } else {
            crate::ports::free_port()
        }
    }
}
