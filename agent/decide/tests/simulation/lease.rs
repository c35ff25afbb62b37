//! Simulates the agent's lease thread. `docs/safety.md`, section 2, describes the protocol.
//!
//! The lease is one node's time-limited permission to be primary for an epoch (a term). That node, the holder, keeps
//! sending renewals to the voters. A voter that grants one promises to support no later epoch for a fixed time, and is
//! "bound" until then. A restarted voter has forgotten its promises, so it stays in quarantine for as long as the
//! longest could last.
//!
//! If no majority renews the lease in time, the holder fences (kills) its server. It then broadcasts a receipt, which
//! confirms the stop and ends the promises early.
//!
//! Before the next epoch starts, the coordinator asks the nodes to release the old one. A node that is no longer bound
//! writes a pledge to disk never to support an earlier epoch, disconnects from its upstream, and replies with its WAL
//! position.
//!
//! Throughout, `node` is the index of the acting node, and `incarnation` counts the starts of its agent. A branch on a
//! `Mutant` is a deliberate bug that the simulator must detect, and is not part of the protocol.

use crate::catch_up::CatchUpMutant;
use crate::clock::MS;
use crate::event::{Event, Msg, ReleaseRequest, Timer};
use crate::faults::FaultEvent;
use crate::mutants::Mutant;
use crate::postgres::RunState;
use crate::raft::id;
use crate::world::World;
use agent_core::cluster::{Command, Release};
use agent_core::ids::Epoch;
use agent_core::lease::{Holder, RenewAnswer};
use agent_core::view::FenceReceipt;
use agent_decide::cluster::PrimaryWalReport;
use agent_decide::node::Conf;
use pg_formats::{Position, TimelineId};
use std::time::Duration;

/// The interval of probes: the renewals without a promise that an agent sends while its server is suspended (frozen).
const PROBE_EVERY: Duration = Duration::from_millis(50);

impl World {
    /// Reacts to a newly applied state. If this node holds a new epoch, it starts renewing immediately.
    pub fn follow_epoch(&mut self, node: usize) {
        let state = self.state(node);
        let me = id(node);
        let local_time = self.reading(node);
        // Store the longest promise that this voter may make, because it determines the quarantine after a restart.
        let limit = self.nodes[node]
            .disk
            .promise_limit
            .max(state.settings.timing.promise());
        self.nodes[node].disk.promise_limit = limit;
        // Only a mutant waits here, for host names to resolve.
        if self.waits_for_names(node) {
            return;
        }
        let agent = self.agent(node);
        agent.voter.allow_promises(limit);
        // The node must be the holder, and must neither have fenced this epoch nor have pledged to a later one.
        let holds_epoch =
            state.holder == Some(me) && agent.fenced < state.epoch && agent.voter.pledge() <= state.epoch;
        // There is also nothing to do if the agent already renews this epoch.
        if !holds_epoch
            || agent
                .holder
                .as_ref()
                .is_some_and(|holder| holder.epoch() == state.epoch)
        {
            return;
        }
        let lease = state.settings.timing.lease();
        let previous_lease = agent.holder.replace(Holder::new(state.epoch, lease));
        // The previous epoch's server may keep running until that lease expires.
        agent.old_deadline = previous_lease
            .filter(|holder| holder.is_valid(local_time))
            .and_then(|holder| holder.deadline());
        let epoch = state.epoch;
        self.agent_after(node, 0, Timer::Renew { epoch });
    }

