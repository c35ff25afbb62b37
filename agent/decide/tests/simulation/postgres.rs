//! A model of PostgreSQL that tracks only WAL positions. It starts, streams, promotes, commits, waits for synchronous
//! standbys and crashes like a real server.
//!
//! Each node has a `Server`. Whatever takes time is a `Step`, which `server_after` schedules and `on_server` executes.
//! The agent writes its settings to an include file, and they take effect only when the server starts or reloads. A
//! `node` is an index into `World::nodes`; `id` and `index` convert between that and a `NodeId`.
//!
//! An epoch is one term of a primary. A `Mutant` or a `Defect` is a deliberate bug that the simulator must detect.

use crate::clock::{MS, Time};
use crate::mutants::Mutant;
use crate::raft::{id, index};
use crate::replay::Backlog;
use crate::tasks::Defect;
use crate::wal::WalPoint;
use crate::world::World;
use agent_core::cluster::Replica;
use agent_core::ids::{DataId, Epoch, NodeId};
use agent_core::time::ClockReading;
use agent_core::timeline_mark::TimelineMark;
use agent_core::view::Upstream;
use agent_decide::node::Conf;
use pg_formats::{ControlState, SystemId, TimelineId};
use redact::Secret;
use std::collections::VecDeque;
use std::rc::Rc;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RunState {
    Down,
    Starting,
    Standby,
    Primary,
    /// A clean shutdown is in progress.
    Stopping,
    /// The server was killed, but some processes have not exited. They do not respond.
    Exiting,
}

/// A parsed `synchronous_standby_names`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SyncNames {
    pub text: String,
    /// The number of listed standbys that must confirm a commit.
    pub k: usize,
    pub names: Vec<String>,
}

impl SyncNames {
    /// Parses text such as `ANY 1 ("n2_e5", "n3_e5")`. Empty text requires no standby.
    pub fn parse(text: &str) -> SyncNames {
        let names = text.split('"').skip(1).step_by(2).map(str::to_owned).collect();
        let k = text.strip_prefix("ANY ").and_then(|rest| rest.split(' ').next());
        SyncNames {
            text: text.to_owned(),
            k: k.map_or(0, |k| k.parse().expect("a number")),
            names,
        }
    }
}

/// The upstream (with its node index) and `synchronous_standby_names` in the configuration file that the agent writes.
type IncludeFile = (Option<(usize, Upstream)>, Rc<SyncNames>);

/// The other settings in the include file.
#[derive(Debug, Clone, Default)]
pub struct Options {
    /// `recovery_min_apply_delay`.
    pub apply_delay: Time,
    pub refuses_clients: bool,
    pub synchronous_slots: Vec<String>,
    /// The password in `primary_conninfo`.
    pub password: Secret,
    /// The upstream, if it is `outside`: it belongs to the source cluster that this cluster follows.
    pub source: Option<Upstream>,
}

/// A WAL sender on the upstream server.
#[derive(Debug)]
pub struct Sender {
    /// The ID of the replication connection.
    pub conn: u64,
    /// The standby.
    pub node: usize,
    /// The standby's `application_name`.
    pub name: String,
    /// The LSN that the standby has confirmed.
    pub flush: u64,
    pub sent: u64,
    /// When the last WAL message arrives at the standby. Later messages cannot overtake it.
    pub last_arrival: Time,
    pub last_reply: Time,
    /// The `synchronous_standby_names` that this WAL sender has loaded.
    pub conf: Rc<SyncNames>,
    /// A configuration reload that was signaled but not yet processed: the time of the signal, and the new names.
    pub pending: Option<(Time, Rc<SyncNames>)>,
}

impl Sender {
    /// Returns whether this standby is in the `synchronous_standby_names` that the WAL sender has loaded.
    pub fn listed(&self) -> bool {
        self.conf.names.contains(&self.name)
    }
}

