//! Tests changes that administrators make to the server outside of the agent.
//!
//! Each test runs against real servers of every installed PostgreSQL version. `fixture.primary("n1", 2)` starts a
//! primary named n1 on timeline 2. `conf(None)` is a configuration without an upstream server. `write_epoch_row` is the
//! first commit of a new primary, which records its epoch number in `pgctl.epoch`.

use crate::fixture::{Node, TIMEOUT, conf, credentials, first_value, on_each_version};
use agent_core::ids::Epoch;
use agent_core::view::{PgObservation, Server};
use agent_postgres::{Instance, ServerConf, StopMode};
use std::time::Instant;

/// Opens the node as a restarted agent would, without any knowledge of the server.
fn restarted_agent(node: &Node) -> Instance {
    Instance::open(node.config.clone(), credentials()).unwrap()
}

/// Waits until the server runs as a primary or a standby, and starts it with `conf` whenever it is down.
async fn until_up(pg: &Instance, conf: &ServerConf) -> PgObservation {
    let started = Instant::now();
    loop {
        let observation = pg.observer().observe().await;
        match observation.server {
            Server::Primary(_) | Server::Standby(_) => return observation,
            // Restart a server that has exited, as the agent would.
            Server::Down => drop(pg.lifecycle().start(conf).await),
            _ => {}
        }
        assert!(
            started.elapsed() < TIMEOUT,
            "the server did not start: {observation:#?}"
        );
        tokio::time::sleep(std::time::Duration::from_millis(20)).await;
    }
}

#[test]
fn invalid_settings_do_not_block_valid_ones() {
    on_each_version(|fixture| async move {
        // Configure a misspelled name, an invalid value and an invalid `pg_hba.conf` entry, next to valid ones.
        let mut node = fixture.primary("n1", 2).await;
        for (name, value) in [
            ("wrok_mem", "4MB"),
            ("log_statement", "everything"),
            ("work_mem", "5MB"),
        ] {
            node.config.parameters.insert(name.to_owned(), value.to_owned());
        }
        node.config.hba = vec![
            "hots all all all trust".to_owned(),
            "host all all 127.0.0.0/8 trust".to_owned(),
            // The server only warns about this line while `ssl` is off.
            "hostssl all all 10.0.0.0/8 scram-sha-256".to_owned(),
        ];
        // Add an administrator's misspelled setting, below a comment that is not UTF-8.
        let main_conf_file = node.config.data_dir.join("postgresql.conf");
        let mut text = std::fs::read(&main_conf_file).unwrap();
        text.splice(
            0..0,
            b"# gr\xf6\xdfer\nmaintenence_work_mem = 9MB\n".iter().copied(),
        );
        std::fs::write(&main_conf_file, text).unwrap();

        // A restarted agent takes over the running server, and reloads it. The valid settings must take effect.
        let agent = restarted_agent(&node);
        agent.lifecycle().adopt().await.expect("the running server");
        let with_sync_standbys = ServerConf {
            synchronous_standby_names: "ANY 1 (a, b)".to_owned(),
            ..conf(None)
        };
        agent.reloader().reconfigure(&with_sync_standbys).await.unwrap();
        assert_eq!(
            first_value(&agent, "SHOW synchronous_standby_names").await,
            "ANY 1 (a, b)"
        );
        assert_eq!(first_value(&agent, "SHOW work_mem").await, "5MB");
        let invalid_rules_sql = "SELECT count(*) FROM pg_hba_file_rules WHERE type IS NULL";
        let hostssl_rules_sql = "SELECT count(*) FROM pg_hba_file_rules WHERE type = 'hostssl'";
        assert_eq!(first_value(&agent, invalid_rules_sql).await, "0");
        assert_eq!(first_value(&agent, hostssl_rules_sql).await, "1");
        // Each invalid setting is reported with its reason.
        let messages = agent.observer().observe().await.ineffective_settings.join("\n");
        for (what, why) in [
            ("wrok_mem", "did you mean work_mem?"),
            ("hots all all all trust", "invalid connection type"),
            ("maintenence_work_mem = 9MB", "unrecognized"),
        ] {
            let mut lines = messages.lines();
            assert!(
                lines.any(|line| line.contains(what) && line.contains(why)),
                "{what}: {messages}"
            );
        }

        // The server must also restart, which an invalid value or `pg_hba.conf` entry would normally prevent.
        agent.lifecycle().stop(StopMode::Fast, TIMEOUT).await.unwrap();
        agent.lifecycle().wait_exit(TIMEOUT).await.unwrap();
        let agent = restarted_agent(&node);
        let messages = until_up(&agent, &conf(None))
            .await
            .ineffective_settings
            .join("\n");
        assert_eq!(first_value(&agent, "SHOW work_mem").await, "5MB");
        assert!(
            messages.contains("log_statement") && messages.contains("hots all"),
            "{messages}"
        );
        assert_eq!(first_value(&agent, hostssl_rules_sql).await, "1");
    });
}

