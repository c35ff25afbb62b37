//! Tests tablespaces of nodes that share a machine. Each node copies, rewinds and sets aside (renames) its own
//! locations, and never touches another node's.
//!
//! Each test runs against real servers of every installed PostgreSQL version. `fixture.primary("n1", 2)` starts a
//! primary named n1 on timeline 2.

use crate::fixture::{Fixture, Node, TIMEOUT, conf, on_each_version};
use agent_postgres::StopMode;
use pg_formats::TimelineId;
use std::path::{Path, PathBuf};

const ROWS: &str = "SELECT count(*) || ' ' || sum(id) FROM public.fast";

/// Creates a directory next to the node's data directory, owned by the server's user.
fn create_location(node: &Node, name: &str) -> PathBuf {
    let path = node.config.data_dir.with_file_name(name);
    std::fs::create_dir(&path).unwrap();
    let (user, group) = node.pg.server_account();
    std::os::unix::fs::chown(&path, Some(user), Some(group)).unwrap();
    path
}

/// Waits until the standby streams and has replayed all of its primary's WAL.
async fn wait_for_catch_up(standby: &Node, primary: &Node) {
    standby.until_streaming().await;
    let end = primary.pg.checkpoints().current_wal_flush().await.unwrap();
    standby.until_standby(|view| view.replay >= end).await;
}

fn sorted(dir: &Path) -> Vec<String> {
    let entries = std::fs::read_dir(dir).unwrap();
    let mut sorted: Vec<String> = entries
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .collect();
    sorted.sort();
    sorted
}

fn node_with_tablespace_map(fixture: &Fixture, name: &str, from: &Path, to: &Path) -> Node {
    let mut config = fixture.config(name);
    config.tablespace_map.insert(from.to_owned(), to.to_owned());
    Node::open(config)
}

#[test]
fn nodes_keep_tablespaces_in_separate_locations() {
    on_each_version(|fixture| async move {
        let first = fixture.primary("n1", 2).await;
        let fast = create_location(&first, "fast");
        for sql in [
            &format!("CREATE TABLESPACE fast LOCATION '{}'", fast.display()),
            "CREATE TABLE public.fast (id int) TABLESPACE fast",
            "INSERT INTO public.fast SELECT generate_series(1, 1000)",
        ] {
            first.pg.sessions().run_sql(sql).await.unwrap();
        }
        // Without a mapping, the location already holds the primary's files.
        let unmapped = fixture.node("n2");
        let refused = unmapped
            .pg
            .data_copy()
            .base_backup(&first.upstream("copy"), |_, _| {})
            .await;
        let message = refused.unwrap_err().to_string();
        assert!(
            message.contains("tablespace_map") && message.contains("another server"),
            "{message}"
        );
        assert_eq!(
            sorted(&fast).len(),
            1,
            "the refused copy must not create anything in the location"
        );

        let mapped_location = unmapped.config.data_dir.with_file_name("fast");
        let second = node_with_tablespace_map(&fixture, "n2", &fast, &mapped_location);
        second
            .pg
            .data_copy()
            .base_backup(&first.upstream("copy"), |_, _| {})
            .await
            .unwrap();
        second
            .pg
            .lifecycle()
            .start(&conf(Some(first.upstream("n2"))))
            .await
            .unwrap();
        second.until_streaming().await;
        assert_eq!(second.value(ROWS).await, "1000 500500");
        let location_sql = "SELECT pg_tablespace_location(oid) FROM pg_tablespace WHERE spcname = 'fast'";
        assert_eq!(
            second.value(location_sql).await,
            mapped_location.display().to_string()
        );
        assert_eq!(
            sorted(&mapped_location),
            sorted(&fast),
            "the copy must leave no temporary files"
        );

        // The servers diverge, and the first is rewound.
        second
            .pg
            .standby()
            .disconnect_upstream(&conf(None))
            .await
            .unwrap();
        second
            .pg
            .promotion()
            .promote(TimelineId(3), None, TIMEOUT)
            .await
            .unwrap();
        first
            .pg
            .sessions()
            .run_sql("UPDATE public.fast SET id = -id")
            .await
            .unwrap();
        second
            .pg
            .sessions()
            .run_sql("DELETE FROM public.fast WHERE id > 10")
            .await
            .unwrap();
        second.pg.sessions().run_sql("CHECKPOINT").await.unwrap();
        first.pg.lifecycle().stop(StopMode::Fast, TIMEOUT).await.unwrap();
        first.pg.lifecycle().wait_exit(TIMEOUT).await.unwrap();
        assert!(
            first
                .pg
                .rewinder()
                .rewind(&second.upstream("rewind"))
                .await
                .unwrap()
                .rewound
        );
        first
            .pg
            .lifecycle()
            .start(&conf(Some(second.upstream("n1"))))
            .await
            .unwrap();
        wait_for_catch_up(&first, &second).await;
        assert_eq!(first.value(location_sql).await, fast.display().to_string());
        assert_eq!(first.value(ROWS).await, "10 55");

        // The first node's data is set aside and copied again to the same locations.
        first.pg.lifecycle().stop(StopMode::Fast, TIMEOUT).await.unwrap();
        first.pg.lifecycle().wait_exit(TIMEOUT).await.unwrap();
        let mut config = first.config.clone();
        config
            .tablespace_map
            .insert(mapped_location.clone(), fast.clone());
        let first = Node::open(config);
        let aside = first.pg.data_directory().set_data_aside("a test").unwrap();
        let suffix = aside.extension().unwrap().to_str().unwrap().to_owned();
        let entries = sorted(&fast);
        assert!(entries.len() == 1 && entries[0].ends_with(&suffix), "{entries:?}");
        first
            .pg
            .data_copy()
            .base_backup(&second.upstream("copy"), |_, _| {})
            .await
            .unwrap();
        first
            .pg
            .lifecycle()
            .start(&conf(Some(second.upstream("n1"))))
            .await
            .unwrap();
        wait_for_catch_up(&first, &second).await;
        assert_eq!(first.value(ROWS).await, "10 55");
        assert_eq!(
            sorted(&fast).len(),
            2,
            "expected the set-aside directory and the new copy"
        );
        assert_eq!(sorted(&mapped_location).len(), 1);
    });
}
