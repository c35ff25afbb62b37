//! Finds cycles in the dependency graph of a history of list-append transactions, and classifies them as isolation
//! anomalies.
//!
//! An edge leads from a transaction to one that must follow it: `Ww` if the second wrote after the first one's write,
//! `Wr` if it read that write, `Rw` if it wrote what the first did not yet see, and `RealTime` if it began after the
//! first had finished. A cycle means that no serial order explains the history.

use super::graph::{Dependency, Graph, History};
use crate::checker::Finding;
use std::collections::{BTreeSet, HashMap, VecDeque};

/// A kind of cycle: one edge of kind `required_edge`, and otherwise only edges of the kinds in `other_edges`.
struct Anomaly {
    name: &'static str,
    required_edge: Dependency,
    other_edges: &'static [Dependency],
}

/// The anomalies under the names from Adya's thesis on isolation levels, from most to least severe: G0 is a write
/// cycle, G1c a circular information flow, G-single read skew, and G2 a cycle of read-write dependencies, such as write
/// skew. Only the first kind found is reported.
const ANOMALIES: [Anomaly; 8] = [
    Anomaly {
        name: "G0",
        required_edge: Dependency::Ww,
        other_edges: &[Dependency::Ww],
    },
    Anomaly {
        name: "G1c",
        required_edge: Dependency::Wr,
        other_edges: &[Dependency::Ww, Dependency::Wr],
    },
    Anomaly {
        name: "G-single",
        required_edge: Dependency::Rw,
        other_edges: &[Dependency::Ww, Dependency::Wr],
    },
    Anomaly {
        name: "G2",
        required_edge: Dependency::Rw,
        other_edges: &[Dependency::Ww, Dependency::Wr, Dependency::Rw],
    },
    Anomaly {
        name: "G0 in real time",
        required_edge: Dependency::Ww,
        other_edges: &[Dependency::Ww, Dependency::RealTime],
    },
    Anomaly {
        name: "G1c in real time",
        required_edge: Dependency::Wr,
        other_edges: &[Dependency::Ww, Dependency::Wr, Dependency::RealTime],
    },
    Anomaly {
        name: "G-single in real time",
        required_edge: Dependency::Rw,
        other_edges: &[Dependency::Ww, Dependency::Wr, Dependency::RealTime],
    },
    Anomaly {
        name: "G2 in real time",
        required_edge: Dependency::Rw,
        other_edges: &[
            Dependency::Ww,
            Dependency::Wr,
            Dependency::Rw,
            Dependency::RealTime,
        ],
    },
];

/// How many cycles of one kind to examine when searching for the shortest.
const MAX_CYCLES_EXAMINED: usize = 50;

/// Reports the most severe kind of cycle, with the shortest example found.
pub fn find(history: &History, finding: &mut Finding) {
    let graph = Graph::new(history);
    let count_edges = |dependency| {
        graph
            .edges
            .iter()
            .flatten()
            .filter(|(_, kind)| *kind == dependency)
            .count() as u64
    };
    for (name, dependency) in [
        ("ww", Dependency::Ww),
        ("wr", Dependency::Wr),
        ("rw", Dependency::Rw),
    ] {
        finding.figures.insert(name, count_edges(dependency));
    }
    for anomaly in &ANOMALIES {
        if let Some(cycle) = shortest_cycle(&graph, anomaly) {
            finding.violated(format!("{}: {}", anomaly.name, describe_cycle(history, &cycle)));
            return;
        }
    }
}

/// Returns the shortest cycle found for `anomaly`. For each edge of the required kind, it searches for a path back that
/// uses only the other allowed kinds.
fn shortest_cycle(graph: &Graph, anomaly: &Anomaly) -> Option<Vec<(usize, Dependency)>> {
    let allowed =
        |dependency| dependency == anomaly.required_edge || anomaly.other_edges.contains(&dependency);
    let mut shortest: Option<Vec<(usize, Dependency)>> = None;
    let mut tries = 0;
    for component in graph.strongly_connected_components(allowed) {
        let component: BTreeSet<usize> = component.into_iter().collect();
        for from in &component {
            for (to, dependency) in &graph.edges[*from] {
                if *dependency != anomaly.required_edge
                    || !component.contains(to)
                    || tries == MAX_CYCLES_EXAMINED
                {
                    continue;
                }
                tries += 1;
                if let Some(path) = shortest_path(graph, *to, *from, &component, anomaly.other_edges)
                    && shortest.as_ref().is_none_or(|best| path.len() + 1 < best.len())
                {
                    let mut cycle = vec![(*from, *dependency)];
                    cycle.extend(path);
                    shortest = Some(cycle);
                }
            }
        }
    }
    shortest
}

/// Returns the shortest path between two nodes of a strongly connected component. Each node is paired with the kind of
/// its outgoing edge.
fn shortest_path(
    graph: &Graph,
    from: usize,
    to: usize,
    component: &BTreeSet<usize>,
    allowed: &[Dependency],
) -> Option<Vec<(usize, Dependency)>> {
    let mut predecessor: HashMap<usize, (usize, Dependency)> = HashMap::new();
    let mut queue = VecDeque::from([from]);
    while let Some(node) = queue.pop_front() {
        if node == to {
            let mut path = Vec::new();
            let mut at = to;
            while at != from {
                let (before, dependency) = predecessor.get(&at).copied()?;
                path.push((before, dependency));
                at = before;
            }
            path.reverse();
            return Some(path);
        }
        for (next, dependency) in &graph.edges[node] {
            if allowed.contains(dependency)
                && component.contains(next)
                && *next != from
                && !predecessor.contains_key(next)
            {
                predecessor.insert(*next, (node, *dependency));
                queue.push_back(*next);
            }
        }
    }
    None
}

/// Formats a cycle as `c1/4 [...] -Ww-> c2/7 [...] -Rw-> (back to the first)`, omitting the graph's auxiliary nodes for
/// points in time.
fn describe_cycle(history: &History, cycle: &[(usize, Dependency)]) -> String {
    let mut text = String::new();
    for (node, dependency) in cycle {
        if let Some(txn) = history.txns.get(*node) {
            text.push_str(&format!("{} {:?} -{dependency:?}-> ", txn.label, txn.steps));
        }
    }
    text + "(back to the first)"
}