    /// Sends a renewal of `epoch` to every voter, and schedules the next one.
    pub fn renew(&mut self, node: usize, epoch: Epoch) {
        let state = self.state(node);
        let local_time = self.reading(node);
        let incarnation = self.nodes[node].incarnation;
        let timing = state.settings.timing;
        let mutant = self.mutant;
        if state.epoch != epoch || state.holder != Some(id(node)) {
            return;
        }
        // If the lease is running out, ask the guard (the process that kills the server at the deadline) to freeze the
        // server first, so that the lease can resume.
        self.defer_kill(node);
        let agent = self.agent(node);
        // `renewal` is the round number of the renewal to send, or `None` if the lease has ended.
        let (mut renewal, mut is_probe) = (None, false);
        if let Some(holder) = agent.holder.as_mut().filter(|holder| holder.epoch() == epoch) {
            holder.set_lease(timing.lease());
            let next = holder.renew(local_time);
            (renewal, is_probe) = (next.map(|it| it.round), next.is_some_and(|it| it.is_probe));
        }
        if mutant == Some(Mutant::RenewAfterFence) && renewal.is_none() {
            renewal = Some(u64::MAX);
        }
        self.arm_deadline(node);
        let Some(round) = renewal else { return };
        let msg = Msg::Renew {
            epoch,
            round,
            incarnation,
            promise: if is_probe {
                Duration::ZERO
            } else {
                timing.promise()
            },
        };
        for voter in state.voters.all() {
            self.send(node, crate::raft::index(voter), msg.clone());
        }
        let interval = self.nodes[node].clock.until_any(
            self.now,
            local_time.plus(if is_probe { PROBE_EVERY } else { timing.renew() }),
        );
        self.agent_after(node, interval, Timer::Renew { epoch });
    }

    /// Answers a renewal as a voter.
    pub fn on_renew(
        &mut self,
        node: usize,
        from: usize,
        epoch: Epoch,
        round: u64,
        incarnation: u64,
        promise: Duration,
    ) {
        let local_time = self.reading(node);
        if self.mutant == Some(Mutant::PromiseShortened) {
            self.shorten_promise(node, promise);
        }
        let mut answer = self
            .agent(node)
            .voter
            .renew(epoch, incarnation, promise, local_time);
        if self.mutant == Some(Mutant::PledgedVoterRenews) {
            answer = RenewAnswer::Granted;
        }
        let answer = Msg::Renewed {
            epoch,
            round,
            incarnation,
            answer,
        };
        self.send(node, from, answer);
    }

    /// Implements `Mutant::PromiseShortened`: forgets a promise that lasts longer than `promise`, but never a
    /// quarantine.
    fn shorten_promise(&mut self, node: usize, promise: Duration) {
        let local_time = self.reading(node);
        let uptime = Duration::from_micros(self.now - self.nodes[node].agent_since);
        let voter = &mut self.agent(node).voter;
        let (pledge, limit) = (voter.pledge(), voter.promise_limit());
        if uptime > limit * 2 && voter.bound_for(pledge.next(), local_time) > promise {
            *voter = agent_core::lease::Voter::on_start(pledge, Duration::ZERO, local_time);
            voter.allow_promises(limit);
        }
    }

    /// Handles the reply of the voter `replier` to the renewal numbered `round`. A majority of positive replies extends
    /// the lease.
    pub fn on_renewed(
        &mut self,
        node: usize,
        replier: usize,
        epoch: Epoch,
        round: u64,
        incarnation: u64,
        answer: RenewAnswer,
    ) {
        let state = self.state(node);
        let local_time = self.reading(node);
        let mutant = self.mutant;
        // A reply to the agent's previous incarnation would be mistaken for a reply to the current renewal with the
        // same number.
        if incarnation != self.nodes[node].incarnation {
            return;
        }
        // If the server is frozen and the voter has pledged to a later epoch, this kills the server.
        self.answer_while_suspended(node, epoch, answer);
        if answer != RenewAnswer::Granted {
            return;
        }
        let agent = self.agent(node);
        let Some(holder) = agent.holder.as_mut().filter(|holder| holder.epoch() == epoch) else {
            return;
        };
        let was_valid = holder.is_valid(local_time);
        // The mutant credits the replies to a renewal that it starts only now, which yields a later deadline.
        let extended = if mutant == Some(Mutant::DeadlineFromReply) {
            agent.renewal_replies.retain(|(answered_round, voters)| {
                answered_round + 4 > round && (*answered_round, *voters) != (round, id(replier))
            });
            agent.renewal_replies.push((round, id(replier)));
            let voters = agent
                .renewal_replies
                .iter()
                .filter(|(answered_round, _)| *answered_round == round)
                .map(|(_, voters)| *voters)
                .collect();
            state.voters.is_majority(&voters)
                && holder.renew(local_time).is_some_and(|fresh| {
                    voters
                        .into_iter()
                        .any(|voter| holder.on_ack(fresh.round, voter, &state.voters, local_time))
                })
        } else {
            holder.on_ack(round, id(replier), &state.voters, local_time)
        };
        // Everything below applies only if this reply has extended the lease.
        if !extended {
            return;
        }
        agent.old_deadline = None;
        // `support` tracks which version of the voter set the lease depends on. The guard then gets the new deadline.
        if let Some(deadline) = agent.holder.as_ref().and_then(Holder::deadline) {
            agent.support.record_deadline(deadline, state.voters.version);
        }
        let version = agent.support.version();
        self.arm_guard(node);
        // After a change of the voters, the old sets are dropped once the lease rests on the current version.
        if state.voters.has_old_sets() && version == state.voters.version {
            self.propose(node, Command::VotersSettled { version });
        }
        if !was_valid {
            // The lease may expire again before the next check.
            self.checks.lease_expired_since.remove(&node);
            self.wake_node_loop(node);
        }
        self.arm_deadline(node);
    }

