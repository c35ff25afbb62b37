//! Explains why a standby is not streaming from its *upstream*, the server that it replicates from.
//!
//! Each time the agent polls its server, `StreamInspector::not_streaming` updates how long streaming has been down.
//! After a short delay it starts a background task that probes the upstream (see `upstream_probe`). Later polls report
//! that task's findings.
//!
//! A server that is still starting accepts no queries, so its process titles and its configuration file are read
//! instead (see `starting_server`). `StreamInspector` is a borrowed handle on the PostgreSQL instance, its
//! configuration and its `StreamMonitor`.

mod standby_status;
mod starting_server;

pub(crate) use standby_status::StandbyStatus;

use crate::StreamInspector;
use crate::replication::upstream_probe::{DiagnosisRequest, Findings};
use agent_core::streaming_diagnosis::{
    ReplayProgress, StreamingDiagnosis, UpstreamAnswer, UpstreamSlotState,
};
use agent_core::view::{Server, Upstream};
use parking_lot::Mutex;
use pg_formats::Position;
use std::time::{Duration, Instant};

/// How long a server may take to connect or start before the cause is diagnosed.
const DIAGNOSE_AFTER: Duration = Duration::from_secs(2);
/// How long a WAL receiver must stream before it counts as streaming. One whose WAL was removed appears to stream
/// briefly on each attempt.
const STEADY_STREAMING: Duration = Duration::from_secs(3);
const DIAGNOSE_INTERVAL: Duration = Duration::from_secs(5);

/// The state that is kept between observations.
#[derive(Default)]
pub(crate) struct StreamMonitor {
    state: Mutex<MonitorState>,
}

#[derive(Default)]
struct MonitorState {
    /// The process ID of the server that this state refers to.
    postmaster: i32,
    /// The upstream that this state refers to.
    upstream_config: Option<UpstreamConfig>,
    streaming_since: Option<Instant>,
    not_streaming_since: Option<Instant>,
    /// Since when the server has rejected connections, or had no known end of WAL.
    starting_since: Option<Instant>,
    /// When the titles of the server's processes, as `ps` shows them, were last read.
    titles_read_at: Option<Instant>,
    /// Whether those titles showed a streaming WAL receiver. This is used while the server accepts no queries.
    receiver_is_streaming: bool,

    replays: Option<ReplayedSegment>,
    /// Whether a background diagnosis is running. At most one runs at a time.
    is_diagnosing: bool,
    /// The result of the last diagnosis, and when it finished.
    findings: Option<(Instant, Findings)>,
}

/// The segment that the startup process is replaying, and since when.
#[derive(Clone, Copy)]
struct ReplayedSegment {
    segment: Position,
    since: Instant,
}

impl ReplayedSegment {
    fn progress(self) -> ReplayProgress {
        ReplayProgress {
            segment: self.segment,
            stalled_ms: u64::try_from(self.since.elapsed().as_millis()).unwrap_or(u64::MAX),
        }
    }
}

/// A standby's upstream and slot, according to its own settings.
#[derive(Debug, Clone, PartialEq, Eq)]
struct UpstreamConfig {
    upstream: Upstream,
    slot: Option<String>,
}

impl MonitorState {
    /// Resets the state if it refers to another server or upstream.
    fn reset_unless_same(&mut self, postmaster: i32, upstream_config: &UpstreamConfig) {
        if self.postmaster != postmaster || self.upstream_config.as_ref() != Some(upstream_config) {
            *self = MonitorState {
                postmaster,
                upstream_config: Some(upstream_config.clone()),
                is_diagnosing: self.is_diagnosing,
                ..MonitorState::default()
            };
        }
    }

    /// Updates the state, and returns how long the standby has not been streaming steadily.
    fn not_streaming_for(&mut self, is_streaming: bool) -> Option<Duration> {
        let now = Instant::now();
        if is_streaming {
            let since = *self.streaming_since.get_or_insert(now);
            if now.duration_since(since) >= STEADY_STREAMING {
                (self.not_streaming_since, self.findings) = (None, None);
            }
        } else {
            self.streaming_since = None;
            self.not_streaming_since.get_or_insert(now);
        }
        self.not_streaming_since.map(|since| now.duration_since(since))
    }

    /// Updates the state, and returns how long the server has been starting up.
    fn starting_for(&mut self, is_starting: bool) -> Option<Duration> {
        self.starting_since = is_starting.then(|| self.starting_since.unwrap_or_else(Instant::now));
        self.starting_since.map(|since| since.elapsed())
    }

    /// Returns the upstream in `status` or, without a status query, the one that was last seen for this `postmaster`.
    fn current_upstream(&self, postmaster: i32, status: Option<&StandbyStatus>) -> Option<UpstreamConfig> {
        match status {
            Some(status) => status.upstream_config.clone(),
            None if self.postmaster == postmaster => self.upstream_config.clone(),
            None => None,
        }
    }

    fn is_diagnosis_due(&self) -> bool {
        let is_outdated = self
            .findings
            .as_ref()
            .is_none_or(|(at, _)| at.elapsed() >= DIAGNOSE_INTERVAL);
        is_outdated && !self.is_diagnosing
    }

    /// Combines the findings of the last finished diagnosis with the current `status` and `replay` position.
    fn report(&self, status: Option<&StandbyStatus>, replay: Option<ReplayedSegment>) -> StreamingDiagnosis {
        let findings = self
            .findings
            .as_ref()
            .map(|(_, findings)| findings.clone())
            .unwrap_or_default();
        StreamingDiagnosis {
            replay_wait_event: status.and_then(|status| status.replay_wait_event.clone()),
            too_low: status.map(|status| status.too_low.clone()).unwrap_or_default(),
            outdated: findings.outdated,
            answer: findings.answer,
            slot: findings.slot,
            replays: replay.map(ReplayedSegment::progress),
            demoted_source_end: findings.demoted_source_end,
        }
    }
}

