//! The content of a `node.toml`, and the values that are derived from it. A key is a dotted path, such as `node.name`.

use crate::{Successor, defaults, environment};
use serde::de::DeserializeOwned;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use toml::de::Error;
use toml::{Table, Value};

/// A `node.toml` that is valid TOML. Any key may be missing, unknown or invalid.
#[derive(Clone, Default)]
pub struct Document(Table);

/// A node's directories, after any major upgrades.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Directories {
    /// `None` on a witness.
    pub data_dir: Option<PathBuf>,
    /// The binaries of each version that the node has run, oldest first.
    pub bin_dirs: Vec<PathBuf>,
}

impl From<Table> for Document {
    fn from(table: Table) -> Document {
        Document(table)
    }
}

impl Document {
    pub fn parse(text: &str) -> Result<Document, Error> {
        text.parse::<Table>().map(Document)
    }

    /// Returns the whole content, which includes secrets.
    #[must_use]
    pub fn table(&self) -> &Table {
        &self.0
    }

    /// Applies the overrides among `variables`, and returns their keys.
    pub fn apply_environment(
        &mut self,
        variables: impl IntoIterator<Item = (String, String)>,
    ) -> BTreeSet<String> {
        // In this order, a variable for a whole table precedes those for its entries.
        let overrides: BTreeMap<String, String> = variables
            .into_iter()
            .filter_map(|(name, text)| Some((environment::key_of(&name)?, text)))
            .collect();
        let mut keys = BTreeSet::new();
        for (key, text) in overrides {
            self.set(&key, environment::value_of(&key, text));
            keys.insert(key);
        }
        keys
    }

    #[must_use]
    pub fn get(&self, key: &str) -> Option<&Value> {
        let mut names = key.split('.');
        let section = self.0.get(names.next()?)?;
        names.try_fold(section, |value, name| value.get(name))
    }

    /// Returns the value of `key` if it is a string.
    #[must_use]
    pub fn text(&self, key: &str) -> Option<&str> {
        self.get(key)?.as_str()
    }

    /// Returns the value of `key` if it is set. Fails if it has another type.
    pub fn typed<T: DeserializeOwned>(&self, key: &str) -> Result<Option<T>, Error> {
        self.get(key)
            .map(|value| T::deserialize(value.clone()))
            .transpose()
    }

    /// Sets `key`, and creates the tables that lead to it.
    pub fn set(&mut self, key: &str, value: Value) {
        set_in(&mut self.0, key, value);
    }

    /// Removes a key of the form `section.name`.
    pub fn remove(&mut self, key: &str) -> Option<Value> {
        let (section, name) = key.split_once('.')?;
        self.0.get_mut(section)?.as_table_mut()?.remove(name)
    }

    /// Returns whether the node runs no server.
    #[must_use]
    pub fn is_witness(&self) -> bool {
        !self.0.contains_key("postgres")
    }

    /// Returns `node.state_dir` as configured. Each major upgrade moves the state into a subdirectory.
    #[must_use]
    pub fn state_dir(&self) -> Option<PathBuf> {
        self.text("node.state_dir").map(PathBuf::from)
    }

    /// Returns the address at which other agents reach this node's.
    #[must_use]
    pub fn peer_address(&self) -> String {
        let given = self
            .text("peer.advertise")
            .or_else(|| self.own_member()?.get("peer")?.as_str())
            .or_else(|| self.text("peer.listen"));
        given.map_or_else(
            || defaults::listen(defaults::PEER_PORT).to_string(),
            str::to_owned,
        )
    }

    /// Returns this node's entry in `cluster.members`.
    fn own_member(&self) -> Option<&Value> {
        let name = self.get("node.name")?;
        let members = self.get("cluster.members")?.as_array()?;
        members.iter().find(|member| member.get("name") == Some(name))
    }

    /// Returns the port on which the server listens, or `None` if `postgres.listen` is invalid.
    #[must_use]
    pub fn postgres_port(&self) -> Option<u16> {
        match self.get("postgres.listen") {
            None => Some(defaults::POSTGRES_PORT),
            Some(listen) => listen.as_str()?.rsplit_once(':')?.1.parse().ok(),
        }
    }

    #[must_use]
    pub fn socket_dir(&self) -> &str {
        self.text("postgres.socket_dir").unwrap_or(defaults::SOCKET_DIR)
    }

    #[must_use]
    pub fn superuser(&self) -> &str {
        self.text("postgres.superuser").unwrap_or(defaults::SUPERUSER)
    }

