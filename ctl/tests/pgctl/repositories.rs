//! Tests the repository commands without an agent.

use crate::agent::*;
use repository::{Dump, DumpWriter, Line, Repository, RepositoryConfig};
use std::fs;
use std::path::Path;
use std::process::Output;

const DUMP: &str = "by-hand-shop-0";
const ROWS: &[u8] = b"a database and its rows";

/// Writes the same dump to two repositories.
fn dumped(places: [&Path; 2]) {
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    runtime.block_on(async {
        let mut repositories = Vec::new();
        for (name, place) in ["near", "far"].into_iter().zip(places) {
            fs::create_dir(place).expect("a directory");
            let config = RepositoryConfig::directory(name, place);
            repositories.push(Repository::open_to_write(&config, None).await.expect("opens"));
        }
        let line = Line::of_parts("demo", "7");
        let of = Dump {
            database: "shop".to_owned(),
            ..Dump::begun(DUMP, &line)
        };
        let mut writer = DumpWriter::begin(&repositories, &line, of).await.expect("begins");
        writer.write(ROWS).await.expect("is written");
        writer.finish(1).await.expect("ends");
    });
}

/// Follows the procedure in `docs/backup.md`.
#[test]
fn an_emptied_repository_is_begun_anew_and_filled_from_another_one() {
    let folder = tempfile::tempdir().expect("a directory");
    let place = |name: &str| folder.path().join(name);
    let (near, far, file) = (place("near"), place("far"), place("node.toml"));
    dumped([&near, &far]);
    let entries = format!(
        "[cluster]\nname = \"demo\"\n[[archive.repositories]]\nname = \"near\"\npath = {near:?}\n\
         [[archive.repositories]]\nname = \"far\"\npath = {far:?}\n"
    );
    fs::write(&file, entries).expect("written");
    let file = file.display().to_string();
    let run = |words: &str, more: &[&str]| -> Output {
        let words: Vec<&str> = words.split(' ').chain(["--config", &file]).collect();
        pgctl(&[nobody()], &[words.as_slice(), more].concat())
    };
    let well = |words: &str, more: &[&str]| {
        let output = run(words, more);
        assert_eq!(code(&output), 0, "{words}: {}", err(&output));
        output
    };
    let copy = "repo copy --from far --to near";

    fs::remove_dir_all(&near).expect("is emptied");
    fs::create_dir(&near).expect("a directory");
    let early = run(copy, &[]);
    assert_eq!(code(&early), 1);
    assert!(err(&early).contains("pgctl repo adopt"), "{}", err(&early));
    let unasked = run("repo adopt --repository near --lost", &[]);
    assert_eq!(
        code(&unasked),
        2,
        "an empty mount point looks the same: {}",
        err(&unasked)
    );
    assert!(err(&unasked).contains("mounted"), "{}", err(&unasked));
    assert_eq!(code(&run("repo adopt --lost --yes", &[])), 2, "which one?");

    well("repo adopt --repository near --lost --yes", &[]);
    let copied = json(&well(copy, &["-o", "json"]));
    assert_eq!(copied[0]["dumps"][0], DUMP);
    well("backup verify --repository near", &[]);
    let again = json(&well(copy, &["-o", "json"]));
    assert_eq!(again[0]["objects"], 0, "what is there is not copied again");
    let restored = place("shop.dump");
    let words = format!(
        "dump restore {DUMP} --repository near -o json --file {}",
        restored.display()
    );
    assert_eq!(json(&well(&words, &[]))["bytes"], ROWS.len());
    assert_eq!(fs::read(&restored).expect("is there"), ROWS);
}
