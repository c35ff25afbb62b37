//! PgBouncer before the cluster: its clients wait while the primary changes, and see no error.
//!
//! The old primary's agent pauses it before the server stops, or lets nobody in any more because an upgrade leads clients to the other side.
//! Every agent of the cluster that serves then lets it go on, whoever had paused it: a pooler that nobody lets go on would be an outage of
//! its own.

use crate::ports::Consensus;
use agent_core::cluster::ClusterState;
use agent_core::ids::Epoch;
use futures::future::join_all;
use pg_client::{Error, Target};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// How long transactions may take to end. Then the primary stays who it is.
const PAUSED_WITHIN: Duration = Duration::from_secs(5);
const ANSWERS_WITHIN: Duration = Duration::from_secs(2);
const RETRY: Duration = Duration::from_millis(200);
/// After an upgrade has changed sides both servers take connections, and one refuses them. HAProxy with the file that we ship knows by then
/// which is which; a pooler that comes too early waits for a second before it tries again.
const ROUTED: Duration = Duration::from_millis(400);
/// For how long a pooler that does not answer is asked to go on.
const ATTEMPTS: u32 = 300;

/// One that is paused already waits for the end of the last change of primary, and is about to go on.
async fn pause(console: &Target) -> Result<(), String> {
    let begun = Instant::now();
    loop {
        match ask(console, "PAUSE", PAUSED_WITHIN).await {
            Err(why) if why.contains("already") && begun.elapsed() < PAUSED_WITHIN => {
                tokio::time::sleep(RETRY).await;
            }
            answer => return answer,
        }
    }
}

/// The poolers' admin consoles.
pub struct Poolers {
    consoles: Vec<Target>,
    /// When this agent has paused them.
    paused: Mutex<Option<Instant>>,
}

impl Poolers {
    #[must_use]
    pub fn new(consoles: Vec<Target>) -> Poolers {
        Poolers {
            consoles,
            paused: Mutex::default(),
        }
    }

    /// Has all of them end their transactions and begin no more. If one does not, all go on.
    ///
    /// # Errors
    /// Which one, and why.
    pub async fn pause(&self) -> Result<(), String> {
        let asked = self.consoles.iter().map(pause);
        let answers = join_all(asked).await;
        let refused: Vec<String> = answers.into_iter().filter_map(Result::err).collect();
        if refused.is_empty() {
            *self.paused.lock().unwrap_or_else(PoisonError::into_inner) = Some(Instant::now());
            return Ok(());
        }
        self.resume().await;
        Err(refused.join("; "))
    }

    /// Lets them go on; true if all have answered.
    pub async fn resume(&self) -> bool {
        let asked = self
            .consoles
            .iter()
            .map(|console| ask(console, "RESUME", ANSWERS_WITHIN));
        join_all(asked).await.iter().all(|answer| match answer {
            Ok(()) => true,
            // It was not paused.
            Err(why) => why.contains("not paused"),
        })
    }

    /// The other side's agents let them go on.
    pub fn leave(&self) {
        *self.paused.lock().unwrap_or_else(PoisonError::into_inner) = None;
    }

    /// Lets them go on after each change of primary, and when this agent starts; tells how long clients have waited.
    pub async fn keep(
        self: Arc<Self>,
        consensus: Arc<dyn Consensus>,
        mut stop: watch::Receiver<bool>,
        tell: impl Fn(String),
    ) {
        let mut states = consensus.watch();
        let (mut served, mut refused) = (None, false);
        loop {
            let (serves, refuses) = {
                let state = states.borrow_and_update();
                (serves(&state), state.clients.refused.is_some())
            };
            if serves.is_some() && serves != served {
                if refused {
                    tokio::time::sleep(ROUTED).await;
                    if self::serves(&states.borrow()) != serves {
                        continue;
                    }
                }
                for _ in 0..ATTEMPTS {
                    if self.resume().await || *stop.borrow() {
                        break;
                    }
                    tokio::time::sleep(RETRY).await;
                }
                let paused = self.paused.lock().unwrap_or_else(PoisonError::into_inner).take();
                if let Some(since) = paused {
                    tell(format!(
                        "PgBouncer clients were paused for {} ms",
                        since.elapsed().as_millis()
                    ));
                }
            }
            served = serves;
            refused = refuses;
            tokio::select! {
                changed = states.changed() => if changed.is_err() { return },
                _ = stop.wait_for(|stop| *stop) => return,
            }
        }
    }
}

/// Under which epoch this cluster serves clients; `None` while it does not, or is about to change that.
fn serves(state: &ClusterState) -> Option<Epoch> {
    let promoted = state
        .promotion
        .filter(|promotion| promotion.epoch == state.epoch)?;
    let serves =
        state.clients.refused.is_none() && state.stands_still().is_none() && state.switchover.is_none();
    serves.then_some(promoted.epoch)
}

async fn ask(console: &Target, order: &str, within: Duration) -> Result<(), String> {
    let option = |name: &str| console.get(name).unwrap_or_default();
    let place = format!("PgBouncer at {} port {}", option("host"), option("port"));
    let work = Box::pin(async {
        let mut connection = console.connect().await.map_err(|error| error.last)?;
        let answer = connection.command(order).await;
        connection.close().await;
        answer.map(drop)
    });
    match tokio::time::timeout(within, work).await {
        Ok(Ok(())) => Ok(()),
        Ok(Err(error)) => {
            let cause = match error {
                Error::Server(error) => error.message,
                other => other.to_string(),
            };
            let hint = match cause.as_str() {
                "not allowed" | "admin access needed" => "; add the user to admin_users in pgbouncer.ini",
                _ => "",
            };
            Err(format!("could not run {order} on {place}: {cause}{hint}"))
        }
        Err(_) => Err(format!(
            "{place} did not respond to {order} within {} s",
            within.as_secs()
        )),
    }
}
