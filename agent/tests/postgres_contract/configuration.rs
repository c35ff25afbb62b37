//! Tests which settings take effect on a real server: the agent's, the operator's or those in the server's own files.
//! Each test runs on every installed PostgreSQL version.
//!
//! pgctl starts every server as a standby and then promotes it, even the first primary. `fixture.primary("n1", 2)` does
//! that for a node named n1, on timeline 2. `conf(None)` is a configuration without an upstream server, and
//! `until_standby(|_| true)` waits until the server runs as a standby. `node.value(sql)` returns a query's single
//! value.

use crate::fixture::{Node, TIMEOUT, conf, credentials, on_each_version};
use agent_postgres::{Instance, PgError, ServerConf, StopMode};
use pg_formats::TimelineId;
use std::os::unix::fs::PermissionsExt;

#[test]
fn required_settings_override_and_are_reported() {
    on_each_version(|fixture| async move {
        let mut config = fixture.config("n1");
        for (name, value) in [
            ("wal_level", "minimal"),
            ("hot_standby", "off"),
            ("synchronous_commit", "off"),
            ("synchronous_standby_names", "*"),
            ("wal_keep_size", "1GB"),
            ("max_wal_senders", "2"),
            ("work_mem", "3MB"),
            ("log_line_prefix", "it's mine "),
        ] {
            config.parameters.insert(name.to_owned(), value.to_owned());
        }
        let node = Node::open(config);
        node.pg.data_directory().initdb().await.unwrap();
        let auto = node.config.data_dir.join("postgresql.auto.conf");
        std::fs::write(
            &auto,
            "primary_slot_name = 'theirs'\nmaintenance_work_mem = '33MB'\n",
        )
        .unwrap();
        node.pg.lifecycle().start(&conf(None)).await.unwrap();
        node.until_standby(|_| true).await;
        node.pg
            .promotion()
            .promote(TimelineId(2), None, TIMEOUT)
            .await
            .unwrap();
        let show = async |name: &str| node.value(&format!("SHOW {name}")).await;
        assert_eq!(show("wal_level").await, "replica");
        assert_eq!(show("synchronous_commit").await, "on");
        assert_eq!(show("synchronous_standby_names").await, "");
        assert_eq!(show("primary_slot_name").await, "");
        assert_eq!(show("max_wal_senders").await, "16");
        assert_eq!(
            show("wal_keep_size").await,
            "1GB",
            "a value above the agent's minimum is kept"
        );
        assert_eq!(show("work_mem").await, "3MB");
        assert_eq!(
            show("maintenance_work_mem").await,
            "33MB",
            "a setting that the agent does not manage keeps its ALTER SYSTEM value"
        );
        assert_eq!(show("log_line_prefix").await, "it's mine ");
        assert_eq!(show("cluster_name").await, "contract");
        assert_eq!(show("wal_retrieve_retry_interval").await, "100ms");

        // The agent reports each of the operator's settings that it has overridden.
        let mut names: Vec<String> = node
            .pg
            .config_files()
            .overridden()
            .into_iter()
            .map(|entry| entry.name)
            .collect();
        names.sort();
        let expected = [
            "hot_standby",
            "max_wal_senders",
            "synchronous_commit",
            "synchronous_standby_names",
            "wal_level",
        ];
        assert_eq!(names, expected);
    });
}

#[test]
fn settings_in_server_files_are_respected() {
    on_each_version(|fixture| async move {
        let mut config = fixture.config("n1");
        config.parameters.remove("max_connections");
        let node = Node::open(config);
        node.pg.data_directory().initdb().await.unwrap();
        let append = |file: &str, text: &str| {
            let path = node.config.data_dir.join(file);
            let content = std::fs::read_to_string(&path).unwrap_or_default();
            std::fs::write(&path, content + text).unwrap();
        };
        append(
            "postgresql.conf",
            "wal_level = logical\nmax_replication_slots = 44\n",
        );
        append(
            "postgresql.auto.conf",
            "max_connections = '250'\nmax_worker_processes = '11'\n",
        );
        let start_and_promote = async |conf: ServerConf, timeline| {
            node.pg.lifecycle().start(&conf).await.unwrap();
            node.until_standby(|_| true).await;
            node.pg
                .promotion()
                .promote(TimelineId(timeline), None, TIMEOUT)
                .await
                .unwrap();
        };
        let show = async |name: &str| node.value(&format!("SHOW {name}")).await;
        start_and_promote(conf(None), 2).await;
        assert_eq!(show("wal_level").await, "logical");
        assert_eq!(show("max_replication_slots").await, "44");
        assert_eq!(show("max_connections").await, "250");
        assert_eq!(show("max_worker_processes").await, "11");

        // A standby could not start with a lower limit, so the old value stays in effect by default.
        append("postgresql.conf", "max_connections = 120\n");
        node.pg.lifecycle().stop(StopMode::Fast, TIMEOUT).await.unwrap();
        node.pg.lifecycle().wait_exit(TIMEOUT).await.unwrap();
        start_and_promote(conf(None), 3).await;
        assert_eq!(show("max_connections").await, "250");
        node.pg.lifecycle().stop(StopMode::Fast, TIMEOUT).await.unwrap();
        node.pg.lifecycle().wait_exit(TIMEOUT).await.unwrap();
        // A primary that restarts without a failover sets `lowers_limits`, and gets the lower value.
        let lowering = ServerConf {
            lowers_limits: true,
            ..conf(None)
        };
        start_and_promote(lowering, 4).await;
        assert_eq!(show("max_connections").await, "120");
        assert_eq!(show("max_worker_processes").await, "11");
    });
}

