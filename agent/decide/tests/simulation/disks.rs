//! Simulates lost data directories, their replacement by older copies, and the backups from which nodes are restored.
//!
//! The cluster must survive the loss of a disk without an operator whenever the other disks provably have every
//! acknowledged commit. `can_recover_without` decides that from the synchronous rules, which state which standbys, and
//! how many, must confirm a commit. The rules list data IDs, and a data directory gets a new ID with every copy,
//! restore or rewind. So a replaced disk does not count for earlier commits. While the cluster uses the oldest protocol
//! version (`state.level` is 0), the rules identify only nodes.
//!
//! `state.history` lists the grants. A grant names a new primary (`holder`), starts its term (`epoch`) and records its
//! WAL position. See `docs/safety.md`, section 3.
//!
//! `rng.chance(n)` is true `n` times in 1,000, and `rng.mostly_short(low, high)` is usually near `low`.
//! `coverage.count` records that a run has reached a situation. The guard is the process that kills a server when its
//! lease expires.

use crate::clock::MS;
use crate::event::Event;
use crate::faults::FaultEvent;
use crate::postgres::{Data, RunState};
use crate::raft::id;
use crate::world::World;
use agent_core::cluster::{EpochRecord, MemberKind, Pledged, Quorum};
use agent_core::ids::{DataId, Epoch};
use agent_core::restorable_backup::RestorableBackup;
use pg_formats::{ControlState, Lsn};

impl World {
    /// Saves a copy of a random running server's data, like a backup or a disk snapshot.
    pub fn save_copy(&mut self) {
        let node = self.rng.index(self.nodes.len());
        let server = &self.nodes[node].server;
        let runs_normally = matches!(server.run, RunState::Primary | RunState::Standby)
            && server.manually_promoted_at.is_none();
        let Some(data) = server.data.filter(|data| runs_normally && !data.diverged) else {
            return;
        };
        // Do not copy WAL from a server that acted as a primary without a grant.
        if self.wal.has_ungranted_wal(data.position) {
            return;
        }
        self.copies.push(data);
    }

    /// Returns the latest backup, if this run has a repository. Its ID is its index in `copies`.
    pub fn newest_backup(&self) -> Option<RestorableBackup> {
        // The simulated backup spans one byte of WAL, which ends at the copy's position, and has a size of 1 GB.
        let newest = self.copies.last().filter(|_| self.plan.repository)?;
        let position = self.wal.position(newest.position);
        Some(RestorableBackup {
            id: (self.copies.len() - 1).to_string(),
            timeline: position.timeline,
            start: Lsn(position.lsn.0 - 1),
            stop: position.lsn,
            bytes: 1 << 30,
            tablespaces: Vec::new(),
            checksums: Some(true),
        })
    }

    /// Returns the data restored from `backup`. The server must still fetch all later WAL.
    pub fn restored(&self, backup: &str) -> Option<Data> {
        let data = *self.copies.get(backup.parse::<usize>().ok()?)?;
        Some(Data {
            unrecovered: true,
            ..data
        })
    }

    /// Returns whether data loss may be injected. The previous version's rules identify nodes by name and would count a
    /// replaced data directory, so no data is lost until all rules list data IDs.
    pub fn may_inject_data_loss(&self) -> bool {
        let state = self.raft.newest();
        state.level > 0 && !state.sync.is_empty() && state.sync.iter().all(|rule| rule.has_data_ids())
    }

    /// Returns the node's data if it is eligible for promotion, now or after a restart.
    pub fn usable_data(&self, node: usize) -> Option<Data> {
        let sim_node = &self.nodes[node];
        sim_node.server.data.filter(|data| {
            let stored = sim_node.disk.data;
            !data.diverged && !stored.broken && !stored.rewound && !self.wal.has_ungranted_wal(data.position)
        })
    }

