//! Helpers that run `pgctl` and inspect its output and exit code.

use anyhow::{Context, Result, ensure};
use lab::{Cluster, wait_until};
use serde_json::Value;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

/// The result of one `pgctl` command.
#[derive(Debug)]
pub struct CommandOutput {
    /// The exit code, as documented in `docs/pgctl.md`.
    pub code: i32,
    pub stdout: String,
    pub stderr: String,
}

/// Runs `pgctl` and returns its output, whatever its exit code.
pub async fn run_pgctl(cluster: &Cluster, args: &[&str]) -> Result<CommandOutput> {
    let result = cluster.pgctl(args).await?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    Ok(CommandOutput {
        code: result.status.code().context("pgctl was killed by a signal")?,
        stdout: text(&result.stdout),
        stderr: text(&result.stderr),
    })
}

/// Runs a command that must exit with `code`, print nothing on standard output, and print each of `expected` on standard
/// error.
pub async fn expect_failure(cluster: &Cluster, args: &[&str], code: i32, expected: &[&str]) -> Result<()> {
    let output = run_pgctl(cluster, args).await?;
    let context = format!("pgctl {}: {output:?}", args.join(" "));
    ensure!(output.code == code, "expected exit code {code}; {context}");
    ensure!(
        output.stdout.is_empty(),
        "a failed command wrote to standard output; {context}"
    );
    for text in expected {
        ensure!(
            output.stderr.contains(text),
            "standard error lacks {text:?}; {context}"
        );
    }
    Ok(())
}

/// Runs a command that must be rejected with the error ID `id`, which `pgctl` prints only with `-o json`. `details` are
/// the names and hints that the error must include.
pub async fn expect_error_id(cluster: &Cluster, args: &[&str], id: &str, details: &[&str]) -> Result<()> {
    let output = run_pgctl(cluster, &[args, &["-o", "json"]].concat()).await?;
    let context = format!("pgctl {}: {output:?}", args.join(" "));
    ensure!(
        output.code == 1 && output.stderr.contains(&format!("id: {id}\n")),
        "expected error {id}; {context}"
    );
    for text in details {
        ensure!(
            output.stderr.contains(text),
            "standard error lacks {text:?}; {context}"
        );
    }
    Ok(())
}

/// Runs a command with `-o json` and parses its output.
pub async fn json(cluster: &Cluster, args: &[&str]) -> Result<Value> {
    let stdout = cluster.pgctl_ok(&[args, &["-o", "json"]].concat()).await?;
    serde_json::from_str(&stdout)
        .with_context(|| format!("pgctl {} printed no JSON: {stdout}", args.join(" ")))
}

/// Returns the texts of the events of one kind, oldest first.
pub async fn events(cluster: &Cluster, kind: &str) -> Result<Vec<String>> {
    let stdout = cluster.pgctl_ok(&["events", "-o", "json"]).await?;
    let mut found = Vec::new();
    for line in stdout.lines() {
        let event: Value = serde_json::from_str(line).with_context(|| format!("no JSON: {line}"))?;
        if event["kind"] == kind {
            found.push(event["text"].as_str().unwrap_or_default().to_owned());
        }
    }
    Ok(found)
}

/// Returns the current epoch, the number of the primary's period in office.
pub async fn epoch(cluster: &Cluster) -> Result<u64> {
    let status = json(cluster, &["status"]).await?;
    status["epoch"]
        .as_u64()
        .with_context(|| format!("an epoch in {status}"))
}

/// Returns a member's entry in `pgctl member list`, or `None` if there is no such member.
pub async fn member(cluster: &Cluster, name: &str) -> Result<Option<Value>> {
    let members = json(cluster, &["member", "list"]).await?;
    let members = members.as_array().context("a list of members")?;
    Ok(members.iter().find(|member| member["name"] == name).cloned())
}

/// Waits until the output of `pgctl explain --node` contains each of `expected`.
pub async fn wait_for_explanation(
    cluster: &Cluster,
    node: &str,
    expected: &[&str],
    deadline: Duration,
) -> Result<()> {
    wait_until(
        &format!("explain says {expected:?} of {node}"),
        deadline,
        || async {
            let explanation = cluster.pgctl_ok(&["explain", "--node", node]).await?;
            ensure!(
                expected.iter().all(|text| explanation.contains(text)),
                "{explanation}"
            );
            Ok(())
        },
    )
    .await
}

/// Waits until `pgctl status` has the problem `id`, or no longer has it.
pub async fn wait_for_problem(cluster: &Cluster, id: &str, expected: bool) -> Result<()> {
    lab::wait_until(
        &format!("problem {id} is {expected}"),
        crate::fixture::RECOVERY_TIMEOUT,
        || async {
            let problems = json(cluster, &["status"]).await?["safety"]["problems"].take();
            let has_it = problems.as_array().into_iter().flatten().any(|it| it["id"] == id);
            ensure!(has_it == expected, "{problems}");
            Ok(())
        },
    )
    .await
}

/// Runs `pgctl` with the shell words `command` on a terminal of 80 columns, and returns what that shows.
pub async fn on_small_terminal(cluster: &Cluster, command: &str) -> Result<String> {
    let pgctl = cluster.pgctl_command()?;
    let line = format!(
        "stty cols 80 rows 24; {:?} {command}",
        Path::new(pgctl.get_program())
    );
    let mut script = tokio::process::Command::new("script");
    script.args(["-qec", &line, "/dev/null"]).stdin(Stdio::null());
    script.envs(pgctl.get_envs().filter_map(|(name, value)| Some((name, value?))));
    let output = script.output().await?;
    let shown = String::from_utf8_lossy(&output.stdout).replace('\r', "");
    ensure!(output.status.success(), "pgctl {command}: {shown}");
    Ok(shown)
}