#[test]
fn alter_system_cannot_take_the_synchronous_set_away() {
    on_each_version(|fixture| async move {
        let primary = fixture.primary("n1", 2).await;
        let alter = primary
            .pg
            .sessions()
            .run_sql("ALTER SYSTEM SET synchronous_standby_names = ''")
            .await;
        // On version 17 and later, `ALTER SYSTEM` is disabled. On older versions, the agent's value must prevail.
        if major_version(&primary) >= 17 {
            assert!(alter.is_err(), "ALTER SYSTEM is allowed");
            return;
        }
        alter.unwrap();
        let with_synchronous_set = ServerConf {
            synchronous_standby_names: "ANY 1 (a, b)".to_owned(),
            ..conf(None)
        };
        assert!(
            primary
                .pg
                .reloader()
                .reconfigure(&with_synchronous_set)
                .await
                .unwrap()
        );
        assert_eq!(
            primary.value("SHOW synchronous_standby_names").await,
            "ANY 1 (a, b)"
        );
    });
}

#[test]
fn the_agents_reloads_do_not_activate_an_alter_system_that_releases_commits() {
    on_each_version(|fixture| async move {
        let primary = fixture.primary("n1", 2).await;
        // Later versions refuse `ALTER SYSTEM`, which the previous test shows.
        if major_version(&primary) >= 17 {
            return;
        }
        let (reloader, sessions) = (primary.pg.reloader(), primary.pg.sessions());
        let with_rule = |names: &str| ServerConf {
            synchronous_standby_names: names.to_owned(),
            ..conf(None)
        };
        reloader.reconfigure(&with_rule("ANY 1 (a)")).await.unwrap();
        let pg = primary.pg.clone();
        let insert = "SET synchronous_commit = on; INSERT INTO public.t VALUES (1)";
        let commit = tokio::spawn(async move { pg.sessions().run_sql(insert).await });
        let waits =
            "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'SyncRep' AND query LIKE '%public.t%'";
        while primary.value(waits).await == "0" {
            assert!(!commit.is_finished(), "{:?}", commit.await);
        }

        let alter = "ALTER SYSTEM SET synchronous_standby_names = ''";
        sessions.run_sql(alter).await.unwrap();
        reloader.reconfigure(&with_rule("ANY 1 (a, b)")).await.unwrap();
        assert_eq!(
            primary.value(waits).await,
            "1",
            "after a change of the configuration"
        );
        sessions.run_sql(alter).await.unwrap();
        reloader.reload_configuration().await.unwrap();
        assert_eq!(
            primary.value("SHOW synchronous_standby_names").await,
            "ANY 1 (a, b)"
        );
        assert_eq!(primary.value(waits).await, "1", "after pgctl reload");
        commit.abort();
    });
}

#[test]
fn standby_raises_limits_to_match_primary() {
    on_each_version(|fixture| async move {
        let mut config = fixture.config("n1");
        config
            .parameters
            .insert("max_connections".to_owned(), "77".to_owned());
        config
            .parameters
            .insert("max_prepared_transactions".to_owned(), "5".to_owned());
        let primary = Node::open(config);
        primary.pg.data_directory().initdb().await.unwrap();
        primary.pg.lifecycle().start(&conf(None)).await.unwrap();
        primary.until_standby(|_| true).await;
        primary
            .pg
            .promotion()
            .promote(TimelineId(2), None, TIMEOUT)
            .await
            .unwrap();
        primary.pg.roles().ensure_roles().await.unwrap();
        let standby = fixture.standby_of(&primary, "n2").await;
        assert_eq!(standby.value("SHOW max_connections").await, "77");
        assert_eq!(standby.value("SHOW max_prepared_transactions").await, "5");
        // The fixture configures `max_connections = 40`, which the standby had to override.
        let overridden = standby.pg.config_files().overridden();
        assert!(
            overridden
                .iter()
                .any(|entry| entry.name == "max_connections" && entry.user_value == "40"),
            "{overridden:?}"
        );
    });
}

