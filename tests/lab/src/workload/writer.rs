//! Clients that insert rows continuously and record the outcome of each insert.
//!
//! A test starts a `Writer`, injects faults, and stops it to get a `History`. The history shows how long writes were
//! unavailable, and which rows the table must contain.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use super::TABLE;
use super::history::{Ack, Gap, History, RowId};
use crate::clock::Mono;
use crate::condition::wait_until;
use crate::libpq::Connection;
use crate::sql;

/// The servers that the clients connect to.
#[derive(Clone, Debug)]
pub enum Target {
    /// The servers of a cluster, passed to libpq as a host list with `target_session_attrs=read-write`.
    Hosts(Vec<SocketAddr>),
    /// A single address: a proxy, or one server under observation.
    One(SocketAddr),
    /// The servers of both clusters of a major upgrade, each tried with a separate libpq call. A host list does not
    /// work during an upgrade: the inactive cluster rejects clients in `pg_hba.conf`, and libpq then tries no further
    /// host.
    AcrossUpgrade(Vec<SocketAddr>),
    /// A keyword/value connection string without a user or database, such as the output of `pgctl dsn`.
    Dsn(String),
}

/// The clients' settings.
#[derive(Clone, Debug)]
pub struct WriterOptions {
    /// The number of concurrent clients.
    pub clients: u32,
    /// The pause of each client after an acknowledged row.
    pub pace: Duration,
    /// libpq's `connect_timeout`, which applies to each address. The default is that of `pgctl dsn`.
    pub connect: Duration,
    /// How long an insert may take before the client disconnects and records the outcome as unknown.
    pub statement: Duration,
    /// The first client's number. Writers with disjoint numbers can share one table.
    pub first_client: u32,
    /// Whether a client stays connected to a read-only server until it is promoted.
    pub awaits_promotion: bool,
}

impl Default for WriterOptions {
    fn default() -> Self {
        WriterOptions {
            clients: 4,
            pace: Duration::from_millis(5),
            connect: Duration::from_secs(2),
            statement: Duration::from_secs(1),
            first_client: 1,
            awaits_promotion: false,
        }
    }
}

/// The shortest and the longest pause between attempts to find a writable server.
///
/// Within this range, the pause is 2% of the downtime so far. That bounds the measurement error, and keeps connection
/// attempts, each of which forks a backend, from taking CPU time away from the failover.
const RETRY_PAUSE_RANGE: (Duration, Duration) = (Duration::from_millis(5), Duration::from_secs(1));

/// Running clients.
#[derive(Debug)]
pub struct Writer {
    stop: watch::Sender<bool>,
    started: Mono,
    log: Arc<Log>,
    clients: Vec<JoinHandle<()>>,
}

/// The clients' observations so far.
#[derive(Debug, Default)]
struct Log {
    acked: AtomicU64,
    entries: Mutex<Entries>,
}

#[derive(Debug, Default)]
struct Entries {
    acks: Vec<Ack>,
    unknown: Vec<RowId>,
    /// The count and latest time of each error.
    failures: BTreeMap<String, (u64, Mono)>,
}

impl Log {
    fn entries(&self) -> std::sync::MutexGuard<'_, Entries> {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn record_failure(&self, why: &anyhow::Error) {
        let mut entries = self.entries();
        let failure = entries
            .failures
            .entry(format!("{why:#}"))
            .or_insert((0, Mono::now()));
        *failure = (failure.0 + 1, Mono::now());
    }
}

impl Writer {
    /// The qualified name of the table that the clients fill.
    pub const TABLE: &str = TABLE;

    /// Creates the table on the primary if it does not exist.
    pub async fn prepare(primary: SocketAddr) -> Result<()> {
        let create = format!("CREATE TABLE IF NOT EXISTS {TABLE} (client int NOT NULL, seq bigint NOT NULL)");
        sql::query(primary, &create).await.map(drop)
    }

    /// Starts the clients. They reconnect after any failure until [`Writer::stop`] is called.
    pub fn start(target: Target, options: WriterOptions) -> Writer {
        let (stop, stopped) = watch::channel(false);
        let log = Arc::new(Log::default());
        let clients = (0..options.clients).map(|i| {
            let client = WriterClient {
                number: options.first_client + i,
                target: target.clone(),
                options: options.clone(),
                log: Arc::clone(&log),
                stopped: stopped.clone(),
            };
            tokio::spawn(client.run())
        });
        Writer {
            stop,
            started: Mono::now(),
            clients: clients.collect(),
            log,
        }
    }

    /// Returns the number of rows acknowledged so far.
    pub fn acked(&self) -> u64 {
        self.log.acked.load(Ordering::Relaxed)
    }

    /// Returns the latest acknowledgment.
    pub fn last_ack(&self) -> Option<Ack> {
        self.log.entries().acks.last().cloned()
    }

    /// Waits until `rows` more rows have been acknowledged.
    ///
    /// # Errors
    ///
    /// Fails after `deadline`, with the clients' latest error.
    pub async fn wait_for_acks(&self, rows: u64, deadline: Duration) -> Result<()> {
        let goal = self.acked() + rows;
        let what = format!("{rows} more rows are acknowledged");
        wait_until(&what, deadline, || async {
            let acked = self.acked();
            if acked >= goal {
                Ok(())
            } else {
                Err(anyhow!("{acked} of {goal}; {}", self.newest_failure()))
            }
        })
        .await
    }

