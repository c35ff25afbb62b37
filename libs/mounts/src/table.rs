//! The file systems that are mounted in this process's mount namespace.

use crate::MountError;
use std::path::{Path, PathBuf};

const MOUNTINFO: &str = "/proc/self/mountinfo";
/// How mount tables write the characters that would end a field. The backslash must be decoded last.
const ESCAPES: [(&str, &str); 4] = [(" ", r"\040"), ("\t", r"\011"), ("\n", r"\012"), ("\\", r"\134")];

pub(crate) fn unescape(field: &str) -> PathBuf {
    let decode = |text: String, (character, escape): &(&str, &str)| text.replace(escape, character);
    ESCAPES.iter().fold(field.to_owned(), decode).into()
}

pub(crate) fn escape(path: &Path) -> String {
    let encode = |text: String, (character, escape): &(&str, &str)| text.replace(character, escape);
    ESCAPES.iter().rev().fold(path.display().to_string(), encode)
}

/// One line of `/proc/self/mountinfo`.
struct Mount {
    id: u64,
    parent: u64,
    device: String,
    /// The directory of the file system that appears at the mount point.
    root: PathBuf,
    mount_point: PathBuf,
    is_autofs: bool,
}

impl Mount {
    fn parse(line: &str) -> Option<Mount> {
        let (mount, file_system) = line.split_once(" - ")?;
        let mut fields = mount.split(' ');
        Some(Mount {
            id: fields.next()?.parse().ok()?,
            parent: fields.next()?.parse().ok()?,
            device: fields.next()?.to_owned(),
            root: unescape(fields.next()?),
            mount_point: unescape(fields.next()?),
            is_autofs: file_system.starts_with("autofs "),
        })
    }

    /// Whether this binds a directory of `parent` onto itself, as systemd does for `StateDirectory=`.
    fn repeats(&self, parent: &Mount) -> bool {
        let below = self.mount_point.strip_prefix(&parent.mount_point);
        self.device == parent.device && below.is_ok_and(|below| parent.root.join(below) == self.root)
    }
}

/// The mount that receives the writes to a path.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Volume {
    pub mount_point: PathBuf,
    /// Whether it is only an automounter's placeholder.
    pub is_trigger: bool,
}

#[derive(Default)]
pub(crate) struct MountTable(Vec<Mount>);

impl MountTable {
    pub(crate) fn read() -> Result<MountTable, MountError> {
        let text = limits::read(MOUNTINFO).map_err(MountError::file("read", Path::new(MOUNTINFO)))?;
        Ok(MountTable::parse(&String::from_utf8_lossy(&text)))
    }

    pub(crate) fn parse(mountinfo: &str) -> MountTable {
        MountTable(mountinfo.lines().filter_map(Mount::parse).collect())
    }

    pub(crate) fn has_mount_point(&self, path: &Path) -> bool {
        self.0.iter().any(|mount| mount.mount_point == path)
    }

    /// Descends to `path` as the kernel does, so that a mount that a later one hides does not count.
    pub(crate) fn volume_of(&self, path: &Path) -> Volume {
        let mut volume = Volume {
            mount_point: "/".into(),
            is_trigger: false,
        };
        let mut current: Option<&Mount> = None;
        let directories: Vec<&Path> = path.ancestors().collect();
        for directory in directories.into_iter().rev() {
            let mut stack: Vec<&Mount> = self.0.iter().filter(|it| it.mount_point == directory).collect();
            while let Some(index) = next_in_stack(&stack, current) {
                let mount = stack.swap_remove(index);
                if !current.is_some_and(|parent| mount.repeats(parent)) {
                    volume = Volume {
                        mount_point: mount.mount_point.clone(),
                        is_trigger: mount.is_autofs,
                    };
                }
                current = Some(mount);
            }
        }
        volume
    }
}

/// Returns the index of the mount that is directly on top of `current`. `stack` has the mounts of one mount point.
fn next_in_stack(stack: &[&Mount], current: Option<&Mount>) -> Option<usize> {
    if let Some(current) = current {
        return stack.iter().position(|mount| mount.parent == current.id);
    }
    // The parent of the first mount is outside this process's root directory, and is not listed.
    let has_listed_parent = |mount: &Mount| stack.iter().any(|it| it.id == mount.parent && it.id != mount.id);
    stack.iter().position(|mount| !has_listed_parent(mount))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escapes_are_reversible() {
        let path = Path::new("/a b\tc\n\\040");
        assert_eq!(escape(path), r"/a\040b\011c\012\134040");
        assert_eq!(unescape(&escape(path)), path);
    }

    #[test]
    fn a_chroot_need_not_list_its_root() {
        let table = MountTable::parse(r"7 1 8:2 / /my\040pg rw shared:1 - xfs /dev/b rw");
        let mount_point = |path| table.volume_of(Path::new(path)).mount_point;
        assert_eq!(mount_point("/my pg/data"), Path::new("/my pg"));
        assert_eq!(mount_point("/var"), Path::new("/"));
    }
}
