//! Tests in-place restores with each kind of recovery target.

use crate::archive::place;
use crate::in_place::{MORE, ONE, SALE, Shop, TWO};
use crate::scene::RECOVERY;
use anyhow::{Context, Result, ensure};
use lab::{Lab, wait_until};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_kind_of_target_is_reached_and_one_that_is_nowhere_is_told() -> Result<()> {
    let lab = Lab::new()?;
    let repository = place(&lab)?;
    let shop = Shop::open(&lab, "targets", &repository).await?;
    let begun = shop.restore(&["--in-place", "--yes", "--to-name", SALE]).await?;
    ensure!(begun["phase"] == "inspecting", "{begun}");
    let node = begun["node"].as_str().context("a node")?.to_owned();
    shop.shows(&node, TWO).await?;
    let steps: [(&[&str], &str); 6] = [
        (&["--to-immediate"], ONE),
        (&["--to-xid", &shop.xid], TWO),
        (&["--to-xid", &shop.xid, "--exclusive"], ONE),
        (&["--to-time", &shop.at], MORE),
        // Step backward from a target of another kind.
        (&["--to-name", SALE], TWO),
        (&["--to-immediate"], ONE),
    ];
    for (target, content) in steps {
        let reached = shop.restore(&[&["--step"], target].concat()).await?;
        ensure!(reached["phase"] == "inspecting", "{target:?}: {reached}");
        shop.shows(&node, content)
            .await
            .with_context(|| format!("{target:?}"))?;
    }
    // The restore point does not exist, and the server would wait for it forever.
    let mut step = shop
        .cluster
        .pgctl_command()?
        .args(["restore", "--step", "--to-name", "never made"])
        .spawn()?;
    let told = wait_until("the unreachable target is reported", RECOVERY, || async {
        let shown = shop.restore(&["--status"]).await?;
        let trouble = shown["trouble"].as_str().unwrap_or_default();
        ensure!(
            shown["phase"] == "restoring" && trouble.contains("target was not reached"),
            "{shown}"
        );
        Ok(())
    })
    .await;
    step.kill()?;
    step.wait()?;
    told.with_context(|| shop.logs())?;
    shop.abort().await
}