impl StreamInspector<'_> {
    /// Updates the timers, starts a background diagnosis if one is due, and returns what is known about why this server
    /// is not streaming. Returns `None` if it is streaming, or has no upstream.
    ///
    /// `server` is the state that the current poll observed. `standby_status` is `None` without a status query.
    pub(crate) async fn not_streaming(
        self,
        server: &Server,
        mut standby_status: Option<StandbyStatus>,
    ) -> Option<StreamingDiagnosis> {
        let postmaster = self.instance.process().pid()?;
        // The position from which the standby needs WAL is unknown while the server is starting.
        let needs_wal_from = match server {
            Server::Standby(standby) => {
                // The observation discounts a stream that cannot be replayed.
                if let Some(status) = &mut standby_status {
                    status.streams &= standby.receiver.as_ref().is_some_and(|it| it.streaming);
                }
                Some(standby.position)
            }
            Server::Starting { .. } => {
                self.inspect_startup_process(postmaster).await;
                None
            }
            // Only a standby, or a server that is starting and may be one, is expected to stream.
            _ => return None,
        };
        // Settings that are too low also pause the replay of local WAL, which needs no upstream.
        if let Some(status) = &standby_status
            && needs_wal_from.is_none()
            && !status.too_low.is_empty()
        {
            return Some(StreamingDiagnosis {
                too_low: status.too_low.clone(),
                ..StreamingDiagnosis::default()
            });
        }
        self.track_streaming(postmaster, standby_status.as_ref(), needs_wal_from)
    }

    /// Updates the timers. Returns a report if streaming has been down or the server has been starting for a while, or
    /// if a parameter is too low. `needs_wal_from` is `None` while the server is starting.
    fn track_streaming(
        self,
        postmaster: i32,
        status: Option<&StandbyStatus>,
        needs_wal_from: Option<Position>,
    ) -> Option<StreamingDiagnosis> {
        let mut state = self.monitor.state.lock();
        let upstream_config = state.current_upstream(postmaster, status)?;
        state.reset_unless_same(postmaster, &upstream_config);

        let is_starting = needs_wal_from.is_none();
        let is_streaming = status.map_or(state.receiver_is_streaming, |status| status.streams);
        let is_long = |duration: Duration| duration >= DIAGNOSE_AFTER;
        let is_stalled = state.not_streaming_for(is_streaming).is_some_and(is_long);
        let starts_slowly = state.starting_for(is_starting).is_some_and(is_long);
        let has_low_limits = status.is_some_and(|status| !status.too_low.is_empty());
        if !is_stalled && !starts_slowly && !has_low_limits {
            return None;
        }

        // A starting server needs WAL from the segment that it is replaying.
        let starting_replay = if is_starting { state.replays } else { None };
        if is_stalled && state.is_diagnosis_due() {
            state.is_diagnosing = true;
            let request = DiagnosisRequest {
                upstream: upstream_config.upstream.clone(),
                slot: upstream_config.slot.clone(),
                from: needs_wal_from.or(starting_replay.map(|replay| replay.segment)),
                server_version: status.map(|status| status.server_version),
            };
            let instance = self.instance.clone();
            tokio::spawn(async move {
                instance
                    .stream_inspector()
                    .run_diagnosis(postmaster, upstream_config, request)
                    .await
            });
        }
        Some(state.report(status, starting_replay))
    }

    /// Probes the upstream and stores the findings, unless the server or its upstream has changed meanwhile.
    async fn run_diagnosis(
        self,
        postmaster: i32,
        upstream_config: UpstreamConfig,
        request: DiagnosisRequest,
    ) {
        let findings = self.diagnose_streaming(request).await;
        if let Some(cause) = cause(&findings) {
            tracing::info!(upstream = %upstream_config.upstream.host, found = cause, "the standby is not streaming");
        }
        let mut state = self.monitor.state.lock();
        state.is_diagnosing = false;
        if state.postmaster == postmaster && state.upstream_config.as_ref() == Some(&upstream_config) {
            state.findings = Some((Instant::now(), findings));
        }
    }
}

/// Describes what prevents streaming, if anything was found.
fn cause(findings: &Findings) -> Option<String> {
    Some(match findings.answer.as_ref()? {
        UpstreamAnswer::Unreachable { why } => format!("could not connect to the upstream: {why}"),
        UpstreamAnswer::Refused { why, .. } => format!("the upstream rejected the connection: {why}"),
        UpstreamAnswer::OtherCluster { system_id } => {
            format!("the upstream has another system identifier: {system_id}")
        }
        UpstreamAnswer::WalRemoved { file, .. } => format!("the upstream has removed WAL segment {file}"),
        UpstreamAnswer::StreamingRefused { why, .. } => {
            format!("the upstream could not start streaming: {why}")
        }
        UpstreamAnswer::Diverged { at } => format!("the upstream's timeline history diverged at {at}"),
        // The probe found no fault with the upstream, or had nothing to compare. Look at the slot and the binaries.
        UpstreamAnswer::Streams | UpstreamAnswer::Other => match findings.slot {
            Some(UpstreamSlotState::Missing) => "the replication slot does not exist".to_owned(),
            Some(UpstreamSlotState::Lost) => "the replication slot was invalidated".to_owned(),
            _ if findings.outdated.is_some() => "the server is running outdated binaries".to_owned(),
            _ => return None,
        },
    })
}