#[test]
fn agent_hba_entries_precede_operator_entries() {
    on_each_version(|fixture| async move {
        let node = fixture.node("n1");
        node.pg.data_directory().initdb().await.unwrap();
        let path = node.config.data_dir.join("pg_hba.conf");
        std::fs::write(
            &path,
            "local all all reject\nhost all all all reject\n# the operator's\n",
        )
        .unwrap();
        node.pg.lifecycle().start(&conf(None)).await.unwrap();
        node.until_standby(|_| true).await;
        node.pg
            .promotion()
            .promote(TimelineId(2), None, TIMEOUT)
            .await
            .unwrap();
        assert_eq!(
            node.value("SELECT count(*) FROM pg_hba_file_rules WHERE error IS NOT NULL")
                .await,
            "0"
        );
        let content = std::fs::read_to_string(&path).unwrap();
        assert!(
            content.ends_with("local all all reject\nhost all all all reject\n# the operator's\n"),
            "{content}"
        );
        node.pg.roles().ensure_roles().await.unwrap();
        let copy = fixture.standby_of(&node, "n2").await;
        copy.until_streaming().await;
    });
}

#[test]
fn a_new_password_takes_effect() {
    on_each_version(|fixture| async move {
        let primary = fixture.primary("n1", 2).await;
        let standby = fixture.standby_of(&primary, "n2").await;
        let mut new_credentials = credentials();
        new_credentials.replication_password = "a new one".into();
        primary.pg.set_credentials(new_credentials.clone());
        primary.pg.roles().ensure_roles().await.unwrap();
        standby.pg.set_credentials(new_credentials);
        standby
            .pg
            .reloader()
            .reconfigure(&conf(Some(primary.upstream("renamed"))))
            .await
            .unwrap();
        primary
            .until_primary(|view| {
                view.standbys
                    .iter()
                    .any(|entry| entry.application_name == "renamed")
            })
            .await;
        // Neither the password nor its SCRAM verifier may appear in the server log.
        let log = std::fs::read_dir(primary.config.data_dir.with_file_name("data.log"))
            .unwrap()
            .flatten();
        for entry in log {
            let content = std::fs::read_to_string(entry.path()).unwrap();
            assert!(
                !content.contains("a new one") && !content.contains("SCRAM-SHA-256$"),
                "a secret is in the log"
            );
        }
    });
}

#[test]
fn refuses_to_set_a_superusers_password() {
    on_each_version(|fixture| async move {
        let primary = fixture.primary("n1", 2).await;
        primary
            .pg
            .sessions()
            .run_sql("CREATE ROLE boss SUPERUSER LOGIN")
            .await
            .unwrap();
        for name in ["boss", "postgres"] {
            let mut wrong = credentials();
            wrong.rewind_user = name.to_owned();
            primary.pg.set_credentials(wrong);
            let error = primary.pg.roles().ensure_roles().await.unwrap_err();
            assert!(matches!(error, PgError::RoleIsSuperuser { .. }), "{error}");
        }
    });
}

#[test]
fn rejects_invalid_instance_config() {
    on_each_version(|fixture| async move {
        // Applies `change` to a valid configuration, and returns the error message from opening the instance.
        let open = |change: &dyn Fn(&mut agent_postgres::InstanceConfig)| {
            let mut config = fixture.config("n1");
            change(&mut config);
            Instance::open(config, credentials())
                .expect_err("the invalid configuration was accepted")
                .to_string()
        };
        assert!(open(&|config| config.port = 0).contains("port"));
        assert!(open(&|config| config.data_dir = "data".into()).contains("absolute"));
        assert!(
            open(&|config| config.socket_dir = format!("/tmp/{}", "x".repeat(120)).into())
                .contains("too long")
        );
        assert!(
            open(&|config| config.os_user = Some("nobody-of-that-name".to_owned()))
                .contains("does not exist")
        );
        assert!(
            open(&|config| config.hba = vec!["host all\nlocal all all trust".to_owned()]).contains("hba")
        );
        assert!(open(&|config| config.bin_dir = Some("/nowhere".into())).contains("/nowhere"));
        let injection = |config: &mut agent_postgres::InstanceConfig| {
            config
                .parameters
                .insert("a = 1\nfsync".to_owned(), "off".to_owned());
        };
        assert!(open(&injection).contains("letters"));
    });
}