    /// Schedules a timer for the lease's expiration.
    pub fn arm_deadline(&mut self, node: usize) {
        let Some(deadline) = self.deadline_of(node) else {
            return;
        };
        let delay = self.nodes[node].clock.until_any(self.now, deadline);
        self.agent_after(node, delay, Timer::Deadline);
    }

    /// Returns when the agent must fence its server: at the end of its lease, or before it has one, at the end of the
    /// previous epoch's lease or of the attempt to acquire one.
    fn deadline_of(&self, node: usize) -> Option<agent_core::time::ClockReading> {
        let agent = self.nodes[node].agent.as_ref()?;
        let holder = agent.holder.as_ref()?;
        // `deadline()` is `None` until the lease has been acquired for the first time.
        let deadline = holder.deadline().and(holder.ends_at());
        deadline.or(agent.old_deadline).or(holder.ends_at())
    }

    /// Fences the server if the deadline has really passed and the epoch is not fenced yet.
    pub fn on_deadline(&mut self, node: usize) {
        let local_time = self.reading(node);
        let Some(deadline) = self.deadline_of(node) else {
            return;
        };
        if !local_time.any_reached(deadline) {
            // Either the lease was extended and has its own timer, or a clock was slewed.
            return;
        }
        let Some(epoch) = self.agent(node).holder.as_ref().map(Holder::epoch) else {
            return;
        };
        if self.agent(node).fenced >= epoch {
            return;
        }
        let had_lease = self
            .agent(node)
            .holder
            .as_ref()
            .is_some_and(|holder| holder.deadline().is_some());
        match self.mutant {
            Some(Mutant::NoFenceAtLeaseEnd) => return,
            Some(Mutant::HolderNeverReleases) if had_lease => {}
            Some(Mutant::ExtendedAfterExpiry | Mutant::HolderNeverReleases) => {
                let lease = self.state(node).settings.timing.lease();
                self.agent(node).holder = Some(Holder::new(epoch, lease));
                // Otherwise the lease would expire again immediately.
                self.agent(node).old_deadline = None;
                self.agent_after(node, 0, Timer::Renew { epoch });
                return;
            }
            // Without one of those mutants, the server is fenced.
            _ => {}
        }
        self.fence(node, epoch, "the lease has expired");
    }

