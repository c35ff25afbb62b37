//! Watches the subscriber's slot during a run, judges each loss of it, and then subscribes again.
//!
//! A failover may lose the slot only if `pgctl status` listed no copy on a node that stayed responsive and eligible,
//! and the event `slots-lost` follows. Without that event, nobody subscribes again, and the final comparison fails.

use super::SLOT;
use crate::checker::set::Element;
use crate::operator::Pgctl;
use crate::workload::read_set;
use anyhow::{Context, Result, ensure};
use lab::sql;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

const INTERVAL: Duration = Duration::from_secs(1);
const STEP_TIMEOUT: Duration = Duration::from_secs(20);

/// The consequences of the slot's losses so far.
#[derive(Debug, Clone, Default)]
pub struct SlotLosses {
    pub count: usize,
    /// The rows that were committed after the last one from a lost slot, and before the next slot existed.
    pub unsent: BTreeSet<Element>,
    pub violations: Vec<String>,
}

pub(super) struct Watcher {
    pub pgctl: Pgctl,
    pub servers: BTreeMap<String, SocketAddr>,
    pub subscriber: SocketAddr,
    /// The statement that creates the subscription and its slot.
    pub subscribe: String,
}

#[derive(Default)]
struct Progress {
    /// The nodes that were last reported to have a copy, and have run as eligible standbys in every status since.
    keepers: BTreeSet<String>,
    /// The latest `slots-lost` event that is about a former slot.
    event: Option<String>,
    must_subscribe: bool,
    losses: SlotLosses,
}

impl Watcher {
    /// Runs until the returned receiver is dropped.
    pub fn spawn(self) -> watch::Receiver<SlotLosses> {
        let (sender, receiver) = watch::channel(SlotLosses::default());
        tokio::spawn(async move {
            let mut progress = Progress::default();
            while sender.send(progress.losses.clone()).is_ok() {
                sleep(INTERVAL).await;
                // Any step can fail under faults, and is then repeated.
                let _ = timeout(STEP_TIMEOUT, self.step(&mut progress)).await;
            }
        });
        receiver
    }

    async fn step(&self, progress: &mut Progress) -> Result<()> {
        let status: Value =
            serde_json::from_slice(&self.pgctl.output(&["status", "-o", "json"]).await?.stdout)?;
        let has_slot = update_keepers(&mut progress.keepers, &status);
        let holder = status["members"]
            .as_array()
            .into_iter()
            .flatten()
            .find(|it| it["holder"] == true);
        let primary = holder
            .and_then(|it| self.servers.get(it["name"].as_str()?))
            .context("no primary")?;
        if !has_slot && !progress.must_subscribe {
            let event = self.latest_loss().await?;
            if let Some(event) = event.filter(|it| progress.event.as_ref() != Some(it)) {
                if !progress.keepers.is_empty() {
                    progress
                        .losses
                        .violations
                        .push(format!("{:?} had a copy: {event}", progress.keepers));
                }
                progress.losses.count += 1;
                (progress.event, progress.must_subscribe) = (Some(event), true);
            }
        }
        if progress.must_subscribe {
            self.subscribe_again(*primary, progress).await?;
            progress.must_subscribe = false;
        }
        Ok(())
    }

    async fn latest_loss(&self) -> Result<Option<String>> {
        let output = self.pgctl.output(&["events", "-o", "json"]).await?;
        ensure!(output.status.success(), "could not list the events");
        let events = String::from_utf8(output.stdout)?;
        let mut lines = events.lines();
        let event = lines.rfind(|it| it.contains("slots-lost") && it.contains(SLOT));
        Ok(event.map(str::to_owned))
    }

    async fn subscribe_again(&self, primary: SocketAddr, progress: &mut Progress) -> Result<()> {
        if !sql::query(self.subscriber, "TABLE pg_subscription")
            .await?
            .is_empty()
        {
            let drop = format!(
                "ALTER SUBSCRIPTION {SLOT} DISABLE; ALTER SUBSCRIPTION {SLOT} SET (slot_name = NONE); \
                 DROP SUBSCRIPTION {SLOT}"
            );
            sql::query(self.subscriber, &drop).await?;
        }
        let drop = format!(
            "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE slot_name = '{SLOT}'"
        );
        sql::query(primary, &drop).await?;
        sql::query(
            self.subscriber,
            &format!("{} WITH (copy_data = false, enabled = false)", self.subscribe),
        )
        .await?;
        // Every promotion repeats the event until one has accepted writes. The events so far are about the former slot,
        // provided that the primary still has the new one afterward.
        let event = self.latest_loss().await?;
        let slot = format!(
            "SELECT 1 FROM pg_replication_slots WHERE slot_name = '{SLOT}' AND NOT pg_is_in_recovery()"
        );
        ensure!(
            !sql::query(primary, &slot).await?.is_empty(),
            "the new slot is gone"
        );
        progress.event = event.or(progress.event.take());
        // Each client numbers its rows, so a gap before its last one was skipped, and stays a violation.
        let last: BTreeMap<u32, u64> = read_set(self.subscriber).await?.into_keys().collect();
        let committed = read_set(primary).await?.into_keys();
        let unsent = committed.filter(|(client, number)| last.get(client) < Some(number));
        progress.losses.unsent.extend(unsent);
        sql::query(self.subscriber, &format!("ALTER SUBSCRIPTION {SLOT} ENABLE")).await?;
        Ok(())
    }
}

/// Returns whether `status` lists the slot.
fn update_keepers(keepers: &mut BTreeSet<String>, status: &Value) -> bool {
    let list = |value: &Value| value.as_array().cloned().unwrap_or_default();
    let slot = list(&status["safety"]["slots"])
        .into_iter()
        .find(|it| it["name"] == SLOT);
    if let Some(slot) = &slot {
        *keepers = list(&slot["copies"])
            .iter()
            .filter_map(|it| Some(it.as_str()?.to_owned()))
            .collect();
    }
    let members = list(&status["members"]);
    keepers.retain(|name| {
        members
            .iter()
            .any(|it| it["name"] == *name && could_take_over(it))
    });
    slot.is_some()
}

fn could_take_over(member: &Value) -> bool {
    matches!(
        member["state"].as_str(),
        Some("running" | "streaming" | "catching-up")
    ) && member["report_age_ms"].as_u64().is_some_and(|age| age < 1_000)
        && member["nofailover"] != true
        && member["maintenance"] != true
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_copy_counts_only_while_its_node_could_take_over() {
        let member = |name, state| json!({"name": name, "state": state, "report_age_ms": 100});
        let serving = json!({
            "safety": {"slots": [{"name": SLOT, "copies": ["n2", "n3"]}]},
            "members": [member("n2", "streaming"), member("n3", "streaming"), member("n4", "streaming")],
        });
        let mut keepers = BTreeSet::new();
        assert!(update_keepers(&mut keepers, &serving));
        for n2 in ["down", "streaming"] {
            let failing =
                json!({"members": [member("n2", n2), member("n3", "running"), member("n4", "running")]});
            assert!(!update_keepers(&mut keepers, &failing));
            assert_eq!(Vec::from_iter(&keepers), ["n3"]);
        }
    }
}