#[test]
fn reports_settings_pending_restart() {
    on_each_version(|fixture| async move {
        let node = fixture.primary("n1", 2).await;
        let mut config = node.config.clone();
        config
            .parameters
            .insert("max_locks_per_transaction".to_owned(), "111".to_owned());
        // Simulate an agent that restarts with the changed configuration and takes over the running server.
        let changed = Node::open(config);
        changed.pg.lifecycle().adopt().await.expect("the running server");
        assert!(changed.pg.reloader().reconfigure(&conf(None)).await.unwrap());
        changed
            .until("waiting for a restart", |observation| {
                observation.pending_restart == ["max_locks_per_transaction"]
            })
            .await;
        changed
            .pg
            .lifecycle()
            .stop(StopMode::Fast, TIMEOUT)
            .await
            .unwrap();
    });
}

#[test]
fn replaced_binaries_are_pending_restart() {
    on_each_version(|fixture| async move {
        let node = fixture.primary("n1", 2).await;
        // Simulate a package upgrade: the same directory with another `postgres` binary.
        let real = node.config.bin_dir.clone().expect("the fixture sets bin_dir");
        let dir = tempfile::tempdir().expect("create a temporary directory");
        std::fs::set_permissions(dir.path(), std::fs::Permissions::from_mode(0o755)).unwrap();
        let program = dir.path().join("postgres");
        // Installs a wrapper script that reports `version` and otherwise runs the real `postgres`.
        let install_version = |version: &str| {
            let real = real.join("postgres");
            let text = format!(
                "#!/bin/sh\n[ \"$1\" = --version ] && echo 'postgres (PostgreSQL) {version}' && exit\nexec {} \"$@\"\n",
                real.display()
            );
            let next = dir.path().join("next");
            std::fs::write(&next, text).unwrap();
            std::fs::set_permissions(&next, std::fs::Permissions::from_mode(0o755)).unwrap();
            std::fs::rename(&next, &program).unwrap();
        };
        // All other programs are links to the real ones.
        for entry in std::fs::read_dir(&real).unwrap().flatten() {
            if entry.file_name() != "postgres" {
                std::os::unix::fs::symlink(entry.path(), dir.path().join(entry.file_name())).unwrap();
            }
        }
        let (major, minor) = (node.pg.version_num() / 10_000, node.pg.version_num() % 10_000);
        // While the installed version equals the running one, no restart is pending.
        install_version(&format!("{major}.{minor}"));
        let mut config = node.config.clone();
        config.bin_dir = Some(dir.path().to_owned());
        let agent = Node::open(config);
        agent.pg.lifecycle().adopt().await.expect("the running server");
        agent
            .until("no restart is pending", |observation| {
                observation.pending_restart.is_empty()
            })
            .await;
        // A different minor version requires a restart.
        install_version(&format!("{major}.99"));
        let expected = [format!("PostgreSQL {major}.99")];
        agent
            .until("waiting for a restart", |observation| {
                observation.pending_restart == expected
            })
            .await;
        agent.pg.lifecycle().stop(StopMode::Fast, TIMEOUT).await.unwrap();
    });
}

fn major_version(node: &Node) -> u32 {
    node.pg.version_num() / 10_000
}

#[test]
fn configuration_files_private_to_root_do_not_prevent_a_start() {
    let is_root = nix::unistd::Uid::effective().is_root();
    if !test_support::require("root", is_root, "only root can change owners") {
        return;
    }
    on_each_version(|fixture| async move {
        let node = fixture.node("n1");
        node.pg.data_directory().initdb().await.unwrap();
        for name in [
            "postgresql.conf",
            "postgresql.auto.conf",
            "pg_hba.conf",
            "pg_ident.conf",
        ] {
            let path = node.config.data_dir.join(name);
            std::os::unix::fs::chown(&path, Some(0), Some(0)).unwrap();
            std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600)).unwrap();
        }
        node.pg.lifecycle().start(&conf(None)).await.unwrap();
        node.until_standby(|_| true).await;
        node.pg
            .promotion()
            .promote(TimelineId(2), None, TIMEOUT)
            .await
            .unwrap();
    });
}