/// A standby's WAL receiver.
#[derive(Debug)]
pub struct Receiver {
    pub conn: u64,
    pub upstream: usize,
    pub upstream_generation: u64,
    pub name: String,
    /// Since when the upstream has been unreachable or restarted. The receiver notices after a timeout.
    pub broken_since: Option<Time>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CommitOrigin {
    Client,
    /// The first commit of an epoch.
    FirstOfEpoch(Epoch),
}

#[derive(Debug, Clone, Copy)]
pub struct Commit {
    pub position: WalPoint,
    pub origin: CommitOrigin,
}

/// A data directory.
#[derive(Debug, Clone, Copy)]
pub struct Data {
    pub id: DataId,
    pub position: WalPoint,
    /// The timeline in the control file, which can trail that of `position` until the next checkpoint.
    pub control_timeline: u32,
    pub state: ControlState,
    /// The highest timeline known to this data directory, whichever server created it.
    pub newest_timeline: u32,
    /// A copy that no server has recovered yet.
    pub unrecovered: bool,
    /// The directory is marked as diverged, because it was written by a primary that the cluster had not chosen.
    pub diverged: bool,
}

#[derive(Debug)]
pub struct Server {
    /// Incremented whenever the server's processes start or exit.
    pub generation: u64,
    pub run: RunState,
    pub data: Option<Data>,
    /// The upstream in effect, with its node index.
    pub upstream: Option<(usize, Upstream)>,
    /// The `synchronous_standby_names` that the postmaster has loaded.
    pub names: Rc<SyncNames>,
    /// The contents of the include file.
    file: Option<IncludeFile>,
    /// The other settings in the include file, which a reload copies to `options`.
    file_options: Options,
    /// The settings in effect.
    pub options: Options,
    /// The WAL that was received but not replayed yet.
    pub backlog: Backlog,
    /// The server streams from another cluster, which this one follows as a standby cluster.
    pub streams_from_source: bool,
    /// Whether commits wait for standbys, as the checkpointer has published to the backends.
    pub commits_wait: bool,
    pub receiver: Option<Receiver>,
    pub senders: Vec<Sender>,
    /// Commits up to this LSN have been confirmed by enough standbys.
    pub released: u64,
    /// The commits that wait for synchronous standbys.
    pub waiting: VecDeque<Commit>,
    /// The epoch in which the server was promoted.
    pub epoch: Epoch,
    /// The server was started as a primary, and has not accepted clients since. It needs no lease.
    pub is_resuming: bool,
    /// When the server was promoted manually, bypassing the agents.
    pub manually_promoted_at: Option<Time>,
    /// The server was killed but keeps serving, at most until this clock reading.
    pub serves_until: Option<ClockReading>,
    /// The server does not respond from this time until `hung_until`.
    pub hung_since: Time,
    pub hung_until: Time,
    /// Only the postmaster is dead. The sessions continue until this time.
    pub orphaned_until: Option<Time>,
    pub promotion_record: Option<crate::promotion::PromotionRecord>,
    /// The generation that was started without its TCP port.
    pub socket_only: Option<u64>,
    /// How the server is stuck, and in which generation.
    pub stuck: Option<(crate::stuck::Stuck, u64)>,
}

/// An event inside a server.
#[derive(Debug, Clone)]
pub enum Step {
    Started,
    Promoted {
        epoch: Epoch,
        timeline: TimelineId,
        mark: Option<TimelineMark>,
    },
    Checkpointed,
    /// Runs the periodic replication work.
    Tick,
    /// The postmaster has reloaded its configuration.
    Reloaded,
    SenderReloads {
        conn: u64,
    },
    CheckpointerReloads,
    /// The sessions that outlived their postmaster exit.
    OrphansExit,
    /// The lease of a server that survived a kill may have expired.
    StopsResponding,
    /// The server's last process exits.
    LastProcessExits,
    /// A clean shutdown completes, even if the agent that requested it has died.
    Stopped {
        epoch: Epoch,
    },
}

/// The system identifier used in every run.
pub const SYSTEM: SystemId = SystemId(7_000_000_000_000_000_001);
/// The checkpoint that PostgreSQL itself begins after a promotion may take 90% of `checkpoint_timeout`.
const SPREAD_CHECKPOINT: Time = 270_000 * MS;
/// The size of a WAL record that the server or the agent writes.
const RECORD_BYTES: u64 = 100;

impl Server {
    pub fn new() -> Server {
        Server {
            generation: 0,
            run: RunState::Down,
            data: None,
            upstream: None,
            names: Rc::new(SyncNames::parse("")),
            file: None,
            file_options: Options::default(),
            options: Options::default(),
            backlog: Backlog::default(),
            streams_from_source: false,
            commits_wait: false,
            receiver: None,
            senders: Vec::new(),
            released: 0,
            waiting: VecDeque::new(),
            epoch: Epoch(0),
            is_resuming: false,
            manually_promoted_at: None,
            serves_until: None,
            hung_since: 0,
            hung_until: 0,
            orphaned_until: None,
            promotion_record: None,
            socket_only: None,
            stuck: None,
        }
    }

