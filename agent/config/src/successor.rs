//! Records a major upgrade in [`successor.toml`](node_toml::Successor), and applies that file to the configuration.

use super::{ConfigError, Loaded};
use node_toml::environment::variable_name;
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

const FILE: &str = node_toml::Successor::FILE;

/// The directories of the cluster that replaces this one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Successor {
    pub state_dir: PathBuf,
    /// `None` on a witness (a member without PostgreSQL), like `bin_dir`.
    pub data_dir: Option<PathBuf>,
    pub bin_dir: Option<PathBuf>,
}

impl Successor {
    /// Writes the file durably. From then on, an agent that starts on this node belongs to the new cluster.
    pub fn write(&self, old_state_dir: &Path) -> io::Result<()> {
        let content = node_toml::Successor {
            state_dir: self.state_dir.clone(),
            data_dir: self.data_dir.clone(),
            bin_dir: self.bin_dir.clone(),
        };
        let text = toml::to_string(&content).map_err(io::Error::other)?;
        agent_ports::durable::replace(&old_state_dir.join(FILE), text.as_bytes())
    }
}

/// Parses a configuration, and follows the successors of its state directory. Each upgrade adds one, so they can form
/// a chain. Their directories are applied as if they were environment variables.
pub(super) fn parse(
    file: &str,
    text: &str,
    mut environment: BTreeMap<String, String>,
) -> Result<Loaded, ConfigError> {
    let mut loaded = super::parse(file, text, environment.clone())?;
    loop {
        let old_state_dir = loaded.config.node.state_dir.clone();
        let origin = old_state_dir.join(FILE).display().to_string();
        let successor =
            node_toml::Successor::read(&old_state_dir).map_err(|error| ConfigError::Unreadable {
                file: origin.clone(),
                error,
            })?;
        let Some(successor) = successor else {
            return Ok(loaded);
        };
        let overrides = [
            ("node.state_dir", Some(successor.state_dir)),
            ("postgres.data_dir", successor.data_dir),
            ("postgres.bin_dir", successor.bin_dir),
        ];
        let overrides: Vec<_> = overrides
            .into_iter()
            .filter_map(|(key, path)| Some((key, path?)))
            .collect();
        for (key, path) in &overrides {
            environment.insert(variable_name(key), path.display().to_string());
        }
        loaded = super::parse(file, text, environment.clone())?;
        let origins = overrides
            .iter()
            .map(|(key, _)| ((*key).to_owned(), origin.clone()));
        loaded.origins.extend(origins);
        loaded.replaced = Some(old_state_dir);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_successor_overrides_the_directories_and_nothing_else() {
        let directory = tempfile::tempdir().expect("a directory");
        let (first, second, third) = ["", "17", "17/18"].map(|name| directory.path().join(name)).into();
        std::fs::create_dir_all(&third).expect("writable");
        let text = format!(
            "[node]\nname = \"n1\"\nstate_dir = {:?}\n[cluster]\nname = \"main\"\n\
             members = [{{ name = \"n1\", peer = \"10.0.0.1:7432\" }}]\n[peer]\nlisten = \"10.0.0.1:7432\"\n\
             [postgres]\ndata_dir = \"/srv/main\"\nlisten = \"10.0.0.1:5432\"\n",
            directory.path()
        );
        let successor = |state_dir: &Path, data_dir: &str| Successor {
            state_dir: state_dir.to_owned(),
            data_dir: Some(data_dir.into()),
            bin_dir: None,
        };
        successor(&second, "/srv/main-17")
            .write(&first)
            .expect("writable");
        successor(&third, "/srv/main-18")
            .write(&second)
            .expect("writable");
        let loaded = parse("node.toml", &text, BTreeMap::new()).expect("valid");
        assert_eq!(
            (&loaded.config.node.state_dir, &loaded.replaced),
            (&third, &Some(second))
        );
        let postgres = loaded.config.postgres.expect("a server");
        assert_eq!(
            (postgres.data_dir.to_str(), postgres.listen.port()),
            (Some("/srv/main-18"), 5432)
        );

        // Ignoring a damaged file would start the old version.
        for damaged in ["state_dir = ", &format!("state_dir = {third:?}")] {
            std::fs::write(third.join(FILE), damaged).expect("writable");
            assert!(parse("node.toml", &text, BTreeMap::new()).is_err(), "{damaged}");
        }
    }
}
