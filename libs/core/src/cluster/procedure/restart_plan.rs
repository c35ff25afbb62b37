//! Selects the servers of a rolling restart (`pgctl restart`) and their order. The type parameter `N` identifies a
//! node.

/// The state of one data node that a restart plan depends on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RestartCandidate<N> {
    pub node: N,
    pub is_primary: bool,
    /// Whether a changed parameter takes effect only after a restart.
    pub has_pending_restart: bool,
    /// Whether a parameter such as `max_connections` was lowered. A standby's value must not be below the primary's, so
    /// the primary must restart first.
    pub has_lowered: bool,
}

/// The options of a restart request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RestartSelection<'a, N> {
    /// Empty selects all data nodes.
    pub nodes: &'a [N],
    /// Select only the servers that have a pending restart.
    pub only_pending: bool,
    /// Restart the primary without a switchover.
    pub in_place: bool,
}

/// The servers to restart.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RestartPlan<N> {
    /// The servers, in the order in which they are expected to restart.
    pub nodes: Vec<N>,
    /// The primary, if it is included.
    pub primary: Option<N>,
    /// The primary restarts first, without a switchover.
    pub in_place: bool,
}

impl<N: Clone + PartialEq> RestartPlan<N> {
    /// Plans a restart among `all` data nodes.
    #[must_use]
    pub fn new(all: &[RestartCandidate<N>], selection: &RestartSelection<'_, N>) -> RestartPlan<N> {
        let selected = |server: &&RestartCandidate<N>| {
            (selection.nodes.is_empty() || selection.nodes.contains(&server.node))
                && (!selection.only_pending || server.has_pending_restart)
        };
        let mut chosen: Vec<_> = all.iter().filter(selected).collect();
        let primary = chosen.iter().find(|server| server.is_primary).copied();
        let lowered = primary.is_some_and(|server| server.has_lowered);
        if lowered && selection.nodes.is_empty() {
            // The standbys report a pending restart only after the primary has the lower value.
            chosen = all.iter().collect();
        }
        let in_place = primary.is_some() && (selection.in_place || lowered || all.len() == 1);
        // The primary comes first in an in-place restart, and last otherwise.
        chosen.sort_by_key(|server| server.is_primary != in_place);
        RestartPlan {
            nodes: chosen.iter().map(|server| server.node.clone()).collect(),
            primary: primary.map(|server| server.node.clone()),
            in_place,
        }
    }
}
