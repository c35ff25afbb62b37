//! The `pgctl` commands of each action of the simulated operator, which administers the cluster during a fault
//! injection run. An action always undoes its command, because a command that appears to fail may still have taken
//! effect.
//!
//! `Session::run` issues an action's main command, `Session::support` an auxiliary one, and `Session::undo` repeats a
//! command until it succeeds. All three log the outcome for the checker, so most results are ignored here.
//! `Session::call` is the general form: it also takes the cluster, the purpose to log, and an optional time after which
//! the command is killed.

use super::Action;
use super::progress::{absent_from_status, procedures, restore_phase, rollout_phase, upgrade_phase};
use super::session::Session;
use crate::checker::operator::Purpose;
use crate::environment::{MAX_LOCKS, ROLLOUT_TABLE};
use crate::nemesis::remove_set_aside;
use anyhow::{bail, ensure};
use lab::{binaries, http, sql};
use std::time::Duration;
use test_support::Rng;
use tokio::time::{sleep, timeout};

/// Performs one action, including the commands that undo it.
pub async fn perform(session: &Session, action: Action, mut rng: Rng) {
    let setup = session.setup();
    // Pick the possible targets in advance: any data node, and a standby. `nodes` holds names and HTTP addresses.
    let node = &setup.nodes[rng.below(setup.nodes.len() as u64) as usize].0;
    let standby = &random_standby(session, &mut rng).await;
    // The time between a command and the command that undoes it.
    let hold = Duration::from_millis(rng.between(500, 8_000));
    let rng = &mut rng;
    match action {
        Action::Switchover => drop(session.run(&["switchover", "--yes", "--to", standby]).await),
        Action::SwitchoverAt => switchover_at(session, standby, rng).await,
        Action::SwitchoverCancel => switchover_cancel(session, standby, rng).await,
        Action::Failover => failover(session, rng).await,
        Action::Restart => restart(session, node, rng).await,
        Action::RestartInPlace => drop(session.run(&["restart", "--yes", "--in-place"]).await),
        Action::Reinit => {
            let delete = maybe_option("--delete-old-data", rng);
            session
                .run(&[&["reinit", standby, "--yes"], &delete[..]].concat())
                .await;
        }
        Action::Pause => temporarily(session, &["pause", "--reason", "operator"], hold, &["resume"]).await,
        Action::Maintenance => {
            let [on, off] = ["on", "off"].map(|switch| ["member", "maintenance", node, switch]);
            temporarily(session, &on, hold, &off).await;
        }
        Action::Fence => {
            temporarily(session, &["fence", standby, "--yes"], hold, &["unfence", standby]).await
        }
        Action::Tag => {
            let tags = [
                ("nofailover", "true"),
                ("failover_priority", "0"),
                ("failover_priority", "5"),
                ("nosync", "true"),
                ("noloadbalance", "true"),
                ("delay", "1h"),
                ("replicatefrom", standby),
            ];
            let (name, value) = tags[rng.below(tags.len() as u64) as usize];
            let set = ["member", "tag", node, &format!("{name}={value}")];
            temporarily(session, &set, hold, &["member", "tag", node, "--unset", name]).await;
        }
        Action::Config => {
            let setting = format!("postgres.work_mem={}MB", rng.between(2, 8));
            session.run(&["config", "set", &setting]).await;
            session.support(&["reload"]).await;
        }
        Action::ConfigRestart => {
            // This parameter must not be lower on a standby than on its primary, so the restart order matters.
            let setting = format!(
                "postgres.max_locks_per_transaction={}",
                rng.between(64, MAX_LOCKS)
            );
            session.support(&["config", "set", &setting]).await;
            session.run(&["restart", "--yes", "--pending"]).await;
        }
        Action::Passwords => drop(session.run(&["access", "passwords"]).await),
        Action::Backup => {
            // `--order` queues a backup, for which the cluster chooses the node.
            let variants: [&[&str]; 4] = [&[], &["--node", node], &["--incremental"], &["--order"]];
            let variant = variants[rng.below(4) as usize];
            session.run(&[&["backup", "create"], variant].concat()).await;
        }
        Action::Verify => drop(
            session
                .run(&["backup", "verify", "--config", &setup.config])
                .await,
        ),
        Action::Expire => {
            let expire = [
                "backup",
                "expire",
                "--last",
                "2",
                "--grace",
                "0s",
                "--config",
                &setup.config,
            ];
            session.run(&expire).await;
        }
        Action::Rollout => rollout(session, rng).await,
        Action::Restore => restore(session, node, rng).await,
        Action::Upgrade => upgrade(session, rng).await,
        // In these two actions, the site is the standby cluster, whose only node is `n1`.
        Action::SiteStatus => on_standby_cluster(session, &["site", "status"]).await,
        Action::SiteReinit => {
            // Remove the old data directories, or a long run would fill the disk. If that fails, the next attempt
            // removes them.
            let _ = remove_set_aside(&setup.standby_data);
            on_standby_cluster(session, &["reinit", "n1", "--yes"]).await;
        }
        Action::Procedure => interrupt_procedure(session, hold / 2, rng).await,
    }
}