    pub fn position(&self) -> Option<WalPoint> {
        self.data.map(|data| data.position)
    }

    /// Sets the password in `primary_conninfo`. A change restarts the WAL receiver.
    pub fn set_password(&mut self, password: &Secret) {
        if self.options.password != *password {
            self.receiver = None;
        }
        self.file_options.password = password.clone();
        self.options.password = password.clone();
    }

    pub fn writable(&self) -> bool {
        self.run == RunState::Primary || self.orphaned_until.is_some()
    }
}

impl World {
    /// Returns the upstream in `conf` with its node index, or `None` unless it is a node of this cluster.
    fn upstream_of(&self, conf: &Conf) -> Option<(usize, Upstream)> {
        let mut upstream = conf.upstream.clone()?;
        if self.mutant == Some(Mutant::NameWithoutEpoch) {
            upstream.application_name = without_epoch(&upstream.application_name);
        }
        let number: u64 = upstream.host.strip_prefix('n')?.parse().ok()?;
        Some((index(NodeId(number)), upstream))
    }

    /// Returns the settings in `conf`. With `Defect::PromotionAdmitsClients`, only a primary refuses clients.
    fn options_of(&self, node: usize, conf: &Conf) -> Options {
        Options {
            apply_delay: conf.apply_delay_ms * MS,
            synchronous_slots: conf.synchronous_slots.clone(),
            refuses_clients: conf.refuse_clients
                && (self.plan.defect != Some(Defect::PromotionAdmitsClients)
                    || self.nodes[node].server.run == RunState::Primary),
            password: self.state(node).secrets.replication_password.clone(),
            source: conf.upstream.clone().filter(|upstream| upstream.outside),
        }
    }

    /// Returns the `synchronous_standby_names` in `conf`, as altered by any mutant.
    fn names_of(&self, conf: &Conf) -> SyncNames {
        let mut names = SyncNames::parse(&conf.synchronous_standby_names);
        match self.mutant {
            Some(Mutant::NameWithoutEpoch) => {
                for name in &mut names.names {
                    *name = without_epoch(name);
                }
            }
            // A standby normally lists a name that never connects, so that it cannot acknowledge commits if it is
            // promoted.
            Some(Mutant::StandbyWithoutRule) if names.text.contains("no_such_standby") => {
                names = SyncNames::parse("");
            }
            _ => {}
        }
        names
    }

    /// Starts the server as a standby after a random delay. Does nothing if it has no data or still has processes.
    pub fn start_server(&mut self, node: usize, conf: &Conf) {
        // `broken` means that a rewind was started and has not succeeded.
        if self.nodes[node].disk.data.broken {
            self.violation(&format!(
                "n{} starts a server on an incomplete data directory",
                node + 1
            ));
        }
        let upstream = self.upstream_of(conf);
        let names = Rc::new(self.names_of(conf));
        let delay = self.draw_duration(30 * MS, 400 * MS);
        let options = self.options_of(node, conf);
        self.advance_replay(node);
        let server = &mut self.nodes[node].server;
        if server.data.is_none() || server.run != RunState::Down || server.orphaned_until.is_some() {
            return;
        }
        server.generation += 1;
        server.run = RunState::Starting;
        server.promotion_record = None;
        server.file_options = options.clone();
        server.options = options;
        server.file = Some((upstream.clone(), names.clone()));
        server.upstream = upstream;
        server.commits_wait = !names.names.is_empty();
        server.names = names;
        server.released = 0;
        server.epoch = Epoch(0);
        if let Some(data) = &mut server.data {
            data.state = ControlState::InArchiveRecovery;
            data.unrecovered = false;
        }
        self.server_after(node, delay, Step::Started);
    }

