//! The dependency graph between transactions that append to lists and read them.
//!
//! An edge from A to B means that A must precede B in any serial order. The list append checker searches this graph for
//! cycles, because a cycle proves that no such order exists.

use super::{Nanos, Txn, TxnOutcome};
use std::collections::{BTreeMap, HashMap};

/// The reason why one transaction precedes another.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Dependency {
    /// Write-write: the first appended the element before the second's.
    Ww,
    /// Write-read: the first appended the last element that the second read.
    Wr,
    /// Read-write: the first read a list before the second appended to it.
    Rw,
    /// The first finished before the second began. Also used between time nodes.
    RealTime,
}

/// Transactions whose lists do not contradict each other.
pub struct History<'a> {
    pub txns: &'a [Txn],
    /// The final elements of each list.
    pub orders: &'a BTreeMap<u32, Vec<u64>>,
    /// The index in `txns` of the transaction that appended each `(list, element)`.
    pub appended: &'a HashMap<(u32, u64), usize>,
}

/// The outgoing edges of each node. The first nodes are the transactions. The rest are time nodes, which stand for the
/// commit times and encode the real-time order.
pub struct Graph {
    pub edges: Vec<Vec<(usize, Dependency)>>,
}

impl Graph {
    pub fn new(history: &History) -> Graph {
        let mut graph = Graph {
            edges: vec![Vec::new(); history.txns.len()],
        };
        graph.add_list_edges(history);
        graph.add_real_time_edges(history.txns);
        for edges in &mut graph.edges {
            edges.sort_unstable();
            edges.dedup();
        }
        graph
    }

    fn add(&mut self, from: usize, to: usize, dependency: Dependency) {
        if from != to {
            self.edges[from].push((to, dependency));
        }
    }

    /// Adds the edges between the writers of adjacent elements. Also places each committed reader after the writer of
    /// the last element that it saw, and before the writer of the next one.
    fn add_list_edges(&mut self, history: &History) {
        let writer = |list: u32, element: Option<&u64>| {
            element.and_then(|element| history.appended.get(&(list, *element)).copied())
        };
        for (list, elements) in history.orders {
            for pair in elements.windows(2) {
                if let (Some(first), Some(second)) = (writer(*list, pair.first()), writer(*list, pair.get(1)))
                {
                    self.add(first, second, Dependency::Ww);
                }
            }
        }
        let committed = history
            .txns
            .iter()
            .enumerate()
            .filter(|(_, txn)| txn.outcome == TxnOutcome::Committed);
        for (reader, txn) in committed {
            for (list, elements) in txn.reads() {
                if let Some(before) = writer(list, elements.last()) {
                    self.add(before, reader, Dependency::Wr);
                }
                let next = history
                    .orders
                    .get(&list)
                    .and_then(|order| order.get(elements.len()));
                if let Some(after) = writer(list, next) {
                    self.add(reader, after, Dependency::Rw);
                }
            }
        }
    }

    /// Adds the real-time order. One edge per pair would be quadratic, so this uses a chain of time nodes. Each
    /// transaction points to the node for its end, and each time node points to the next and to the transactions that
    /// began after it.
    fn add_real_time_edges(&mut self, txns: &[Txn]) {
        let mut ends: Vec<(Nanos, usize)> = txns
            .iter()
            .enumerate()
            .filter(|(_, txn)| txn.outcome == TxnOutcome::Committed)
            .map(|(index, txn)| (txn.returned, index))
            .collect();
        ends.sort_unstable();
        let first_time_node = self.edges.len();
        self.edges.extend((0..ends.len()).map(|_| Vec::new()));
        for (i, (_, txn)) in ends.iter().enumerate() {
            self.edges[*txn].push((first_time_node + i, Dependency::RealTime));
            if i + 1 < ends.len() {
                self.edges[first_time_node + i].push((first_time_node + i + 1, Dependency::RealTime));
            }
        }
        for (index, txn) in txns.iter().enumerate() {
            let ended_before = ends.partition_point(|(end, _)| *end < txn.invoked);
            if ended_before > 0 {
                self.edges[first_time_node + ended_before - 1].push((index, Dependency::RealTime));
            }
        }
    }

    /// Returns the strongly connected components with more than one node, using only the edges that `allowed` accepts.
    /// This is Tarjan's algorithm without recursion.
    pub fn strongly_connected_components(&self, allowed: impl Fn(Dependency) -> bool) -> Vec<Vec<usize>> {
        let mut tarjan = Tarjan::new(self.edges.len());
        let mut components = Vec::new();
        for root in 0..self.edges.len() {
            if tarjan.seen(root) {
                continue;
            }
            // This stack replaces recursion. Each entry is a node and the position of its next edge to examine.
            let mut work = vec![(root, 0)];
            tarjan.enter(root);
            while let Some((node, edge)) = work.pop() {
                let mut descend = None;
                for (offset, (to, dependency)) in self.edges[node].iter().enumerate().skip(edge) {
                    if !allowed(*dependency) {
                        continue;
                    }
                    if !tarjan.seen(*to) {
                        descend = Some((offset, *to));
                        break;
                    }
                    tarjan.update_lowlink(node, *to);
                }
                if let Some((offset, to)) = descend {
                    // Revisit this edge after the descent, when the lowlink of `to` is known.
                    work.push((node, offset));
                    work.push((to, 0));
                    tarjan.enter(to);
                } else if let Some(component) = tarjan.leave(node) {
                    components.push(component);
                }
            }
        }
        components
    }
}

/// The state of Tarjan's algorithm. `index`, `low` and `on_stack` have one entry per node.
struct Tarjan {
    /// The order in which the search reached each node, or `None` if it has not reached the node yet.
    index: Vec<Option<usize>>,
    /// Each node's lowlink: the lowest `index` known to be reachable from it among the nodes on the stack.
    low: Vec<usize>,
    on_stack: Vec<bool>,
    stack: Vec<usize>,
    /// The `index` for the next node that the search reaches.
    next: usize,
}

impl Tarjan {
    fn new(count: usize) -> Tarjan {
        Tarjan {
            index: vec![None; count],
            low: vec![0; count],
            on_stack: vec![false; count],
            stack: Vec::new(),
            next: 0,
        }
    }

    fn seen(&self, node: usize) -> bool {
        self.index[node].is_some()
    }

    fn enter(&mut self, node: usize) {
        self.index[node] = Some(self.next);
        self.low[node] = self.next;
        self.next += 1;
        self.stack.push(node);
        self.on_stack[node] = true;
    }

    fn update_lowlink(&mut self, node: usize, to: usize) {
        if self.on_stack[to] {
            self.low[node] = self.low[node].min(self.low[to]);
        }
    }

    /// Pops the component whose root is `node`, and returns it if it has more than one node.
    fn leave(&mut self, node: usize) -> Option<Vec<usize>> {
        if Some(self.low[node]) != self.index[node] {
            return None;
        }
        let start = self.stack.iter().rposition(|member| *member == node)?;
        let component = self.stack.split_off(start);
        for member in &component {
            self.on_stack[*member] = false;
        }
        (component.len() > 1).then_some(component)
    }
}
