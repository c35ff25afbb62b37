//! Tests that privileges which change during a major upgrade hold after a cutover and a rollback.

use crate::fixture::Fixture;
use crate::rollouts::connect;
use crate::upgrade_fixture::{
    new_servers, start_upgrade, switch_clusters, two_versions, upgradable_cluster, wait_for_phase,
    writable_server,
};
use anyhow::{Result, ensure};
use lab::{Lab, sql};
use std::net::SocketAddr;
use std::time::Duration;

const COLUMNS: usize = 1500;
const PRIVILEGES: &str = "SELECT concat(has_table_privilege('reader', 'wide', 'INSERT'), \
    has_function_privilege('reader', 'f()', 'EXECUTE'), has_schema_privilege('reader', 's', 'USAGE'), \
    has_table_privilege('owner', 'audit', 'DELETE'), has_table_privilege('guest', 'audit', 'SELECT'), \
    has_database_privilege('guest', 'postgres', 'CREATE'))";

/// Grants a privilege on one column after another until the session ends, and returns the acknowledged number.
async fn grant_until_disconnected(server: SocketAddr, privilege: &str) -> Result<usize> {
    let client = connect(server, "postgres", "postgres").await?;
    for count in 0..COLUMNS {
        let grant = format!("GRANT {privilege} (c{count}) ON wide TO reader");
        if client.batch_execute(&grant).await.is_err() {
            return Ok(count);
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    anyhow::bail!("the session was never ended")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_acknowledged_grant_and_revoke_holds() -> Result<()> {
    let (old_bin_dir, new_bin_dir) = &two_versions()?;
    let lab = Lab::with_hosts()?;
    let fixture = Fixture::start(&lab, "grants", |cluster| upgradable_cluster(cluster, old_bin_dir)).await?;
    let old_servers = fixture.cluster.pg_addresses();
    let servers = [new_servers(&old_servers), old_servers].concat();
    let columns = Vec::from_iter((0..COLUMNS).map(|it| format!("c{it} int"))).join(", ");
    let setup = format!(
        "ALTER TABLE lab_writes REPLICA IDENTITY FULL; CREATE ROLE reader; CREATE SCHEMA s; \
         CREATE ROLE owner; CREATE ROLE lead; CREATE ROLE guest; CREATE TABLE audit (id int PRIMARY KEY); \
         ALTER TABLE audit OWNER TO owner; \
         CREATE TABLE wide (id int PRIMARY KEY, {columns}); CREATE FUNCTION f() RETURNS int LANGUAGE sql AS 'SELECT 1'"
    );
    sql::query(writable_server(&servers).await?, &setup).await?;
    start_upgrade(&fixture, new_bin_dir, &[]).await?;
    wait_for_phase(&fixture, "following").await?;
    for (command, phase, privilege, change, expected) in [
        (
            "cutover",
            "switched",
            "SELECT",
            "GRANT INSERT ON wide TO reader; REVOKE ALL ON FUNCTION f FROM PUBLIC; GRANT USAGE ON SCHEMA s TO reader; \
             REVOKE DELETE ON audit FROM owner; GRANT SELECT ON audit TO lead WITH GRANT OPTION; \
             GRANT CREATE ON DATABASE postgres TO lead WITH GRANT OPTION; \
             SET ROLE lead; GRANT SELECT ON audit TO guest; GRANT CREATE ON DATABASE postgres TO guest",
            "tftftt",
        ),
        (
            "rollback",
            "following",
            "UPDATE",
            "REVOKE INSERT ON wide FROM reader; GRANT ALL ON ALL FUNCTIONS IN SCHEMA public TO reader; \
             GRANT DELETE ON audit TO owner; REVOKE SELECT ON audit FROM lead CASCADE; \
             SET ROLE lead; REVOKE CREATE ON DATABASE postgres FROM guest",
            "ftttff",
        ),
    ] {
        let source = writable_server(&servers).await?;
        sql::query(source, change).await?;
        let (acknowledged, _) = tokio::try_join!(
            grant_until_disconnected(source, privilege),
            switch_clusters(&fixture, command, phase)
        )?;
        let target = writable_server(&servers).await?;
        assert_eq!(sql::value(target, PRIVILEGES).await?, expected);
        let granted = format!(
            "SELECT count(*) FROM information_schema.column_privileges \
             WHERE grantee = 'reader' AND privilege_type = '{privilege}'"
        );
        let granted: usize = sql::value(target, &granted).await?.parse()?;
        ensure!(
            acknowledged > 0 && (acknowledged..=acknowledged + 1).contains(&granted),
            "{granted} of {acknowledged}"
        );
    }
    Ok(())
}