    /// Signals the server to reload its configuration. Returns the delay until the postmaster has done so.
    pub fn reload_server(&mut self, node: usize, conf: &Conf) -> Time {
        self.nodes[node].server.file = Some((self.upstream_of(conf), Rc::new(self.names_of(conf))));
        self.nodes[node].server.file_options = self.options_of(node, conf);
        let delay = self.draw_duration(MS, 20 * MS);
        self.server_after(node, delay, Step::Reloaded);
        delay
    }

    /// Kills all of the server's processes immediately.
    pub fn kill_server(&mut self, node: usize) {
        let server = &mut self.nodes[node].server;
        if server.run == RunState::Down && server.orphaned_until.is_none() {
            return;
        }
        server.generation += 1;
        server.run = RunState::Down;
        server.is_resuming = false;
        server.senders.clear();
        server.streams_from_source = false;
        server.receiver = None;
        server.waiting.clear();
        server.orphaned_until = None;
        server.manually_promoted_at = None;
        server.serves_until = None;
        server.hung_until = 0;
        // A dead server needs nothing to enforce its lease, and is no longer frozen by its guard process.
        self.nodes[node].unguarded = false;
        self.continue_server(node);
        self.trace(|| format!("n{} server exited", node + 1));
    }

    /// Kills only the postmaster. That does not stop writes, because a primary's sessions keep running for a while.
    pub fn kill_postmaster(&mut self, node: usize) {
        if self.nodes[node].server.run != RunState::Primary {
            self.kill_server(node);
            return;
        }
        let until = self.now + 8_000 * MS;
        let server = &mut self.nodes[node].server;
        server.run = RunState::Down;
        server.orphaned_until = Some(until);
        self.server_after(node, 8_000 * MS, Step::OrphansExit);
    }

    /// Executes a scheduled event of the node's server.
    pub fn on_server(&mut self, node: usize, step: Step) {
        match step {
            // A primary that restarts in place is already running.
            Step::Started if self.nodes[node].server.run != RunState::Starting => {}
            Step::Started => {
                self.nodes[node].server.run = RunState::Standby;
                self.server_after(node, 0, Step::Tick);
                self.wake_node_loop(node);
            }
            Step::Promoted {
                epoch,
                timeline,
                mark,
            } => self.promoted(node, epoch, timeline, mark),
            Step::Checkpointed => {
                let server = &mut self.nodes[node].server;
                if let Some(data) = &mut server.data {
                    data.control_timeline = self.wal.timeline(data.position.branch);
                    data.state = ControlState::InProduction;
                }
            }
            Step::Tick => self.tick_server(node),
            Step::Reloaded => self.reloaded(node),
            Step::SenderReloads { conn } => {
                if let Some(sender) = self.nodes[node]
                    .server
                    .senders
                    .iter_mut()
                    .find(|s| s.conn == conn)
                {
                    sender.reload();
                }
            }
            Step::CheckpointerReloads => {
                let server = &mut self.nodes[node].server;
                server.commits_wait = !server.names.names.is_empty();
                if !server.commits_wait {
                    // The checkpointer releases all waiting commits.
                    let all: Vec<Commit> = server.waiting.drain(..).collect();
                    for commit in all {
                        self.acknowledge(node, commit);
                    }
                }
            }
            Step::OrphansExit | Step::LastProcessExits => self.kill_server(node),
            Step::StopsResponding => self.stop_responding_at_deadline(node),
            Step::Stopped { epoch } => self.shut_down(node, epoch),
        }
    }

    /// Completes a promotion: the standby begins `timeline` as a new branch of the WAL, and becomes writable.
    fn promoted(&mut self, node: usize, epoch: Epoch, timeline: TimelineId, mark: Option<TimelineMark>) {
        let server = &self.nodes[node].server;
        let (RunState::Standby, Some(data)) = (server.run, server.data) else {
            return;
        };
        // This occasionally injects a fault that kills the server before its promotion.
        if self.damage_unreplayed_wal(node) {
            return;
        }
        self.check_true_history(node);
        let branch = self.wal.begin(timeline.0, Some(data.position));
        self.wal.set_mark(branch, mark);
        self.checks.writers.insert(branch, data.id);
        let position = WalPoint {
            branch,
            lsn: data.position.lsn + RECORD_BYTES,
        };
        let server = &mut self.nodes[node].server;
        server.run = RunState::Primary;
        server.epoch = epoch;
        server.backlog = Backlog::default();
        server.receiver = None;
        server.data = Some(Data {
            position,
            newest_timeline: timeline.0,
            state: ControlState::InProduction,
            ..data
        });
        self.trace(|| format!("n{} is writable in epoch {epoch} at {position:?}", node + 1));
        self.server_after(node, SPREAD_CHECKPOINT, Step::Checkpointed);
        self.check_promotion(node, epoch, position);
        self.wake_node_loop(node);
    }

