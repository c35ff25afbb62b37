//! The floor for a cutover: a script that switches clients between two primaries with a synchronous standby each. It
//! takes only the steps that PostgreSQL needs to lose no row and to allow a rollback. It has no TLS, records no
//! decision, and compares neither roles nor privileges.

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};
use lab::{DEADLINE, Lab, Mono, Target, Writer, WriterOptions, sql, verify, wait_until};
use tokio_postgres::{Client, NoTls};

use crate::server::Server;

const POLL: Duration = Duration::from_millis(1);
const SETTINGS: &str = "wal_level = logical\nshared_buffers = 32MB\nsynchronous_standby_names = 'standby'\n";
/// The script's own role is accepted while the clients are not.
const SCRIPT_ENTRIES: &str = "host all script all trust\nhost replication script all trust\n";
const SCHEMA: &str = "ALTER TABLE lab_writes REPLICA IDENTITY FULL; CREATE SEQUENCE numbers; \
    CREATE TABLE marker (id int PRIMARY KEY); CREATE PUBLICATION everything FOR ALL TABLES";
const ADVANCE_SLOT: &str = "SELECT pg_replication_slot_advance('other', pg_current_wal_flush_lsn())";

/// One of the two clusters.
struct Side<'a> {
    primary: &'a Server<'a>,
    session: Client,
}

impl<'a> Side<'a> {
    #[allow(clippy::disallowed_methods, reason = "an independent client")]
    async fn start(primary: &'a Server<'a>, standby: &Server<'_>) -> Result<Side<'a>> {
        primary.initdb()?;
        let conf = primary.path("postgresql.conf");
        fs::write(&conf, fs::read_to_string(&conf)? + SETTINGS)?;
        primary.start()?;
        sql::query(
            primary.address,
            "SET synchronous_commit = local; CREATE ROLE script SUPERUSER LOGIN",
        )
        .await?;
        standby.copy_from(primary, "script")?;
        standby.start()?;
        Writer::prepare(primary.address).await?;
        let (session, connection) = sql::config(primary.address).user("script").connect(NoTls).await?;
        tokio::spawn(connection);
        session.batch_execute(SCHEMA).await?;
        session
            .batch_execute("SELECT pg_create_logical_replication_slot('other', 'pgoutput')")
            .await?;
        Ok(Side { primary, session })
    }

    /// Creates a disabled subscription.
    async fn subscribe_to(&self, other: &Side<'_>) -> Result<()> {
        let create = format!(
            "CREATE SUBSCRIPTION other CONNECTION 'host=127.0.0.1 port={} user=script dbname=postgres' \
             PUBLICATION everything WITH (create_slot = false, copy_data = false, enabled = false)",
            other.primary.address.port()
        );
        Ok(self.session.batch_execute(&create).await?)
    }

    /// Sets the clients' method in `pg_hba.conf`, and waits for the reload.
    async fn set_client_method(&self, method: &str) -> Result<()> {
        fs::write(
            self.primary.path("pg_hba.conf"),
            format!("{SCRIPT_ENTRIES}host all all all {method}\n"),
        )?;
        let loaded = self
            .session
            .query_one("SELECT pg_conf_load_time()::text, pg_reload_conf()", &[])
            .await?;
        self.poll(&format!(
            "SELECT pg_conf_load_time() > '{}'",
            loaded.get::<_, &str>(0)
        ))
        .await
    }

    /// Waits until `query` returns true.
    async fn poll(&self, query: &str) -> Result<()> {
        let (statement, began) = (self.session.prepare(query).await?, Mono::now());
        while !self.session.query_one(&statement, &[]).await?.get::<_, bool>(0) {
            ensure!(Mono::now().since(began) < DEADLINE, "timed out: {query}");
            tokio::time::sleep(POLL).await;
        }
        Ok(())
    }

    /// Waits until `to` has applied all commits. `marker` must be a new number.
    async fn replicate_to(&self, to: &Side<'_>, marker: usize) -> Result<()> {
        self.session
            .batch_execute(&format!("INSERT INTO marker VALUES ({marker})"))
            .await?;
        to.poll(&format!("SELECT EXISTS (SELECT FROM marker WHERE id = {marker})"))
            .await
    }
}

async fn switch(from: &Side<'_>, to: &Side<'_>, marker: usize) -> Result<()> {
    from.set_client_method("reject").await?;
    from.poll("SELECT count(pg_terminate_backend(pid)) = 0 FROM pg_stat_activity WHERE usename = 'postgres' AND backend_type = 'client backend'").await?;
    from.replicate_to(to, marker).await?;
    let next: i64 = from
        .session
        .query_one("SELECT nextval('numbers')", &[])
        .await?
        .get(0);
    // This commit also waits until the standby has the replicated rows.
    to.session
        .batch_execute(&format!("SELECT setval('numbers', {next})"))
        .await?;
    to.session.batch_execute(ADVANCE_SLOT).await?;
    to.set_client_method("trust").await
}

/// Switches `clients` back and forth, and returns the time without an acknowledged row for each switch.
pub async fn measure(
    [old_bin_dir, new_bin_dir]: [&Path; 2],
    clients: u32,
    switches: usize,
) -> Result<Vec<u64>> {
    let lab = Lab::new()?;
    let mut host = lab.host("script")?;
    host.power_on().await?;
    let server = |bin_dir, name| Server::new(&lab, &host, bin_dir, name);
    let servers = [
        server(old_bin_dir, "old")?,
        server(old_bin_dir, "old-standby")?,
        server(new_bin_dir, "new")?,
        server(new_bin_dir, "new-standby")?,
    ];
    let mut from = Side::start(&servers[0], &servers[1]).await?;
    let mut to = Side::start(&servers[2], &servers[3]).await?;
    from.subscribe_to(&to).await?;
    to.subscribe_to(&from).await?;
    to.set_client_method("reject").await?;
    let target = Target::AcrossUpgrade(vec![from.primary.address, to.primary.address]);
    let writer = Writer::start(
        target,
        WriterOptions {
            clients,
            ..WriterOptions::default()
        },
    );
    let mut windows = Vec::new();
    for number in 0..switches {
        from.session
            .batch_execute("ALTER SUBSCRIPTION other DISABLE")
            .await?;
        // The slot is in use until the worker of that subscription has exited.
        wait_until("the slot is free", DEADLINE, || async {
            Ok(to.session.batch_execute(ADVANCE_SLOT).await?)
        })
        .await?;
        to.session
            .batch_execute("ALTER SUBSCRIPTION other ENABLE")
            .await?;
        from.replicate_to(&to, 3 * number).await?;
        // Like pgctl, catch up and advance the reverse slot before the pause.
        tokio::time::sleep(Duration::from_secs(1)).await;
        from.replicate_to(&to, 3 * number + 1).await?;
        to.session.batch_execute(ADVANCE_SLOT).await?;
        let began = Mono::now();
        switch(&from, &to, 3 * number + 2).await?;
        writer.wait_for_ack_after(Mono::now(), DEADLINE).await?;
        windows.push((began, Mono::now()));
        std::mem::swap(&mut from, &mut to);
    }
    let history = writer.stop().await;
    let verdict = verify(from.primary.address, &history).await?;
    ensure!(
        verdict.lost.is_empty() && verdict.duplicates.is_empty(),
        "the script lost or duplicated rows: {verdict:?}"
    );
    servers.iter().try_for_each(|server| server.stop("immediate"))?;
    Ok(crate::gaps(&history, &windows))
}
