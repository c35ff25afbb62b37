//! Simulates streaming replication.
//!
//! A standby connects to its upstream server. This creates a `Receiver` on the standby and a `Sender` on the upstream,
//! which share the connection number `conn`. The upstream sends WAL (`send_wal`), the standby stores it (`on_wal`) and
//! reports its flush position (`send_feedback`), and the upstream acknowledges the commits that enough standbys have
//! confirmed (`on_flushed`).
//!
//! Nodes are indexes into `World::nodes`. A field such as `hung_until` holds the time at which an injected fault ends.
//! `net.is_open` tests a link in one direction, `is_connected` in both, and `reaches` whether a new connection can be
//! opened. `wal.contains(a, b)` means that the history up to `a` includes `b`.

use crate::clock::{MS, Time};
use crate::event::Event;
use crate::postgres::{Data, Receiver, RunState, Sender, Step};
use crate::wal::WalPoint;
use crate::world::World;

/// Either end drops a replication connection that has been broken for this long.
const CONNECTION_TIMEOUT: Time = 1_500 * MS;

impl World {
    /// Runs a server's periodic work: connects to its upstream, drops dead connections and resends WAL.
    pub fn tick_server(&mut self, node: usize) {
        self.server_after(node, 100 * MS, Step::Tick);
        if self.nodes[node].server.run == RunState::Standby {
            self.tick_standby(node);
        }
        let server = &mut self.nodes[node].server;
        if server.senders.is_empty() {
            return;
        }
        let now = self.now;
        let nodes = &self.nodes;
        // A sender whose receiver is gone notices that at once if the network works, and otherwise after the timeout.
        let dead_connections: Vec<u64> = nodes[node]
            .server
            .senders
            .iter()
            .filter(|sender| {
                let has_receiver = nodes[sender.node]
                    .server
                    .receiver
                    .as_ref()
                    .is_some_and(|r| r.conn == sender.conn);
                !has_receiver
                    && (self.net.is_connected(node, sender.node)
                        || now > sender.last_reply + CONNECTION_TIMEOUT)
            })
            .map(|sender| sender.conn)
            .collect();
        self.nodes[node]
            .server
            .senders
            .retain(|sender| !dead_connections.contains(&sender.conn));
        self.send_wal(node);
    }

    /// Checks a standby's replication connection and sends feedback on it, or connects if there is none.
    fn tick_standby(&mut self, node: usize) {
        // This standby replicates from another cluster, not from a node of this one.
        if self.nodes[node].server.options.source.is_some() {
            return self.stream_from_source_cluster(node);
        }
        let now = self.now;
        if let Some(receiver) = &self.nodes[node].server.receiver {
            let upstream = receiver.upstream;
            let link_works = self.net.is_connected(node, upstream) && self.net.has_open_port(upstream);
            let upstream_server = &self.nodes[upstream].server;
            let sender_is_gone = link_works
                && !upstream_server
                    .senders
                    .iter()
                    .any(|sender| sender.conn == receiver.conn);
            let (conn, same_upstream_process) = (
                receiver.conn,
                upstream_server.generation == receiver.upstream_generation,
            );
            let receiver = self.nodes[node]
                .server
                .receiver
                .as_mut()
                .expect("the receiver was checked above");
            // The connection is broken while the link is cut, or once the upstream server has exited or restarted.
            if link_works && same_upstream_process {
                receiver.broken_since = None;
            } else {
                receiver.broken_since.get_or_insert(now);
            }
            if sender_is_gone
                || receiver
                    .broken_since
                    .is_some_and(|since| now - since > CONNECTION_TIMEOUT)
            {
                self.nodes[node].server.receiver = None;
                self.wake_node_loop(node);
            } else {
                self.send_feedback(node, conn);
            }
            return;
        }
        self.connect(node);
    }

