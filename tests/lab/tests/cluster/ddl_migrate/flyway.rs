//! Tests that `migrate`, `apply` and `plan` refuse the files that Flyway treats differently, and that each hint helps.

use super::{Project, RUNS, one_node, run};
use crate::cli_helpers::expect_error_id;
use anyhow::Result;
use lab::Lab;
use std::fs;
use std::path::Path;

/// Expects each command to refuse the directory because of `file`, and to change no row.
async fn expect_refusal(project: &Project<'_>, file: &str, runs: &str) -> Result<()> {
    let plan = vec!["ddl", "plan", "-d", project.database, &project.directory];
    for args in [project.args("migrate", &[]), project.args("apply", &[]), plan] {
        expect_error_id(project.cluster, &args, "invalid-migrations", &[file]).await?;
    }
    project.expect(RUNS, runs).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn files_that_flyway_treats_differently_are_refused_before_any_change() -> Result<()> {
    let lab = Lab::new()?;
    let cluster = one_node(&lab).await?;
    let project = Project::create(&cluster, "flyway").await?;
    let path = |name: &str| Path::new(&project.directory).join(name);
    project.write("V1__first.sql", &run(1))?;
    project.migrate(&["--tool", "none"], "1").await?;
    project.write("V2__second.sql", &run(2))?;

    let placeholder = "INSERT INTO runs (n) VALUES (length('${env}'));";
    for (name, text, named) in [
        ("afterMigrate.sql", "TRUNCATE runs;", "afterMigrate.sql"),
        ("V2.0__again.sql", &run(9), "V2.0__again.sql"),
        ("V3__program.py", "", "V3__program.py"),
        ("V3__placeholder.sql", placeholder, "${env}"),
        ("V2__second.sql.conf", "shouldExecute=false", "shouldExecute"),
    ] {
        project.write(name, text)?;
        expect_refusal(&project, named, "1").await?;
        fs::remove_file(path(name))?;
    }

    // A callback runs if it is named, but a migration is still checked.
    let (callback, literal) = (lab.dir().join("afterMigrate.sql"), path("V6__literal.sql"));
    fs::write(&callback, run(7))?;
    fs::write(&literal, placeholder)?;
    let (callback, literal) = (callback.display().to_string(), literal.display().to_string());
    let apply = |file| ["ddl", "apply", "--yes", "-d", "flyway", file];
    expect_error_id(&cluster, &apply(&literal), "invalid-migrations", &[]).await?;
    cluster.pgctl_ok(&apply(&callback)).await?;

    // These are read as Flyway reads them.
    fs::create_dir(lab.dir().join("linked"))?;
    std::os::unix::fs::symlink(lab.dir().join("linked"), path("linked"))?;
    project.write("A/V3__early.sql", &run(3))?;
    project.write("linked/V4__linked.sql", &run(4))?;
    project.write(
        "V5__prose.sql",
        &format!("-- A\n-- down migration is not needed.\n{}", run(5)),
    )?;
    for ignored in ["testdata.sql", "B2__all.sql"] {
        project.write(ignored, "TRUNCATE runs;")?;
    }
    project.write("V6__literal.sql.conf", "placeholderReplacement=false\n")?;
    project.write("U6__undo.sql", "TRUNCATE runs;")?;
    project.migrate(&[], "1 7 2 3 4 5 6").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recorded_files_do_not_block_a_flyway_directory() -> Result<()> {
    let lab = Lab::new()?;
    let cluster = one_node(&lab).await?;
    let project = Project::create(&cluster, "recorded").await?;
    project.write("V1__placeholder.sql", "SELECT '${env}';")?;
    project.write("V2__second.sql", &run(2))?;
    project.migrate(&["--baseline", "1"], "").await?;
    project.migrate(&[], "2").await?;

    project.write("V3__third.sql", &run(3))?;
    cluster.pgctl_ok(&project.args("apply", &[])).await?;
    project.migrate(&["--baseline", "3"], "2 3").await?;
    project.write("V4__fourth.sql", &run(4))?;
    project.migrate(&[], "2 3 4").await
}