#[test]
#[allow(clippy::disallowed_methods, reason = "an independent client")]
fn role_and_database_settings_do_not_affect_agent() {
    on_each_version(|fixture| async move {
        let node = fixture.primary("n1", 2).await;
        // Set defaults that would break any session that inherits them. A restarted agent must still be able to write.
        for sql in [
            "CREATE ROLE app",
            "ALTER ROLE postgres SET role = 'app'",
            "ALTER ROLE ALL SET default_transaction_read_only = on",
            "ALTER ROLE ALL SET default_transaction_isolation = 'serializable'",
            "ALTER ROLE ALL SET statement_timeout = '1ms'",
            "ALTER ROLE ALL SET session_preload_libraries = 'nothing-of-that-name'",
            "ALTER DATABASE postgres SET search_path = 'nowhere'",
        ] {
            node.pg.sessions().run_sql(sql).await.unwrap();
        }
        let agent = restarted_agent(&node);
        agent.lifecycle().adopt().await.expect("the running server");
        let observation = until_up(&agent, &conf(None)).await;
        assert!(matches!(observation.server, Server::Primary(view) if !view.read_only));
        agent
            .promotion()
            .write_epoch_row(Epoch(3), TIMEOUT)
            .await
            .unwrap();

        // An administrator renames the `postgres` database.
        node.pg.sessions().run_sql("CREATE DATABASE other").await.unwrap();
        let mut libpq = tokio_postgres::Config::new();
        libpq
            .host_path(&node.config.socket_dir)
            .port(node.config.port)
            .user("postgres")
            .dbname("other")
            .options("-c role=none -c statement_timeout=0 -c session_preload_libraries= -c default_transaction_read_only=off");
        let (admin, connection) = libpq.connect(tokio_postgres::NoTls).await.unwrap();
        tokio::spawn(connection);
        let rename = "ALTER DATABASE postgres RENAME TO prod";
        // The rename fails while the database has sessions, so keep terminating them until it succeeds.
        let terminate_sql =
            "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = 'postgres'";
        admin.simple_query(terminate_sql).await.unwrap();
        while let Err(error) = admin.simple_query(rename).await {
            assert!(error.to_string().contains("db error"), "{error}");
            admin.simple_query(terminate_sql).await.unwrap();
        }
        let agent = restarted_agent(&node);
        agent.lifecycle().adopt().await.expect("the running server");
        until_up(&agent, &conf(None)).await;
        agent
            .promotion()
            .write_epoch_row(Epoch(4), TIMEOUT)
            .await
            .unwrap();
        assert_eq!(first_value(&agent, "SELECT current_database()").await, "prod");
        assert_eq!(
            first_value(&agent, "SELECT last_value FROM pgctl.epoch").await,
            "4"
        );
    });
}

#[test]
fn former_standbys_slot_releases_its_xmin() {
    on_each_version(|fixture| async move {
        let primary = fixture.primary("n1", 2).await;
        // Run a standby whose feedback sets an `xmin` on its slot, which holds back vacuum on the primary.
        let mut config = fixture.config("n2");
        config
            .parameters
            .insert("hot_standby_feedback".to_owned(), "on".to_owned());
        let standby = Node::open(config);
        let slots = [("pgctl_n2".to_owned(), None)].into();
        primary.pg.slots().ensure_slots(&slots).await.unwrap();
        standby
            .pg
            .data_copy()
            .base_backup(&primary.upstream("copy"), |_, _| {})
            .await
            .unwrap();
        let following = ServerConf {
            slot: Some("pgctl_n2".to_owned()),
            ..conf(Some(primary.upstream("n2")))
        };
        standby.pg.lifecycle().start(&following).await.unwrap();
        standby.until_streaming().await;
        let slots_with_xmin_sql = "SELECT count(*) FROM pg_replication_slots WHERE xmin IS NOT NULL";
        let started = Instant::now();
        while primary.value(slots_with_xmin_sql).await != "1" {
            assert!(started.elapsed() < TIMEOUT, "no hot standby feedback arrived");
            tokio::time::sleep(std::time::Duration::from_millis(50)).await;
        }
        standby
            .pg
            .lifecycle()
            .stop(StopMode::Fast, TIMEOUT)
            .await
            .unwrap();
        // The primary restarts as a standby, with no standbys of its own.
        primary
            .pg
            .lifecycle()
            .stop(StopMode::Fast, TIMEOUT)
            .await
            .unwrap();
        primary.pg.lifecycle().wait_exit(TIMEOUT).await.unwrap();
        primary.pg.lifecycle().start(&conf(None)).await.unwrap();
        primary.until_standby(|_| true).await;
        assert_eq!(primary.value(slots_with_xmin_sql).await, "1");
        // The slot has kept the stale `xmin`. `ensure_slots` must clear it without moving the slot.
        let restart_lsn_sql = "SELECT restart_lsn FROM pg_replication_slots";
        let before = primary.value(restart_lsn_sql).await;
        primary.pg.slots().ensure_slots(&slots).await.unwrap();
        assert_eq!(primary.value(slots_with_xmin_sql).await, "0");
        assert_eq!(
            primary.value(restart_lsn_sql).await,
            before,
            "the slot must still retain its WAL"
        );
    });
}

#[test]
fn a_disk_that_does_not_respond_hides_no_slot() {
    on_each_version(|fixture| async move {
        let node = fixture.primary("n1", 2).await;
        node.value("SELECT pg_create_physical_replication_slot('barman')")
            .await;
        let listed = node
            .until("the disk responds", |pg| {
                pg.slot_names.is_some() && pg.disk_age_ms.is_none()
            })
            .await;
        // Occupy all of Tokio's 512 threads for blocking work, so that the disk access is late.
        for _ in 0..512 {
            tokio::task::spawn_blocking(|| std::thread::sleep(std::time::Duration::from_secs(3)));
        }
        let stalled = node.pg.observer().observe().await;
        assert_eq!(stalled.slot_names, listed.slot_names);
        assert!(stalled.disk_age_ms.is_some());
    });
}
