//! The mount points at which this node has seen its directories. They reveal a missing volume that a script or an
//! operator mounts, and that the system therefore does not know.

use crate::table::{escape, unescape};
use crate::{MountError, Source, mounts_after_access, resolve};
use std::fs::File;
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

const HEADER: &str = "# pgctl creates nothing below these mount points while they are not mounted.\n\
                      # Remove the line of a volume that is no longer used.\n";

/// The records that [`crate::require_mounted`] consults. Entries are never removed, so their indexes are stable.
static REGISTERED: Mutex<Vec<Registration>> = Mutex::new(Vec::new());

#[derive(Clone)]
struct Registration {
    record: Record,
    /// The mount points that were last read from the record.
    last_read: Vec<PathBuf>,
}

fn registry() -> MutexGuard<'static, Vec<Registration>> {
    REGISTERED.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A file with one mount point on each line. Only an operator removes a line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Record(PathBuf);

impl Record {
    /// The record of the server's volumes.
    #[must_use]
    pub fn in_state_dir(state_dir: &Path) -> Record {
        Record(state_dir.join("volumes"))
    }

    /// The record of the state directory's volume, which is next to the node configuration file `config`.
    #[must_use]
    pub fn next_to_config(config: &Path) -> Record {
        Record(config.with_extension("volumes"))
    }

    /// Makes [`crate::require_mounted`] expect this record's volumes, for the rest of the process's life.
    pub fn register(&self) {
        // If the record is unreadable, the next `require_mounted` reports that.
        let last_read = self.read().unwrap_or_default();
        let mut registry = registry();
        if registry.iter().all(|known| known.record != *self) {
            registry.push(Registration {
                record: self.clone(),
                last_read,
            });
        }
    }

    /// Adds the volumes that now hold `paths`. Omits the root volume, which is always mounted, and the volume that
    /// holds the record, because the record would disappear with it.
    ///
    /// # Errors
    /// Fails if the record or the mount table cannot be accessed.
    pub fn add_volumes_of(&self, paths: &[PathBuf]) -> Result<(), MountError> {
        let table = mounts_after_access(&self.0)?;
        let mount_point = |path: &PathBuf| table.volume_of(&resolve(path, &table)).mount_point;
        let own = mount_point(&self.0);
        // Two threads must not write the same temporary file.
        static WRITING: Mutex<()> = Mutex::new(());
        let _writing = WRITING.lock().unwrap_or_else(PoisonError::into_inner);
        let mut listed = self.read()?;
        let known = listed.len();
        for mount_point in paths.iter().map(mount_point) {
            let is_root = mount_point.parent().is_none();
            if mount_point != own && !is_root && !listed.contains(&mount_point) {
                listed.push(mount_point);
            }
        }
        match listed.len() > known {
            true => self.write(&listed).map_err(MountError::file("write", &self.0)),
            false => Ok(()),
        }
    }

    /// Makes `other` a copy of this record.
    ///
    /// # Errors
    /// Fails if either cannot be accessed.
    pub fn copy_to(&self, other: &Record) -> Result<(), MountError> {
        match self.read()?.as_slice() {
            [] => Ok(()),
            listed => other.write(listed).map_err(MountError::file("write", &other.0)),
        }
    }

    fn read(&self) -> Result<Vec<PathBuf>, MountError> {
        let text = match limits::read_to_string(&self.0) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
            text => text.map_err(MountError::file("read", &self.0))?,
        };
        let lines = text.lines().map(str::trim);
        let lines = lines.filter(|line| !line.is_empty() && !line.starts_with('#'));
        let listed = lines.map(|line| match line.starts_with('/') {
            true => Ok(unescape(line)),
            false => Err(io::Error::other(format!("{line:?} is not an absolute path"))),
        });
        let listed: io::Result<_> = listed.collect();
        listed.map_err(MountError::file("read", &self.0))
    }

    /// Replaces the file atomically and durably.
    fn write(&self, listed: &[PathBuf]) -> io::Result<()> {
        let draft = self.0.with_extension("volumes-new");
        // Creating the file exclusively does not follow a link.
        let _ = std::fs::remove_file(&draft);
        let mut file = File::create_new(&draft)?;
        let lines: String = listed.iter().map(|it| escape(it) + "\n").collect();
        file.write_all(format!("{HEADER}{lines}").as_bytes())?;
        file.sync_all()?;
        std::fs::rename(&draft, &self.0)?;
        let directory = std::path::absolute(&self.0)?.with_file_name(".");
        File::open(directory)?.sync_all()
    }
}

/// Reads the registered records. A thread that acts as the server's account cannot, and gets their last known content.
pub(crate) fn registered() -> Result<Vec<(PathBuf, Source)>, MountError> {
    let records = registry().clone();
    let mut expected = Vec::new();
    for (index, Registration { record, last_read }) in records.into_iter().enumerate() {
        let listed = match record.read() {
            Err(MountError::File { source, .. }) if source.kind() == ErrorKind::PermissionDenied => last_read,
            listed => listed?,
        };
        registry()[index].last_read.clone_from(&listed);
        expected.extend(listed.into_iter().map(|it| (it, Source::Line(record.0.clone()))));
    }
    Ok(expected)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::require_mounted;

    #[test]
    fn adds_other_volumes_once_and_rejects_damage() {
        let dir = tempfile::tempdir().expect("a directory");
        let record = Record::in_state_dir(dir.path());
        record
            .add_volumes_of(&[dir.path().join("data")])
            .expect("nothing to add");
        assert!(!record.0.exists());
        for _ in 0..2 {
            record
                .add_volumes_of(&["/proc/missing/data".into()])
                .expect("writable");
        }
        let copy = Record::next_to_config(&dir.path().join("node.toml"));
        record.copy_to(&copy).expect("writable");
        assert_eq!(copy.read().expect("readable"), [PathBuf::from("/proc")]);
        std::fs::write(&record.0, "srv/pg\n").expect("writable");
        assert!(matches!(record.read(), Err(MountError::File { .. })));
    }

    #[test]
    fn a_registered_volume_is_required_until_its_line_is_removed() {
        let dir = tempfile::tempdir().expect("a directory");
        let volume = dir.path().canonicalize().expect("a path").join("volume");
        let link = dir.path().join("link");
        std::os::unix::fs::symlink(volume.join("pg"), &link).expect("a link");
        let record = Record::in_state_dir(dir.path());
        record.register();
        record.write(std::slice::from_ref(&volume)).expect("writable");
        let result = require_mounted(&link.join("main"));
        assert!(matches!(result, Err(MountError::NotMounted { mount_point, .. }) if mount_point == volume));
        record.write(&[]).expect("writable");
        require_mounted(&link.join("main")).expect("no volume is expected");
    }
}
