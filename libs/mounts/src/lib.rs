//! Recognizes a path whose volume is not mounted, so that nothing is written to the disk below the mount point.
//!
//! A volume is *expected* at a mount point that `/etc/fstab`, a systemd unit or a [`Record`] lists, and at one that an
//! automounter serves. Any file system counts as that volume, so a replaced disk needs no confirmation.

mod declared;
mod record;
mod table;

pub use record::Record;

use std::io;
use std::path::{Component, Path, PathBuf};
use table::MountTable;

/// The kernel follows at most this many symbolic links in one path.
const MAX_LINKS: u8 = 40;

/// The reason why nothing may be created at a path.
#[derive(Debug, thiserror::Error)]
pub enum MountError {
    #[error(
        "volume \"{mount_point}\" is not mounted; mount it, or if it is no longer used, {}",
        .sources.iter().map(Source::removal).collect::<Vec<_>>().join(" and ")
    )]
    NotMounted {
        mount_point: PathBuf,
        sources: Vec<Source>,
    },
    #[error("could not {action} \"{file}\", which lists mount points: {source}")]
    File {
        action: &'static str,
        file: PathBuf,
        source: io::Error,
    },
}

impl MountError {
    fn file(action: &'static str, file: &Path) -> impl FnOnce(io::Error) -> MountError {
        let file = file.to_owned();
        move |source| MountError::File { action, file, source }
    }
}

impl From<MountError> for io::Error {
    fn from(error: MountError) -> io::Error {
        io::Error::other(error)
    }
}

/// The reason why a volume is expected.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Source {
    /// A line of `/etc/fstab` or of a [`Record`].
    Line(PathBuf),
    /// A systemd unit file, or the link that enables one.
    Unit(PathBuf),
    Automounter,
}

impl Source {
    fn removal(&self) -> String {
        match self {
            Source::Line(file) => format!("remove its line from \"{}\"", file.display()),
            Source::Unit(file) => format!("delete \"{}\"", file.display()),
            Source::Automounter => "stop its automount".to_owned(),
        }
    }
}

/// Fails if `path`, which need not exist, belongs on a volume that is not mounted. Follows symbolic links, even
/// dangling ones, and triggers an automount, which can block.
///
/// # Errors
/// [`MountError::NotMounted`], or [`MountError::File`] if that cannot be ruled out.
pub fn require_mounted(path: &Path) -> Result<(), MountError> {
    // An unreadable mount table matters only if a volume is expected for `path`, so continue with an empty one.
    let (table, table_error) = match mounts_after_access(path) {
        Ok(table) => (table, None),
        Err(error) => (MountTable::default(), Some(error)),
    };
    let path = resolve(path, &table);
    let mut expected = declared::in_fstab(Path::new(declared::FSTAB), &table)?;
    expected.extend(declared::in_units(&declared::UNIT_DIRS.map(Path::new), &path));
    expected.extend(record::registered()?);
    match find_missing(&path, &table, expected) {
        None => Ok(()),
        // Without the mount table, every expected volume seems to be missing.
        Some(missing) => Err(table_error.unwrap_or(missing)),
    }
}

/// Returns whether writes to the two paths, which need not exist, go to different mounts. `false` if that is unknown.
#[must_use]
pub fn are_on_different_volumes(first: &Path, second: &Path) -> bool {
    MountTable::read().is_ok_and(|table| {
        table.volume_of(&resolve(first, &table)) != table.volume_of(&resolve(second, &table))
    })
}

/// Reads the mount table, after an access that makes an automounter mount the volume of `path`.
fn mounts_after_access(path: &Path) -> Result<MountTable, MountError> {
    let _ = std::fs::metadata(path.join("."));
    MountTable::read()
}

/// Returns the innermost expected volume that would contain `path` if it were mounted. `path` has no links.
fn find_missing(path: &Path, table: &MountTable, mut expected: Vec<(PathBuf, Source)>) -> Option<MountError> {
    let volume = table.volume_of(path);
    expected.retain(|(mount_point, _)| {
        // Both mount points are ancestors of `path`, and a path sorts after its ancestors.
        let is_below_mounted_volume = *mount_point > volume.mount_point;
        // A trigger is an automounter's placeholder, on which the real volume is not mounted yet.
        let has_only_trigger = volume.is_trigger && *mount_point == volume.mount_point;
        path.starts_with(mount_point) && (is_below_mounted_volume || has_only_trigger)
    });
    if volume.is_trigger {
        expected.push((volume.mount_point, Source::Automounter));
    }
    let mount_point = expected.iter().map(|(mount_point, _)| mount_point).max()?.clone();
    let sources = expected.into_iter().filter(|(it, _)| *it == mount_point);
    let mut sources: Vec<Source> = sources.map(|(_, source)| source).collect();
    sources.dedup();
    Some(MountError::NotMounted { mount_point, sources })
}