    /// Waits for the first acknowledgment of a row sent after `after`, and returns it.
    ///
    /// # Errors
    ///
    /// Fails after `deadline`, with the clients' latest error.
    pub async fn wait_for_ack_after(&self, after: Mono, deadline: Duration) -> Result<Ack> {
        wait_until("a row is acknowledged again", deadline, || async {
            let entries = self.log.entries();
            // Search from the newest acknowledgment backward, so the last match is the earliest one.
            let newer = entries.acks.iter().rev().take_while(|ack| ack.acked >= after);
            let first = newer.filter(|ack| ack.sent >= after).last().cloned();
            drop(entries);
            first.ok_or_else(|| anyhow!("none; {}", self.newest_failure()))
        })
        .await
    }

    fn newest_failure(&self) -> String {
        let entries = self.log.entries();
        let newest = entries.failures.iter().max_by_key(|(_, (_, last))| *last);
        newest.map_or("no failures".to_owned(), |(why, (count, _))| {
            format!("newest failure ({count} times): {why}")
        })
    }

    /// Stops the clients, waits for the inserts in flight, and returns the history.
    pub async fn stop(mut self) -> History {
        // Sending fails only if every client has panicked, which the join below reports.
        let _ = self.stop.send(true);
        for client in std::mem::take(&mut self.clients) {
            if let Err(e) = client.await
                && e.is_panic()
            {
                std::panic::resume_unwind(e.into_panic());
            }
        }
        let mut entries = self.log.entries();
        let mut acks = std::mem::take(&mut entries.acks);
        acks.sort_by_key(|ack| ack.acked);
        History {
            // `Gap` is only a span of time here: the whole time in which the clients ran.
            run: Gap {
                from: self.started,
                to: Mono::now(),
            },
            acks,
            unknown: std::mem::take(&mut entries.unknown),
            failures: std::mem::take(&mut entries.failures),
        }
    }
}

/// Aborts the clients, so that they do not keep writing.
impl Drop for Writer {
    fn drop(&mut self) {
        self.clients.iter().for_each(JoinHandle::abort);
    }
}

struct WriterClient {
    number: u32,
    target: Target,
    options: WriterOptions,
    log: Arc<Log>,
    stopped: watch::Receiver<bool>,
}

/// A connection to a writable server.
struct Session {
    client: Connection,
    server: SocketAddr,
    timeline: u32,
}

impl WriterClient {
    /// Connects and inserts rows until the writer stops, and reconnects after each failure. A row is identified by the
    /// client's number and `seq`, which counts its attempted inserts.
    async fn run(self) {
        let mut seq = 0;
        let mut last_ack = Mono::now();
        while !*self.stopped.borrow() {
            let session = match self.connect().await {
                Ok(session) => session,
                Err(why) => {
                    self.log.record_failure(&why);
                    let downtime = Mono::now().since(last_ack);
                    sleep((downtime / 50).clamp(RETRY_PAUSE_RANGE.0, RETRY_PAUSE_RANGE.1)).await;
                    continue;
                }
            };
            while !*self.stopped.borrow() {
                seq += 1;
                if let Err(why) = self.insert(&session, seq).await {
                    self.log.entries().unknown.push((self.number, seq));
                    self.log.record_failure(&why);
                    break;
                }
                last_ack = Mono::now();
                sleep(self.options.pace).await;
            }
        }
    }

    /// Inserts one row. After any error the outcome is unknown, because the row may have been committed anyway.
    async fn insert(&self, session: &Session, seq: u64) -> Result<()> {
        let insert = format!("INSERT INTO {TABLE} VALUES ({}, {seq})", self.number);
        let sent = Mono::now();
        timeout(self.options.statement, session.client.query(&insert))
            .await
            .map_err(|_| anyhow!("no acknowledgement in time"))??;
        let acked = Mono::now();
        if session.client.warned() {
            // A canceled wait for standbys succeeds with only a warning.
            bail!("acknowledged, but with a warning");
        }
        let ack = Ack {
            id: (self.number, seq),
            sent,
            acked,
            server: session.server,
            timeline: session.timeline,
        };
        self.log.entries().acks.push(ack);
        self.log.acked.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    async fn connect(&self) -> Result<Session> {
        let client = Connection::open(&self.target, "lab", self.options.connect).await?;
        while self.options.awaits_promotion && !*self.stopped.borrow() {
            let mode = timeout(self.options.connect, client.query("SHOW transaction_read_only")).await;
            if mode.context("the query timed out")?? == [[Some("off".to_owned())]] {
                break;
            }
            sleep(RETRY_PAUSE_RANGE.0).await;
        }
        let identified = timeout(self.options.connect, identify_server(&client)).await;
        let (server, timeline) = identified.context("the first query timed out")??;
        Ok(Session {
            client,
            server,
            timeline,
        })
    }
}

/// Returns the server's own address and its timeline. Fails if the server is not writable.
async fn identify_server(client: &Connection) -> Result<(SocketAddr, u32)> {
    let sql = "SELECT host(inet_server_addr()), inet_server_port(), current_setting('transaction_read_only'), \
                    CASE WHEN pg_is_in_recovery() THEN NULL ELSE pg_walfile_name(pg_current_wal_lsn()) END";
    let row = client.query(sql).await?.pop().context("no row")?;
    // The columns are the IP address (0), the port (1), the read-only flag (2) and the current WAL file name (3).
    let field = |i: usize| row.get(i).and_then(Option::as_deref);
    if field(2) == Some("on") {
        bail!("not writable");
    }
    let address = field(0)
        .zip(field(1))
        .map(|(ip, port)| format!("{ip}:{port}"))
        .context("no address")?;
    // The first eight hexadecimal digits of a WAL file name are the timeline.
    let timeline = field(3).and_then(|file| u32::from_str_radix(file.get(..8)?, 16).ok());
    Ok((address.parse()?, timeline.context("no timeline")?))
}
