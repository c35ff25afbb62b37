//! The SQL query with which the agent polls its PostgreSQL server, and the types of its JSON result.
//!
//! Most fields apply only to a primary or only to a standby, and are `None` on the other.

use crate::configuration::conf_text::parse_conninfo;
use crate::data_directory::control_file::StandbyLimits;
use agent_core::view::{StandbyConnection, Upstream};
use pg_formats::{Lsn, TimelineId};
use serde::Deserialize;

/// The status query. Each function is called only in the server role that supports it. `$1` selects whether to list the
/// settings that wait for a restart, which is expensive.
///
/// Reading `pg_file_settings` updates `pending_restart` in this session, so the list includes changes that no reload
/// has seen yet. Each such change shows there as an error, so `pg_settings`, which is slow, is read only if there is one.
/// A condition without a column of `pg_settings` is evaluated first.
pub const STATUS_SQL: &str = "
WITH me AS MATERIALIZED (SELECT pg_is_in_recovery() AS standby)
SELECT json_build_object(
  'standby', me.standby,
  'loaded', pg_conf_load_time()::text,
  'pending_restart', CASE WHEN $1::bool
    THEN (WITH files AS MATERIALIZED (SELECT lower(f.name) AS name, f.error FROM pg_file_settings f)
      SELECT json_agg(name ORDER BY name) FROM pg_settings WHERE (SELECT count(error) FROM files) > 0 AND pending_restart
      -- One that was taken out again before it took effect waits for nothing.
      AND (source = 'configuration file' OR lower(name) IN (SELECT files.name FROM files))
      -- Nor do the command and the target of a finished restore.
      AND (me.standby OR name <> 'restore_command')
      AND NOT (source = 'command line' AND starts_with(name, 'recovery_target'))
      -- The agent restarts a standby by itself to open its port.
      AND NOT (me.standby AND source = 'command line' AND name = 'listen_addresses' AND setting = '')) END,
  'preloaded', CASE WHEN $1::bool THEN current_setting('shared_preload_libraries') END,
  'replay', CASE WHEN me.standby THEN pg_last_wal_replay_lsn() END,
  'receive', CASE WHEN me.standby THEN pg_last_wal_receive_lsn() END,
  'replay_age_ms', CASE WHEN me.standby AND pg_last_xact_replay_timestamp() IS NOT NULL THEN greatest(0,
    1000 * extract(epoch FROM clock_timestamp() - pg_last_xact_replay_timestamp()))::bigint END,
  'paused', CASE WHEN me.standby THEN pg_is_wal_replay_paused() END,
  'has_target', CASE WHEN me.standby THEN current_setting('recovery_target') || current_setting('recovery_target_time')
    || current_setting('recovery_target_lsn') || current_setting('recovery_target_xid')
    || current_setting('recovery_target_name') <> '' END,
  'startup_waits', CASE WHEN me.standby THEN (SELECT wait_event FROM pg_stat_get_activity(NULL) WHERE backend_type = 'startup') END,
  'limits', CASE WHEN me.standby THEN json_build_object(
    'max_connections', current_setting('max_connections')::int,
    'max_worker_processes', current_setting('max_worker_processes')::int,
    'max_wal_senders', current_setting('max_wal_senders')::int,
    'max_prepared_transactions', current_setting('max_prepared_transactions')::int,
    'max_locks_per_transaction', current_setting('max_locks_per_transaction')::int) END,
  'segment_size', pg_size_bytes(current_setting('wal_segment_size')),
  'version', current_setting('server_version_num')::int,
  'conninfo', CASE WHEN me.standby THEN current_setting('primary_conninfo') END,
  'slot', CASE WHEN me.standby THEN current_setting('primary_slot_name') END,
  'receiver', CASE WHEN me.standby THEN (SELECT json_build_object('pid', pid, 'status', status,
    'latest_end', latest_end_lsn, 'timeline', received_tli,
    -- A WAL receiver starts with one value for both times.
    'has_message', last_msg_send_time <> last_msg_receipt_time,
    'waits', (SELECT wait_event FROM pg_stat_get_activity(pg_stat_wal_receiver.pid)))
    FROM pg_stat_wal_receiver WHERE pid IS NOT NULL) END,
  'flush', CASE WHEN NOT me.standby THEN pg_current_wal_flush_lsn() END,
  'walfile', CASE WHEN NOT me.standby THEN pg_walfile_name(pg_current_wal_flush_lsn()) END,
  'synchronous_standby_names', current_setting('synchronous_standby_names'),
  'certificate', CASE WHEN current_setting('ssl')::bool THEN current_setting('ssl_cert_file') END,
  'read_only', CASE WHEN current_setting('default_transaction_read_only')::bool
    THEN (SELECT source IN ('configuration file', 'command line') FROM pg_settings
      WHERE name = 'default_transaction_read_only') ELSE false END,
  'socket_only', CASE WHEN me.standby AND current_setting('listen_addresses') = ''
    THEN (SELECT source = 'command line' FROM pg_settings WHERE name = 'listen_addresses') ELSE false END,
  'standbys', CASE WHEN NOT me.standby THEN (SELECT json_agg(json_build_object(
    'pid', pid, 'application_name', application_name, 'state', sender.state, 'sync_state', sync_state,
    'flush', flush_lsn, 'replay', replay_lsn) ORDER BY application_name, pid)
    FROM pg_stat_get_wal_senders() sender JOIN pg_stat_get_activity(NULL) activity USING (pid)) END
)::text AS status FROM me";

