//! Monitors a standby that has an upstream. While it is not streaming, a background task diagnoses the cause.

use crate::configuration::conf::INCLUDE_FILE;
use crate::configuration::conf_text::parse_settings;
use crate::data_directory::control_file::ControlData;
use crate::processes::proc_table::Process;
use crate::replication::upstream_probe::{Findings, Question};
use crate::sql::status_query::{Look, upstream_in};
use crate::{Instance, wal::wal_files};
use agent_core::not_streaming::{Answer, NotStreaming, Replays, Slot};
use agent_core::pg::{Position, TimelineId};
use agent_core::view::{Server, Upstream};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// How long a server may take to connect or start before the cause is diagnosed.
const SOON: Duration = Duration::from_secs(2);
/// How long a WAL receiver must stream before it counts as streaming. One whose WAL was removed appears to stream
/// briefly on each attempt.
const STEADY: Duration = Duration::from_secs(3);
const AGAIN: Duration = Duration::from_secs(5);
/// How often the title of the startup process is read.
const TITLE: Duration = Duration::from_secs(1);

/// The state that is kept between observations.
#[derive(Default)]
pub(crate) struct Watch {
    of: Mutex<Watched>,
}

#[derive(Default)]
struct Watched {
    /// The server that this state refers to and, in the next field, its upstream.
    postmaster: i32,
    leads: Option<Leads>,
    streams_since: Option<Instant>,
    silent_since: Option<Instant>,
    /// Since when the server has rejected connections, or had no known end of WAL.
    starts_since: Option<Instant>,
    read: Option<Instant>,
    receives: bool,
    replays: Option<(Position, Instant)>,
    asking: bool,
    findings: Option<(Instant, Findings)>,
}

/// A standby's upstream and slot, according to its own settings.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Leads {
    upstream: Upstream,
    slot: Option<String>,
}

/// The parts of a status query that concern streaming.
pub(crate) struct Glance {
    leads: Option<Leads>,
    streams: bool,
    replay_waits: Option<String>,
    too_low: Vec<String>,
    runs: u32,
}

