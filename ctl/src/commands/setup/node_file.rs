//! Builds and writes `node.toml`, the agent's configuration file, for `pgctl init` and `pgctl join`.
//!
//! On a node that is already set up, it loads the existing file instead and checks it against the command-line options.

use super::{NodeOptions, absolute, machine, private_file, repositories, service, setup_error, volumes};
use crate::failure::Failure;
use crate::local_node::{self, is_listening};
use crate::new_file::NewFile;
use agent_core::cluster::InitialState;
use node_toml::{Document, defaults};
use proto::control::Cluster;
use repository::RepositoryConfig;
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use toml::{Table, Value, toml};

/// The sample `node.toml` that `make install` installs. If it is unedited, the node counts as not set up.
const SAMPLE: &str = include_str!("../../../../deploy/node.toml");
/// The `pg_hba.conf` address that matches every subnet of this machine.
const OWN_SUBNETS: &str = "samenet";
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

fn path_string(path: &Path) -> String {
    path.display().to_string()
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
        if content.as_deref().map_or_else(
            |error| error.kind() == std::io::ErrorKind::NotFound,
            |text| text == SAMPLE,
        ) {
            return Ok(None);
        }
        let document = local_node::read_file(path)?;
        // The file must have pgctl's header, and no comment. A `#` in a value is not one.
        let count_hashes = |text: &str| text.matches('#').count();
        let is_generated = content.is_ok_and(|text| {
            text.strip_prefix(HEADER).map(count_hashes) == Some(count_hashes(&document.table().to_string()))
        });
        let file = NodeFile {
            path: path.to_owned(),
            document,
            is_generated,
        };
        // These helpers turn the options and the file's values into comparable strings.
        let file_string =
            |section: &str, key: &str| file.document.text(&format!("{section}.{key}")).map(str::to_owned);
        let file_listen_address =
            |section| file_string(section, "listen").and_then(|it| it.parse::<SocketAddr>().ok());
        let file_port = |section| file_listen_address(section).map(|it| it.port().to_string());
        let given_path = |path: &Option<PathBuf>| {
            path.as_deref()
                .and_then(|path| absolute(path).ok())
                .as_deref()
                .map(path_string)
        };
        let file_postgres_list = |key: &str| file.get(&format!("postgres.{key}")).map(Value::to_string);
        let given_list = |items: Vec<String>| (!items.is_empty()).then(|| Value::from(items).to_string());
        // Each entry is an option, its value on the command line, and its value in the file.
        let comparisons = [
            (
                "--cluster-name",
                cluster_name.map(str::to_owned),
                file_string("cluster", "name"),
            ),
            ("--name", options.name.clone(), file_string("node", "name")),
            (
                "--address",
                options.address.map(|it| it.to_string()),
                file_listen_address("peer").map(|it| it.ip().to_string()),
            ),
            (
                "--witness",
                // A flag has no value, so an empty string stands for "set".
                options.witness.then(String::new),
                file.is_witness().then(String::new),
            ),
            (
                "--data-dir",
                given_path(&options.data_dir),
                file_string("postgres", "data_dir"),
            ),
            (
                "--bin-dir",
                given_path(&options.bin_dir),
                file_string("postgres", "bin_dir"),
            ),
            (
                "--state-dir",
                given_path(&options.state_dir),
                file_string("node", "state_dir"),
            ),
            (
                "--port",
                options.port.map(|it| it.to_string()),
                file_port("postgres"),
            ),
            (
                "--peer-port",
                options.peer_port.map(|it| it.to_string()),
                file_port("peer"),
            ),
            (
                "--http-port",
                options.http_port.map(|it| it.to_string()),
                file_port("http"),
            ),
            (
                "--initdb-option",
                given_list(options.initdb_option.clone()),
                file_postgres_list("initdb_options"),
            ),
        ];
        let differing = comparisons
            .iter()
            .find(|(_, given, written)| given.is_some() && given != written);
        match differing
            .map(|(option, ..)| *option)
            .or_else(|| file.differing_shared_option(options))
        {
            None => volumes::require_all(&file).map(|()| Some(file)),
            Some(option) => Err(setup_error(
                format!(
                    "this node is already set up, and {option} differs from \"{}\"",
                    path.display()
                ),
                "Edit that file and run \"sudo systemctl reload pgctl-agent\".",
            )),
        }
    }

    /// Returns an option whose value is missing from the file's repositories.
    fn differing_shared_option(&self, options: &NodeOptions) -> Option<&'static str> {
        let list = |key| self.get(key).and_then(Value::as_array).into_iter().flatten();
        let has_location = |location: &String| {
            let mut locations = list(repositories::KEY).filter_map(repositories::location_of);
            locations.any(|it| it == location.trim_end_matches('/'))
        };
        let has_key_file = |path: &PathBuf| {
            let mut files = list(repositories::KEY).filter_map(|entry| entry.get("key_file")?.as_str());
            absolute(path).is_ok_and(|path| files.any(|it| path == Path::new(it)))
        };
        let checks = [
            ("--repository", options.repository.iter().all(has_location)),
            (
                "--repository-key-file",
                options.repository_key_file.iter().all(has_key_file),
            ),
        ];
        // A witness has no repository.
        let differing = checks
            .into_iter()
            .find(|(_, matches)| !matches && !self.is_witness());
        differing.map(|(option, _)| option)
    }

    /// Fails if a network of `--allow` is neither in this file nor among the cluster's `entries`.
    pub(super) fn check_allows(
        &self,
        options: &NodeOptions,
        entries: Option<&String>,
    ) -> Result<(), Failure> {
        let local = self.get(HBA).and_then(Value::as_array).into_iter().flatten();
        let known = Vec::from_iter(
            local
                .filter_map(Value::as_str)
                .chain(entries.iter().flat_map(|it| it.lines())),
        );
        let mut wanted = options
            .allow
            .iter()
            .filter(|it| *it != NO_NETWORK)
            .map(|it| hba_entry(it));
        match wanted.find(|entry| !known.contains(&entry.as_str()) && !self.is_witness()) {
            None => Ok(()),
            Some(entry) => Err(setup_error(
                format!(
                    "this node is already set up, and --allow differs from \"{HBA}\", which lacks \"{entry}\""
                ),
                "Change that setting with \"pgctl config edit\".",
            )),
        }
    }

    /// Makes the file's `pg_hba.conf` entries the first ones of the cluster setting, so that they have one home.
    pub(super) fn move_hba_entries(&mut self, settings: &mut BTreeMap<String, String>) {
        let lines = self.get(HBA).and_then(Value::as_array).into_iter().flatten();
        let entries = lines
            .filter_map(Value::as_str)
            .filter(|line| !line.starts_with('#'));
        let entries = Vec::from_iter(entries.map(str::to_owned).chain(settings.remove(HBA))).join("\n");
        settings.extend((!entries.is_empty()).then(|| (HBA.to_owned(), entries)));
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
        let listen_address = |port: Option<u16>, default_network| {
            SocketAddr::new(ip, port.unwrap_or(default_network)).to_string()
        };
        let name = options.name.clone().unwrap_or_else(machine::name);
        let state_dir = options.state_dir()?;
        volumes::require(path, &state_dir)?;
        // An `init` whose agent never started has left only its options. They must not apply to this node.
        let count_entries = || {
            let names = std::fs::read_dir(&state_dir)
                .into_iter()
                .flatten()
                .flatten()
                .map(|it| it.file_name());
            names
                .filter(|name| !options.replaced_state_files.iter().any(|it| name == it))
                .count()
        };
        let initial = state_dir.join(InitialState::FILE);
        let pending = limits::read(&initial).ok();
        let pending = pending.and_then(|json| serde_json::from_slice::<InitialState>(&json).ok());
        if options.replaced_state_files.is_empty()
            && count_entries() == 1
            && pending.is_some_and(|it| it.is_new)
        {
            std::fs::remove_file(&initial).ok();
        }
        if count_entries() > 0 {
            let message = format!(
                "state directory \"{}\" belongs to an earlier node",
                state_dir.display()
            );
            return Err(setup_error(
                message,
                "Restore that node's node.toml, or move the directory away.",
            ));
        }
        service::check_writable_by_service(options, &state_dir)?;
        // `peer` is where the agents connect to each other, and `http` serves health checks and metrics.
        let (peer, http) = (
            listen_address(options.peer_port, defaults::PEER_PORT),
            listen_address(options.http_port, defaults::HTTP_PORT),
        );
        // In `toml!`, the name on the right of each `=` is a Rust variable.
        let (state, secret, own_name, own_peer) = (
            path_string(&state_dir),
            path_string(&secret_file(path)),
            name.clone(),
            peer.clone(),
        );
        let mut table = toml! {
            [node]
            name = name
            state_dir = state
            [cluster]
            name = cluster_name
            members = [{ name = own_name, peer = own_peer }]
            [peer]
            listen = peer
            [http]
            listen = http
            [security]
            secret_file = secret
        };
        // A data node also needs `[postgres]`, and `[archive]` if it has a repository.
        if !options.witness {
            let server = machine::server(options, cluster_name, cluster)?;
            volumes::require(path, &server.data_dir)?;
            let sockets = if nix::unistd::Uid::effective().is_root() {
                "/run/postgresql"
            } else {
                "/tmp"
            };
            let sockets = server
                .socket_dir
                .as_deref()
                .map_or(sockets.to_owned(), path_string);
            // `adopted_port` is set if the data directory already holds a database, which the node adopts.
            let port = options
                .port
                .or(server.adopted_port)
                .unwrap_or(defaults::POSTGRES_PORT);
            service::check_server(options, &server, port)?;
            let wildcard_address = if ip.is_ipv4() { "0.0.0.0" } else { "[::]" };
            let (listen, advertise) = (
                format!("{wildcard_address}:{port}"),
                SocketAddr::new(ip, port).to_string(),
            );
            let (data_dir, bin_dir, user) = (
                path_string(&server.data_dir),
                path_string(&server.bin_dir),
                server.account.name,
            );
            let mut hba: Vec<String> = options.allow.iter().map(|network| hba_entry(network)).collect();
            // Without `--allow`, a new server admits its own subnets. An adopted one gets no entry, because that would
            // take precedence over its existing entries.
            let default_network = if server.adopted_port.is_some() {
                NO_NETWORK
            } else {
                OWN_SUBNETS
            };
            hba.extend(hba.is_empty().then(|| hba_entry(default_network)));
            let (initdb, is_running) = (options.initdb_option.clone(), server.is_running);
            table.extend(toml! {
                [postgres]
                data_dir = data_dir
                bin_dir = bin_dir
                os_user = user
                listen = listen
                advertise = advertise
                socket_dir = sockets
                hba = hba
                initdb_options = initdb
                adopt_running = is_running
            });
            // A joining node gets its repositories from the cluster.
            if cluster.is_none() && options.repository.is_some() {
                let mut entries = Vec::new();
                repositories::apply_options(&mut entries, options)?;
                table.extend(toml! { archive = { repositories = entries } });
            }
        }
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
        Ok(is_alone && written.get("cluster.join_only").and_then(Value::as_bool) != Some(true))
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

    /// Fails if the node is set up for another cluster, has the state of a former member, or conflicts with a member: one
    /// with the same name at another peer address, or with another name at the same address.
    pub(super) fn check_belongs_to(&self, cluster: &Cluster) -> Result<(), Failure> {
        let (name, peer, configured_cluster) =
            (self.name()?, self.peer()?, self.required("cluster", "name")?);
        let is_listed = cluster.members.iter().any(|member| member.name == name);
        let is_first_node = self
            .get("cluster.members")
            .and_then(Value::as_array)
            .is_some_and(|it| it.len() == 1);
        let state_dir = Path::new(self.required("node", "state_dir")?);
        let has_state = std::fs::read_dir(state_dir).is_ok_and(|mut it| it.next().is_some());
        // A node that has started as a first node but is not a member has its own cluster, even if the name is the
        // same.
        if configured_cluster != cluster.name || (is_first_node && has_state && !is_listed) {
            let message =
                format!("this node is already set up for another cluster, named \"{configured_cluster}\"");
            return Err(setup_error(message, UNDO_HINT));
        }
        // The agent would keep its old identity, which the cluster never accepts again.
        if state_dir.join("removed").exists() || (!is_listed && state_dir.join("identity.json").exists()) {
            return Err(setup_error(
                format!(
                    "state directory \"{}\" belongs to a node that is no longer a member",
                    state_dir.display()
                ),
                UNDO_HINT,
            ));
        }
        // Every agent creates its lock before it listens.
        if !is_listed && !state_dir.join("agent.lock").exists() && is_listening(peer) {
            return Err(setup_error(
                format!("an agent whose state directory is gone, or another program, listens on {peer}"),
                "Run \"sudo systemctl stop pgctl-agent\", and repeat the command.",
            ));
        }
        match cluster
            .members
            .iter()
            .find(|member| (member.name == name) != (member.peer == peer))
        {
            None => Ok(()),
            Some(other) => Err(setup_error(
                format!(
                    "the cluster already has node \"{}\" at {}",
                    other.name, other.peer
                ),
                "Choose another --name, or first remove that node with \"pgctl member remove\".",
            )),
        }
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
        let this_node = (self.name()?, self.peer()?, self.is_witness());
        let others = cluster.members.iter().filter(|member| member.name != this_node.0);
        let others = others.map(|member| {
            (
                member.name.as_str(),
                member.peer.as_str(),
                member.kind == "witness",
            )
        });
        let entry =
            |(name, peer, witness): (&str, &str, bool)| toml! { name = name peer = peer witness = witness };
        let members: Vec<Table> = others.chain([this_node]).map(entry).collect();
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
