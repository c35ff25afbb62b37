//! Queries the procedures (long operations, such as restarts and restores) that are in progress, and checks that none
//! remains at the end of a run.

use super::Action;
use super::session::Session;
use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;

/// An unfinished procedure.
#[derive(Debug, PartialEq, Eq)]
pub struct Procedure {
    pub id: String,
    pub state: String,
    /// The complete entry, for messages.
    pub entry: String,
}

/// Reads `pgctl procedure list`.
pub async fn procedures(session: &Session) -> Result<Vec<Procedure>> {
    parse_procedures(&session.query(&["procedure", "list"]).await?)
}

fn parse_procedures(list: &Value) -> Result<Vec<Procedure>> {
    let entries = list["procedures"].as_array();
    let entries = entries.with_context(|| format!("no list of procedures in {list}"))?;
    let parse = |entry: &Value| Procedure {
        id: entry["id"].to_string().trim_matches('"').to_owned(),
        state: entry["state"].as_str().unwrap_or_default().to_owned(),
        entry: entry.to_string(),
    };
    Ok(entries.iter().map(parse).collect())
}

/// Fails unless these fields of `pgctl status` are null.
pub async fn absent_from_status(session: &Session, fields: &[&str]) -> Result<()> {
    let status = session.query(&["status"]).await?;
    for field in fields {
        let value = status
            .get(field)
            .with_context(|| format!("the status has no field {field}"))?;
        ensure!(value.is_null(), "{field}: {value}");
    }
    Ok(())
}

/// Returns the phase of the in-place restore, or an empty string.
pub async fn restore_phase(session: &Session) -> Result<String> {
    Ok(phase(&session.query(&["restore", "--status"]).await?))
}

/// Returns the phase of the upgrade, or an empty string.
pub async fn upgrade_phase(session: &Session) -> Result<String> {
    Ok(phase(&session.query(&["upgrade", "status"]).await?["upgrade"]))
}

/// Returns the phase of the unfinished rollout (an online schema change), or an empty string.
pub async fn rollout_phase(session: &Session) -> Result<String> {
    let phase = phase(&session.query(&["ddl", "status"]).await?["rollout"]);
    Ok(if ["done", "aborted"].contains(&phase.as_str()) {
        String::new()
    } else {
        phase
    })
}

fn phase(status: &Value) -> String {
    status["phase"].as_str().unwrap_or_default().to_owned()
}

/// Checks that every procedure ends without further commands, since each action has already undone its own.
pub async fn check_all_finished(session: &Session) {
    let finished = || async {
        // `failover_order` is the released name for a pending request for a manual failover.
        let fields = [
            "pause",
            "switchover",
            "planned_switchover",
            "failover_order",
            "restart",
        ];
        absent_from_status(session, &fields).await?;
        for (kind, phase) in [
            ("restore", restore_phase(session).await?),
            ("upgrade", upgrade_phase(session).await?),
            ("rollout", rollout_phase(session).await?),
        ] {
            ensure!(phase.is_empty(), "the {kind} is in phase \"{phase}\"");
        }
        if session.setup().actions.contains(&Action::Procedure)
            && let Some(procedure) = procedures(session).await?.first()
        {
            bail!("{}", procedure.entry);
        }
        Ok(())
    };
    session
        .retry_until_ok("no procedure is in progress", finished)
        .await;
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn an_unexpected_format_is_not_an_empty_list() {
        let list = json!({"procedures": [{"id": 7, "kind": "restart", "state": "paused"}]});
        let parsed = parse_procedures(&list).expect("valid");
        assert_eq!((parsed[0].id.as_str(), parsed[0].state.as_str()), ("7", "paused"));
        assert!(
            parse_procedures(&json!({"procedures": []}))
                .expect("valid")
                .is_empty()
        );
        assert!(parse_procedures(&json!([])).is_err());
    }
}
