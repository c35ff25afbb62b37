//! Runs the PostgreSQL server in a dedicated Linux control group (cgroup v2), so that a single write to `cgroup.kill`
//! or `cgroup.freeze` kills or suspends all its processes.
//!
//! Under systemd it is a child of the agent's unit, which needs `Delegate=yes`. The unit's resource limits then also
//! apply to the server, and an agent restart does not affect it. No controller is enabled, so that the agent may stay
//! in the parent group, where systemd starts it.

use agent_ports::service_manager;
use pg_formats::lock_file::{LOCK_FILE, LockFile};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use std::ffi::CString;
use std::fs::{File, OpenOptions};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// A cgroup v2 group that contains one server and nothing else.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cgroup {
    dir: PathBuf,
}

impl Cgroup {
    /// Creates or finds `pgctl/<cluster>-<node>-<digest of the data directory's location>` in the agent's part of the
    /// unified hierarchy.
    ///
    /// Returns `None` if that is not possible; kills then rely on scanning the process table. The digest separates two
    /// servers with the same name on one host, because a group is killed as a whole.
    pub fn prepare(cluster: &str, node: &str, data_dir: &Path) -> Option<Cgroup> {
        let parent = data_dir.parent()?;
        let metadata = std::fs::metadata(parent).ok()?;
        let digest = Sha256::new()
            .chain_update(data_dir.as_os_str().as_bytes())
            .chain_update(metadata.dev().to_le_bytes())
            .chain_update(metadata.ino().to_le_bytes())
            .finalize();
        let digest = hex::encode(&digest[..6]);
        let sanitize = |text: &str| text.replace(|c: char| !c.is_ascii_alphanumeric(), "_");
        let name = format!("{}-{}-{digest}", sanitize(cluster), sanitize(node));
        let dir = delegated_root()?.join("pgctl").join(name);
        let group = Cgroup { dir };
        (group.open_procs_file().is_some() && group.dir.join("cgroup.kill").exists()).then_some(group)
    }

    /// Opens `cgroup.procs`, to which a process writes `0` to join the group. Creates the group if necessary.
    pub fn open_procs_file(&self) -> Option<File> {
        std::fs::create_dir_all(&self.dir).ok()?;
        // A server that was killed while frozen may have left the group frozen.
        if self.members().is_ok_and(|members| members.is_empty()) {
            let _ = self.set_frozen(false);
        }
        OpenOptions::new()
            .write(true)
            .open(self.dir.join("cgroup.procs"))
            .ok()
    }

    /// Sends SIGKILL to every process in the group, including forks in progress.
    pub fn kill(&self) -> std::io::Result<()> {
        std::fs::write(self.dir.join("cgroup.kill"), "1")
    }

    /// Stops or continues every process in the group. A frozen process runs no code of its own, but can be killed.
    pub fn set_frozen(&self, is_frozen: bool) -> std::io::Result<()> {
        std::fs::write(self.dir.join("cgroup.freeze"), if is_frozen { "1" } else { "0" })
    }

    /// Returns the processes in the group. A missing group has none, because only an empty group can be removed.
    ///
    /// # Errors
    ///
    /// A read error must not be taken to mean that the group is empty.
    pub fn members(&self) -> std::io::Result<Vec<i32>> {
        match std::fs::read_to_string(self.dir.join("cgroup.procs")) {
            Ok(content) => Ok(content.lines().filter_map(|line| line.parse().ok()).collect()),
            Err(error) if matches!(error.raw_os_error(), Some(libc::ENOENT | libc::ENODEV)) => Ok(Vec::new()),
            Err(error) => Err(error),
        }
    }

    /// Returns the group of this name that contains `postmaster`. An earlier agent may have created it elsewhere in the
    /// hierarchy.
    pub fn containing(&self, postmaster: i32) -> Option<Cgroup> {
        let dir = mount()?.group_of(&format!("/proc/{postmaster}/cgroup"))?;
        (dir.file_name() == self.dir.file_name()).then_some(Cgroup { dir })
    }