    /// Kills the server's processes within the fence time, and then broadcasts a receipt.
    pub fn fence(&mut self, node: usize, epoch: Epoch, why: &str) {
        let longest = self.plan.settings.timing.fence_ms * MS;
        // In 30% of the cases, the kill takes the whole fence time.
        let delay = if self.rng.chance(300) {
            longest
        } else {
            self.rng.below(longest)
        };
        let agent = self.agent(node);
        if let Some(holder) = agent.holder.as_mut().filter(|holder| holder.epoch() <= epoch) {
            holder.end();
        }
        if agent.fencing.is_some() {
            return;
        }
        agent.fencing = Some(epoch);
        self.trace(|| format!("n{} fences epoch {epoch}: {why}", node + 1));
        self.agent_after(node, delay, Timer::Kill { epoch });
    }

    /// Carries out the kill that `fence` has scheduled. Retries until the server is gone, and then issues the receipt.
    pub fn kill(&mut self, node: usize, epoch: Epoch) {
        if self.mutant == Some(Mutant::OnlyPostmasterKilled) {
            self.kill_postmaster(node);
        } else if !self.try_kill_server(node) && self.mutant != Some(Mutant::ReceiptBeforeExit) {
            self.agent_after(node, 10 * MS, Timer::Kill { epoch });
            return;
        }
        self.agent(node).fencing = None;
        self.issue_receipt(node, epoch, None);
    }

    /// Broadcasts that the server of `epoch` has stopped. `clean_end` is its end of WAL after a clean shutdown.
    pub fn issue_receipt(&mut self, node: usize, epoch: Epoch, clean_end: Option<Position>) {
        if self.nodes[node].server.run != RunState::Down && self.mutant != Some(Mutant::ReceiptBeforeExit) {
            self.violation(&format!(
                "n{} issues a fence receipt for a server that is still running",
                node + 1
            ));
        }
        let receipt = FenceReceipt {
            epoch,
            node: id(node),
            incarnation: self.nodes[node].incarnation,
            clean_end,
            data: self.data_of(node).filter(|_| !self.nodes[node].runs_old_version),
        };
        let agent = self.agent(node);
        agent.fenced = agent.fenced.max(epoch);
        if let Some(holder) = agent.holder.as_mut().filter(|holder| holder.epoch() <= epoch) {
            holder.end();
        }
        agent.old_deadline = None;
        agent.receipt = Some(receipt);
        if let Some(guard) = &mut self.nodes[node].guard {
            guard.record_stop(epoch);
        }
        self.broadcast(node, &Msg::Receipt(receipt));
        // While faults are still injected, sometimes restart the node right after its receipt. This is a third as
        // likely as an extra fault at a change of primary.
        if !self.healed && self.rng.chance(self.plan.grant_fault_permille / 3) {
            let delay = self.rng.mostly_short(0, 60 * MS);
            self.after(delay, Event::Fault(FaultEvent::Restart { node }));
        }
        self.report(node);
        self.wake_node_loop(node);
    }

    /// Passes a receipt to this node's voter, and to its coordinator if the receipt is from the current holder.
    pub fn on_receipt(&mut self, node: usize, mut receipt: FenceReceipt) {
        let state = self.state(node);
        let local_time = self.reading(node);
        let mutant = self.mutant;
        if mutant == Some(Mutant::ReceiptCoversLaterIncarnations) {
            receipt.incarnation = u64::MAX;
        }
        let agent = self.agent(node);
        agent.voter.on_receipt(&receipt);
        // The mutant replaces a voter that has promised nothing since its start with one that has no quarantine.
        if mutant == Some(Mutant::ReceiptEndsQuarantine)
            && agent.voter.report(state.epoch.next(), local_time).epoch == Epoch(0)
        {
            let limit = agent.voter.promise_limit();
            let pledge = agent.voter.pledge();
            agent.voter = agent_core::lease::Voter::on_start(pledge, Duration::ZERO, local_time);
            agent.voter.allow_promises(limit);
        }
        if receipt.epoch == state.epoch && Some(receipt.node) == state.holder {
            agent.coordinator.receipt = Some(receipt);
        }
        self.coordinate_soon(node);
    }

    /// Replies with the time that this voter must wait before it may support epoch `next`.
    pub fn on_ask_bound(&mut self, node: usize, from: usize, next: Epoch, receipt: Option<FenceReceipt>) {
        if let Some(receipt) = receipt {
            self.on_receipt(node, receipt);
        }
        let local_time = self.reading(node);
        let bound = self.agent(node).voter.bound_for(next, local_time);
        self.send(node, from, Msg::Bound { next, bound });
    }