impl Watch {
    fn lock(&self) -> MutexGuard<'_, Watched> {
        self.of.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Watched {
    /// Resets the state if it refers to another server or upstream.
    fn is_about(&mut self, postmaster: i32, leads: &Leads) {
        if self.postmaster != postmaster || self.leads.as_ref() != Some(leads) {
            *self = Watched {
                postmaster,
                leads: Some(leads.clone()),
                asking: self.asking,
                ..Watched::default()
            };
        }
    }

    /// Updates the state, and returns how long the standby has not been streaming steadily.
    fn silent_for(&mut self, streams: bool) -> Option<Duration> {
        let now = Instant::now();
        if streams {
            let since = *self.streams_since.get_or_insert(now);
            if now.duration_since(since) >= STEADY {
                (self.silent_since, self.findings) = (None, None);
            }
        } else {
            self.streams_since = None;
            self.silent_since.get_or_insert(now);
        }
        self.silent_since.map(|since| now.duration_since(since))
    }

    fn starts_for(&mut self, starts: bool) -> Option<Duration> {
        self.starts_since = starts.then(|| self.starts_since.unwrap_or_else(Instant::now));
        self.starts_since.map(|since| since.elapsed())
    }
}

impl Glance {
    pub(crate) fn of(look: &Look, control: Option<&ControlData>) -> Option<Glance> {
        let upstream = look.conninfo.as_deref().and_then(upstream_in);
        let slot = look.slot.clone().filter(|slot| !slot.is_empty());
        let streams = |status: &str| status == "streaming";
        let receiver = look
            .receiver
            .as_ref()
            .and_then(|receiver| receiver.status.as_deref());
        look.standby.then(|| Glance {
            leads: upstream.map(|upstream| Leads { upstream, slot }),
            streams: receiver.is_some_and(streams),
            replay_waits: look.startup_waits.clone(),
            too_low: too_low(look, control),
            runs: look.version,
        })
    }
}

/// Describes the parameters that are lower than on the primary. From PostgreSQL 14 on, a standby pauses replay when it
/// encounters such a value; an older one exits.
fn too_low(look: &Look, control: Option<&ControlData>) -> Vec<String> {
    let (Some(true), Some(limits), Some(control)) = (look.paused, &look.limits, control) else {
        return Vec::new();
    };
    let had = control.limits;
    let pairs = [
        ("max_connections", limits.max_connections, had.max_connections),
        (
            "max_worker_processes",
            limits.max_worker_processes,
            had.max_worker_processes,
        ),
        ("max_wal_senders", limits.max_wal_senders, had.max_wal_senders),
        (
            "max_prepared_transactions",
            limits.max_prepared_transactions,
            had.max_prepared_transactions,
        ),
        (
            "max_locks_per_transaction",
            limits.max_locks_per_transaction,
            had.max_locks_per_transaction,
        ),
    ];
    let low = pairs.into_iter().filter(|(_, ours, theirs)| ours < theirs);
    low.map(|(name, ours, theirs)| format!("{name} is {ours} here and {theirs} on the primary"))
        .collect()
}

impl Instance {
    /// Returns what is known about why this server is not streaming. `None` if it is streaming, or has no upstream.
    pub(crate) async fn not_streaming(
        &self,
        server: &Server,
        glance: Option<Glance>,
    ) -> Option<NotStreaming> {
        let postmaster = self.process().pid()?;
        let from = match server {
            Server::Standby(standby) => Some(standby.position),
            Server::Starting => {
                self.look_at_replay(postmaster).await;
                None
            }
            _ => return None,
        };
        let mut watched = self.memory().following().lock();
        let leads = match &glance {
            Some(glance) => glance.leads.clone(),
            None => watched.leads.clone().filter(|_| watched.postmaster == postmaster),
        }?;
        watched.is_about(postmaster, &leads);
        let streams = glance.as_ref().map_or(watched.receives, |glance| glance.streams);
        let silent = watched.silent_for(streams).is_some_and(|silent| silent >= SOON);
        let starts = watched
            .starts_for(from.is_none())
            .is_some_and(|starts| starts >= SOON);
        let too_low = glance
            .as_ref()
            .map(|glance| glance.too_low.clone())
            .unwrap_or_default();
        if !silent && !starts && too_low.is_empty() {
            return None;
        }
        let replays = watched.replays.filter(|_| from.is_none());
        let due = watched
            .findings
            .as_ref()
            .is_none_or(|(at, _)| at.elapsed() >= AGAIN);
        if silent && due && !watched.asking {
            watched.asking = true;
            let question = Question {
                upstream: leads.upstream.clone(),
                slot: leads.slot.clone(),
                from: from.or(replays.map(|(segment, _)| segment)),
                runs: glance.as_ref().map(|glance| glance.runs),
            };
            tokio::spawn(self.clone().find_out(postmaster, leads, question));
        }
        let findings = watched
            .findings
            .as_ref()
            .map(|(_, found)| found.clone())
            .unwrap_or_default();
        Some(NotStreaming {
            replay_waits: glance.and_then(|glance| glance.replay_waits),
            too_low,
            outdated: findings.outdated,
            answer: findings.answer,
            slot: findings.slot,
            replays: replays.map(|(segment, since)| Replays {
                segment,
                unmoved_ms: u64::try_from(since.elapsed().as_millis()).unwrap_or(u64::MAX),
            }),
        })
    }

    async fn find_out(self, postmaster: i32, leads: Leads, question: Question) {
        let found = self.enquire(question).await;
        if let Some(cause) = cause(&found) {
            tracing::info!(upstream = %leads.upstream.host, found = cause, "the standby is not streaming");
        }
        let mut watched = self.memory().following().lock();
        watched.asking = false;
        if watched.postmaster == postmaster && watched.leads.as_ref() == Some(&leads) {
            watched.findings = Some((Instant::now(), found));
        }
    }

