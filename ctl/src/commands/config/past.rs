//! `pgctl config history`, `diff` and `rollback`: work with earlier versions of the settings.

use super::super::Frame;
use super::{change, read, report};
use crate::failure::Failure;
use crate::output::{self, Format, confirm, text_or_dash};
use crate::session::{Client, Intent};
use crate::wall_time::utc;
use agent_core::cluster::SettingChange;
use proto::control::{Assignment, GetPastSettingsRequest, PastSettings, SettingsVersion};
use std::collections::BTreeMap;

type Named = BTreeMap<String, String>;

async fn past(frame: &Frame) -> Result<PastSettings, Failure> {
    let ask = async |mut client: Client| client.get_past_settings(GetPastSettingsRequest {}).await;
    frame.session.call(Intent::Read, ask).await
}

fn version(past: &PastSettings, wanted: u64) -> Result<&SettingsVersion, Failure> {
    let mut versions = past.versions.iter();
    versions.find(|version| version.version == wanted).ok_or_else(|| {
        let kept: Vec<String> = past.versions.iter().map(|it| it.version.to_string()).collect();
        Failure::usage(format!(
            "configuration version {wanted} not found; available versions: {}",
            kept.join(", ")
        ))
    })
}

pub async fn history(frame: &Frame) -> Result<(), Failure> {
    let past = past(frame).await?;
    if frame.format == Format::Json {
        return output::json(&past);
    }
    let nothing = Named::new();
    let rows = past.versions.iter().enumerate().map(|(at, version)| {
        let before = at.checked_sub(1).map(|at| &past.versions[at].settings);
        let changes = match before {
            Some(before) => SettingChange::between(before, &version.settings),
            // The oldest retained version has no predecessor to compare with.
            None => SettingChange::between(&nothing, &nothing),
        };
        let changes: Vec<String> = changes.iter().map(ToString::to_string).collect();
        vec![
            version.version.to_string(),
            version.at_unix_ms.map_or_else(|| "-".to_owned(), utc),
            text_or_dash(&version.by),
            text_or_dash(&changes.join("; ")),
        ]
    });
    output::table(&["VERSION", "SINCE", "BY", "CHANGED"], rows)
}

/// Prints the differences between two versions. By default, `to` is the newest version and `from` the one before the
/// newest.
pub async fn diff(frame: &Frame, from: Option<u64>, to: Option<u64>) -> Result<(), Failure> {
    let past = past(frame).await?;
    let newest = past.versions.last().map_or(0, |version| version.version);
    let before_newest = past.versions.iter().rev().nth(1);
    let from = from
        .or(before_newest.map(|version| version.version))
        .unwrap_or(newest);
    let before = version(&past, from)?;
    let after = version(&past, to.unwrap_or(newest))?;
    let differences = SettingChange::between(&before.settings, &after.settings);
    match frame.format {
        Format::Json => output::json(&differences),
        Format::Table if differences.is_empty() => output::line("no differences"),
        Format::Table => {
            let lines: Vec<String> = differences.iter().map(ToString::to_string).collect();
            output::line(lines.join("\n"))
        }
    }
}

/// Restores the settings of an earlier version, as a new version.
pub async fn rollback(frame: &Frame, to: u64, yes: bool) -> Result<(), Failure> {
    let past = past(frame).await?;
    let wanted = version(&past, to)?;
    let now = read(frame).await?;
    let current: Named = now
        .settings
        .iter()
        .filter(|setting| wanted.settings.contains_key(&setting.key) || is_servers(&setting.key))
        .map(|setting| (setting.key.clone(), setting.value.clone()))
        .collect();
    let differences = SettingChange::between(&current, &wanted.settings);
    if differences.is_empty() {
        return output::line(format!("the settings already match version {to}"));
    }
    for difference in &differences {
        eprintln!("{}", output::plain(&difference.to_string()));
    }
    confirm("Roll back these settings?", yes)?;
    let assignments = differences.into_iter().map(|difference| Assignment {
        unset: difference.after.is_none(),
        value: difference.after.unwrap_or_default(),
        key: difference.key,
    });
    let changed = change(frame, now.version, assignments.collect()).await?;
    report(frame, &changed)
}

/// Returns whether `key` is a PostgreSQL parameter. Unlike pgctl's own settings, it may be absent from a version.
fn is_servers(key: &str) -> bool {
    key.starts_with("postgres.")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_differs_is_told_in_both_directions() {
        let named = |pairs: &[(&str, &str)]| -> Named {
            let pairs = pairs.iter();
            pairs
                .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()))
                .collect()
        };
        let old = named(&[("sync_mode", "quorum"), ("dump_keep", "0")]);
        let new = named(&[
            ("sync_mode", "strict"),
            ("dump_keep", "0"),
            ("postgres.parameters.jit", "off"),
        ]);
        let told: Vec<String> = SettingChange::between(&old, &new)
            .iter()
            .map(ToString::to_string)
            .collect();
        assert_eq!(
            told,
            [
                "postgres.parameters.jit: not set -> off",
                "sync_mode: quorum -> strict"
            ]
        );
        assert_eq!(SettingChange::between(&new, &old)[0].after, None);
        assert!(SettingChange::between(&new, &new).is_empty());
    }
}
