//! Finds out whether a server that is still starting streams, from where, and which WAL segment it replays.
//!
//! Such a server accepts no queries. Its state comes from its process titles, as `ps` shows them, and its *upstream*,
//! the server that it replicates from, comes from its configuration file.

use super::{MonitorState, ReplayedSegment, UpstreamConfig};
use crate::StreamInspector;
use crate::configuration::conf::INCLUDE_FILE;
use crate::configuration::conf_text::parse_settings;
use crate::processes::proc_table::Process;
use crate::sql::status_query::parse_upstream;
use crate::wal::wal_files;
use pg_formats::{Position, TimelineId};
use std::time::{Duration, Instant};

/// How often the title of the startup process is read.
const TITLE_INTERVAL: Duration = Duration::from_secs(1);

/// What was read about a starting server.
struct Inspection {
    upstream_config: UpstreamConfig,
    receiver_is_streaming: bool,
    /// The segment that the startup process is replaying.
    segment: Option<Position>,
}

impl MonitorState {
    /// Returns whether the titles of `postmaster` are due to be read, and if so, notes that they are being read.
    fn begin_inspection(&mut self, postmaster: i32) -> bool {
        let is_recent = self
            .titles_read_at
            .is_some_and(|at| at.elapsed() < TITLE_INTERVAL);
        if self.postmaster == postmaster && is_recent {
            return false;
        }
        self.titles_read_at = Some(Instant::now());
        true
    }

    fn record_inspection(&mut self, postmaster: i32, inspection: Inspection) {
        self.reset_unless_same(postmaster, &inspection.upstream_config);
        self.titles_read_at = Some(Instant::now());
        self.receiver_is_streaming = inspection.receiver_is_streaming;
        // Restart the clock only when replay moves to another segment, so that it shows how long replay has stalled.
        if let Some(segment) = inspection.segment
            && self.replays.is_none_or(|known| known.segment != segment)
        {
            self.replays = Some(ReplayedSegment {
                segment,
                since: Instant::now(),
            });
        }
    }
}

impl StreamInspector<'_> {
    /// Inspects a server that rejects connections, unless that was done recently, and stores the result.
    pub(super) async fn inspect_startup_process(self, postmaster: i32) {
        let is_due = self.monitor.state.lock().begin_inspection(postmaster);
        if !is_due {
            return;
        }
        let instance = self.instance.clone();
        let read = move || instance.stream_inspector().read_inspection();
        let inspection = self.instance.observer().with_disk_timeout(read).await.flatten();
        if let Some(inspection) = inspection {
            self.monitor
                .state
                .lock()
                .record_inspection(postmaster, inspection);
        }
    }

    /// Returns `None` if the processes cannot be listed, or no upstream is configured. Blocks.
    fn read_inspection(self) -> Option<Inspection> {
        let processes = self.instance.target().processes().ok()?;
        let titles: Vec<String> = processes.iter().map(Process::title).collect();
        Some(Inspection {
            upstream_config: self.configured_upstream()?,
            receiver_is_streaming: titles.iter().any(|title| title.contains("walreceiver streaming")),
            segment: self.segment_being_replayed(&titles),
        })
    }

    fn configured_upstream(self) -> Option<UpstreamConfig> {
        let text = os_account::read_to_string(self.config.data_dir.join(INCLUDE_FILE)).ok()?;
        let settings = parse_settings(&text);
        Some(UpstreamConfig {
            upstream: parse_upstream(settings.get("primary_conninfo")?)?,
            slot: settings
                .get("primary_slot_name")
                .filter(|slot| !slot.is_empty())
                .cloned(),
        })
    }

    /// Returns the WAL segment that the startup process is replaying, according to the process `titles`.
    fn segment_being_replayed(self, titles: &[String]) -> Option<Position> {
        let control = self.instance.data_directory().control_data().ok().flatten()?;
        let title = titles.iter().find(|title| title.contains(" startup "))?;
        replayed_segment(title, control.file.timeline, control.segment_size)
    }
}

/// Returns the segment in the title of a startup process. `timeline` is that of the server's last checkpoint.
fn replayed_segment(title: &str, timeline: TimelineId, segment_size: u64) -> Option<Position> {
    let (timeline_in_title, lsn) =
        wal_files::parse_segment_name(title.split_whitespace().last()?, segment_size)?;
    Some(Position {
        // A server that lacks a segment also tries each older timeline, and the last attempt stays in the title.
        timeline: timeline_in_title.max(timeline),
        lsn,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retrying_older_timelines_does_not_lower_the_timeline() {
        // Returns the timeline and LSN for a title, given the timeline of the last checkpoint and 16 MiB segments.
        let segment_in = |title: &str, timeline| {
            replayed_segment(title, TimelineId(timeline), 1 << 24).map(|at| (at.timeline.0, at.lsn.0))
        };
        let tried = "postgres: n2: startup waiting for 000000010000000000000002";
        assert_eq!(segment_in(tried, 2), Some((2, 2 << 24)));
        let reads = "postgres: n2: startup recovering 000000030000000000000004";
        assert_eq!(segment_in(reads, 2), Some((3, 4 << 24)));
        assert_eq!(segment_in("postgres: n2: startup ", 2), None);
    }
}