    /// Opens a replication connection to the standby's upstream, if PostgreSQL could do so now.
    fn connect(&mut self, node: usize) {
        let now = self.now;
        let server = &self.nodes[node].server;
        let Some((upstream, conninfo)) = server.upstream.clone() else {
            return;
        };
        let Some(local) = server.position() else { return };
        // PostgreSQL starts a WAL receiver only after it has replayed its local WAL.
        if !self.has_replayed_all(node) {
            return;
        }
        let upstream = if self.misrouted_until > now {
            self.misrouted_upstream(node, upstream)
        } else {
            upstream
        };
        let upstream_server = &self.nodes[upstream].server;
        // A standby can cascade the WAL that it receives, and serve a pledged node that is catching up.
        let is_catching_up = conninfo.application_name.ends_with("_catchup");
        let cascades = upstream_server.run == RunState::Standby
            && !self.nodes[upstream].has_closed_port
            && !self.is_socket_only(upstream)
            && (is_catching_up || upstream_server.receiver.is_some() || self.source_cluster_data().is_some());
        // The upstream must have WAL to send, respond, accept the login and be reachable.
        if !(upstream_server.run == RunState::Primary || cascades)
            || upstream_server.hung_until > now
            || !self.accepts_password(upstream, &self.nodes[node].server.options.password)
            // The previous connection still holds the replication slot.
            || upstream_server.senders.iter().any(|sender| sender.node == node)
            // The upstream's whole machine is frozen, or only its server is (`halted`).
            || self.nodes[upstream].host_frozen
            || self.nodes[upstream].halted.is_some()
            || !self.net.reaches(node, upstream, now)
 || !self.net.has_open_port(upstream)
        {
            return;
        }
        let generation = upstream_server.generation;
        let Some(remote) = upstream_server.position() else {
            return;
        };
        // PostgreSQL itself checks only that the timeline numbers are compatible.
        if !self.wal.would_stream(remote, local) {
            return;
        }
        // Ungranted WAL was written after a manual promotion, which bypassed the agents. Its timeline can share a number
        // with any other, and a standby of one finds no valid record on the other. `check_may_follow` verifies that no
        // agent sets up such a connection. One that is misrouted is outside the model (docs/safety.md, section 6).
        if (self.wal.has_ungranted_wal(local) || self.wal.has_ungranted_wal(remote))
            && !self.wal.contains(remote, local)
        {
            return;
        }
        if !self.wal.contains(remote, local) {
            self.violation(&format!(
                "n{} at {local:?} streams from n{} at {remote:?}: two histories share one timeline ID",
                node + 1,
                upstream + 1
            ));
        }
        if !self.fetch_history(node, remote) {
            return;
        }
        // The connection succeeds. Create both of its ends.
        self.connections += 1;
        let conn = self.connections;
        self.nodes[node].server.receiver = Some(Receiver {
            conn,
            upstream,
            upstream_generation: generation,
            name: conninfo.application_name.clone(),
            broken_since: None,
        });
        let conf = self.nodes[upstream].server.names.clone();
        self.nodes[upstream].server.senders.push(Sender {
            conn,
            node,
            name: conninfo.application_name,
            flush: local.lsn,
            sent: 0,
            last_arrival: now,
            last_reply: now,
            conf,
            pending: None,
        });
        self.send_wal(upstream);
        self.wake_node_loop(node);
        self.wake_node_loop(upstream);
    }

    /// Returns the server that a connection to `upstream` actually reaches while routing is faulty.
    fn misrouted_upstream(&mut self, node: usize, upstream: usize) -> usize {
        let primaries: Vec<usize> = (0..self.nodes.len())
            .filter(|other| *other != node && self.nodes[*other].server.run == RunState::Primary)
            .collect();
        if primaries.is_empty() {
            upstream
        } else {
            *self.rng.pick(&primaries)
        }
    }

    /// Sends the server's new WAL to each connected standby that can receive it now.
    pub fn send_wal(&mut self, node: usize) {
        let Some(point) = self.nodes[node].server.position() else {
            return;
        };
        for sender_index in 0..self.nodes[node].server.senders.len() {
            let to = self.nodes[node].server.senders[sender_index].node;
            // Skip a standby that a fault starves of WAL, that is unreachable, or that has been sent everything.
            if self.nodes[to].starved_until > self.now
                || !self.net.is_open(node, to)
                || !self.net.has_open_port(node)
                || self.nodes[node].server.senders[sender_index].sent >= point.lsn
            {
                continue;
            }
            let delay = self.net.delay(&mut self.rng);
            let sender = &mut self.nodes[node].server.senders[sender_index];
            sender.sent = point.lsn;
            // Messages arrive in order, so this one arrives after the previous one.
            sender.last_arrival = (sender.last_arrival + 1).max(self.now + delay);
            let (conn, when) = (sender.conn, sender.last_arrival - self.now);
            self.after(
                when,
                Event::Wal {
                    to,
                    conn,
                    place: point,
                },
            );
        }
    }

