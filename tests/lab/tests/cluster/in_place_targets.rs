//! Tests in-place restores (point-in-time recovery of the running cluster) with each kind of recovery target.
//!
//! At a target, the restore is in the phase `inspecting`: the restored server is read-only, and `--step` moves it to
//! another target. The fixture's table has 1000 rows in the backup, 2000 after the transaction `xid` and at the restore
//! point, and 2500 later. In the status, `trouble` is the released name for the current error.

use crate::archive::create_repository_dir;
use crate::fixture::RECOVERY_TIMEOUT;
use crate::in_place::{DIGEST_1000_ROWS, DIGEST_2000_ROWS, DIGEST_2500_ROWS, RESTORE_POINT, RestoreFixture};
use anyhow::{Context, Result, ensure};
use lab::{Lab, wait_until};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reaches_every_target_kind_and_reports_missing_target() -> Result<()> {
    let lab = Lab::new()?;
    let repository = create_repository_dir(&lab)?;
    let fixture = RestoreFixture::start(&lab, "targets", &repository).await?;
    let started = fixture
        .restore(&["--in-place", "--yes", "--to-name", RESTORE_POINT])
        .await?;
    ensure!(started["phase"] == "inspecting", "{started}");
    let node = started["node"].as_str().context("a node")?.to_owned();
    fixture.expect_read_only_rows(&node, DIGEST_2000_ROWS).await?;
    let steps: [(&[&str], &str); 6] = [
        (&["--to-immediate"], DIGEST_1000_ROWS),
        (&["--to-xid", &fixture.xid], DIGEST_2000_ROWS),
        (&["--to-xid", &fixture.xid, "--exclusive"], DIGEST_1000_ROWS),
        (&["--to-time", &fixture.time_at_2500_rows], DIGEST_2500_ROWS),
        // Step backward from a target of another kind.
        (&["--to-name", RESTORE_POINT], DIGEST_2000_ROWS),
        (&["--to-immediate"], DIGEST_1000_ROWS),
    ];
    for (target, content) in steps {
        let reached = fixture.restore(&[&["--step"], target].concat()).await?;
        ensure!(reached["phase"] == "inspecting", "{target:?}: {reached}");
        fixture
            .expect_read_only_rows(&node, content)
            .await
            .with_context(|| format!("{target:?}"))?;
    }
    // The restore point does not exist, and the server would wait for it forever.
    let mut step = fixture
        .cluster
        .pgctl_command()?
        .args(["restore", "--step", "--to-name", "never made"])
        .spawn()?;
    let reported = wait_until("the unreachable target is reported", RECOVERY_TIMEOUT, || async {
        let status = fixture.restore(&["--status"]).await?;
        let error = status["trouble"].as_str().unwrap_or_default();
        ensure!(
            status["phase"] == "restoring" && error.contains("target was not reached"),
            "{status}"
        );
        Ok(())
    })
    .await;
    step.kill()?;
    step.wait()?;
    reported.with_context(|| fixture.logs())?;
    fixture.abort().await
}