    /// Returns the server's directories, as overridden by the [readable successors](Successor::readable_chain).
    pub fn directories(&self) -> Result<Directories, Error> {
        let mut directories = Directories {
            data_dir: self.typed::<PathBuf>("postgres.data_dir")?,
            bin_dirs: Vec::from_iter(self.typed::<PathBuf>("postgres.bin_dir")?),
        };
        if let Some(state_dir) = self.typed::<PathBuf>("node.state_dir")? {
            for successor in Successor::readable_chain(&state_dir) {
                directories.data_dir = successor.data_dir.or(directories.data_dir.take());
                directories.bin_dirs.extend(successor.bin_dir);
            }
        }
        Ok(directories)
    }
}

/// A value that is in the place of one of the key's tables is replaced.
fn set_in(table: &mut Table, key: &str, value: Value) {
    let Some((name, rest)) = key.split_once('.') else {
        table.insert(key.to_owned(), value);
        return;
    };
    if !table.get(name).is_some_and(Value::is_table) {
        table.insert(name.to_owned(), Value::Table(Table::new()));
    }
    if let Some(Value::Table(inner)) = table.get_mut(name) {
        set_in(inner, rest, value);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variables_override_the_file() {
        let mut file = Document::parse("[node]\nname = 'n1'\n[postgres.parameters]\njit = 'on'").unwrap();
        let variables = [
            ("PGCTL_NODE__NAME", "1"),
            ("PGCTL_PEER__LISTEN", "[::]:7432"),
            ("PGCTL_POSTGRES__HBA", " ['local all all peer']"),
            ("PGCTL_POSTGRES__PARAMETERS__CLUSTER_NAME", "[]"),
            ("PGCTL_POSTGRES__PARAMETERS", "{ work_mem = '8MB' }"),
            ("PGCTL_ENDPOINT", "n2"),
        ];
        let keys = file.apply_environment(variables.map(|(name, text)| (name.to_owned(), text.to_owned())));
        assert_eq!(keys.len(), 5);
        assert_eq!(file.text("node.name"), Some("1"));
        assert_eq!(file.text("peer.listen"), Some("[::]:7432"));
        assert!(file.get("postgres.hba").is_some_and(Value::is_array));
        assert_eq!(file.text("postgres.parameters.cluster_name"), Some("[]"));
        assert_eq!(file.text("postgres.parameters.work_mem"), Some("8MB"));
        assert_eq!(file.text("postgres.parameters.jit"), None);
    }

    #[test]
    fn a_partial_file_has_the_defaults() {
        let file = Document::parse("unknown = 1\n[postgres]").unwrap();
        assert_eq!((file.socket_dir(), file.superuser()), ("/run/pgctl", "postgres"));
        assert_eq!(file.postgres_port(), Some(5432));
        assert_eq!(file.peer_address(), "0.0.0.0:7432");
        assert_eq!(file.directories().unwrap(), Directories::default());
    }

    #[test]
    fn the_peer_address_is_the_advertised_one() {
        let text = "node.name = 'b'\npeer.listen = '0.0.0.0:1'\n\
                    cluster.members = [{ name = 'a', peer = 'a:2' }, { name = 'b', peer = 'b:3' }]";
        let mut file = Document::parse(text).unwrap();
        assert_eq!(file.peer_address(), "b:3");
        file.set("peer.advertise", Value::from("b:4"));
        assert_eq!(file.peer_address(), "b:4");
    }

    #[test]
    fn upgrades_override_the_directories_up_to_a_damaged_record() {
        let directory = tempfile::tempdir().unwrap();
        let (old, new) = (directory.path(), directory.path().join("18"));
        std::fs::create_dir(&new).unwrap();
        let successor = format!("state_dir = {new:?}\ndata_dir = '/data-18'\nbin_dir = '/bin-18'");
        std::fs::write(old.join(Successor::FILE), successor).unwrap();
        std::fs::write(new.join(Successor::FILE), "state_dir = ").unwrap();
        let text = format!("node.state_dir = {old:?}\n[postgres]\ndata_dir = '/data'\nbin_dir = '/bin'");
        let expected = Directories {
            data_dir: Some("/data-18".into()),
            bin_dirs: vec!["/bin".into(), "/bin-18".into()],
        };
        assert_eq!(Document::parse(&text).unwrap().directories().unwrap(), expected);
    }
}