    /// Returns whether the recorded rules guarantee that the nodes other than `without` have every acknowledged commit.
    /// If so, the cluster must recover without an operator. Inspects the disks directly, regardless of which nodes are
    /// running.
    pub fn can_recover_without(&self, without: &[usize]) -> bool {
        let state = self.raft.newest();
        // `kept_off` is a node that the test keeps powered off.
        let remaining: Vec<(usize, Data)> = (0..self.nodes.len())
            .filter(|node| !without.contains(node) && self.kept_off != Some(*node))
            .filter_map(|node| Some((node, self.usable_data(node)?)))
            .collect();
        // Maps the remaining nodes that still count for `epoch` to their data IDs. A node does not count if it has
        // less WAL now than when a later grant made it the primary, because it has lost some of what it acknowledged.
        let intact_replicas = |epoch: Epoch| -> Pledged {
            let intact = remaining.iter().filter(|(node, data)| {
                let mut grants = state
                    .history
                    .iter()
                    .filter(|entry| entry.epoch > epoch && entry.holder == id(*node));
                state.level == 0
                    || grants.all(|grant| grant.position <= Some(self.wal.position(data.position)))
            });
            intact.map(|(node, data)| (id(*node), Some(data.id))).collect()
        };
        let furthest_remaining_position = remaining
            .iter()
            .map(|(_, data)| self.wal.position(data.position))
            .max();
        // A node that has reached a grant's position has all earlier commits. The exception is a grant that accepted
        // data loss and was followed by a grant at a higher position.
        let is_proved_by_position = |epoch: Epoch| {
            let later_grants = || state.history.iter().filter(|record| record.epoch > epoch);
            let still_valid = |granted: &&EpochRecord| {
                granted.may_have_lost_bytes.is_none()
                    || later_grants()
                        .all(|next| next.epoch <= granted.epoch || next.position <= granted.position)
            };
            let lowest_granted_position = later_grants()
                .filter(still_valid)
                .filter_map(|record| record.position)
                .min();
            state.level > 0
                && lowest_granted_position.is_some()
                && lowest_granted_position <= furthest_remaining_position
        };
        // A rule without data IDs would also match a backup that a node has restored since a failover.
        let has_outdated_names = |quorum: &Quorum| {
            let primary = quorum.primary.filter(|it| it.data.is_none() && state.level > 0);
            let mut later_grants = state.history.iter().filter(|record| record.epoch > quorum.epoch);
            primary.is_some_and(|primary| {
                later_grants.any(|it| it.holder != primary.node && it.position.is_some())
            })
        };
        // No rule covers the data with which the first one began.
        let first_epoch = state.sync.first().map(|rule| rule.epoch);
        let first_grant = state
            .history
            .iter()
            .find(|record| Some(record.epoch) == first_epoch);
        let has_initial_data = first_grant.is_none_or(|grant| {
            state.level == 0
                || grant.position <= furthest_remaining_position
                || is_proved_by_position(grant.epoch)
        });
        // Each rule that may have acknowledged commits needs either enough intact members, or proof by WAL position.
        !remaining.is_empty()
            && has_initial_data
            && Quorum::possible(&state.sync).iter().all(|quorum| {
                (quorum.covered_by(&intact_replicas(quorum.epoch)) && !has_outdated_names(quorum))
                    || is_proved_by_position(quorum.epoch)
            })
    }

    /// Occasionally makes a standby unable to replay all the WAL that it reported before its promotion, and returns
    /// whether it did so.
    ///
    /// The agent kills the server instead of promoting it, and the server restarts with less WAL under the same data
    /// ID. Another node still has that WAL, but may be down.
    pub fn damage_unreplayed_wal(&mut self, node: usize) -> bool {
        // The final check requires a failover after a single fault. With this second fault, only the failed primary
        // might have the WAL.
        if matches!(self.final_check, crate::final_check::FinalCheck::Running { .. })
            // A run that tests a procedure is left undisturbed too.
            || self.scenario.is_some()
            || (self.service.is_some() && !self.standing.are_active())
            // Each enumerated change of primary names all its faults.
            || self.slot.is_some()
        {
            return false;
        }
        // Use the clock to pick about one call in seven. Drawing a random number would change the runs that are known
        // to catch the mutants (deliberate bugs that the simulator must detect).
        let inject_damage =
            self.mutant.is_none() && self.now.is_multiple_of(7) && self.may_inject_data_loss();
        let Some(mut data) = self
            .usable_data(node)
            .filter(|_| inject_damage && self.can_recover_without(&[node]))
        else {
            return false;
        };
        // The WAL stays readable up to about the middle of the node's current timeline.
        let readable_lsn = data.position.lsn.midpoint(self.wal.start(data.position.branch)) + 1;
        // A grant that accepted a loss keeps no synchronous rule. If the only copy of its WAL is then damaged, the
        // cluster rightly waits for an operator.
        let accepted_loss = self
            .raft
            .newest()
            .history
            .iter()
            .any(|grant| grant.may_have_lost_bytes.is_some());
        let other_node_has_wal = (0..self.nodes.len())
            .filter(|other| *other != node)
            .filter_map(|other| self.usable_data(other))
            .any(|other| self.wal.contains(other.position, data.position));
        if readable_lsn >= data.position.lsn || (accepted_loss && !other_node_has_wal) {
            return false;
        }
        self.coverage
            .count("a standby could not replay the WAL that it had pledged");
        self.trace(|| format!("--- n{} can replay only up to {readable_lsn}", node + 1));
        if self.standing.are_active() {
            self.restart_time_limit();
        }
        self.kill_server(node);
        data.position.lsn = readable_lsn;
        self.nodes[node].server.data = Some(data);
        true
    }

