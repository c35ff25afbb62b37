//! `node.toml`, the agent's configuration file, as `pgctl init` and `pgctl join` load, change and write it.
//!
//! Changes are made in memory. `install` writes them to a *draft*, has the agent check it, and renames it into place.
//! A node's *peer address* is the one at which the other agents reach it. A *witness* is a node without a server.

mod given_options;
mod membership;
mod new_node;

use super::{NodeOptions, private_file, repositories, service, setup_error, volumes};
use crate::failure::Failure;
use crate::local_node;
use crate::member_fields::MemberFields;
use crate::new_file::NewFile;
use agent_core::cluster::MemberKind;
use node_toml::Document;
use proto::control::Cluster;
use repository::RepositoryConfig;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use toml::{Table, Value, toml};

/// The sample `node.toml` that `make install` installs. If it is unedited, the node counts as not set up.
const SAMPLE: &str = include_str!("../../../../deploy/node.toml");
/// The value of `--allow` that adds no client network. It becomes `NO_HBA_ENTRY`, a comment that keeps `postgres.hba`
/// from being empty, because the agent would then accept passwords from any address.
const NO_NETWORK: &str = "none";
pub(super) const HBA: &str = "postgres.hba";
pub(super) const UNDO_HINT: &str =
    "To undo that setup without deleting data, run \"sudo pgctl leave --node\". Then repeat the command.";
const HEADER: &str = "# Written by pgctl init or join. docs/config.md describes every key.\n\n";

/// The content of a `node.toml`, which need not have been written yet.
#[derive(Clone)]
pub(super) struct NodeFile {
    path: PathBuf,
    document: Document,
    /// Whether pgctl may rewrite the file. A file with an operator's comments is never rewritten, because they would be
    /// lost.
    is_generated: bool,
}

/// Returns the default path of the cluster secret, next to the configuration file `config`.
pub(super) fn secret_file(config: &Path) -> PathBuf {
    std::path::absolute(config.with_file_name("cluster.key")).unwrap_or_default()
}

/// Returns whether `text` has pgctl's header, and no other comment. A `#` in a value of its `document` is not one.
fn has_only_generated_comments(text: &str, document: &Document) -> bool {
    let count_hashes = |text: &str| text.matches('#').count();
    let body = text.strip_prefix(HEADER);
    body.is_some_and(|body| count_hashes(body) == count_hashes(&document.table().to_string()))
}

fn member_entry(name: &str, peer: &str, witness: bool) -> Table {
    toml! { name = name peer = peer witness = witness }
}

impl NodeFile {
    /// Loads the file of a node that is already set up. Returns `None` if it is missing or still the sample. Options
    /// that contradict the file are an error.
    pub(super) fn existing(
        path: &Path,
        options: &NodeOptions,
        cluster_name: Option<&str>,
    ) -> Result<Option<NodeFile>, Failure> {
        let content = limits::read_to_string(path);
        match &content {
            Ok(text) if text == SAMPLE => return Ok(None),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            _ => {}
        }
        let document = local_node::read_file(path)?;
        let is_generated = content.is_ok_and(|text| has_only_generated_comments(&text, &document));
        let file = NodeFile {
            path: path.to_owned(),
            document,
            is_generated,
        };
        given_options::check(&file, options, cluster_name)?;
        volumes::require_all(&file)?;
        Ok(Some(file))
    }

    /// Fails if a network of `--allow` is neither in this file nor among the cluster's `entries`.
    pub(super) fn check_allows(
        &self,
        options: &NodeOptions,
        entries: Option<&String>,
    ) -> Result<(), Failure> {
        if self.is_witness() {
            return Ok(());
        }
        let mut known = self.hba_lines();
        known.extend(entries.iter().flat_map(|it| it.lines()));
        let mut wanted = options
            .allow
            .iter()
            .filter(|it| *it != NO_NETWORK)
            .map(|it| hba_entry(it));
        match wanted.find(|entry| !known.contains(&entry.as_str())) {
            None => Ok(()),
            Some(entry) => Err(setup_error(
                format!(
                    "this node is already set up, and --allow differs from \"{HBA}\", which lacks \"{entry}\""
                ),
                "Change that setting with \"pgctl config edit\".",
            )),
        }
    }

    fn hba_lines(&self) -> Vec<&str> {
        let lines = self.get(HBA).and_then(Value::as_array).into_iter().flatten();
        lines.filter_map(Value::as_str).collect()
    }

    /// Makes the file's `pg_hba.conf` entries the first ones of the cluster setting, so that they are in one place.
    pub(super) fn move_hba_entries(&mut self, settings: &mut BTreeMap<String, String>) {
        let own = self.hba_lines().into_iter().filter(|line| !line.starts_with('#'));
        let entries = Vec::from_iter(own.map(str::to_owned).chain(settings.remove(HBA))).join("\n");
        if !entries.is_empty() {
            settings.insert(HBA.to_owned(), entries);
        }
        // An empty list would accept passwords from any address once the cluster setting is removed.
        self.set(HBA, vec!["# See the cluster setting postgres.hba."].into());
    }

    /// Builds the file for a new node. `cluster` is the cluster to join, or `None` for the first node.
    pub(super) fn new(
        path: &Path,
        options: &NodeOptions,
        cluster_name: &str,
        ip: IpAddr,
        cluster: Option<&Cluster>,
    ) -> Result<NodeFile, Failure> {
        let table = new_node::content(path, options, cluster_name, ip, cluster)?;
        Ok(NodeFile {
            path: path.to_owned(),
            document: table.into(),
            is_generated: true,
        })
    }