/// Like [`Path::canonicalize`], but keeps the components that do not exist or cannot be accessed.
#[must_use]
pub fn resolve_links(path: &Path) -> PathBuf {
    resolve(path, &MountTable::default())
}

/// Implements [`resolve_links`]. Does not access the mount points in `table`, because an unrelated volume may hang.
fn resolve(path: &Path, table: &MountTable) -> PathBuf {
    fn walk(resolved: &mut PathBuf, path: &Path, table: &MountTable, links_left: &mut u8) {
        for component in path.components() {
            if component == Component::ParentDir {
                resolved.pop();
            } else if component != Component::CurDir {
                resolved.push(component);
                if *links_left > 0
                    && !table.has_mount_point(resolved)
                    && let Ok(target) = std::fs::read_link(&*resolved)
                {
                    *links_left -= 1;
                    resolved.pop();
                    walk(resolved, &target, table, links_left);
                }
            }
        }
    }
    let (mut resolved, mut links_left) = (PathBuf::new(), MAX_LINKS);
    let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    walk(&mut resolved, &path, table, &mut links_left);
    resolved
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::symlink;

    const ROOT: &str = "1 0 8:1 / / rw - ext4 /dev/a rw\n";

    /// Returns the missing volume of `path`, if `/srv/pg` is expected and `mounts` are mounted besides the root.
    fn missing(path: &str, mounts: &str) -> Option<PathBuf> {
        let expected = ["/", "/srv/pg"].map(|it| (it.into(), Source::Line("fstab".into())));
        let table = MountTable::parse(&format!("{ROOT}{mounts}"));
        match find_missing(Path::new(path), &table, expected.to_vec())? {
            MountError::NotMounted { mount_point, .. } => Some(mount_point),
            other => panic!("{other}"),
        }
    }

    #[test]
    fn an_expected_volume_must_hold_the_path() {
        let automount = "2 1 0:40 / /srv/pg rw - autofs systemd-1 rw\n";
        let mounted_automount = format!("{automount}3 2 8:2 / /srv/pg rw - xfs /dev/b rw");
        for (what, mounts, is_missing) in [
            ("nothing", "", true),
            ("the volume", "2 1 8:2 / /srv/pg rw - xfs /dev/b rw", false),
            ("a volume further up", "2 1 8:2 / /srv rw - xfs /dev/b rw", true),
            (
                "a volume further down",
                "2 1 8:2 / /srv/pg/a rw - xfs /dev/b rw",
                false,
            ),
            (
                "another directory",
                "2 1 8:1 /big /srv/pg rw - ext4 /dev/a rw",
                false,
            ),
            (
                "a sandbox's bind mount",
                "2 1 8:1 /srv/pg /srv/pg rw - ext4 /dev/a rw",
                true,
            ),
            (
                "the volume, above a sandbox's bind mount",
                "2 1 8:1 /srv/pg /srv/pg rw - ext4 /dev/a rw\n3 2 8:2 / /srv/pg rw - xfs /dev/b rw",
                false,
            ),
            (
                "the volume, hidden by a later mount",
                "2 1 8:2 / /srv/pg rw - xfs /dev/b rw\n3 1 8:3 / /srv rw - xfs /dev/c rw",
                true,
            ),
            ("a failed automount", automount, true),
            ("an automount", &mounted_automount, false),
        ] {
            let expected = is_missing.then(|| "/srv/pg".into());
            assert_eq!(missing("/srv/pg/a/data", mounts), expected, "{what}");
        }
        assert_eq!(missing("/srv/pgdata", ""), None);
        let unlisted = "2 1 0:40 / /net rw - autofs auto.net rw";
        assert_eq!(missing("/net/host/data", unlisted), Some("/net".into()));
    }

    #[test]
    fn follows_dangling_relative_and_circular_links() {
        let dir = tempfile::tempdir().expect("a directory");
        let root = dir.path().canonicalize().expect("a path");
        std::fs::create_dir(root.join("lib")).expect("a directory");
        symlink("../volume/pg", root.join("lib/pg")).expect("a link");
        symlink(root.join("lib/pg"), root.join("chain")).expect("a link");
        symlink("loop", root.join("loop")).expect("a link");
        assert_eq!(
            resolve_links(&root.join("chain/./main")),
            root.join("volume/pg/main")
        );
        assert_eq!(
            resolve_links(&root.join("chain/../other")),
            root.join("volume/other")
        );
        assert_eq!(resolve_links(&root.join("loop/main")), root.join("loop/main"));
    }
}
