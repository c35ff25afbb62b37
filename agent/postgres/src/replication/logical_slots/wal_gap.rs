//! Keeps logical consumers from skipping the first commits of a new primary.
//!
//! A consumer can receive WAL that the promoted standby never had. It then resumes from a position beyond the timeline
//! switch, and the server omits every commit before that position. Leaving that range of WAL unused prevents this.

use super::state_file::any_logical;
use crate::{Instance, PgError};
use agent_core::pg::Lsn;
use std::time::Duration;

const DOING: &str = "skip the WAL that logical consumers may have received";
const WITHIN: Duration = Duration::from_secs(5);
/// The least distance between the timeline switch and the first commit, in bytes.
const GAP: u64 = 8 << 20;

impl Instance {
    /// Right after a promotion at `fork`: switches WAL segments, if the server has a logical slot.
    ///
    /// # Errors
    /// When the server does not answer or refuses.
    pub async fn leave_wal_gap(&self, fork: Lsn) -> Result<(), PgError> {
        if !self
            .off_thread(|instance| Ok(any_logical(instance.data_dir())))
            .await?
        {
            return Ok(());
        }
        // A switch does nothing in an empty segment, so a record comes first.
        let sql = format!(
            "SELECT pg_create_restore_point('pgctl_promotion'), pg_switch_wal() WHERE pg_current_wal_insert_lsn() < '{}'",
            Lsn(fork.0 + GAP)
        );
        while !self.control_rows(DOING, &sql, WITHIN).await?.is_empty() {}
        Ok(())
    }
}
