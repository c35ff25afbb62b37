//! Compares this node's standby with the primary, one database at a time. Replay continues throughout.

use super::CompareError;
use super::messages::{Purpose, Reading, Request};
use super::primary::STANDBY_GRACE;
use super::remote::Readings;
use super::replica::Replica;
use super::report::{Findings, Subject};
use super::server::Server;
use crate::Archive;
use crate::local_server::MAINTENANCE_DATABASE;
use agent_ports::Consensus;
use pg_formats::Lsn;
use proto::archive::Comparison;
use std::time::{Duration, Instant};

const REPLAY_TIMEOUT: Duration = Duration::from_secs(30);
const REPLAY_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Runs the comparison, and records its result in the cluster state.
pub(crate) async fn compare(archive: &Archive, consensus: &dyn Consensus) -> Comparison {
    let state = consensus.state();
    let subject = Subject::Standby {
        node: consensus.node_id(),
        name: archive.config.node.clone(),
    };
    let start = Findings::continuing(&state, &subject);
    let budget = super::budget(&state.settings);
    let result = async {
        let server = Server::of_node(archive, budget + 2 * STANDBY_GRACE)?;
        let mut replica = Replica::new(server.clone(), start.clone());
        server
            .watched(Box::pin(rotate(archive, &server, &mut replica, budget)))
            .await?;
        if (archive.view)().epoch != state.epoch.0 {
            return Err(CompareError::PrimaryChanged);
        }
        Ok(replica.findings)
    };
    let result = result.await;
    let findings = result.unwrap_or_else(|why| start.failed(&why));
    findings.publish(archive, consensus, &subject).await
}

async fn rotate(
    archive: &Archive,
    server: &Server,
    replica: &mut Replica,
    budget: Duration,
) -> Result<(), CompareError> {
    let deadline = Instant::now() + budget;
    while let Some(from) = replica.findings.next {
        let request = Request {
            purpose: Purpose::Standby,
            from,
            budget: deadline.saturating_duration_since(Instant::now()),
        };
        let mut readings = Readings::request(archive, request).await?;
        let mut is_finished = false;
        while !is_finished {
            let reading = readings.next().await?;
            if let Reading::Position(position) = &reading {
                wait_for_replay(server, position.lsn).await?;
            }
            is_finished = matches!(reading, Reading::Finished { .. });
            replica.compare(archive, reading).await;
        }
        // The primary still holds its snapshot, which keeps these queries from conflicting with replay.
        replica.check_standby_indexes(deadline + STANDBY_GRACE).await;
        drop(readings);
        if Instant::now() >= deadline {
            break;
        }
    }
    Ok(())
}

/// Waits for the record that follows `lsn`.
async fn wait_for_replay(server: &Server, lsn: Lsn) -> Result<(), CompareError> {
    let session = server.connect(MAINTENANCE_DATABASE).await?;
    let has_passed = format!("SELECT pg_is_in_recovery() AND pg_last_wal_replay_lsn() > '{lsn}'");
    let begun = Instant::now();
    while !session.value::<bool>(&has_passed).await? {
        if begun.elapsed() >= REPLAY_TIMEOUT {
            return Err(CompareError::NotReplayed(lsn));
        }
        tokio::time::sleep(REPLAY_POLL_INTERVAL).await;
    }
    Ok(())
}
