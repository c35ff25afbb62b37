//! Tests the repository commands without an agent.

use crate::agent::*;
use repository::{Dump, DumpWriter, IncarnationKey, Repository, RepositoryConfig};
use std::fs;
use std::path::Path;
use std::process::{Command, Output};

const DUMP: &str = "by-hand-shop-0";
const ROWS: &[u8] = b"a database and its rows";

/// Writes the same dump to two repositories.
fn write_dump(paths: [&Path; 2]) {
    let runtime = tokio::runtime::Runtime::new().expect("could not start the async runtime");
    runtime.block_on(async {
        let mut repositories = Vec::new();
        for (name, path) in ["near", "far"].into_iter().zip(paths) {
            fs::create_dir(path).expect("could not create a directory");
            let config = RepositoryConfig::directory(name, path);
            repositories.push(
                Repository::open_to_write(&config, None)
                    .await
                    .expect("could not open the repository"),
            );
        }
        let incarnation = IncarnationKey::from_parts("demo", "7");
        let dump = Dump {
            database: "shop".to_owned(),
            ..Dump::new(DUMP, &incarnation)
        };
        let mut writer = DumpWriter::begin(&repositories, &incarnation, dump)
            .await
            .expect("could not begin the dump");
        writer.write(ROWS).await.expect("could not write the data");
        writer.finish(1).await.expect("could not finish the dump");
    });
}

#[test]
fn listing_without_a_configuration_file_needs_a_current_agent() {
    // Like a released agent, the mock reports the cluster's status but cannot list backups.
    let agent = scripted(Script {
        cluster: cluster(),
        ..Script::default()
    });
    let too_old = pgctl(&[agent.address], &["backup", "list", "-o", "json"]);
    assert_eq!(code(&too_old), 1);
    assert!(err(&too_old).contains("id: agent-too-old"), "{}", err(&too_old));
    for wrong in [["--cluster", "other"], ["--config", "/nonexistent/node.toml"]] {
        let output = pgctl(&[agent.address], &[["backup", "list"], wrong].concat());
        assert_eq!(code(&output), 2, "{}", err(&output));
    }
    let unreachable = pgctl(&[unused_address()], &["backup", "list"]);
    assert_eq!(code(&unreachable), 4);
    assert!(err(&unreachable).contains("--config"), "{}", err(&unreachable));
}

/// Follows the procedure in `docs/backup.md`.
#[test]
fn emptied_repository_is_reinitialized_and_refilled() {
    let dir = tempfile::tempdir().expect("could not create a directory");
    let path_of = |name: &str| dir.path().join(name);
    let (near, far, file) = (path_of("near"), path_of("far"), path_of("node.toml"));
    write_dump([&near, &far]);
    let entries = format!(
        "[cluster]\nname = \"demo\"\n[[archive.repositories]]\nname = \"near\"\npath = {near:?}\n\
         [[archive.repositories]]\nname = \"far\"\npath = {far:?}\n"
    );
    fs::write(&file, entries).expect("could not write the file");
    let file = file.display().to_string();
    let run = |words: &str, extra_args: &[&str]| -> Output {
        let words: Vec<&str> = words.split(' ').chain(["--config", &file]).collect();
        pgctl(&[unused_address()], &[words.as_slice(), extra_args].concat())
    };
    let run_ok = |words: &str, extra_args: &[&str]| {
        let output = run(words, extra_args);
        assert_eq!(code(&output), 0, "{words}: {}", err(&output));
        output
    };
    let copy = "repo copy --from far --to near";

    // Empty the repository "near". A copy into it fails until it is reinitialized.
    fs::remove_dir_all(&near).expect("could not remove the repository");
    fs::create_dir(&near).expect("could not create a directory");
    let premature_copy = run(copy, &[]);
    assert_eq!(code(&premature_copy), 1);
    assert!(
        err(&premature_copy).contains("pgctl repo adopt"),
        "{}",
        err(&premature_copy)
    );
    let unconfirmed = run("repo adopt --repository near --lost", &[]);
    assert_eq!(
        code(&unconfirmed),
        2,
        "--lost should require confirmation, because an unmounted volume also looks empty: {}",
        err(&unconfirmed)
    );
    assert!(err(&unconfirmed).contains("mounted"), "{}", err(&unconfirmed));
    assert_eq!(
        code(&run("repo adopt --lost --yes", &[])),
        2,
        "--lost should require --repository if several are configured"
    );

    // Reinitialize it, and refill it from "far".
    run_ok("repo adopt --repository near --lost --yes", &[]);
    let copied = json(&run_ok(copy, &["-o", "json"]));
    assert_eq!(copied[0]["dumps"][0], DUMP);
    run_ok("backup verify --repository near", &[]);
    let second_copy = json(&run_ok(copy, &["-o", "json"]));
    assert_eq!(
        second_copy[0]["objects"], 0,
        "existing objects should not be copied again"
    );
    // The dump can be restored from the refilled repository.
    let restored = path_of("shop.dump");
    let words = format!(
        "dump restore {DUMP} --repository near -o json --file {}",
        restored.display()
    );
    assert_eq!(json(&run_ok(&words, &[]))["bytes"], ROWS.len());
    assert_eq!(
        fs::read(&restored).expect("could not read the restored dump"),
        ROWS
    );
}

#[test]
fn the_agents_variables_override_an_existing_node_file() {
    let dir = tempfile::tempdir().expect("could not create a directory");
    let [near, far, file] = ["near", "far", "node.toml"].map(|name| dir.path().join(name));
    write_dump([&near, &far]);
    let entries =
        format!("[cluster]\nname = \"demo\"\n[[archive.repositories]]\nname = \"near\"\npath = {near:?}\n");
    fs::write(&file, entries).expect("could not write the file");
    let list = |cluster_name: Option<&str>| {
        Command::new(env!("CARGO_BIN_EXE_pgctl"))
            .args(["backup", "list", "--config"])
            .arg(&file)
            .env_clear()
            .env("PGCTL_ENDPOINT", unused_address().to_string())
            .envs(cluster_name.map(|name| ("PGCTL_CLUSTER__NAME", name)))
            .output()
            .expect("could not run pgctl")
    };
    let own = list(None);
    assert_eq!(code(&own), 0, "{}", err(&own));
    let other = list(Some("other"));
    assert_eq!(code(&other), 1, "{}", err(&other));
    assert!(err(&other).contains("cluster \"other\""), "{}", err(&other));
}
