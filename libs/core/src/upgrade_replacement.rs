//! The order in which the new cluster's nodes take over the old cluster's ports, after a major upgrade has finished.
//! Each such move restarts an agent and a server.

/// A member of the new cluster, as that cluster reports it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Candidate {
    pub name: String,
    pub is_primary: bool,
    /// Whether the node already uses the old ports.
    pub has_moved: bool,
    /// Whether its agent reports and its server, if it has one, serves clients or streams.
    pub is_healthy: bool,
}

/// Returns the node for which `me` must wait; `None` if it may move. One node moves at a time, the primary last, and
/// only while all others are healthy, so that a move never costs the majority.
#[must_use]
pub fn waits_for<'a>(members: &'a [Candidate], me: &str) -> Option<&'a str> {
    let unhealthy = members
        .iter()
        .find(|member| member.name != me && !member.is_healthy);
    let waiting = members.iter().filter(|member| !member.has_moved);
    let first = waiting.min_by_key(|member| (member.is_primary, &member.name));
    let other = unhealthy.or(first.filter(|first| first.name != me));
    other.map(|member| member.name.as_str())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_move_one_at_a_time_while_others_are_healthy() {
        // Every combination for three nodes: bits 0 to 2 are `has_moved`, bits 3 to 5 are `is_healthy`, and the higher
        // bits select the primary.
        for bits in 0..3 * 64 {
            let member = |index: usize| Candidate {
                name: format!("n{index}"),
                is_primary: bits / 64 == index,
                has_moved: bits & (1 << index) != 0,
                is_healthy: bits & (8 << index) != 0,
            };
            let members: Vec<Candidate> = (0..3).map(member).collect();
            let waiting = members.iter().filter(|member| !member.has_moved);
            let allowed_to_move: Vec<_> = waiting
                .clone()
                .filter(|member| waits_for(&members, &member.name).is_none())
                .collect();
            assert!(allowed_to_move.len() <= 1, "{members:?}");
            if members.iter().all(|member| member.is_healthy) {
                assert_eq!(
                    allowed_to_move.len(),
                    waiting.clone().count().min(1),
                    "{members:?}"
                );
            }
            for mover in allowed_to_move {
                assert!(members.iter().all(|other| other == mover || other.is_healthy));
                assert!(!mover.is_primary || waiting.clone().count() == 1);
            }
        }
    }
}