/// The result of [`STATUS_SQL`].
#[derive(Debug, Clone, Deserialize)]
pub struct StatusRow {
    pub standby: bool,
    /// When the session last loaded the configuration.
    pub loaded: String,
    pub pending_restart: Option<Vec<String>>,
    /// `shared_preload_libraries`, queried together with `pending_restart`.
    pub preloaded: Option<String>,
    pub replay: Option<Lsn>,
    /// The result of `pg_last_wal_receive_lsn()` on a standby.
    pub receive: Option<Lsn>,
    /// The age of the last replayed transaction, in milliseconds.
    pub replay_age_ms: Option<u64>,
    /// Whether WAL replay is paused.
    pub paused: Option<bool>,
    /// The wait event of the startup process.
    pub startup_waits: Option<String>,
    /// Whether a standby has a `recovery_target*` setting.
    pub has_target: Option<bool>,
    /// A standby's values of the parameters that must not be lower than the primary's.
    pub limits: Option<StandbyLimits>,
    /// `wal_segment_size`, in bytes.
    pub segment_size: u64,
    /// The running server's `server_version_num`. Its binaries may be newer.
    pub version: u32,
    pub conninfo: Option<String>,
    pub slot: Option<String>,
    pub receiver: Option<ReceiverRow>,
    pub flush: Option<Lsn>,
    /// The name of a primary's current WAL segment.
    pub walfile: Option<String>,
    pub synchronous_standby_names: String,
    /// The effective `ssl_cert_file`, if TLS is on.
    pub certificate: Option<String>,
    /// Whether the configuration or the command line turns `default_transaction_read_only` on.
    pub read_only: bool,
    /// Whether a standby's command line has turned its TCP port off.
    pub socket_only: bool,
    pub standbys: Option<Vec<SenderRow>>,
}

impl StatusRow {
    /// Returns whether the standby has replayed all local WAL and is waiting for more.
    pub fn waits_for_wal(&self) -> bool {
        agent_core::streaming_diagnosis::waits_for_wal(self.startup_waits.as_deref())
    }
}

/// The row of `pg_stat_wal_receiver`.
#[derive(Debug, Clone, Deserialize)]
pub struct ReceiverRow {
    pub pid: i32,
    status: Option<String>,
    /// Whether this process has received WAL or a keepalive.
    has_message: Option<bool>,
    /// Its wait event.
    waits: Option<String>,
    /// The end of WAL that an upstream last announced, possibly to an earlier WAL receiver.
    pub latest_end: Option<Lsn>,
    pub timeline: Option<TimelineId>,
}

impl ReceiverRow {
    /// Returns whether it would notice the loss of its upstream. In any other status, it can outlast its connection.
    pub fn is_connected(&self) -> bool {
        self.status.as_deref() == Some("streaming")
    }