    /// Handles the arrival of WAL up to `point` at standby `to`. Ignores it if the connection `conn` has closed.
    pub fn on_wal(&mut self, to: usize, conn: u64, point: WalPoint) {
        let server = &self.nodes[to].server;
        if server.run != RunState::Standby
            || server
                .receiver
                .as_ref()
                .is_none_or(|receiver| receiver.conn != conn)
        {
            return;
        }
        if self.receive_wal(to, point) {
            self.send_feedback(to, conn);
        }
    }

    /// Flushes the WAL up to `point`. Returns whether any of it was new.
    pub fn receive_wal(&mut self, node: usize, point: WalPoint) -> bool {
        let is_new = |data: &Data| data.position.branch != point.branch || data.position.lsn < point.lsn;
        let Some(data) = self.nodes[node].server.data.filter(is_new) else {
            return false;
        };
        self.queue_for_replay(node);
        let timeline = self.wal.timeline(point.branch);
        self.nodes[node].server.data = Some(Data {
            position: point,
            control_timeline: timeline,
            newest_timeline: data.newest_timeline.max(timeline),
            ..data
        });
        true
    }

    /// Sends the standby's flush position to its upstream.
    fn send_feedback(&mut self, node: usize, conn: u64) {
        let server = &self.nodes[node].server;
        let (Some(receiver), Some(point)) = (&server.receiver, server.position()) else {
            return;
        };
        let upstream = receiver.upstream;
        if !self.net.is_open(node, upstream) || !self.net.has_open_port(upstream) {
            return;
        }
        let flush_delay = if self.nodes[node].slow_until > self.now {
            self.rng.between(5, 400) * MS
        } else {
            self.draw_duration(50, 3 * MS)
        };
        let delay = flush_delay + self.net.delay(&mut self.rng);
        let sent = self.now + flush_delay;
        self.after(
            delay,
            Event::Flushed {
                to: upstream,
                conn,
                lsn: point.lsn,
                sent,
            },
        );
    }

    /// Handles a standby's flush position on upstream `to`, and acknowledges the commits that enough standbys have
    /// confirmed. `sent` is when the standby sent it.
    pub fn on_flushed(&mut self, to: usize, conn: u64, lsn: u64, sent: Time) {
        let server = &mut self.nodes[to].server;
        let Some(sender_index) = server.senders.iter().position(|sender| sender.conn == conn) else {
            return;
        };
        let sender = &mut server.senders[sender_index];
        (sender.flush, sender.last_reply) = (sender.flush.max(lsn), self.now);
        // A WAL sender reloads its configuration before it reads feedback that was sent after the signal.
        if sender
            .pending
            .as_ref()
            .is_some_and(|(signaled_at, _)| sent > *signaled_at)
        {
            sender.reload();
        }
        let sender = &server.senders[sender_index];
        // Only standbys that are listed in `synchronous_standby_names` can confirm commits.
        if !sender.listed() {
            return;
        }
        let required_standbys = sender.conf.k;
        let mut flushed: Vec<u64> = server
            .senders
            .iter()
            .filter(|sender| sender.listed())
            .map(|sender| sender.flush)
            .collect();
        if required_standbys == 0 || flushed.len() < required_standbys {
            return;
        }
        // With `ANY k`, commits are confirmed up to the k-th highest flush position. `released` holds that LSN.
        flushed.sort_unstable_by(|a, b| b.cmp(a));
        server.released = server.released.max(flushed[required_standbys - 1]);
        while let Some(commit) = self.nodes[to].server.waiting.front().copied() {
            if commit.position.lsn > self.nodes[to].server.released {
                break;
            }
            self.nodes[to].server.waiting.pop_front();
            self.acknowledge(to, commit);
        }
    }
}