    /// Removes the group if it is empty. [`Cgroup::open_procs_file`] creates it again.
    pub fn remove_if_empty(&self) {
        // It is not an error if the group is in use or already removed.
        if std::fs::remove_dir(&self.dir).is_ok() {
            // The parent is shared by all servers on this host, so this succeeds only for the last one.
            let _ = self.dir.parent().map(std::fs::remove_dir);
        }
    }
}

/// Returns the kernel's ID of the group in which the server of `data_dir` runs. `None` if no server runs, or if an
/// agent has not created its group, which may then contain other programs.
#[must_use]
pub fn server_cgroup_id(data_dir: &Path) -> Option<u64> {
    let content = os_account::read_to_string(data_dir.join(LOCK_FILE)).ok()?;
    let postmaster = LockFile::parse(&content).filter(|file| !file.single_user)?.pid;
    // After a crash, the process ID may have been reused by another server.
    let identity = |path: &Path| std::fs::metadata(path).ok().map(|it| (it.dev(), it.ino()));
    let is_this_server = identity(format!("/proc/{postmaster}/cwd").as_ref())? == identity(data_dir)?;
    let dir = mount()?.group_of(&format!("/proc/{postmaster}/cgroup"))?;
    let (_, id) = identity(&dir)?;
    (is_this_server && dir.parent()?.ends_with("pgctl")).then_some(id)
}

/// Returns the part of the hierarchy in which the agent may create groups: all of it without systemd, or else the
/// agent's unit if it is delegated.
fn delegated_root() -> Option<PathBuf> {
    let mount = mount()?;
    if !service_manager::is_systemd_booted() {
        return Some(mount.mount_point);
    }
    let own_group = mount.group_of("/proc/self/cgroup")?;
    let (unit, name) = unit_of(&own_group)?;
    (is_marked_as_delegated(&unit) || service_manager::delegates_to(&name)).then_some(unit)
}

/// Returns the group and name of the systemd unit that contains `group`.
fn unit_of(group: &Path) -> Option<(PathBuf, String)> {
    group.ancestors().find_map(|dir| {
        let name = dir.file_name()?.to_str()?;
        let is_unit = name.ends_with(".service") || name.ends_with(".scope");
        is_unit.then(|| (dir.to_owned(), name.to_owned()))
    })
}

/// Checks the `user.delegate` attribute, which systemd 251 and later set. Older versions have to be queried.
#[allow(unsafe_code)]
fn is_marked_as_delegated(unit: &Path) -> bool {
    let Ok(path) = CString::new(unit.as_os_str().as_bytes()) else {
        return false;
    };
    let mut value = [0_u8; 1];
    // SAFETY: both strings are NUL-terminated, and the buffer has the given length.
    let length = unsafe {
        libc::getxattr(
            path.as_ptr(),
            c"user.delegate".as_ptr(),
            value.as_mut_ptr().cast(),
            value.len(),
        )
    };
    length == 1 && value == *b"1"
}

/// The mount of the unified hierarchy.
#[derive(Debug, PartialEq, Eq)]
struct Mount {
    mount_point: PathBuf,
    /// The group that appears at the mount point.
    root: PathBuf,
}

impl Mount {
    /// Returns the directory of the group that a file such as `/proc/self/cgroup` names.
    fn group_of(&self, file: &str) -> Option<PathBuf> {
        let content = std::fs::read_to_string(file).ok()?;
        let group = content.lines().find_map(|line| line.strip_prefix("0::"))?;
        let below = Path::new(group).strip_prefix(&self.root).ok()?;
        Some(self.mount_point.join(below))
    }
}

fn mount() -> Option<Mount> {
    parse_mounts(&std::fs::read_to_string("/proc/self/mountinfo").ok()?)
}