    /// Applies the include file in the postmaster. Each WAL sender and the checkpointer follow after a delay of their
    /// own.
    fn reloaded(&mut self, node: usize) {
        let now = self.now;
        let Some((upstream, names)) = self.nodes[node].server.file.clone() else {
            return;
        };
        self.advance_replay(node);
        let server = &mut self.nodes[node].server;
        let options = server.file_options.clone();
        server.set_password(&options.password);
        server.is_resuming &= options.refuses_clients;
        server.streams_from_source &= options.source.is_some();
        server.options = options;
        if server.upstream != upstream {
            server.receiver = None;
            server.upstream = upstream;
        }
        // The rest applies a change of `synchronous_standby_names`.
        if server.names == names {
            return;
        }
        server.names = names.clone();
        let mut conns = Vec::new();
        for sender in &mut server.senders {
            sender.pending = Some((now, names.clone()));
            conns.push(sender.conn);
        }
        for conn in conns {
            let delay = self.draw_duration(0, 300 * MS);
            self.server_after(node, delay, Step::SenderReloads { conn });
        }
        let delay = self.draw_duration(0, 500 * MS);
        self.server_after(node, delay, Step::CheckpointerReloads);
    }

    /// Writes one commit of `size` bytes, unless the server cannot write. Its session waits for standbys if
    /// `synchronous_standby_names` requires that.
    pub fn commit(&mut self, node: usize, size: u64, origin: CommitOrigin) -> Option<WalPoint> {
        let now = self.now;
        // `halted` is set while the guard, the process that enforces the lease, has frozen the server.
        if self.nodes[node].host_frozen || self.nodes[node].halted.is_some() {
            return None;
        }
        let server = &mut self.nodes[node].server;
        if !server.writable() || server.hung_until > now {
            return None;
        }
        let data = server.data.as_mut()?;
        data.position.lsn += size.max(1);
        let commit = Commit {
            position: data.position,
            origin,
        };
        if !server.commits_wait || commit.position.lsn <= server.released {
            self.acknowledge(node, commit);
        } else {
            server.waiting.push_back(commit);
        }
        self.send_wal(node);
        Some(commit.position)
    }

    /// Writes a commit with `synchronous_commit = local`.
    pub fn commit_locally(&mut self, node: usize) -> WalPoint {
        let data = self.nodes[node].server.data.as_mut().expect("a primary has data");
        data.position.lsn += RECORD_BYTES;
        let position = data.position;
        self.send_wal(node);
        position
    }

    /// Acknowledges a commit to its session.
    pub fn acknowledge(&mut self, node: usize, commit: Commit) {
        self.check_acknowledged(node, commit);
        if let CommitOrigin::FirstOfEpoch(epoch) = commit.origin {
            self.schedule_first_commit_ack(node, epoch, commit.position);
        }
    }

    /// Returns the data directories that contain a commit, including lost ones, for the invariant checks.
    pub fn replicas_with(&self, commit: WalPoint) -> Vec<Replica> {
        let existing = (0..self.nodes.len()).filter_map(|node| Some((node, self.nodes[node].server.data?)));
        existing
            .chain(self.lost_data.iter().copied())
            .filter(|(_, data)| self.wal.contains(data.position, commit))
            .map(|(node, data)| Replica {
                node: id(node),
                data: Some(data.id),
            })
            .collect()
    }
}

impl Sender {
    pub fn reload(&mut self) {
        if let Some((_, conf)) = self.pending.take() {
            self.conf = conf;
        }
    }
}

/// Removes the epoch from a standby's name, such as the `_e5` of `n2_e5`.
fn without_epoch(name: &str) -> String {
    name.rsplit_once("_e")
        .map_or_else(|| name.to_owned(), |(node, _)| node.to_owned())
}