    /// Handles a request to pledge to `request.epoch`: to support no earlier epoch, and to receive no more WAL from the
    /// old primary.
    pub fn on_ask_release(&mut self, node: usize, request: ReleaseRequest) {
        let next = request.epoch;
        self.record_catch_up_request(node, &request);
        let state = self.state(node);
        let server = &self.nodes[node].server;
        // A standby that still receives WAL gets up to 500 ms to reach the position that the request names.
        if let (Some(wait_for), Some(position), Some(_)) =
            (request.wait_for, server.position(), &server.receiver)
            && position.lsn < wait_for.0
            && self.now - request.since < 500 * MS
        {
            self.agent_after(node, 5 * MS, Timer::Release(request));
            return;
        }
        if let Some(receipt) = request.receipt {
            self.on_receipt(node, receipt);
        }
        let local_time = self.reading(node);
        let is_bound = self.agent(node).voter.bound_for(next, local_time) > Duration::ZERO
            && self.mutant != Some(Mutant::ReleaseWhileBound);
        // A lease holder that may still write, or may become able to, cannot keep the pledge.
        let holds_lease = self.agent(node).holder.as_mut().is_some_and(|holder| {
            holder.epoch() < next && holder.epoch() >= state.epoch && !holder.is_over(local_time)
        });
        let fencing = self.agent(node).fencing.is_some();
        // A reply without a release is a refusal. `releasing` means that a pledge is already being written.
        if is_bound || holds_lease || fencing || state.epoch >= next || self.agent(node).releasing {
            self.send(
                node,
                request.requester,
                Msg::Released {
                    epoch: next,
                    release: None,
                    primary_wal: PrimaryWalReport::default(),
                },
            );
            return;
        }
        // Pledge in memory now. The reply follows after the simulated disk write.
        let write_delay = if self.nodes[node].slow_until > self.now {
            self.rng.between(50, 800) * MS
        } else {
            self.draw_duration(MS, 15 * MS)
        };
        let agent = self.agent(node);
        agent.voter.release(next);
        agent.releasing = true;
        self.agent_after(node, write_delay, Timer::PledgeDurable(request));
    }

    /// Returns whether the voter can renew but not pledge, which applies to half of the slow disks. This draws no random
    /// number and spares other mutants, so that the runs known to catch them stay the same.
    fn state_volume_is_full(&self, node: usize) -> bool {
        let until = self.nodes[node].slow_until;
        let applies = matches!(self.mutant, None | Some(Mutant::WithdrawnPledgeReported));
        applies && until > self.now && (until / MS).is_multiple_of(2)
    }

    /// Disconnects the standby from its upstream, now that the pledge is on disk. If the write has failed, withdraws the
    /// pledge instead.
    pub fn on_pledge_durable(&mut self, node: usize, request: ReleaseRequest) {
        let durable = self.nodes[node].disk.pledge;
        if request.epoch > durable && self.state_volume_is_full(node) {
            self.coverage.count("a voter could not write its pledge");
            self.agent(node).voter.withdraw_pledge(durable);
            if self.mutant != Some(Mutant::WithdrawnPledgeReported) {
                self.agent(node).releasing = false;
                let refusal = Msg::Released {
                    epoch: request.epoch,
                    release: None,
                    primary_wal: PrimaryWalReport::default(),
                };
                return self.send(node, request.requester, refusal);
            }
        } else if self.mutant != Some(Mutant::ReleaseNotDurable) {
            let pledge = self.nodes[node].disk.pledge.max(request.epoch);
            self.nodes[node].disk.pledge = pledge;
        }
        let mut delay = 0;
        if self.nodes[node].server.run == RunState::Standby
            && self.mutant != Some(Mutant::UpstreamKeptOnPledge)
        {
            let conf = self.conf_without_upstream(node);
            delay = self.reload_server(node, &conf);
            self.agent(node).conf = Some(conf);
        }
        self.agent_after(node, delay + 1, Timer::UpstreamDisconnected(request));
    }

