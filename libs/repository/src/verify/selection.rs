//! The objects that a verification reads. They can be millions, so each takes little more memory than its file name.

use std::collections::BTreeMap;

#[derive(Default)]
pub(super) struct Selection {
    /// The stored size of all objects.
    pub bytes: u64,
    directories: BTreeMap<String, Directory>,
}

#[derive(Default)]
struct Directory {
    /// Each name is followed by a slash.
    names: String,
    sizes: Vec<u64>,
}

impl Directory {
    fn objects(&self, path: &str) -> BTreeMap<String, u64> {
        let keys = self
            .names
            .split_terminator('/')
            .map(|name| format!("{path}/{name}"));
        keys.zip(self.sizes.iter().copied()).collect()
    }
}

impl Selection {
    pub(super) fn add(&mut self, key: &str, bytes: u64) {
        let (path, name) = key.rsplit_once('/').unwrap_or_default();
        let directory = self.directories.entry(path.to_owned()).or_default();
        directory.names.extend([name, "/"]);
        directory.sizes.push(bytes);
        self.bytes += bytes;
    }

    /// Returns the key and size of each object. WAL segments are in order.
    pub(super) fn objects(&self) -> Box<dyn Iterator<Item = (String, u64)> + Send + '_> {
        self.objects_outside(Default::default())
    }

    pub(super) fn objects_outside(
        &self,
        paths: std::collections::BTreeSet<String>,
    ) -> Box<dyn Iterator<Item = (String, u64)> + Send + '_> {
        let others = self
            .directories
            .iter()
            .filter(move |(path, _)| !paths.contains(*path));
        Box::new(others.flat_map(|(path, directory)| directory.objects(path)))
    }

    pub(super) fn objects_in(&self, path: &str) -> BTreeMap<String, u64> {
        self.directories
            .get(path)
            .map(|it| it.objects(path))
            .unwrap_or_default()
    }
}
