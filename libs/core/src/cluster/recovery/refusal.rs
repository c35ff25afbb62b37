//! The reasons why a recovery is refused.

use pg_formats::Position;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    #[error("a majority of the voters is running: {0}")]
    MajorityResponds(String),
    #[error("node \"{0}\" is in contact with a Raft leader or a primary that renews its lease")]
    MajorityIsActive(String),
    #[error("the cluster has not completed its bootstrap")]
    NotBootstrapped,
    #[error("the cluster is part of a major upgrade, so the other version may have the latest data")]
    Upgrade,
    #[error("the cluster has left pgctl")]
    Departed,
    #[error("no surviving node has usable data: {0}")]
    NoData(String),
    #[error("could not read repository \"{name}\": {error}")]
    RepositoryUnreadable { name: String, error: String },
    #[error("repository \"{name}\" has WAL up to {end}, but the surviving data can reach only {reachable}")]
    RepositoryAhead {
        name: String,
        end: Position,
        reachable: Position,
    },
}

impl Refusal {
    /// Returns the stable error ID and the hint.
    #[must_use]
    pub fn id_and_hint(&self) -> (&'static str, &'static str) {
        match self {
            Refusal::MajorityResponds(_) => (
                "majority-alive",
                "No recovery is needed. If there is no primary, run \"pgctl explain\".",
            ),
            Refusal::MajorityIsActive(_) => ("majority-alive", "Restore the network between the agents."),
            Refusal::NotBootstrapped => ("no-database", "Empty the state directories and bootstrap again."),
            Refusal::Upgrade => (
                "upgrade-under-way",
                "Bring a majority back, or run \"pgctl init --from-repository\" on an empty machine.",
            ),
            Refusal::Departed => ("leaving", "Promote a standby with PostgreSQL's own tools."),
            Refusal::NoData(_) => (
                "no-surviving-data",
                "Start the agent of a data node, or run \"pgctl init --from-repository\" on an empty machine.",
            ),
            Refusal::RepositoryUnreadable { .. } => (
                "repository-unreadable",
                "The repository may have newer commits, settings and revocations. Make it readable, or continue \
                 without it with --ignore-unreadable-repositories.",
            ),
            Refusal::RepositoryAhead { .. } => (
                "repository-ahead",
                "The archive has a gap, or the surviving data has diverged from it. To keep the archived commits, run \
                 \"pgctl init --from-repository\" on an empty machine. To lose them, use --repository-wal reachable.",
            ),
        }
    }
}