/// Runs `command`, waits for `hold`, and then runs `undo` until it succeeds.
async fn temporarily(session: &Session, command: &[&str], hold: Duration, undo: &[&str]) {
    session.run(command).await;
    sleep(hold).await;
    session.undo(undo).await;
}

/// Runs a main command against the standby cluster instead of the cluster under test.
async fn on_standby_cluster(session: &Session, args: &[&str]) {
    session
        .call(&session.setup().standby_cluster, Purpose::Main, args, None)
        .await;
}

/// Returns `option` in half of the cases, and no argument otherwise.
fn maybe_option(option: &'static str, rng: &mut Rng) -> Vec<&'static str> {
    if rng.chance(50) { vec![option] } else { Vec::new() }
}

/// Returns the nodes that do not report being the primary.
async fn standbys(session: &Session) -> Vec<&str> {
    let mut standbys = Vec::new();
    for (name, address) in &session.setup().nodes {
        let response = http::get(*address, "/primary", Duration::from_millis(500)).await;
        if !response.is_ok_and(|response| response.status == 200) {
            standbys.push(name.as_str());
        }
    }
    standbys
}

/// Picks a random standby, or the first node if there is none.
async fn random_standby(session: &Session, rng: &mut Rng) -> String {
    let standbys = standbys(session).await;
    let chosen = standbys.get(rng.below(standbys.len() as u64) as usize);
    chosen.map_or_else(|| session.setup().nodes[0].0.clone(), |name| (*name).to_owned())
}

/// Returns the time `seconds` from now, in a format that `pgctl` accepts.
async fn time_from_now(session: &Session, seconds: i64) -> Option<String> {
    let query = format!("SELECT (now() + interval '{seconds} s')::timestamptz(3)");
    // `clock` is the address of a PostgreSQL server outside the cluster, into which no fault is injected.
    sql::value(session.setup().clock, &query).await.ok()
}

/// Gives a scheduled procedure time to run, and otherwise cancels it, because it could wait for up to ten minutes.
/// `field` is its key in `pgctl status -o json`.
async fn await_or_cancel(session: &Session, field: &str, cancel: &[&str]) {
    sleep(Duration::from_secs(2)).await;
    // `absent_from_status` succeeds if the field is null, which means that the procedure is no longer pending.
    let absent = || async { absent_from_status(session, &[field]).await.ok() };
    if session.poll_for(Duration::from_secs(20), absent).await.is_none() {
        cancel_scheduled(session, field, cancel).await;
    }
}

/// Repeats the command `cancel` until `field` is null in the cluster's status.
async fn cancel_scheduled(session: &Session, field: &str, cancel: &[&str]) {
    let canceled = || async {
        // An error means that the field is still set, or that the status could not be read.
        if absent_from_status(session, &[field]).await.is_err() {
            session.support(cancel).await;
        }
        absent_from_status(session, &[field]).await
    };
    session
        .retry_until_ok(&format!("the {field} is canceled"), canceled)
        .await;
}

async fn switchover_at(session: &Session, target: &str, rng: &mut Rng) {
    let Some(at) = time_from_now(session, rng.between(2, 6) as i64).await else {
        return;
    };
    session
        .run(&["switchover", "--yes", "--to", target, "--at", &at])
        .await;
    await_or_cancel(session, "planned_switchover", &["switchover", "--cancel"]).await;
}

/// Cancels either a switchover that is just starting or one that is scheduled an hour ahead.
async fn switchover_cancel(session: &Session, target: &str, rng: &mut Rng) {
    let cancel = ["switchover", "--cancel"];
    let start = ["switchover", "--yes", "--to", target];
    if rng.chance(50) {
        let delay = Duration::from_millis(rng.between(0, 400));
        tokio::join!(session.support(&start), async {
            sleep(delay).await;
            session.run(&cancel).await
        });
    } else if let Some(at) = time_from_now(session, 3_600).await {
        session.support(&[&start[..], &["--at", &at]].concat()).await;
        sleep(Duration::from_millis(rng.between(500, 3_000))).await;
        session.run(&cancel).await;
        cancel_scheduled(session, "planned_switchover", &cancel).await;
    }
}

/// Waits up to 12 seconds for a fault to take the primary down, and then requests a manual failover in any case.
/// After a refusal, it chooses a target again, as an operator would.
async fn failover(session: &Session, rng: &mut Rng) {
    // Usually pause automatic failover, because it would otherwise happen before the manual one.
    let paused = rng.chance(70);
    if paused {
        session.support(&["pause", "--reason", "manual-failover"]).await;
    }
    let mut target = random_standby(session, rng).await;
    // There is no primary if every node counts as a standby.
    let no_primary =
        || async { (standbys(session).await.len() == session.setup().nodes.len()).then_some(()) };
    if session
        .poll_for(Duration::from_secs(12), no_primary)
        .await
        .is_some()
    {
        sleep(Duration::from_millis(rng.between(0, 3_000))).await;
    }
    for retries_left in (0..4).rev() {
        if session.run(&["failover", "--yes", "--to", &target]).await || retries_left == 0 {
            break;
        }
        sleep(Duration::from_millis(rng.between(500, 2_000))).await;
        target = random_standby(session, rng).await;
    }
    if paused {
        session.undo(&["resume"]).await;
    }
}

/// Restarts only `node`, schedules a rolling restart a few seconds ahead, or (in half of the cases) starts one now.
async fn restart(session: &Session, node: &str, rng: &mut Rng) {
    match rng.below(4) {
        0 => drop(session.run(&["restart", "--yes", node]).await),
        1 => {
            let Some(at) = time_from_now(session, rng.between(2, 6) as i64).await else {
                return;
            };
            session.run(&["restart", "--yes", "--at", &at]).await;
            await_or_cancel(session, "restart", &["restart", "--cancel"]).await;
        }
        _ => drop(session.run(&["restart", "--yes"]).await),
    }
}

/// Runs a rollout (an online schema change) that adds, fills, indexes and drops a column, and waits for it to end.
async fn rollout(session: &Session, rng: &mut Rng) {
    let column = format!("c{}", rng.below(1 << 40));
    let script = format!(
        "ALTER TABLE {ROLLOUT_TABLE} ADD COLUMN {column} int;
         UPDATE {ROLLOUT_TABLE} SET {column} = amount WHERE pg_sleep(0.001) IS NOT NULL;
         CREATE INDEX {column}_index ON {ROLLOUT_TABLE} ({column});
         DROP INDEX CONCURRENTLY {column}_index;
         ALTER TABLE {ROLLOUT_TABLE} DROP COLUMN {column};\n"
    );
    let file = session.setup().scripts.join(format!("{column}.sql"));
    // If the script cannot be written, the command fails and reports the file.
    let _ = std::fs::write(&file, script);
    session
        .run(&["ddl", "apply", "--yes", &file.display().to_string()])
        .await;
    // An empty phase means that no rollout is in progress.
    let ended = || async {
        let phase = rollout_phase(session).await?;
        // A step can fail for good reasons, such as a full disk or the schema freeze of an upgrade.
        if phase == "failed" {
            session.support(&["ddl", "abort", "--yes"]).await;
        }
        ensure!(phase.is_empty(), "the rollout is in phase \"{phase}\"");
        Ok(())
    };
    session.retry_until_ok("the rollout has ended", ended).await;
}

/// Starts an in-place restore of the running cluster, and aborts it.
async fn restore(session: &Session, node: &str, rng: &mut Rng) {
    let time = time_from_now(session, -(rng.between(2, 10) as i64)).await;
    // The recovery target is either a time a few seconds ago or the end of the backup.
    let mut args = vec!["restore", "--in-place", "--yes"];
    match &time {
        Some(time) if rng.chance(50) => {
            // Switch WAL segments, so that the recovery target is archived. Try every server, because only the primary
            // accepts the statement.
            for server in &session.setup().servers {
                let _ = timeout(
                    Duration::from_secs(1),
                    sql::query(*server, "SELECT pg_switch_wal()"),
                )
                .await;
            }
            sleep(Duration::from_secs(1)).await;
            args.extend(["--to-time", time]);
        }
        _ => args.push("--to-immediate"),
    }
    if rng.chance(30) {
        args.extend(["--node", node]);
    }
    // Kill the command after `limit`, sometimes early. Writes are unavailable until the abort, so the restore gets only
    // a part of the time that a command may normally take.
    let limit = Duration::from_millis(if rng.chance(30) {
        rng.between(500, 4_000)
    } else {
        20_000
    });
    session
        .call(&session.setup().cluster, Purpose::Main, &args, Some(limit))
        .await;
    sleep(Duration::from_millis(rng.between(0, 2_000))).await;
    let aborted = || async {
        // The status can come from an agent that has not seen the restore yet, so always send the abort.
        session.support(&["restore", "--abort", "--yes"]).await;
        let phase = restore_phase(session).await?;
        ensure!(phase.is_empty(), "the restore is in phase \"{phase}\"");
        Ok(())
    };
    session.retry_until_ok("the restore is aborted", aborted).await;
}

/// Starts a major upgrade with a random method, lets it run for a random time, and aborts it.
async fn upgrade(session: &Session, rng: &mut Rng) {
    let Some(newer_bin_dir) = &session.setup().newer_postgres else {
        return;
    };
    let (to, bin_dir) = (
        binaries::major_version(newer_bin_dir).to_string(),
        newer_bin_dir.display().to_string(),
    );
    let start = ["upgrade", "start", "--yes", "--to", &to, "--bin-dir", &bin_dir];
    // The default method, which has no option, is listed twice so that it is chosen in half of the cases.
    let methods: [&[&str]; 4] = [&[], &[], &["--copy-files"], &["--pg-upgrade"]];
    let limit = Duration::from_secs(rng.between(2, 40));
    if session
        .run(&[&start, methods[rng.below(4) as usize]].concat())
        .await
    {
        // Stop waiting early once the new cluster follows the old one or is ready, or the upgrade has ended (empty
        // phase).
        let ready = || async {
            let phase = upgrade_phase(session).await.ok()?;
            ["following", "ready", ""].contains(&phase.as_str()).then_some(())
        };
        sleep(Duration::from_secs(2)).await;
        session.poll_for(limit, ready).await;
    }
    let aborted = || async {
        session.support(&["upgrade", "abort", "--yes"]).await;
        let phase = upgrade_phase(session).await?;
        ensure!(phase.is_empty(), "the upgrade is in phase \"{phase}\"");
        Ok(())
    };
    session.retry_until_ok("the upgrade is aborted", aborted).await;
}

/// Pauses or cancels another action's procedure (a long operation). If none is in progress, starts a rolling restart to
/// get one.
async fn interrupt_procedure(session: &Session, hold: Duration, rng: &mut Rng) {
    // Draw the random values first. `pick` selects one of the procedures that are listed at each poll.
    let (pick, cancel) = (rng.next_u64(), rng.chance(35));
    let pick_procedure = || async {
        let list = procedures(session).await.ok()?;
        let index = (pick % list.len().max(1) as u64) as usize;
        list.into_iter().nth(index).map(|procedure| procedure.id)
    };
    // This records an error in the log if `pgctl` lacks the command.
    session.support(&["procedure", "list"]).await;
    if let Some(id) = session.poll_for(Duration::from_secs(3), pick_procedure).await {
        return cancel_or_pause(session, &id, cancel, hold).await;
    }
    tokio::join!(session.support(&["restart", "--yes"]), async {
        if let Some(id) = session.poll_for(Duration::from_secs(10), pick_procedure).await {
            cancel_or_pause(session, &id, cancel, hold).await;
        }
    });
}

/// Cancels the procedure `id` if `cancel` is set. Otherwise pauses it for `hold` and resumes it.
async fn cancel_or_pause(session: &Session, id: &str, cancel: bool, hold: Duration) {
    if cancel {
        session.run(&["procedure", "cancel", "--yes", id]).await;
        return;
    }
    session.run(&["procedure", "pause", id]).await;
    sleep(hold).await;
    let resumed = || async {
        session.support(&["procedure", "resume", id]).await;
        let list = procedures(session).await?;
        match list
            .iter()
            .find(|listed| listed.id == id && listed.state == "paused")
        {
            Some(paused) => bail!("{}", paused.entry),
            None => Ok(()),
        }
    };
    session.retry_until_ok("the procedure is resumed", resumed).await;
}