    /// Returns whether it is streaming. Recent minor versions also have that status while they poll an upstream that
    /// has less WAL than the standby.
    pub fn is_streaming(&self) -> bool {
        let has_stream = match self.waits.as_deref() {
            Some("WalReceiverUpstreamCatchup") => false,
            // An idle upstream may have sent nothing yet.
            Some("WalReceiverMain") => true,
            _ => self.has_message == Some(true),
        };
        self.is_connected() && has_stream
    }
}

/// One WAL sender of a primary.
#[derive(Debug, Clone, Deserialize)]
pub struct SenderRow {
    pub pid: i32,
    application_name: String,
    pub state: Option<String>,
    sync_state: Option<String>,
    pub flush: Option<Lsn>,
    replay: Option<Lsn>,
}

impl From<SenderRow> for StandbyConnection {
    fn from(row: SenderRow) -> StandbyConnection {
        StandbyConnection {
            application_name: row.application_name,
            streaming: row.state.as_deref() == Some("streaming"),
            sync_state: row.sync_state.unwrap_or_default(),
            flush: row.flush.unwrap_or_default(),
            replay: row.replay.unwrap_or_default(),
        }
    }
}

/// Parses the first upstream of a `primary_conninfo`. Returns `None` if it is empty.
pub fn parse_upstream(conninfo: &str) -> Option<Upstream> {
    let mut pairs = parse_conninfo(conninfo);
    // The agent sets `target_session_attrs` only for an upstream outside this cluster. `certified` below means that the
    // upstream is a member whose TLS certificate is verified.
    let outside = pairs.contains_key("target_session_attrs");
    Some(Upstream {
        host: pairs.get("host")?.split(',').next()?.to_owned(),
        port: pairs
            .get("port")
            .map_or(Some(5432), |port| port.split(',').next()?.parse().ok())?,
        application_name: pairs.remove("application_name").unwrap_or_default(),
        certified: !outside && pairs.get("sslmode").is_some_and(|mode| mode == "verify-full"),
        outside,
    })
}

/// Parses the timeline from the first eight digits of a WAL file name.
pub fn timeline_of_walfile(name: &str) -> Option<TimelineId> {
    u32::from_str_radix(name.get(..8)?, 16).ok().map(TimelineId)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_the_agents_primary_conninfo() {
        let text = "host=10.0.0.2 port=5433 user=r passfile='/a b' application_name=n2_e5 connect_timeout=2";
        let expected = Upstream {
            host: "10.0.0.2".to_owned(),
            port: 5433,
            application_name: "n2_e5".to_owned(),
            certified: false,
            outside: false,
        };
        assert_eq!(parse_upstream(text), Some(expected));
        assert_eq!(parse_upstream(""), None);
    }

    #[test]
    fn a_receiver_that_waits_for_its_upstream_is_not_streaming() {
        for (status, has_message, waits, expected) in [
            ("streaming", true, None, true),
            ("streaming", true, Some("WALSync"), true),
            ("streaming", false, Some("WalReceiverMain"), true),
            ("streaming", true, Some("WalReceiverUpstreamCatchup"), false),
            ("streaming", false, Some("LibpqwalreceiverReceive"), false),
            ("streaming", false, None, false),
            ("waiting", true, None, false),
            ("connecting", false, None, false),
            ("stopping", false, None, false),
        ] {
            let row = ReceiverRow {
                pid: 1,
                status: Some(status.to_owned()),
                has_message: Some(has_message),
                waits: waits.map(str::to_owned),
                latest_end: Some(Lsn(0x600_0000)),
                timeline: Some(TimelineId(3)),
            };
            assert_eq!(row.is_streaming(), expected, "{row:?}");
            assert_eq!(row.is_connected(), status == "streaming");
        }
    }

    #[test]
    fn timelines_in_file_names_are_hexadecimal() {
        assert_eq!(
            timeline_of_walfile("0000001F0000000000000001"),
            Some(TimelineId(31))
        );
        assert_eq!(timeline_of_walfile(""), None);
    }
}
