//! The last step before a command deletes or replaces data.
//!
//! The command first makes every check that it can, and describes its changes in a [`Preflight`]. That is printed
//! whether or not the user is asked, so that the log of a script shows what was changed, and where.

use crate::failure::Failure;
use crate::output::{self, Format};
use crate::repositories::OpenedRepository;
use crate::session::Session;
use proto::control::{Cluster, Member};
use serde::Serialize;
use std::collections::BTreeSet;
use std::io::IsTerminal;

/// The options of a command that deletes or replaces data.
#[derive(Debug, Clone, Copy, Default, clap::Args)]
pub struct Consent {
    /// Run the checks and show what would change, without changing anything
    #[arg(long, aliases = ["preview", "plan"])]
    pub dry_run: bool,
    /// Do not prompt for confirmation
    #[arg(long, short = 'y')]
    pub yes: bool,
}

/// What a command does if it has neither a terminal nor `--yes`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unattended {
    Refuse,
    /// For a command that scripts have always been able to run without `--yes`.
    Proceed,
}

/// What a command is about to change.
#[derive(Debug, Clone, Default, Serialize)]
pub struct Preflight {
    cluster: Option<String>,
    server: Option<String>,
    database: Option<String>,
    changes: Vec<Change>,
}

#[derive(Debug, Clone, Serialize)]
struct Change {
    /// A verb, such as `replace`.
    action: &'static str,
    object: String,
}

impl Preflight {
    /// Starts the description of changes to the cluster `name`.
    pub fn of(name: impl Into<String>) -> Preflight {
        Preflight {
            cluster: Some(name.into()),
            ..Preflight::default()
        }
    }

    /// Starts the description of changes to a running cluster. Many clusters have the same name, so it shows the
    /// primary's address, or else those of the agents.
    pub fn of_cluster(cluster: &Cluster) -> Preflight {
        match cluster.members.iter().find(|member| member.holder) {
            Some(primary) => Preflight::of(&cluster.name).node(primary),
            None => {
                let agents = Vec::from_iter(cluster.members.iter().map(|member| member.peer.as_str()));
                Preflight::of(format!("{}, with agents at {}", cluster.name, agents.join(", ")))
            }
        }
    }

    /// Like [`Preflight::of_cluster`], for a command that must work even if no agent reports the cluster's status.
    pub async fn of_agents(session: &Session) -> Preflight {
        match session.cluster().await {
            Ok(cluster) => Preflight::of_cluster(&cluster),
            Err(_) => Preflight::of(format!("of the agents at {}", session.endpoints().join(", "))),
        }
    }

    /// Starts the description of changes to a cluster's backups and WAL.
    pub fn of_archives<'a>(repositories: impl IntoIterator<Item = &'a OpenedRepository>) -> Preflight {
        let keys = BTreeSet::from_iter(repositories.into_iter().map(|opened| &opened.incarnation_key));
        let names = keys
            .into_iter()
            .map(|key| format!("{}, incarnation {}", key.cluster(), key.incarnation()));
        Preflight::of(Vec::from_iter(names).join("; "))
    }

    pub fn server(mut self, server: impl Into<String>) -> Preflight {
        self.server = Some(server.into());
        self
    }

    /// Names the server of `member`.
    pub fn node(self, member: &Member) -> Preflight {
        let address = if member.postgres.is_empty() {
            &member.peer
        } else {
            &member.postgres
        };
        self.server(format!("{} at {address}", member.name))
    }

    pub fn database(mut self, database: impl Into<String>) -> Preflight {
        self.database = Some(database.into());
        self
    }

    /// Adds a change. `action` is a verb of at most nine letters.
    pub fn change(self, action: &'static str, object: impl Into<String>) -> Preflight {
        self.changes(action, [object.into()])
    }

    pub fn changes(mut self, action: &'static str, objects: impl IntoIterator<Item = String>) -> Preflight {
        self.changes
            .extend(objects.into_iter().map(|object| Change { action, object }));
        self
    }

    pub fn has_changes(&self) -> bool {
        !self.changes.is_empty()
    }

    fn lines(&self) -> Vec<String> {
        let scope = [
            ("cluster", &self.cluster),
            ("server", &self.server),
            ("database", &self.database),
        ];
        let scope = scope
            .into_iter()
            .filter_map(|(label, text)| Some((label, text.as_ref()?)));
        let changes = self.changes.iter().map(|it| (it.action, &it.object));
        let line = |(label, text)| limits::one_line(&format!("{label:<9} {text}"));
        scope.chain(changes).map(line).collect()
    }

    /// Prints the description on standard error, for a dry run that has its own output.
    pub fn print(&self) {
        for line in self.lines() {
            eprintln!("{}", output::escape_control(&line));
        }
    }

    /// Prints the description, and returns `Ok` only if the command may make its changes.
    ///
    /// # Errors
    /// Ends a dry run with [`Failure::DryRunEnded`]. Fails if the user declines, or must be asked and cannot be.
    pub fn pass(
        &self,
        format: Format,
        consent: Consent,
        question: &str,
        unattended: Unattended,
    ) -> Result<(), Failure> {
        if consent.dry_run {
            match format {
                Format::Json => output::json(self)?,
                Format::Table => output::lines(&self.lines())?,
            }
            return Err(Failure::DryRunEnded);
        }
        self.print();
        if unattended == Unattended::Proceed && !std::io::stdin().is_terminal() {
            return Ok(());
        }
        output::confirm(question, consent.yes)
    }
}