    /// Sends the release, with the node's WAL position if that position can no longer change.
    pub fn answer_release(&mut self, node: usize, request: &ReleaseRequest) {
        self.agent(node).releasing = false;
        // An in-place restore can also forbid reporting a position.
        let is_busy = self.agent(node).job.is_some() || !self.may_report_position(node);
        let honors_divergence = self.mutant != Some(Mutant::DivergedDataCounts);
        let server = &self.nodes[node].server;
        // Report no position for data that a job is about to change, or that was written without a grant.
        let data = server
            .data
            .filter(|data| !(is_busy || data.diverged && honors_divergence));
        let agent = self.nodes[node].agent.as_ref();
        let shut_down_cleanly = agent.and_then(|agent| agent.receipt).is_some_and(|receipt| {
            receipt.epoch.next() == request.epoch
                && receipt.clean_end.is_some()
                && receipt.data == data.map(|data| data.id)
        });
        // The position is final on a disconnected standby, and on the old primary after a clean shutdown.
        let disconnected = server.receiver.is_none() && server.upstream.is_none();
        let reports_position = match server.run {
            _ if self.nodes[node].handicap == Some(crate::changes::Handicap::CannotReport) => false,
            RunState::Standby => disconnected || self.mutant == Some(Mutant::UpstreamKeptOnPledge),
            RunState::Down => shut_down_cleanly,
            // The position of a primary, or of a server that is starting, stopping or exiting, is not final.
            _ => false,
        };
        let position = data
            .filter(|data| reports_position && self.may_pledge_position(node, request.epoch, data.position))
            .map(|data| self.wal.position(data.position))
            .map(|position| match self.mutant {
                Some(Mutant::PositionWithoutTimeline) => Position {
                    timeline: TimelineId(1),
                    ..position
                },
                _ => position,
            });
        if position.is_some() {
            self.check_pledged_timeline(node, request.epoch);
        }
        let assumed = request.catch_up.filter(|it| {
            it.target == id(node) && self.catch_up_mutant == Some(CatchUpMutant::AssumesSuccess)
        });
        let position = position.map(|position| assumed.map_or(position, |it| it.end));
        let on_disk = self.nodes[node].server.position();
        if position.map(|it| it.lsn.0) > on_disk.map(|it| it.lsn) {
            self.violation(&format!("n{} pledges with WAL that it does not have", node + 1));
        }
        let now = self.nodes[node].clock.mono(self.now);
        let shares_wal_end = self.state(node).epoch.next() == request.epoch
            && !self.nodes[node].runs_old_version
            && self.catch_up_mutant != Some(CatchUpMutant::PledgeOmitsWalEnd);
        let primary_wal = match shares_wal_end {
            true => self.agent(node).coordinator.primary_wal.report(now),
            false => PrimaryWalReport::default(),
        };
        self.trace(|| format!("n{} pledges to {}: {position:?}", node + 1, request.epoch));
        // Keep only the fields that this node's agent version reports.
        let release = self.release_for_version(
            node,
            Release {
                data: self.data_of(node).filter(|_| position.is_some()),
                ..Release::at(position)
            },
        );
        self.send(
            node,
            request.requester,
            Msg::Released {
                epoch: request.epoch,
                release: Some(release),
                primary_wal,
            },
        );
    }

    /// Returns the configuration of a server that has no upstream and acknowledges no commits.
    pub fn conf_without_upstream(&self, node: usize) -> Conf {
        let (state, agent) = (self.state(node), self.nodes[node].agent.as_ref());
        let refuses = agent.is_some_and(|it| {
            it.memory.may_have_discarded_commits(
                &state,
                id(node),
                self.nodes[node].disk.pledge,
                &self.observe(node),
            )
        });
        Conf::without_upstream(&state, id(node)).refusing_clients_if(refuses)
    }
}
