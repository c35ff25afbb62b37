//! The bodies of `/history` and `/config` in Patroni's format, which differs from pgctl's own.

use super::HealthSnapshot;
use agent_core::cluster::SyncMode;
use agent_core::time::WallTime;
use serde_json::{Value, json};

/// The Patroni release whose API the agent follows. Monitoring tools choose the expected fields by this version.
pub(super) const VERSION: &str = "4.1.0";
/// `VERSION` as Patroni's `patroni_version` metric shows it.
pub(super) const VERSION_NUMBER: f64 = 40_100.0;

/// Formats a time as Patroni's API does, in ISO 8601 with a UTC offset.
pub(super) fn time(at: WallTime) -> String {
    let time = units::utc((at.0 / 1000).cast_signed());
    time.strftime("%Y-%m-%dT%H:%M:%S+00:00").to_string()
}

/// Lists, for each change of primary, the timeline that ended, the LSN, the reason, the time and the new primary.
pub(super) fn history(snapshot: &HealthSnapshot) -> Value {
    let history = &snapshot.state.history;
    let changes = history
        .iter()
        .zip(history.iter().skip(1))
        .map(|(before, record)| {
            let lsn = record.position.map(|position| position.lsn.0);
            json!([
                before.timeline,
                lsn,
                record.why,
                time(record.granted_at),
                record.holder_name
            ])
        });
    Value::Array(changes.collect())
}

/// Returns the parts of Patroni's dynamic configuration that have an equivalent in the cluster settings.
pub(super) fn config(snapshot: &HealthSnapshot) -> Value {
    let settings = &snapshot.state.settings;
    let native = super::body::settings(snapshot);
    let or_default = |value: &Value, empty: Value| if value.is_null() { empty } else { value.clone() };
    json!({
        // The equivalent of Patroni's leader key TTL is the time for which voters refuse a new primary after a lease
        // renewal.
        "ttl": settings.timing.promise().as_millis().div_ceil(1000),
        "loop_wait": settings.timing.renew_ms.div_ceil(1000),
        "maximum_lag_on_failover": settings.max_lag_bytes,
        "synchronous_mode": if settings.sync_mode == SyncMode::Async { json!(false) } else { json!("quorum") },
        "synchronous_mode_strict": settings.sync_mode == SyncMode::Strict,
        "synchronous_node_count": snapshot.state.required_standbys(),
        "pause": snapshot.state.pause.is_some(),
        "postgresql": {
            "use_pg_rewind": true,
            "use_slots": true,
            "parameters": or_default(&native["postgres"]["parameters"], json!({})),
            "pg_hba": or_default(&native["postgres"]["hba"], json!([])),
        },
    })
}
