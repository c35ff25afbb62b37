//! A control group of the server's own, so that one write ends all of its processes at once.
//!
//! Under systemd it lies below the group of the agent's unit, which delegates that (`Delegate=yes`): what the unit allows in memory
//! and time holds for the server as well, and a restart of the agent leaves it alone. No controller is enabled for it, so that
//! the agent may stay in the group above, where systemd starts the next one.

use agent_ports::service_manager;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use std::ffi::CString;
use std::fs::{File, OpenOptions};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// A cgroup v2 group that holds one server and nothing else.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cgroup {
    dir: PathBuf,
}

impl Cgroup {
    /// Creates `pgctl/<cluster>-<node>-<digest of the data directory's place>` in the part of the unified hierarchy that is
    /// ours, or finds it there. `None` where there is no such hierarchy or no such part: the walk over the process table
    /// serves then. The digest keeps apart two servers of one name on one machine, since a group is killed as a whole.
    pub fn prepare(cluster: &str, node: &str, data_dir: &Path) -> Option<Cgroup> {
        let parent = data_dir.parent()?;
        let folder = std::fs::metadata(parent).ok()?;
        let digest = Sha256::new()
            .chain_update(data_dir.as_os_str().as_bytes())
            .chain_update(folder.dev().to_le_bytes())
            .chain_update(folder.ino().to_le_bytes())
            .finalize();
        let digest: String = digest.iter().take(6).map(|byte| format!("{byte:02x}")).collect();
        let plain = |text: &str| text.replace(|c: char| !c.is_ascii_alphanumeric(), "_");
        let name = format!("{}-{}-{digest}", plain(cluster), plain(node));
        let dir = ours()?.join("pgctl").join(name);
        let group = Cgroup { dir };
        (group.entrance().is_some() && group.dir.join("cgroup.kill").exists()).then_some(group)
    }

    /// The file that a process writes `0` to in order to enter; the group is made if it is not there.
    pub fn entrance(&self) -> Option<File> {
        std::fs::create_dir_all(&self.dir).ok()?;
        // A server that was killed while frozen may have left the group so.
        if self.members().is_ok_and(|members| members.is_empty()) {
            let _ = self.set_frozen(false);
        }
        OpenOptions::new()
            .write(true)
            .open(self.dir.join("cgroup.procs"))
            .ok()
    }

    /// Sends SIGKILL to every process in the group, forks under way included.
    pub fn kill(&self) -> std::io::Result<()> {
        std::fs::write(self.dir.join("cgroup.kill"), "1")
    }

    /// Stops or continues every process in the group. A frozen process runs no code of its own, but can be killed.
    pub fn set_frozen(&self, is_frozen: bool) -> std::io::Result<()> {
        std::fs::write(self.dir.join("cgroup.freeze"), if is_frozen { "1" } else { "0" })
    }

    /// The processes in the group; none where the group is gone, for only an empty one can be removed.
    ///
    /// # Errors
    /// If it cannot be read: that is no sign that it is empty.
    pub fn members(&self) -> std::io::Result<Vec<i32>> {
        match std::fs::read_to_string(self.dir.join("cgroup.procs")) {
            Ok(content) => Ok(content.lines().filter_map(|line| line.parse().ok()).collect()),
            Err(error) if matches!(error.raw_os_error(), Some(libc::ENOENT | libc::ENODEV)) => Ok(Vec::new()),
            Err(error) => Err(error),
        }
    }

    /// The group that holds the server with this postmaster: this one, or the one of the same name that an agent before this
    /// one has made elsewhere.
    pub fn around(&self, postmaster: i32) -> Option<Cgroup> {
        let dir = mount()?.group_of(&format!("/proc/{postmaster}/cgroup"))?;
        (dir.file_name() == self.dir.file_name()).then_some(Cgroup { dir })
    }

    /// Removes the group if it is empty; [`Cgroup::entrance`] makes it again.
    pub fn dissolve(&self) {
        // One that is still in use, or gone, is no trouble.
        if std::fs::remove_dir(&self.dir).is_ok() {
            // The folder that all servers of this machine share goes with the last of them.
            let _ = self.dir.parent().map(std::fs::remove_dir);
        }
    }
}

