//! Simulates the other parties during a rollout (a schema change): an operator, and applications that use the database.

use super::crashing_agent::SharedState;
use super::fixture::DATABASE;
use crate::fixture::TIMEOUT;
use agent_core::cluster::{Command, RolloutCommand};
use agent_core::ids::RequestId;
use agent_core::time::WallTime;
use agent_ports::{SchemaServer, SqlRole, SqlSession};
use agent_postgres::Instance;
use pg_client::{FromText, Rows};
use std::time::{Duration, Instant};

pub struct OtherSessions {
    pub server: Instance,
    pub group: SharedState,
    pub rollout: RequestId,
}

impl OtherSessions {
    async fn session(&self, role: SqlRole) -> Box<dyn SqlSession> {
        self.server
            .open(DATABASE, role, &["search_path=public"])
            .await
            .unwrap()
    }

    /// Runs `sql` as the superuser.
    pub async fn query(&self, sql: &str) -> Rows {
        let session = self.session(SqlRole::Agent).await;
        session
            .rows(sql)
            .await
            .unwrap_or_else(|error| panic!("{sql}: {error:?}"))
    }

    /// Returns the value of a query with exactly one row and one column.
    pub async fn query_value<T: FromText>(&self, sql: &str) -> T {
        let rows = self.query(sql).await;
        rows.value().unwrap_or_else(|error| panic!("{sql}: {error}"))
    }

    /// Waits until `sql` returns true. Until then, it may also return no row.
    pub async fn until(&self, sql: &str) {
        let started = Instant::now();
        while self.query(sql).await.optional_value::<bool>().unwrap() != Some(true) {
            assert!(started.elapsed() < TIMEOUT, "timed out waiting for: {sql}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Opens an application's session, and runs `sql` in a transaction that stays open.
    pub async fn open_transaction(&self, application: &str, sql: &str) -> Box<dyn SqlSession> {
        let session = self.session(SqlRole::Rollout).await;
        let begin = format!("SET application_name = '{application}'; BEGIN; {sql}");
        session.rows(&begin).await.unwrap();
        session
    }

    /// Requests an abort. Returns whether it was accepted.
    pub fn abort(&self, undo: bool) -> bool {
        let id = self.rollout.clone();
        let command = Command::Rollout {
            request: None,
            action: Box::new(RolloutCommand::Abort { id, undo }),
            at: WallTime(1),
        };
        self.group.change(|state| state.apply(&command)).is_ok()
    }
}
