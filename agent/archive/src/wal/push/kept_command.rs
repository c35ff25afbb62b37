//! Supports the operator's own archive command, which `pgctl-wal` runs besides archiving to the repositories.
//!
//! Every node archives to the repositories. Other tools expect each file once, as with `archive_mode = on`, so only
//! the node that wrote a file runs the command.

use super::Pusher;
use crate::cluster_view::ArchiveView;
use crate::wal::local_wal;
use crate::wal::timeline_check::{Origin, TimelineStatus, classify_segment, origin};
use pg_formats::{Lsn, TimelineId};
use repository::{Segment, WalName};
use serde::{Deserialize, Serialize};
use std::io;
use std::path::Path;
use std::sync::Arc;

/// The file in the state directory that stores [`Sent`].
const SENT_FILE: &str = "archive-command.json";
const MAX_OTHER_FILES: usize = 200;

/// The files that the command has archived. A rewind or a new copy makes the server request some of them again.
#[derive(Default, Serialize, Deserialize)]
struct Sent {
    /// Segments are archived in the order of their names.
    last_segment: String,
    /// History files, backup labels and partial segments, newest first.
    others: Vec<String>,
}

impl Sent {
    /// Without a usable record, a file is archived twice rather than not at all.
    fn read(state_dir: &Path) -> Sent {
        let bytes = limits::read(state_dir.join(SENT_FILE)).unwrap_or_default();
        serde_json::from_slice(&bytes).unwrap_or_default()
    }

    fn contains(&self, name: WalName) -> bool {
        match name {
            WalName::Segment(_) => name.to_string() <= self.last_segment,
            _ => self.others.contains(&name.to_string()),
        }
    }

    fn add(&mut self, name: WalName) {
        if self.contains(name) {
            return;
        }
        match name {
            WalName::Segment(_) => self.last_segment = name.to_string(),
            _ => {
                self.others.insert(0, name.to_string());
                self.others.truncate(MAX_OTHER_FILES);
            }
        }
    }
}

impl Pusher {
    /// Records that the command has archived the file `name`.
    pub(crate) fn record_sent(&self, name: WalName) -> io::Result<()> {
        let mut sent = Sent::read(&self.config.state_dir);
        sent.add(name);
        agent_ports::durable::replace(
            &self.config.state_dir.join(SENT_FILE),
            &serde_json::to_vec(&sent)?,
        )
    }

    /// Returns whether the command must run for the file `name`: this node has written it, and has not sent it yet.
    /// Returns `None` while that is unknown, so that the server asks again.
    pub(crate) fn is_own_file(&self, name: WalName) -> Option<bool> {
        let (view, data_dir) = ((self.view)(), &self.config.data_dir);
        // Wait until the agent has loaded the cluster state, and the timeline is known to stem from a promotion by
        // pgctl.
        if view.cluster_id.is_empty() || origin(data_dir, name, &view) != Origin::Cluster {
            return None;
        }
        if Sent::read(&self.config.state_dir).contains(name) {
            return Some(false);
        }
        match name {
            WalName::Segment(segment) => self.is_own_segment(segment, &view),
            WalName::Label(segment, _) => was_primary_of(segment.timeline, &view),
            // The current primary (the lease holder) sends these.
            WalName::Partial(_) | WalName::History(_) => Some(view.is_holder),
        }
    }

    /// Returns whether this node wrote `segment` before the cluster left its timeline, or `None` while that is unknown.
    fn is_own_segment(&self, segment: Segment, view: &ArchiveView) -> Option<bool> {
        if !was_primary_of(segment.timeline, view)? {
            return Some(false);
        }
        let bytes = self.source.segment_bytes()?;
        let end = Lsn(segment.start(bytes).0 + bytes);
        let history =
            |timeline| local_wal::history(&self.config.data_dir, timeline).map(|(history, _)| history);
        match classify_segment(segment.timeline, end, view, history) {
            TimelineStatus::InHistory => Some(true),
            TimelineStatus::Diverged => Some(false),
            TimelineStatus::Pending => None,
        }
    }

    /// Records the result of the command. While it fails, the server requests no later file, so the repositories get
    /// them from here.
    pub(crate) fn record_command_result(self: &Arc<Self>, error: Option<String>) {
        if error.is_some() {
            // Archive the waiting files in the background, without excluding any repository.
            self.drain(None);
        }
        self.counters.lock().command_error = error;
    }
}

/// Returns whether this node was the primary of `timeline`, or `None` if the cluster does not know that timeline yet.
fn was_primary_of(timeline: TimelineId, view: &ArchiveView) -> Option<bool> {
    if timeline > view.timeline {
        return None;
    }
    // These are the timelines that the cluster has reserved, oldest first, each with whether this node was its primary.
    let owners = &view.timeline_owners;
    let owner = owners.iter().rfind(|(reserved, _)| *reserved <= timeline);
    // The first primary is also responsible for the WAL from before the cluster existed.
    let (_, is_this_node) = owner.or(owners.first())?;
    Some(*is_this_node)
}