/// Finds the cgroup2 mount in the text of `/proc/self/mountinfo`. The fourth and fifth fields of a line are the root
/// and the mount point, and the file system type follows the ` - ` separator.
fn parse_mounts(mountinfo: &str) -> Option<Mount> {
    mountinfo.lines().find_map(|line| {
        let (mount_point, source) = line.split_once(" - ")?;
        let mut fields = mount_point.split(' ').skip(3).map(unescape).map(PathBuf::from);
        let (root, mount_point) = (fields.next()?, fields.next()?);
        source
            .starts_with("cgroup2 ")
            .then_some(Mount { mount_point, root })
    })
}

/// Decodes the octal escapes with which the kernel writes spaces, tabs, line breaks and backslashes.
fn unescape(mount_point: &str) -> String {
    [("\\040", " "), ("\\011", "\t"), ("\\012", "\n"), ("\\134", "\\")]
        .iter()
        .fold(mount_point.to_owned(), |mount_point, (escape, character)| {
            mount_point.replace(escape, character)
        })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn finds_the_unified_hierarchy_among_the_mounts() {
        let mounts = "30 23 0:26 / /sys/fs/cgroup ro - tmpfs tmpfs ro\n\
                      31 30 0:27 / /sys/fs/cgroup/unified rw,nosuid shared:9 - cgroup2 cgroup2 rw\n";
        assert_eq!(
            parse_mounts(mounts),
            Some(Mount {
                mount_point: "/sys/fs/cgroup/unified".into(),
                root: "/".into()
            })
        );
        assert_eq!(parse_mounts("30 23 0:26 / /proc rw - proc proc rw\n"), None);
    }

    const MOUNTS: &str = "30 23 0:26 / /sys/fs/cgroup ro - tmpfs tmpfs ro\n\
                          31 30 0:27 / /sys/fs/cgroup/unified rw,nosuid shared:9 - cgroup2 cgroup2 rw\n";

    #[test]
    fn unescapes_spaces_in_the_mount_point() {
        let mounts = "31 30 0:27 / /mnt/my\\040groups rw - cgroup2 cgroup2 rw\n";
        let found = parse_mounts(mounts).map(|mount| mount.mount_point);
        assert_eq!(found, Some(PathBuf::from("/mnt/my groups")));
    }

    #[test]
    fn finds_the_innermost_unit() {
        let unit =
            |group: &str| unit_of(Path::new(group)).map(|(dir, name)| (dir.display().to_string(), name));
        let agent = "/sys/fs/cgroup/system.slice/pgctl-agent.service";
        let found = Some((agent.to_owned(), "pgctl-agent.service".to_owned()));
        assert_eq!(unit(agent), found);
        // With `DelegateSubgroup=` systemd starts the agent one group further down.
        assert_eq!(unit(&format!("{agent}/agent")), found);
        let shell = "/sys/fs/cgroup/user.slice/user-1000.slice/user@1000.service/app.slice/shell.scope";
        assert_eq!(unit(shell), Some((shell.to_owned(), "shell.scope".to_owned())));
        assert_eq!(unit("/sys/fs/cgroup"), None);
    }

    #[test]
    fn resolves_groups_in_a_partial_mount() {
        let file = tempfile::NamedTempFile::new().expect("a temporary file");
        std::fs::write(&file, "3:cpu:/\n0::/box/init.scope\n").expect("writable");
        let group = |root: &str| {
            let mount = Mount {
                mount_point: "/cg".into(),
                root: root.into(),
            };
            mount.group_of(file.path().to_str().expect("text"))
        };
        assert_eq!(group("/"), Some("/cg/box/init.scope".into()));
        assert_eq!(group("/box"), Some("/cg/init.scope".into()));
        assert_eq!(group("/other"), None);
    }

    proptest! {
        #[test]
        fn mangled_mountinfo_never_invents_a_path(
            mounts in prop_oneof![mangled::any_text(0..200), mangled::text(MOUNTS)],
        ) {
            if let Some(Mount { mount_point, .. }) = parse_mounts(&mounts) {
                prop_assert!(mounts.contains("cgroup2"));
                let unescaped_input = !mounts.contains('\\');
                prop_assert!(!unescaped_input || mounts.contains(mount_point.to_str().expect("text")));
            }
        }
    }
}