    pub(super) fn required(&self, section: &str, key: &str) -> Result<&str, Failure> {
        local_node::required(&self.document, &self.path, &format!("{section}.{key}"))
    }

    pub(super) fn name(&self) -> Result<&str, Failure> {
        self.required("node", "name")
    }

    /// The address at which the other agents reach this node's agent. Setup writes it into `cluster.members`, so it
    /// cannot be taken from there.
    pub(super) fn peer(&self) -> Result<&str, Failure> {
        self.required("peer", "advertise")
            .or_else(|_| self.required("peer", "listen"))
    }

    pub(super) fn http_address(&self) -> Option<&str> {
        self.document.text("http.listen")
    }

    pub(super) fn postgres_address(&self) -> Option<&str> {
        self.document
            .text("postgres.advertise")
            .or_else(|| self.document.text("postgres.listen"))
    }

    pub(super) fn postgres_listen_address(&self) -> Option<&str> {
        self.document.text("postgres.listen")
    }

    /// Whether the agent would create a new cluster if it lost its state. This reads the file on disk, which differs
    /// from `document` if `install` had to leave it unchanged.
    pub(super) fn could_bootstrap_alone(&self) -> Result<bool, Failure> {
        let written = local_node::read_file(&self.path)?;
        let is_alone = written
            .get("cluster.members")
            .and_then(Value::as_array)
            .is_none_or(|members| members.len() < 2);
        let is_join_only = written
            .get("cluster.join_only")
            .and_then(Value::as_bool)
            .unwrap_or(false);
        Ok(is_alone && !is_join_only)
    }

    pub(super) fn unix_socket(&self) -> Option<PathBuf> {
        let (_, port) = self.postgres_address()?.rsplit_once(':')?;
        Some(Path::new(self.document.text("postgres.socket_dir")?).join(format!(".s.PGSQL.{port}")))
    }

    pub(super) fn is_witness(&self) -> bool {
        self.document.is_witness()
    }

    pub(super) fn adopts_running_server(&self) -> bool {
        self.get("postgres.adopt_running").and_then(Value::as_bool) == Some(true)
    }

    pub(super) fn secret_file(&self) -> PathBuf {
        self.document
            .text("security.secret_file")
            .map_or_else(|| secret_file(&self.path), PathBuf::from)
    }

    pub(super) fn repositories(&self) -> Result<Vec<RepositoryConfig>, Failure> {
        let list = self.document.typed::<Vec<RepositoryConfig>>(repositories::KEY);
        list.map(Option::unwrap_or_default)
            .map_err(|error| local_node::unparsable(&self.path, &error))
    }

    /// The system identifier of an existing database.
    pub(super) fn system_id(&self) -> Option<u64> {
        crate::pg_tools::system_id(Path::new(self.document.text("postgres.data_dir")?))
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the value of `key`, which has the form `section.name`.
    pub(super) fn get(&self, key: &str) -> Option<&Value> {
        self.document.get(key)
    }

    /// Ignores a key of another form than `section.name`. One from a repository could otherwise evade the checks of
    /// individual keys.
    pub(super) fn set(&mut self, key: &str, value: Value) {
        if key.split('.').count() == 2 {
            self.document.set(key, value);
        }
    }

    pub(super) fn remove(&mut self, key: &str) -> Option<Value> {
        self.document.remove(key)
    }

    /// Replaces `cluster.members` with the current members, through which the agent finds the cluster, and sets
    /// `cluster.join_only`. The change is only in memory until `install` is called.
    pub(super) fn list_members(&mut self, cluster: &Cluster) -> Result<(), Failure> {
        let (name, peer) = (self.name()?, self.peer()?);
        let others = cluster.members.iter().filter(|member| member.name != name);
        let mut members: Vec<Table> = others
            .map(|it| member_entry(&it.name, &it.peer, it.kind() == Some(MemberKind::Witness)))
            .collect();
        members.push(member_entry(name, peer, self.is_witness()));
        self.set("cluster.members", members.into());
        self.set("cluster.join_only", true.into());
        Ok(())
    }

    /// Sets `cluster.join_only` and writes the file, so that the node never creates a second cluster if it loses its
    /// state.
    pub(super) fn forbid_bootstrap(&mut self) -> Result<(), Failure> {
        self.set("cluster.join_only", true.into());
        self.install()
    }

    /// Writes the content to a temporary file, and has the agent check it.
    pub(super) fn write_draft(&self) -> Result<(PathBuf, NewFile), Failure> {
        let draft = self.path.with_extension(format!("new-{}", std::process::id()));
        let file = private_file(&draft, &format!("{HEADER}{}", self.document.table()), 0o640)?;
        service::check_config(&draft)?;
        Ok((draft, file))
    }

    /// Writes the file, once the agent's configuration check has accepted a draft of it. Does nothing if the file is
    /// unchanged or has an operator's comments.
    pub(super) fn install(&self) -> Result<(), Failure> {
        let content = format!("{HEADER}{}", self.document.table());
        if !self.is_generated || limits::read_to_string(&self.path).is_ok_and(|text| text == content) {
            return Ok(());
        }
        let (draft, file) = self.write_draft()?;
        file.finish()?;
        std::fs::rename(&draft, &self.path).map_err(|error| {
            Failure::local(format!(
                "could not write file \"{}\": {error}",
                self.path.display()
            ))
        })?;
        volumes::record(self);
        Ok(())
    }
}

/// Converts a value of `--allow` into a `pg_hba.conf` entry.
pub(super) fn hba_entry(network: &str) -> String {
    match network {
        NO_NETWORK => crate::local_node::NO_HBA_ENTRY.to_owned(),
        _ => format!("hostssl all all {network} scram-sha-256"),
    }
}
