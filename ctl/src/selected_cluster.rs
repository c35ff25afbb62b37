//! Checks that agents, a server or a node belong to the cluster that the command line selects.
//!
//! `--cluster NAME` means the *context* (the agent addresses) that `pgctl context set` has saved under that name, or
//! else the cluster that has that name.

use crate::context::unknown_cluster;
use crate::failure::Failure;
use crate::session::Session;
use proto::control::Cluster;

/// What the agents of a session must turn out to be.
pub enum Expectation {
    /// Those of a cluster with this name, which is not saved in the context file.
    Name {
        name: String,
        /// Whether the user has given the agents' addresses.
        has_endpoint: bool,
    },
    /// Those of the cluster that is saved as `name`, although other addresses were given.
    Context { name: String, agents: Session },
}

impl Expectation {
    /// Fails unless the agents of `session` belong to the expected cluster.
    pub async fn check(&self, session: &Session) -> Result<(), Failure> {
        match self {
            Expectation::Name { name, has_endpoint } => match session.identify().await {
                Ok(found) => check_name(name, &found, session),
                Err(failure) if *has_endpoint => Err(failure),
                Err(failure) => Err(unknown_cluster(name, &failure.message())),
            },
            Expectation::Context { name, agents } => check_same_cluster(name, agents, session).await,
        }
    }
}

/// Fails unless `found`, which the agents of `session` have reported, has this name.
fn check_name(name: &str, found: &Cluster, session: &Session) -> Result<(), Failure> {
    if found.name == name {
        return Ok(());
    }
    let agents = session.endpoints().join(",");
    let detail = format!("the agents at {agents} belong to cluster \"{}\"", found.name);
    Err(unknown_cluster(name, &detail))
}

/// Fails unless the `given` agents belong to the same cluster as those that are `saved` under `name`.
async fn check_same_cluster(name: &str, saved: &Session, given: &Session) -> Result<(), Failure> {
    let found = given.identify().await?;
    let is_same = match saved.identify().await {
        Ok(expected) => expected.cluster_id == found.cluster_id,
        // Without a response from the saved agents, only the names can be compared.
        Err(_) => found.name == name,
    };
    if is_same {
        return Ok(());
    }
    let agents = given.endpoints().join(",");
    Err(Failure::usage(format!(
        "cannot tell which cluster is meant: \"{name}\" is saved with the agents at {}, but --endpoint \
         or PGCTL_ENDPOINT names those of cluster \"{}\" at {agents}; omit one of them",
        saved.endpoints().join(","),
        found.name
    )))
}

/// The cluster that `--cluster` or `--endpoint` selects.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SelectedCluster {
    /// The value of `--cluster`, which can be the name of a context.
    pub given_name: Option<String>,
    pub name: String,
    /// Known only if the cluster's agents have responded, and it has a database.
    pub system_id: Option<String>,
}

impl SelectedCluster {
    pub fn named(name: &str) -> SelectedCluster {
        SelectedCluster {
            given_name: Some(name.to_owned()),
            name: name.to_owned(),
            system_id: None,
        }
    }

    pub fn of_agents(given_name: Option<&str>, cluster: &Cluster) -> SelectedCluster {
        SelectedCluster {
            given_name: given_name.map(str::to_owned),
            name: cluster.name.clone(),
            system_id: Some(cluster.system_id.clone()).filter(|id| !id.is_empty()),
        }
    }

    /// Returns whether a cluster with this name and system identifier can be the selected one.
    pub fn matches(&self, name: &str, system_id: Option<&str>) -> bool {
        let ids = self.system_id.as_deref().zip(system_id);
        self.name == name && ids.is_none_or(|(selected, other)| selected == other)
    }

    /// Fails unless `subject`, which has this cluster name and system identifier, belongs to the selected cluster.
    pub fn check(&self, subject: &str, name: &str, system_id: Option<&str>) -> Result<(), Failure> {
        if self.matches(name, system_id) {
            return Ok(());
        }
        Err(Failure::usage(format!(
            "{} selects {}, but {subject} belongs to {}",
            self.option(),
            describe(&self.name, self.system_id.as_deref()),
            describe(name, system_id)
        )))
    }

    /// Returns the option that has selected the cluster.
    pub fn option(&self) -> String {
        let name = self.given_name.as_ref();
        name.map_or_else(|| "--endpoint".to_owned(), |name| format!("--cluster {name}"))
    }
}

fn describe(name: &str, system_id: Option<&str>) -> String {
    let id = system_id.map(|id| format!(" (system identifier {id})"));
    format!("cluster \"{name}\"{}", id.unwrap_or_default())
}
