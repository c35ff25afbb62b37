//! The checks of the HTTP endpoints that route readers to a standby: `/replica`, `/sync` and `/async`.
//!
//! They look at the standby's streaming state and lag, and tolerate two interruptions for up to `READER_GRACE`:
//!
//! * A change of primary, during which no standby streams: see `reader_grace`.
//! * Overload, which delays the *probe*, the agent's periodic query of its server: see `tolerates_slow_standby`.
//!
//! `state.holder` is the primary, and an *epoch* is one primary's numbered tenure. The *client gate* of a primary is
//! open while it accepts writes. A failed check returns a `Reason`, whose ID states the condition that should have
//! held.

use super::Check;
use crate::Query;
use crate::last_known::Streaming;
use crate::request_context::RequestContext;
use crate::source_fork::source_fork;
use agent_core::catalog::{check, route};
use agent_core::view::{Server, StandbyView};
use pg_formats::{Lsn, Position};
use std::time::Duration;
use units::Size;

/// How long a standby stays eligible for readers after it last streamed, during a change of primary or slow probes.
const READER_GRACE: Duration = Duration::from_secs(30);

impl RequestContext<'_> {
    /// Checks that the server is a standby that may serve readers, within the streaming and lag limits of `query`.
    pub(super) fn replica(&self, query: &Query) -> Check {
        if let Some(position) = self.snapshot.last_known.standby_position
            && self.tolerates_slow_standby(query)
        {
            // The server may have replayed all that it had received.
            self.has_current_history(position, position.lsn)?;
            return self.accepts_readers();
        }
        let standby = self.standby()?;
        self.accepts_readers()?;
        self.has_current_history(standby.position, standby.replay)?;
        if query.streaming {
            self.streams_for_readers(standby)?;
        }
        self.lag_within_limit(standby, query.lag_bytes, query)
    }

    /// Checks that the server passes `replica`, is streaming right now, and is in the synchronous set.
    pub(super) fn sync(&self, query: &Query) -> Check {
        self.replica(query)?;
        is_streaming(self.standby()?)?;
        if self.in_synchronous_set() {
            Ok(())
        } else {
            Err(route::IN_SYNCHRONOUS_SET.failed("this node is not in the synchronous set"))
        }
    }

    /// Checks that the server passes `replica` and is not in the synchronous set.
    pub(super) fn asynchronous(&self, query: &Query) -> Check {
        self.replica(query)?;
        if self.in_synchronous_set() {
            Err(route::OUTSIDE_SYNCHRONOUS_SET.failed("this node is in the synchronous set"))
        } else {
            Ok(())
        }
    }

    /// Checks that neither the cluster's state nor this node's tags keep readers away.
    fn accepts_readers(&self) -> Check {
        self.accepts_clients()?;
        if self.snapshot.awaits_admission {
            return Err(check::HISTORY_KNOWN.failed(
                "the server has no open port, or is a former primary that does not follow the primary yet",
            ));
        }
        if self.snapshot.state.restores.running.is_some() {
            return Err(check::NO_RESTORE_IN_THE_WAY
                .failed("an in-place restore is in progress: the data is for inspection only"));
        }
        if !self.snapshot.state.serves_reads(self.snapshot.node) {
            return Err(route::TAKES_LOAD
                .failed("tag \"noloadbalance\" or \"delay\" excludes this node from read load balancing"));
        }
        Ok(())
    }

    /// Checks that a standby at `position` has no commits that the cluster or its source has discarded.
    pub(super) fn has_current_history(&self, position: Position, replay: Lsn) -> Check {
        let (state, node) = (&self.snapshot.state, self.snapshot.node);
        if state.has_abandoned_history(node, position) {
            return Err(check::STANDBY_IS_ON_THE_LINE.failed(format!(
                "the standby is at {position}, and may have commits that a restore or an accepted loss has discarded"
            )));
        }
        // After a failover without loss, the received WAL can end past the fork, in an incomplete record.
        if let Some(fork) = source_fork(self.snapshot).map(|fork| fork.position)
            && fork.timeline == position.timeline
            && fork.lsn < replay
        {
            return Err(check::STANDBY_IS_ON_THE_LINE.failed(format!(
                "the standby is at {position}, but the source cluster left that timeline at {}",
                fork.lsn
            )));
        }
        Ok(())
    }

    /// Checks that the standby is streaming, or is still within `READER_GRACE`.
    pub(super) fn streams_for_readers(&self, standby: &StandbyView) -> Check {
        match self.reader_grace() {
            Some(_) => Ok(()),
            None => is_streaming(standby),
        }
    }

    /// Returns the standby's last streaming state, if it may still serve readers although it has stopped streaming.
    /// That lasts for `READER_GRACE`, and only while a change of primary can explain the interruption.
    fn reader_grace(&self) -> Option<Streaming> {
        // `last_known` keeps results of earlier probes: here the time, epoch and upstream end of WAL when this standby
        // last streamed.
        let last_streaming = self.snapshot.last_known.streaming?;
        let stopped_for = self.now.mono.since(last_streaming.at);
        // A standby that is cut off from the agents too cannot know that the primary has stopped.
        let is_isolated = stopped_for > self.max_age() && !self.evidence().reaches_majority();
        let is_own_fault = is_isolated || self.same_primary_serves(last_streaming);
        (!is_own_fault && stopped_for <= READER_GRACE).then_some(last_streaming)
    }

    /// Returns whether the primary of the same epoch has reported that it serves clients, more than `max_age` after
    /// this standby stopped streaming.
    fn same_primary_serves(&self, last_streaming: Streaming) -> bool {
        let holder = self.snapshot.state.holder;
        let Some((reported_at, report)) = holder.and_then(|holder| self.snapshot.view.reports.get(&holder))
        else {
            return false;
        };
        let is_later = reported_at.since(last_streaming.at) > self.max_age();
        // `report.holder` is the state of the lease, as the primary reported it.
        let serves_same_epoch = report
            .holder
            .is_some_and(|lease| lease.epoch == last_streaming.epoch && lease.client_gate_open);
        let runs_as_primary = self.reported_primary_lsn().is_some();
        is_later && serves_same_epoch && runs_as_primary
    }

    /// Returns whether a standby that is slow to answer its probe still counts as a replica. Overload slows the probe
    /// on all standbys together, and rejecting them would leave readers no node. The lag is unknown meanwhile, so a
    /// request with a lag limit fails.
    fn tolerates_slow_standby(&self, query: &Query) -> bool {
        let last_known = self.snapshot.last_known;
        // Find when the standby last streamed. If the request requires streaming and the standby is known to be
        // disconnected, that counts only under the conditions of `reader_grace`.
        let last_streaming = if query.streaming && last_known.disconnected {
            self.reader_grace()
        } else {
            last_known.streaming
        };
        matches!(self.fresh_server(), Ok(Server::Unresponsive { .. }))
            && self.postmaster_is_running()
            && query.lag_bytes.is_none()
            && last_streaming
                .is_some_and(|last_streaming| self.now.mono.since(last_streaming.at) <= READER_GRACE)
    }

    /// Checks the standby's lag. `query` selects whether that of its received or its replayed WAL counts.
    pub(super) fn lag_within_limit(
        &self,
        standby: &StandbyView,
        max_lag_bytes: Option<u64>,
        query: &Query,
    ) -> Check {
        let Some(max_lag_bytes) = max_lag_bytes else {
            return Ok(());
        };
        let standby_lsn = if query.by_received {
            standby.position.lsn
        } else {
            standby.replay
        };
        // During a change of primary, fall back to the end of WAL that was known when the standby last streamed.
        let last_end = self.reader_grace().map(|last| last.upstream_end);
        match self.primary_lsn(standby).or(last_end) {
            None => Err(route::LAG_IS_WITHIN_BOUND
                .failed("replication lag is unknown: the primary has not reported its WAL position")),
            Some(end) if end.bytes_since(standby_lsn) > max_lag_bytes => Err(route::LAG_IS_WITHIN_BOUND
                .failed(format!(
                    "the standby is {} behind (limit: {})",
                    Size(end.bytes_since(standby_lsn)),
                    Size(max_lag_bytes)
                ))),
            Some(_) => Ok(()),
        }
    }
}

fn is_streaming(standby: &StandbyView) -> Check {
    if standby
        .receiver
        .as_ref()
        .is_some_and(|receiver| receiver.streaming)
    {
        Ok(())
    } else {
        Err(route::STREAMS.failed("the standby is not streaming from its upstream"))
    }
}
