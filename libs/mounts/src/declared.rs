//! The mount points that the administrator has declared, in `/etc/fstab` or as systemd units.

use crate::table::{MountTable, unescape};
use crate::{MountError, Source, resolve};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

pub(crate) const FSTAB: &str = "/etc/fstab";
/// The administrator's units, and the links that enable a distribution's. Its other units, such as `tmp.mount`, are
/// often unused.
pub(crate) const UNIT_DIRS: [&str; 9] = [
    "/etc/systemd/system",
    "/etc/systemd/system/local-fs.target.requires",
    "/etc/systemd/system/local-fs.target.wants",
    "/etc/systemd/system/multi-user.target.wants",
    "/etc/systemd/system/remote-fs.target.requires",
    "/etc/systemd/system/remote-fs.target.wants",
    "/run/systemd/system",
    "/run/systemd/transient",
    "/usr/local/lib/systemd/system",
];

pub(crate) fn in_fstab(file: &Path, table: &MountTable) -> Result<Vec<(PathBuf, Source)>, MountError> {
    let text = match limits::read(file) {
        Ok(text) => text,
        // A hardened system hides the file from the server's account, which must still be able to work.
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::PermissionDenied) => Vec::new(),
        Err(error) => return Err(MountError::file("read", file)(error)),
    };
    let text = String::from_utf8_lossy(&text);
    let entries = text.lines().filter_map(|line| {
        let mut fields = line.split_whitespace();
        let device = unescape(fields.next().filter(|it| !it.starts_with('#'))?);
        let mount_point = unescape(fields.next()?);
        // Swap space has no mount point, and a directory that is bound onto itself is no other volume.
        (mount_point.is_absolute() && mount_point != device)
            .then(|| (resolve(&mount_point, table), Source::Line(file.to_owned())))
    });
    Ok(entries.collect())
}

/// Returns the units in `dirs` that mount `path` or one of its ancestors. A masked unit is not a regular file.
pub(crate) fn in_units(dirs: &[&Path], path: &Path) -> Vec<(PathBuf, Source)> {
    let mut found = Vec::new();
    for dir in dirs.iter().filter(|dir| dir.is_dir()) {
        for mount_point in path.ancestors() {
            let name = unit_name(mount_point);
            let files = ["mount", "automount"].map(|kind| dir.join(format!("{name}.{kind}")));
            let files = files.into_iter().filter(|file| file.is_file());
            found.extend(files.map(|file| (mount_point.to_owned(), Source::Unit(file))));
        }
    }
    found
}

/// Returns the name that systemd requires of a mount point's unit, like `systemd-escape --path`.
fn unit_name(mount_point: &Path) -> String {
    let bytes = mount_point.as_os_str().as_encoded_bytes().iter().skip(1);
    let escaped = bytes.enumerate().map(|(index, &byte)| match byte {
        b'/' => "-".to_owned(),
        b'.' if index > 0 => ".".to_owned(),
        _ if byte.is_ascii_alphanumeric() || b":_".contains(&byte) => char::from(byte).to_string(),
        _ => format!("\\x{byte:02x}"),
    });
    escaped.collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::symlink;

    fn mount_points(found: Vec<(PathBuf, Source)>) -> Vec<PathBuf> {
        found.into_iter().map(|(mount_point, _)| mount_point).collect()
    }

    #[test]
    fn reads_the_volumes_of_fstab() {
        let dir = tempfile::tempdir().expect("a directory");
        let (file, link) = (dir.path().join("fstab"), dir.path().join("link"));
        let read = || mount_points(in_fstab(&file, &MountTable::default()).expect("readable"));
        assert!(read().is_empty());
        symlink("/volumes/target", &link).expect("a link");
        let text = format!(
            " #nas:/old /volumes/old nfs\nnas:/pg\t/volumes/my\\040pg/ nfs\n/dev/b none swap\n\
             /volumes/same /volumes/same none bind\n/dev/c {} xfs noauto\n",
            link.display()
        );
        std::fs::write(&file, text).expect("writable");
        assert_eq!(read(), ["/volumes/my pg", "/volumes/target"].map(PathBuf::from));
    }

    #[test]
    fn finds_units_by_their_escaped_names_unless_masked() {
        let dir = tempfile::tempdir().expect("a directory");
        for name in [
            r"srv-pg\x2ddata.mount",
            r"srv-pg\x2ddata-v1.0.automount",
            "srv-pg.mount",
        ] {
            std::fs::write(dir.path().join(name), "").expect("writable");
        }
        symlink("/dev/null", dir.path().join("srv.mount")).expect("a link");
        let found = in_units(&[dir.path()], Path::new("/srv/pg-data/v1.0/main"));
        assert_eq!(
            mount_points(found),
            ["/srv/pg-data/v1.0", "/srv/pg-data"].map(PathBuf::from)
        );
    }
}
