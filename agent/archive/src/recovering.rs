//! Serves WAL to this node's server during an in-place restore, according to the recovery plan, and prefetches the
//! following segments.
//!
//! The restored server archives nothing meanwhile, because its WAL is not yet part of the cluster's history.

use super::Archive;
use super::repositories::{Doors, Opened};
use agent_core::cluster::{Command, RestoreAct, RestorePhase};
use agent_ports::wall_time::stamp;
use agent_ports::{Consensus, OpenOrder};
use futures::future::{BoxFuture, FutureExt, Shared};
use repository::{Error, Line, RecoveryOrder, Segment, WalFileContent, WalName};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

/// Limits on the following segments that are prefetched.
const AHEAD_BYTES: u64 = 64 << 20;
const AHEAD_MOST: u64 = 4;
/// How long a prefetched segment is kept if it is not requested.
const KEPT: Duration = Duration::from_secs(30);
/// How often to check whether the WAL ended before the target, and how many consecutive checks must agree.
const LOOK: Duration = Duration::from_secs(1);
const SURE_AFTER: u32 = 3;
/// A starting server requests its first segment about twice. This many requests mean that it found no further record.
const AGAIN: u32 = 5;
const PROPOSAL: Duration = Duration::from_secs(5);

/// The file's content, or `None` if recovery may treat it as nonexistent.
type Outcome = Result<Option<Arc<Vec<u8>>>, Arc<Error>>;
type Fetching = Shared<BoxFuture<'static, Outcome>>;

/// Holds the recovery plan while an in-place restore runs on this node.
pub(super) struct Recovering {
    doors: Arc<Doors>,
    data_dir: PathBuf,
    open: Mutex<Option<Arc<Open>>>,
}

struct Open {
    order: RecoveryOrder,
    aside_wal: Option<PathBuf>,
    round: u32,
    ahead: Mutex<BTreeMap<String, Fetching>>,
    progress: Mutex<Progress>,
}

/// The restored server's progress, inferred from its requests.
#[derive(Debug, Default)]
struct Progress {
    /// The segment served last, and how many times in a row.
    last: Option<(Segment, u32)>,
    /// Whether the segment after that one does not exist.
    ended: bool,
}

impl Progress {
    fn given(&mut self, segment: Segment) {
        let before = self.last.filter(|(last, _)| *last == segment);
        self.last = Some((segment, before.map_or(1, |(_, times)| times.saturating_add(1))));
        self.ended = false;
    }

    /// Returns the last segment once the server has replayed all WAL. A standby keeps requesting that segment.
    fn end(&self) -> Option<Segment> {
        let (last, times) = self.last?;
        (self.ended || times >= AGAIN).then_some(last)
    }
}

