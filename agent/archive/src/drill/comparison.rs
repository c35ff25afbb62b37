//! The steps by which a restore drill (a test restore) compares its backup with the primary. See [`crate::compare`].
//!
//! `read_primary` first takes digests of the primary's tables at one WAL position, and waits until that position is
//! archived. `recover` then lets the restored server pause there, repeats the readings on it, and lets its recovery
//! end.

use super::error::DrillError;
use super::temp_server::{PORT, TempServer};
use super::temp_server_client::{TempServerClient, wait_for_pause, wait_for_recovery};
use crate::Archive;
use crate::compare::CompareError;
use crate::compare::messages::{Position, Purpose, Reading, Request};
use crate::compare::remote::Readings;
use crate::compare::replica::Replica;
use crate::compare::report::Findings;
use crate::compare::server::Server;
use agent_core::api_states::DrillPhase;
use agent_core::cluster::{ClusterState, TablePosition};
use pg_formats::Lsn;
use repository::{Inventory, RecoverySetup, RecoveryTarget, RestorePlan, inventory, plan, usable_backups};
use std::time::{Duration, Instant};

const ARCHIVE_TIMEOUT: Duration = Duration::from_secs(60);
const ARCHIVE_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The primary's readings, and the recovery that leads to their position.
pub(super) struct Reference {
    readings: Vec<Reading>,
    pub lsn: Lsn,
    pub plan: RestorePlan,
    pub inventory: Inventory,
}

/// Reads the primary's tables, and waits until their position is archived.
pub(super) async fn read_primary(
    archive: &Archive,
    state: &ClusterState,
    setup: &RecoverySetup<'_>,
    from: TablePosition,
) -> Result<Reference, CompareError> {
    let budget = crate::compare::budget(&state.settings);
    let request = Request {
        purpose: Purpose::Drill,
        from,
        budget,
    };
    let readings = Readings::request(archive, request).await?.collect().await?;
    let position = readings.iter().find_map(|reading| match reading {
        Reading::Position(position) => Some(*position),
        _ => None,
    });
    let Position {
        timeline, lsn, end, ..
    } = position.ok_or(CompareError::NoReply)?;
    let all_backups = usable_backups(setup.repository, setup.incarnation).await?;
    let begun = Instant::now();
    loop {
        if (archive.view)().epoch != state.epoch.0 {
            return Err(CompareError::PrimaryChanged);
        }
        let inventory = inventory(setup.repository, setup.incarnation).await?;
        let planned = |target| plan(&all_backups, &inventory, &target, Some(&setup.backup.id), None);
        // The archive must reach the segment that contains the last byte before `end`.
        let (archived_timeline, last_archived_segment) = planned(RecoveryTarget::Latest)?.reach_at;
        let needed_segment = inventory.segment_number(Lsn(end.0.saturating_sub(1)));
        if archived_timeline == timeline && last_archived_segment >= needed_segment {
            let plan = planned(RecoveryTarget::Lsn(lsn))?;
            return Ok(Reference {
                readings,
                lsn,
                plan,
                inventory,
            });
        }
        if begun.elapsed() >= ARCHIVE_TIMEOUT {
            return Err(CompareError::NotArchived(lsn));
        }
        tokio::time::sleep(ARCHIVE_POLL_INTERVAL).await;
    }
}

/// Whether a drill can compare its data with the primary's.
pub(super) enum PrimaryData {
    /// The drill was not asked to compare.
    NotRequested,
    Unavailable(CompareError),
    Read(Box<Reference>),
}

impl From<Result<Reference, CompareError>> for PrimaryData {
    fn from(reading: Result<Reference, CompareError>) -> PrimaryData {
        match reading {
            Ok(reference) => PrimaryData::Read(Box::new(reference)),
            Err(why) => PrimaryData::Unavailable(why),
        }
    }
}

/// A server whose recovery has ended.
pub(super) struct Recovered {
    pub server: TempServerClient,
    /// `None` unless the drill was to compare the data.
    pub findings: Option<Findings>,
    pub comparison_time: Duration,
}

/// Waits for the end of recovery. Compares the data on the way if `primary` was read, and adds the results to `start`.
pub(super) async fn recover(
    temp_server: &mut TempServer,
    archive: &Archive,
    primary: PrimaryData,
    start: Findings,
    on_phase: impl Fn(DrillPhase),
) -> Result<Recovered, DrillError> {
    let findings = match primary {
        PrimaryData::NotRequested => None,
        PrimaryData::Unavailable(why) => Some(start.failed(&why)),
        PrimaryData::Read(reference) => {
            let paused = wait_for_pause(temp_server, archive.source.as_ref(), reference.lsn).await?;
            if let Some(paused) = paused {
                on_phase(DrillPhase::Comparing);
                return compare_and_resume(temp_server, archive, &paused, *reference, start).await;
            }
            Some(start.failed(&CompareError::NotReplayed(reference.lsn)))
        }
    };
    Ok(Recovered {
        server: wait_for_recovery(temp_server, archive.source.as_ref()).await?,
        findings,
        comparison_time: Duration::ZERO,
    })
}

/// Compares the data of a server that is paused at the position of `reference`, and lets its recovery end.
async fn compare_and_resume(
    temp_server: &mut TempServer,
    archive: &Archive,
    paused: &TempServerClient,
    reference: Reference,
    start: Findings,
) -> Result<Recovered, DrillError> {
    let begun = Instant::now();
    let target = pg_client::Target::socket(temp_server.sockets(), PORT, &temp_server.superuser);
    // Nothing waits for this server, so its snapshots need no time limit.
    let mut replica = Replica::new(Server::new(target, &temp_server.data(), Duration::ZERO)?, start);
    for reading in reference.readings {
        replica.compare(archive, reading).await;
    }
    paused.rows("SELECT pg_wal_replay_resume()").await?;
    let server = wait_for_recovery(temp_server, archive.source.as_ref()).await?;
    let findings = replica.check_restored_indexes().await;
    Ok(Recovered {
        server,
        findings: Some(findings),
        comparison_time: begun.elapsed(),
    })
}
