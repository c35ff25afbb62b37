//! Tests tablespaces of nodes that share a machine. Each node copies, rewinds and sets aside its own locations, and
//! never touches another node's.

use crate::bench::{Bench, Node, PATIENCE, conf, on_each_version};
use agent_core::pg::TimelineId;
use agent_postgres::StopMode;
use std::path::{Path, PathBuf};

const ROWS: &str = "SELECT count(*) || ' ' || sum(id) FROM public.fast";

/// Creates a directory next to the node's data directory, owned by the server's user.
fn place(node: &Node, name: &str) -> PathBuf {
    let path = node.config.data_dir.with_file_name(name);
    std::fs::create_dir(&path).unwrap();
    let (user, group) = node.pg.server_account();
    std::os::unix::fs::chown(&path, Some(user), Some(group)).unwrap();
    path
}

/// Waits until the standby streams and has replayed all of its primary's WAL.
async fn follows(standby: &Node, primary: &Node) {
    standby.until_streaming().await;
    let end = primary.pg.current_wal_flush().await.unwrap();
    standby.until_standby(|view| view.replay >= end).await;
}

fn names(folder: &Path) -> Vec<String> {
    let entries = std::fs::read_dir(folder).unwrap();
    let mut names: Vec<String> = entries
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .collect();
    names.sort();
    names
}

fn mapped(bench: &Bench, name: &str, from: &Path, to: &Path) -> Node {
    let mut config = bench.config(name);
    config.tablespace_map.insert(from.to_owned(), to.to_owned());
    Node::open(config)
}

#[test]
fn each_node_has_its_tablespaces_in_its_own_place_and_leaves_those_of_others_alone() {
    on_each_version(|bench| async move {
        let first = bench.primary("n1", 2).await;
        let fast = place(&first, "fast");
        for sql in [
            &format!("CREATE TABLESPACE fast LOCATION '{}'", fast.display()),
            "CREATE TABLE public.fast (id int) TABLESPACE fast",
            "INSERT INTO public.fast SELECT generate_series(1, 1000)",
        ] {
            first.pg.run_sql(sql).await.unwrap();
        }
        // Without a mapping, the location already holds the primary's files.
        let unmapped = bench.node("n2");
        let refused = unmapped.pg.base_backup(&first.upstream("copy"), |_, _| {}).await;
        let why = refused.unwrap_err().to_string();
        assert!(
            why.contains("tablespace_map") && why.contains("another server"),
            "{why}"
        );
        assert_eq!(names(&fast).len(), 1, "nothing was made there");

        let own = unmapped.config.data_dir.with_file_name("fast");
        let second = mapped(&bench, "n2", &fast, &own);
        second
            .pg
            .base_backup(&first.upstream("copy"), |_, _| {})
            .await
            .unwrap();
        second.pg.start(&conf(Some(first.upstream("n2")))).await.unwrap();
        second.until_streaming().await;
        assert_eq!(second.value(ROWS).await, "1000 500500");
        let at = "SELECT pg_tablespace_location(oid) FROM pg_tablespace WHERE spcname = 'fast'";
        assert_eq!(second.value(at).await, own.display().to_string());
        assert_eq!(names(&own), names(&fast), "nothing of the copying is left");

        // The servers diverge, and the first is rewound.
        second.pg.cut_upstream(&conf(None)).await.unwrap();
        second.pg.promote(TimelineId(3), PATIENCE).await.unwrap();
        first.pg.run_sql("UPDATE public.fast SET id = -id").await.unwrap();
        second
            .pg
            .run_sql("DELETE FROM public.fast WHERE id > 10")
            .await
            .unwrap();
        second.pg.run_sql("CHECKPOINT").await.unwrap();
        first.pg.stop(StopMode::Fast, PATIENCE).await.unwrap();
        first.pg.wait_exit(PATIENCE).await.unwrap();
        assert!(first.pg.rewind(&second.upstream("rewind")).await.unwrap().rewound);
        first.pg.start(&conf(Some(second.upstream("n1")))).await.unwrap();
        follows(&first, &second).await;
        assert_eq!(first.value(at).await, fast.display().to_string());
        assert_eq!(first.value(ROWS).await, "10 55");

        // The first node's data is set aside and copied again to the same locations.
        first.pg.stop(StopMode::Fast, PATIENCE).await.unwrap();
        first.pg.wait_exit(PATIENCE).await.unwrap();
        let mut config = first.config.clone();
        config.tablespace_map.insert(own.clone(), fast.clone());
        let first = Node::open(config);
        let aside = first.pg.set_data_aside("a test").unwrap();
        let ending = aside.extension().unwrap().to_str().unwrap().to_owned();
        let there = names(&fast);
        assert!(there.len() == 1 && there[0].ends_with(&ending), "{there:?}");
        first
            .pg
            .base_backup(&second.upstream("copy"), |_, _| {})
            .await
            .unwrap();
        first.pg.start(&conf(Some(second.upstream("n1")))).await.unwrap();
        follows(&first, &second).await;
        assert_eq!(first.value(ROWS).await, "10 55");
        assert_eq!(names(&fast).len(), 2, "what was set aside, and the copy");
        assert_eq!(names(&own).len(), 1);
    });
}