    /// Empties a node's disk, or replaces its data with an older copy.
    pub fn lose_disk(&mut self, node: usize) {
        // One time in ten, the disk may be lost even if the cluster then needs an operator.
        let allows_data_loss = self.rng.chance(100);
        let other_has_data =
            (0..self.nodes.len()).any(|other| other != node && self.usable_data(other).is_some());
        if self.nodes[node].kind == MemberKind::Witness
            || !self.may_inject_data_loss()
            || !other_has_data
            || !(allows_data_loss || self.can_recover_without(&[node]))
        {
            return;
        }
        // Half of the time, an older copy takes the place of the lost data.
        let older_copy = if self.copies.is_empty() || self.rng.chance(500) {
            None
        } else {
            Some(*self.rng.pick(&self.copies.clone()))
        };
        self.coverage.count(match older_copy {
            None => "a data directory was emptied",
            Some(_) => "a data directory was swapped for an older copy",
        });
        self.empty_disk(node);
        if let Some(copy) = older_copy {
            let id = self.allocate_data_id(node);
            // A file system snapshot looks like a crashed server, whereas a backup is marked as needing recovery.
            let unrecovered = self.rng.chance(500);
            self.nodes[node].server.data = Some(Data {
                id,
                unrecovered,
                ..copy
            });
        }
        if self.rng.chance(600) {
            // Restart the whole machine. The agent's state survives.
            self.reset_guard(node);
            let delay = self.rng.mostly_short(30, 4_000) * MS;
            self.crash_agent(node, delay);
        } else {
            self.wake_node_loop(node);
        }
    }

    pub fn empty_disk(&mut self, node: usize) {
        self.trace(|| format!("--- n{} loses its data directory", node + 1));
        self.kill_server(node);
        let server = &mut self.nodes[node].server;
        // Operations in progress on the old data directory fail.
        server.generation += 1;
        let lost = server.data.take();
        self.lost_data.extend(lost.map(|data| (node, data)));
    }

    /// Allocates the data ID for a directory that was just initialized, copied, restored or rewound.
    pub fn allocate_data_id(&mut self, node: usize) -> DataId {
        if self.mutant == Some(crate::mutants::Mutant::DataIdentifiedByNode) {
            return DataId(u32::try_from(node).expect("a small number"));
        }
        self.directories += 1;
        DataId(self.directories)
    }

    /// Crashes a new primary before or just after its promotion. With `others_lose_disks`, all other data nodes also
    /// lose their disks, provided that the cluster can recover without them.
    pub fn crash_new_holder(&mut self, node: usize, others_lose_disks: bool) {
        let promoted = self.nodes[node].server.run == RunState::Primary;
        self.coverage.count(match promoted {
            true => "a new lease holder died just after its promotion",
            false => "a new lease holder died before its promotion",
        });
        let downtime = self.rng.mostly_short(100, 6_000) * MS;
        self.power_cycle(node, downtime);
        if !others_lose_disks || !self.may_inject_data_loss() {
            return;
        }
        let other_data_nodes: Vec<usize> = (0..self.nodes.len())
            .filter(|other| *other != node && self.nodes[*other].kind == MemberKind::Data)
            .collect();
        if !self.can_recover_without(&other_data_nodes) {
            return;
        }
        self.coverage
            .count("a new lease holder died, and all others lost their disks");
        for other in other_data_nodes {
            self.empty_disk(other);
            self.reset_guard(other);
            let delay = self.rng.mostly_short(30, 4_000) * MS;
            self.crash_agent(other, delay);
        }
    }

    /// Cuts a machine's power, and restores it after `downtime`.
    pub fn power_cycle(&mut self, node: usize, downtime: u64) {
        self.kill_server(node);
        self.reset_guard(node);
        self.crash_agent(node, downtime);
    }

    /// If `command` is a grant and a crash of the next lease holder is planned, schedules that crash.
    pub fn schedule_holder_crash(&mut self, command: &agent_core::cluster::Command) {
        let agent_core::cluster::Command::ChangeEpoch(change) = command else {
            return;
        };
        // `others` is whether the other nodes also lose their disks. `healed` means that the fault phase is over.
        let Some(others) = self.pending_holder_crash.filter(|_| !self.healed) else {
            return;
        };
        self.pending_holder_crash = None;
        let node = crate::raft::index(change.to);
        let delay = self.rng.mostly_short(0, 300 * MS);
        self.after(delay, Event::Fault(FaultEvent::CrashNewHolder { node, others }));
    }

    /// Returns a copy of `data` as it appears on the target. The control file's state follows the source server's.
    pub fn as_copied(data: Data) -> Data {
        Data {
            unrecovered: true,
            state: match data.state {
                ControlState::InProduction => ControlState::InProduction,
                // A copy of anything but a running primary looks like a running standby.
                _ => ControlState::InArchiveRecovery,
            },
            ..data
        }
    }
}
