//! The command-line options that apply to every `pgctl` command, and the cluster that they select.
//!
//! `--cluster NAME` selects the cluster that is saved under that name, or else the one that has that name. Agents are
//! reached only through [`Globals::session`], repositories through `RepositoryArgs::select`, and the cluster's servers
//! through `Server::select`. Each of these checks that it has reached the selected cluster.

use crate::cli::Cli;
use crate::context::{self, Context};
use crate::failure::Failure;
use crate::inapplicable::Inapplicable;
use crate::output::Format;
use crate::selected_cluster::{Expectation, SelectedCluster};
use crate::session::Session;
use clap::ArgMatches;
use clap::parser::ValueSource;
use std::cell::Cell;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

/// The options that apply to every command.
#[derive(Debug, Clone)]
pub struct Globals {
    /// The agents to contact, as a comma-separated list of `host[:port]`.
    pub endpoint: Option<String>,
    cluster: Option<String>,
    /// The file with the cluster secret or a credential.
    pub secret_file: Option<PathBuf>,
    pub plaintext: bool,
    pub output: Format,
    pub timeout: Duration,
    /// The IDs of the options on the command line, at any level of the command tree.
    typed: BTreeSet<String>,
    used: Rc<Used>,
}

/// Which global options the command has used so far.
#[derive(Debug, Default)]
struct Used {
    cluster: Cell<bool>,
    agents: Cell<bool>,
}

impl Globals {
    /// Reads the options of [`Cli`] from `matches`, which may come from an unfinished command line.
    pub fn new(matches: &ArgMatches) -> Globals {
        Globals {
            endpoint: matches.get_one("endpoint").cloned(),
            cluster: matches.get_one("cluster").cloned(),
            secret_file: matches.get_one("secret_file").cloned(),
            plaintext: matches.get_one("plaintext") == Some(&true),
            output: matches.get_one("output").copied().unwrap_or(Format::Table),
            timeout: matches.get_one("timeout").copied().unwrap_or(Cli::TIMEOUT),
            typed: typed_options(matches),
            used: Rc::default(),
        }
    }

    /// Returns whether the option with this ID is on the command line, and not from the environment or a default.
    pub fn is_typed(&self, id: &str) -> bool {
        self.typed.contains(id)
    }

    /// Returns the value of `--cluster`. `--endpoint` on the command line overrides `PGCTL_CLUSTER`.
    pub fn cluster(&self) -> Option<&str> {
        self.used.cluster.set(true);
        let is_overridden = self.is_typed("endpoint") && !self.is_typed("cluster");
        self.cluster.as_deref().filter(|_| !is_overridden)
    }

    /// Returns the value of `--cluster` if it is on the command line.
    pub fn typed_cluster(&self) -> Option<&str> {
        self.cluster().filter(|_| self.is_typed("cluster"))
    }

    /// Returns the name of the context that has the credential: that of `--cluster` if it is saved, or `None` for the
    /// default context.
    pub fn context_name(&self) -> Option<&str> {
        self.cluster
            .as_deref()
            .filter(|name| context::saved(name).is_some())
    }

    /// Creates a session with the agents of the selected cluster. Unless they come from the context of `--cluster`, its
    /// first request checks that they belong to that cluster.
    ///
    /// # Errors
    /// Fails if the endpoints or credentials are invalid.
    pub fn session(&self) -> Result<Session, Failure> {
        self.used.agents.set(true);
        let trust =
            crate::credentials::trust(self.secret_file.as_deref(), self.context_name(), self.plaintext)?;
        let session = |endpoints| Session::new(endpoints, self.timeout, trust.clone());
        let Some(name) = self.cluster() else {
            return context::endpoints(self.endpoint.as_deref()).map(session);
        };
        let Some(Context { endpoints, .. }) = context::saved(name) else {
            let expectation = Expectation::Name {
                name: name.to_owned(),
                has_endpoint: self.endpoint.is_some(),
            };
            return Ok(session(context::endpoints(self.endpoint.as_deref())?).expecting(expectation));
        };
        let saved = context::parse(endpoints.iter().map(String::as_str))?;
        let Some(given) = &self.endpoint else {
            return Ok(session(saved));
        };
        let given = context::parse(given.split(','))?;
        if given.iter().all(|endpoint| saved.contains(endpoint)) {
            return Ok(session(given));
        }
        Ok(session(given).expecting(Expectation::Context {
            name: name.to_owned(),
            agents: session(saved),
        }))
    }

    /// Identifies the cluster that `--cluster`, or `--endpoint` on the command line, selects. Returns `None` if neither
    /// is given, or if only the latter is and no agent responds.
    ///
    /// # Errors
    /// Fails if the two options select different clusters.
    pub async fn selected_cluster(&self) -> Result<Option<SelectedCluster>, Failure> {
        let name = self.cluster();
        let by_name = name.map(SelectedCluster::named);
        let has_agents_to_ask = match name {
            Some(name) => context::saved(name).is_some(),
            None => self.is_typed("endpoint"),
        };
        if !has_agents_to_ask {
            return Ok(by_name);
        }
        let session = self.session()?;
        let identified = async {
            session.verify().await?;
            session.identify().await
        };
        match identified.await {
            Ok(cluster) => Ok(Some(SelectedCluster::of_agents(name, &cluster))),
            Err(Failure::Unreachable { .. }) => Ok(by_name),
            Err(failure) => Err(failure),
        }
    }

    /// Warns about the options on the command line that the finished command has not used. `has_used` lists the IDs of
    /// those that it has used without a session.
    pub fn warn_about_unused(&self, has_used: &[&str]) {
        let here = Inapplicable("on this command");
        here.warn("--cluster", self.is_typed("cluster") && !self.used.cluster.get());
        for id in ["endpoint", "secret_file", "plaintext", "timeout"] {
            let is_unused = self.is_typed(id) && !self.used.agents.get() && !has_used.contains(&id);
            here.warn(&format!("--{}", id.replace('_', "-")), is_unused);
        }
    }
}

/// Collects the IDs of the options on the command line, from the command and each of its subcommands.
fn typed_options(matches: &ArgMatches) -> BTreeSet<String> {
    let mut typed = match matches.subcommand() {
        Some((_, subcommand)) => typed_options(subcommand),
        None => BTreeSet::new(),
    };
    for id in matches.ids() {
        if matches.value_source(id.as_str()) == Some(ValueSource::CommandLine) {
            typed.insert(id.as_str().to_owned());
        }
    }
    typed
}