    /// Inspects a server that rejects connections. Its replay position comes from the title of its startup process, and
    /// its upstream from its configuration file.
    async fn look_at_replay(&self, postmaster: i32) {
        {
            let mut watched = self.memory().following().lock();
            if watched.postmaster == postmaster && watched.read.is_some_and(|at| at.elapsed() < TITLE) {
                return;
            }
            watched.read = Some(Instant::now());
        }
        let instance = self.clone();
        let seen = self.on_disk(move || {
            let processes = instance.target().processes().ok()?;
            let titles: Vec<String> = processes.iter().map(Process::title).collect();
            let receives = titles.iter().any(|title| title.contains("walreceiver streaming"));
            Some((instance.leads_on_disk()?, receives, instance.segment_in(&titles)))
        });
        let Some((leads, receives, segment)) = seen.await.flatten() else {
            return;
        };
        let mut watched = self.memory().following().lock();
        watched.is_about(postmaster, &leads);
        watched.read = Some(Instant::now());
        watched.receives = receives;
        if let Some(segment) = segment
            && watched.replays.is_none_or(|(known, _)| known != segment)
        {
            watched.replays = Some((segment, Instant::now()));
        }
    }

    fn leads_on_disk(&self) -> Option<Leads> {
        let text = os_account::read_to_string(self.config().data_dir.join(INCLUDE_FILE)).ok()?;
        let settings = parse_settings(&text);
        Some(Leads {
            upstream: upstream_in(settings.get("primary_conninfo")?)?,
            slot: settings
                .get("primary_slot_name")
                .filter(|slot| !slot.is_empty())
                .cloned(),
        })
    }

    fn segment_in(&self, titles: &[String]) -> Option<Position> {
        let control = self.control_data().ok().flatten()?;
        let title = titles.iter().find(|title| title.contains(" startup "))?;
        replayed_segment(title, control.file.timeline, control.segment_size)
    }
}

/// Returns the segment in the title of a startup process. `timeline` is that of the server's last checkpoint.
fn replayed_segment(title: &str, timeline: TimelineId, segment_size: u64) -> Option<Position> {
    let (named, lsn) = wal_files::parse_segment_name(title.split_whitespace().last()?, segment_size)?;
    Some(Position {
        // A server that lacks a segment also tries each older timeline, and the last attempt stays in the title.
        timeline: named.max(timeline),
        lsn,
    })
}

/// Describes what prevents streaming, if anything was found.
fn cause(found: &Findings) -> Option<String> {
    Some(match found.answer.as_ref()? {
        Answer::Unreachable { why } => format!("could not connect to the upstream: {why}"),
        Answer::Refused { why, .. } => format!("the upstream rejected the connection: {why}"),
        Answer::Foreign { system_id } => format!("the upstream has another system identifier: {system_id}"),
        Answer::WalRemoved { file, .. } => format!("the upstream has removed WAL segment {file}"),
        Answer::Unwilling { why, .. } => format!("the upstream could not start streaming: {why}"),
        Answer::Left { at } => format!("the upstream's timeline history diverged at {at}"),
        Answer::Streams | Answer::Other => match found.slot {
            Some(Slot::Missing) => "the replication slot does not exist".to_owned(),
            Some(Slot::Lost) => "the replication slot was invalidated".to_owned(),
            _ if found.outdated.is_some() => "the server is running outdated binaries".to_owned(),
            _ => return None,
        },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_that_tries_older_timelines_has_not_gone_back_to_them() {
        let on = |title: &str, timeline| {
            replayed_segment(title, TimelineId(timeline), 1 << 24).map(|at| (at.timeline.0, at.lsn.0))
        };
        let tried = "postgres: n2: startup waiting for 000000010000000000000002";
        assert_eq!(on(tried, 2), Some((2, 2 << 24)));
        let reads = "postgres: n2: startup recovering 000000030000000000000004";
        assert_eq!(on(reads, 2), Some((3, 4 << 24)));
        assert_eq!(on("postgres: n2: startup ", 2), None);
    }
}
