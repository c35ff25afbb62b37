//! Supports the operator's own archive command, which `pgctl-wal` runs in addition to a push.
//!
//! Every node archives to the repositories. Other tools expect each file once, as with `archive_mode = on`, so only
//! the node that wrote a file runs the command.

use super::Pusher;
use crate::wal::local_wal;
use crate::wal::timeline_check::{Origin, TimelineStatus, classify_segment, origin};
use pg_formats::Lsn;
use repository::WalName;
use std::sync::Arc;

impl Pusher {
    /// Returns whether the command must run for the file `name`, or `None` while that is unknown.
    pub(crate) fn is_own_file(&self, name: WalName) -> Option<bool> {
        let (view, data_dir) = ((self.view)(), &self.config.data_dir);
        if view.cluster_id.is_empty() || origin(data_dir, name, &view) != Origin::Cluster {
            return None;
        }
        let WalName::Segment(segment) = name else {
            return Some(view.is_holder || matches!(name, WalName::Label(..)));
        };
        // The first primary also answers for what was written before the cluster existed.
        let owner = view
            .timeline_owners
            .iter()
            .rev()
            .find(|(timeline, _)| *timeline <= segment.timeline);
        let (_, is_own) = owner
            .or(view.timeline_owners.first())
            .filter(|_| segment.timeline <= view.timeline)?;
        if !is_own {
            return Some(false);
        }
        let bytes = self.source.segment_bytes()?;
        let history = |timeline| local_wal::history(data_dir, timeline).map(|(history, _)| history);
        match classify_segment(
            segment.timeline,
            Lsn(segment.start(bytes).0 + bytes),
            &view,
            history,
        ) {
            TimelineStatus::InHistory => Some(true),
            TimelineStatus::Diverged => Some(false),
            TimelineStatus::Pending => None,
        }
    }

    /// Records the result of the command. While it fails, the server requests no later file, so the repositories get
    /// them from here.
    pub(crate) fn record_command_result(self: &Arc<Self>, error: Option<String>) {
        if error.is_some() {
            self.drain(None);
        }
        self.counters.lock().command_error = error;
    }
}