/// The part of the hierarchy in which the agent may make groups: all of it where no systemd keeps it, else what lies below the
/// unit that this process runs in, if that is left to the unit.
fn ours() -> Option<PathBuf> {
    let mount = mount()?;
    if !service_manager::is_there() {
        return Some(mount.place);
    }
    let own = mount.group_of("/proc/self/cgroup")?;
    let (unit, name) = unit_of(&own)?;
    (is_marked_as_delegated(&unit) || service_manager::delegates_to(&name)).then_some(unit)
}

/// The group of the unit that `group` belongs to, and the unit's name.
fn unit_of(group: &Path) -> Option<(PathBuf, String)> {
    group.ancestors().find_map(|dir| {
        let name = dir.file_name()?.to_str()?;
        let is_unit = name.ends_with(".service") || name.ends_with(".scope");
        is_unit.then(|| (dir.to_owned(), name.to_owned()))
    })
}

/// systemd 251 and later leave this mark for everybody to read; those before have to be asked.
#[allow(unsafe_code)]
fn is_marked_as_delegated(unit: &Path) -> bool {
    let Ok(path) = CString::new(unit.as_os_str().as_bytes()) else {
        return false;
    };
    let mut value = [0_u8; 1];
    // SAFETY: two strings that end with a NUL byte, and a buffer of the length that is given.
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

/// The unified hierarchy, as it is mounted.
#[derive(Debug, PartialEq, Eq)]
struct Mount {
    place: PathBuf,
    /// Which of its groups is seen there as the topmost.
    root: PathBuf,
}

impl Mount {
    /// The group that a file such as `/proc/self/cgroup` names.
    fn group_of(&self, file: &str) -> Option<PathBuf> {
        let content = std::fs::read_to_string(file).ok()?;
        let group = content.lines().find_map(|line| line.strip_prefix("0::"))?;
        let below = Path::new(group).strip_prefix(&self.root).ok()?;
        Some(self.place.join(below))
    }
}

fn mount() -> Option<Mount> {
    parse_mounts(&std::fs::read_to_string("/proc/self/mountinfo").ok()?)
}

fn parse_mounts(mountinfo: &str) -> Option<Mount> {
    mountinfo.lines().find_map(|line| {
        let (place, source) = line.split_once(" - ")?;
        let mut fields = place.split(' ').skip(3).map(unescaped).map(PathBuf::from);
        let (root, place) = (fields.next()?, fields.next()?);
        source.starts_with("cgroup2 ").then_some(Mount { place, root })
    })
}

/// The kernel writes blanks, tabs, line breaks and backslashes as three octal digits.
fn unescaped(place: &str) -> String {
    [("\\040", " "), ("\\011", "\t"), ("\\012", "\n"), ("\\134", "\\")]
        .iter()
        .fold(place.to_owned(), |place, (written, meant)| {
            place.replace(written, meant)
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
                place: "/sys/fs/cgroup/unified".into(),
                root: "/".into()
            })
        );
        assert_eq!(parse_mounts("30 23 0:26 / /proc rw - proc proc rw\n"), None);
    }

    const MOUNTS: &str = "30 23 0:26 / /sys/fs/cgroup ro - tmpfs tmpfs ro\n\
                          31 30 0:27 / /sys/fs/cgroup/unified rw,nosuid shared:9 - cgroup2 cgroup2 rw\n";

    #[test]
    fn a_mount_point_with_a_blank_in_it_is_read_as_it_is_called() {
        let mounts = "31 30 0:27 / /mnt/my\\040groups rw - cgroup2 cgroup2 rw\n";
        let found = parse_mounts(mounts).map(|mount| mount.place);
        assert_eq!(found, Some(PathBuf::from("/mnt/my groups")));
    }

    #[test]
    fn the_unit_is_the_innermost_that_holds_the_group() {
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
    fn a_hierarchy_that_is_mounted_in_part_is_searched_from_there() {
        let file = tempfile::NamedTempFile::new().expect("a temporary file");
        std::fs::write(&file, "3:cpu:/\n0::/box/init.scope\n").expect("writable");
        let group = |root: &str| {
            let mount = Mount {
                place: "/cg".into(),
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
        fn a_mangled_table_of_mounts_gives_a_place_that_is_in_it_or_none(
            mounts in prop_oneof![mangled::any_text(0..200), mangled::text(MOUNTS)],
        ) {
            if let Some(Mount { place, .. }) = parse_mounts(&mounts) {
                prop_assert!(mounts.contains("cgroup2"));
                let plain = !mounts.contains('\\');
                prop_assert!(!plain || mounts.contains(place.to_str().expect("text")));
            }
        }
    }
}