impl Open {
    fn lock_progress(&self) -> MutexGuard<'_, Progress> {
        self.progress.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn lock_ahead(&self) -> MutexGuard<'_, BTreeMap<String, Fetching>> {
        self.ahead.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Recovering {
    pub(super) fn new(doors: Arc<Doors>, data_dir: PathBuf) -> Recovering {
        Recovering {
            doors,
            data_dir,
            open: Mutex::default(),
        }
    }

    pub(super) fn set(&self, order: Option<OpenOrder>) -> Result<(), String> {
        let open = match order {
            None => None,
            Some(given) => Some(Arc::new(Open {
                order: serde_json::from_str(&given.order)
                    .map_err(|error| format!("could not parse the recovery plan: {error}"))?,
                aside_wal: given.aside_wal,
                round: given.round,
                ahead: Mutex::default(),
                progress: Mutex::default(),
            })),
        };
        *self.open.lock().unwrap_or_else(PoisonError::into_inner) = open;
        Ok(())
    }

    fn open(&self) -> Option<Arc<Open>> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(super) fn is_on(&self) -> bool {
        self.open().is_some()
    }

    /// Returns the last segment of the restored server's WAL, if it has reached the end in that round of the restore.
    fn end(&self, round: u32) -> Option<Segment> {
        let open = self.open().filter(|open| open.round == round)?;
        open.lock_progress().end()
    }

    /// Fetches a file for the restored server. Returns `None` if no restore is active.
    pub(super) async fn fetch(&self, name: WalName) -> Option<Result<Option<Arc<Vec<u8>>>, String>> {
        let open = self.open()?;
        let ready = open.lock_ahead().remove(&name.to_string());
        let ready = match ready {
            Some(fetching) => fetching.await.ok().flatten(),
            None => None,
        };
        // A failed or empty prefetch may be outdated, so fetch again.
        let fetched = match ready {
            Some(content) => Ok(Some(content)),
            None => by_order(&self.doors, &open, name).await,
        };
        let fetched = match fetched {
            Ok(Some(content)) => self.guarded(&open, name, content).await,
            none => none,
        };
        if let WalName::Segment(segment) = name {
            match &fetched {
                Ok(Some(_)) => {
                    open.lock_progress().given(segment);
                    self.look_ahead(&open, segment);
                }
                Ok(None) if open.order.ends_before(segment) => open.lock_progress().ended = true,
                _ => {}
            }
        }
        if let Err(error) = &fetched {
            tracing::warn!(file = %name, %error, "could not fetch WAL file; the restored server is waiting");
        }
        Some(fetched.map_err(|error| error.to_string()))
    }

    /// Rejects a segment that would create a tablespace in a forbidden location. This runs when the server requests the
    /// segment, not at prefetch, because earlier WAL can change the result.
    async fn guarded(&self, open: &Open, name: WalName, content: Arc<Vec<u8>>) -> Outcome {
        if let WalName::Segment(segment) = name {
            let opened = planned_with(&self.doors, open).await?;
            open.order
                .guard(&opened.plain, segment, &content, &self.data_dir)
                .await?;
        }
        Ok(Some(content))
    }

    /// Starts fetching the segments after `segment`, and drops all other prefetches.
    fn look_ahead(&self, open: &Arc<Open>, segment: Segment) {
        let most = (AHEAD_BYTES / open.order.segment_bytes.max(1)).clamp(1, AHEAD_MOST);
        let next = open.order.after(segment, usize::try_from(most).unwrap_or(1));
        let mut ahead = open.lock_ahead();
        ahead.retain(|known, _| next.iter().any(|next| next.to_string() == *known));
        for segment in next {
            let key = segment.to_string();
            if ahead.contains_key(&key) {
                continue;
            }
            let (doors, of) = (Arc::clone(&self.doors), Arc::clone(open));
            let task = tokio::spawn(async move { by_order(&doors, &of, WalName::Segment(segment)).await });
            // If the task was aborted, the segment is fetched again on request.
            let fetching = async move { task.await.unwrap_or(Ok(None)) }.boxed().shared();
            ahead.insert(key.clone(), fetching.clone());
            let of = Arc::downgrade(open);
            tokio::spawn(async move {
                drop(fetching.await);
                tokio::time::sleep(KEPT).await;
                if let Some(open) = of.upgrade() {
                    open.lock_ahead().remove(&key);
                }
            });
        }
    }
}

/// Reports to the cluster if the restored server has replayed all WAL without reaching its target, because a standby
/// would wait forever. Runs until the archive is dropped.
pub(super) async fn tell_of_the_end(archive: Weak<Archive>, consensus: Arc<dyn Consensus>) {
    let (mut told, mut seen) = (None, 0);
    loop {
        tokio::time::sleep(LOOK).await;
        let Some(archive) = archive.upgrade() else { return };
        let state = consensus.state();
        let running = state.restores.running.as_ref().filter(|running| {
            running.node == consensus.node_id() && running.phase == RestorePhase::Restoring
        });
        let at_end = running.and_then(|running| Some((running, archive.recovering.end(running.round)?)));
        let Some((running, last)) = at_end else {
            seen = 0;
            continue;
        };
        seen += 1;
        let now = Some((running.id.clone(), running.round));
        if seen < SURE_AFTER || told == now {
            continue;
        }
        let why = format!(
            "{}: recovery target was not reached after replaying all available WAL (last segment: {last}); \
             choose another target with \"pgctl restore --step\", or run \"pgctl restore --abort\"",
            archive.config.node
        );
        let act = RestoreAct::Trouble {
            id: running.id.clone(),
            round: running.round,
            why,
        };
        let command = Command::Restore {
            request: None,
            act: Box::new(act),
            at: stamp(),
        };
        match consensus.propose(command, PROPOSAL).await {
            Ok(_) => told = now,
            Err(error) => {
                tracing::warn!(%error, "could not report the restore error to the cluster; retrying")
            }
        }
    }
}

/// Fetches a file according to the plan, without validating its records.
async fn by_order(doors: &Doors, open: &Open, name: WalName) -> Outcome {
    let opened = planned_with(doors, open).await?;
    let fetched = match open.order.fetch(&opened.plain, name).await? {
        Some(fetched) => Some(fetched.content),
        None => aside(open, name).await,
    };
    Ok(fetched.map(Arc::new))
}

/// Returns the repository that the restore was planned with.
async fn planned_with(doors: &Doors, open: &Open) -> Result<Opened, Arc<Error>> {
    let order = &open.order;
    let line = Line::of_parts(&order.cluster, &order.incarnation);
    let (usable, trouble) = doors.usable(&line).await;
    let planned_with = usable
        .into_iter()
        .find(|opened| opened.plain.id() == order.repository_id);
    match (planned_with, trouble) {
        (Some(opened), _) => Ok(opened),
        (None, Some(trouble)) => Err(Arc::new(trouble)),
        (None, None) => Err(Arc::new(Error::NotThisOne {
            repository: order.repository_id.clone(),
            why: "the repository in the restore plan is no longer configured".to_owned(),
        })),
    }
}

/// Reads a segment from the data directory that was set aside. The last WAL before the cluster stopped may not have
/// been archived.
async fn aside(open: &Open, name: WalName) -> Option<Vec<u8>> {
    let order = &open.order;
    let continues = match name {
        // Up to there the repository must have it, and beyond the line it must not come from anywhere.
        WalName::Segment(segment) => order.reach.0 == segment.timeline && !order.hole_beyond,
        // The timeline may predate the archive. Standbys need its ancestors in the next history file to be rewound.
        WalName::History(timeline) => order.spans.iter().any(|span| span.timeline == timeline),
        WalName::Partial(_) | WalName::Label(..) => false,
    };
    let folder = open.aside_wal.clone().filter(|_| continues)?;
    let system_id = order.incarnation.parse().ok().map(agent_core::pg::SystemId)?;
    let reading =
        tokio::task::spawn_blocking(move || os_account::read_large(folder.join(name.to_string())).ok());
    let content = reading.await.ok().flatten()?;
    // This rejects a recycled file, whose page header has another address.
    WalFileContent::check(name, system_id, content.clone()).ok()?;
    Some(content)
}

#[cfg(test)]
mod tests {
    use super::*;
    use agent_core::pg::TimelineId;

    #[test]
    fn the_end_is_where_a_server_asks_again_and_again_or_for_what_is_nowhere() {
        let segment = |number| Segment::numbered(TimelineId(1), number, 16 << 20);
        let mut progress = Progress {
            ended: true,
            ..Progress::default()
        };
        assert_eq!(progress.end(), None, "it has not got anything yet");
        for number in [4, 4, 5, 6, 6, 6, 6] {
            progress.given(segment(number));
            assert_eq!(progress.end(), None, "{number}");
        }
        progress.given(segment(6));
        assert_eq!(progress.end(), Some(segment(6)));
        progress.given(segment(7));
        assert_eq!(progress.end(), None, "it goes on");
        progress.ended = true;
        assert_eq!(progress.end(), Some(segment(7)));
    }
}
