//! Helpers that run `pgctl` and inspect its output and exit code.

use anyhow::{Context, Result, ensure};
use lab::{Cluster, wait_until};
use serde_json::Value;
use std::time::Duration;

/// The result of one `pgctl` command.
#[derive(Debug)]
pub struct Told {
    /// The exit code, as documented in `docs/pgctl.md`.
    pub code: i32,
    pub out: String,
    pub complaint: String,
}

/// Runs `pgctl` and returns its output, whatever its exit code.
pub async fn tell(cluster: &Cluster, args: &[&str]) -> Result<Told> {
    let done = cluster.pgctl(args).await?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    Ok(Told {
        code: done.status.code().context("pgctl was ended by a signal")?,
        out: text(&done.stdout),
        complaint: text(&done.stderr),
    })
}

/// Runs a command that must exit with `code`, print nothing on standard output, and print each of `words` on standard
/// error.
pub async fn refused(cluster: &Cluster, args: &[&str], code: i32, words: &[&str]) -> Result<()> {
    let told = tell(cluster, args).await?;
    let shown = format!("pgctl {}: {told:?}", args.join(" "));
    ensure!(told.code == code, "expected exit code {code}; {shown}");
    ensure!(told.out.is_empty(), "a failed command wrote to standard output; {shown}");
    for word in words {
        ensure!(told.complaint.contains(word), "it does not say {word:?}; {shown}");
    }
    Ok(())
}

/// Runs a command with `-o json` and parses its output.
pub async fn json(cluster: &Cluster, args: &[&str]) -> Result<Value> {
    let out = cluster.pgctl_ok(&[args, &["-o", "json"]].concat()).await?;
    serde_json::from_str(&out).with_context(|| format!("pgctl {} printed no JSON: {out}", args.join(" ")))
}

/// Returns the texts of the events of one kind, oldest first.
pub async fn events(cluster: &Cluster, kind: &str) -> Result<Vec<String>> {
    let out = cluster.pgctl_ok(&["events", "-o", "json"]).await?;
    let mut found = Vec::new();
    for line in out.lines() {
        let event: Value = serde_json::from_str(line).with_context(|| format!("no JSON: {line}"))?;
        if event["kind"] == kind {
            found.push(event["text"].as_str().unwrap_or_default().to_owned());
        }
    }
    Ok(found)
}

/// Returns the current epoch.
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

/// Waits until the output of `pgctl explain --node` contains each of `words`.
pub async fn wait_explained(cluster: &Cluster, node: &str, words: &[&str], deadline: Duration) -> Result<()> {
    wait_until(&format!("explain says {words:?} of {node}"), deadline, || async {
        let said = cluster.pgctl_ok(&["explain", "--node", node]).await?;
        ensure!(words.iter().all(|word| said.contains(word)), "{said}");
        Ok(())
    })
    .await
}
