//! `pgctl config history`, `diff` and `rollback`: work with earlier versions of the settings.

use super::super::CommandContext;
use super::{change, read};
use crate::failure::Failure;
use crate::output::{self, Format, confirm, text_or_dash};
use crate::session::{Client, Intent};
use crate::wall_time::utc;
use agent_core::cluster::SettingChange;
use proto::control::{Assignment, GetPastSettingsRequest, PastSettings, SettingsVersion};
use std::collections::BTreeMap;

type SettingsMap = BTreeMap<String, String>;

async fn fetch_history(ctx: &CommandContext) -> Result<PastSettings, Failure> {
    let rpc = async |mut client: Client| client.get_past_settings(GetPastSettingsRequest {}).await;
    ctx.session.call(Intent::Read, rpc).await
}

fn find_version(history: &PastSettings, number: u64) -> Result<&SettingsVersion, Failure> {
    let mut versions = history.versions.iter();
    versions.find(|version| version.version == number).ok_or_else(|| {
        let available: Vec<String> = history.versions.iter().map(|it| it.version.to_string()).collect();
        Failure::usage(format!(
            "configuration version {number} not found; available versions: {}",
            available.join(", ")
        ))
    })
}

pub async fn history(ctx: &CommandContext) -> Result<(), Failure> {
    let settings_history = fetch_history(ctx).await?;
    if ctx.format == Format::Json {
        return output::json(&settings_history);
    }
    let empty = SettingsMap::new();
    let rows = settings_history.versions.iter().enumerate().map(|(at, version)| {
        let before = at
            .checked_sub(1)
            .map(|at| &settings_history.versions[at].settings);
        let changes = match before {
            Some(before) => SettingChange::between(before, &version.settings),
            // The oldest retained version has no predecessor to compare with.
            None => SettingChange::between(&empty, &empty),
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
pub async fn diff(ctx: &CommandContext, from: Option<u64>, to: Option<u64>) -> Result<(), Failure> {
    let settings_history = fetch_history(ctx).await?;
    let newest = settings_history
        .versions
        .last()
        .map_or(0, |version| version.version);
    let before_newest = settings_history.versions.iter().rev().nth(1);
    let from = from
        .or(before_newest.map(|version| version.version))
        .unwrap_or(newest);
    let before = find_version(&settings_history, from)?;
    let after = find_version(&settings_history, to.unwrap_or(newest))?;
    let differences = SettingChange::between(&before.settings, &after.settings);
    match ctx.format {
        Format::Json => output::json(&differences),
        Format::Table if differences.is_empty() => output::line("no differences"),
        Format::Table => {
            let lines: Vec<String> = differences.iter().map(ToString::to_string).collect();
            output::line(lines.join("\n"))
        }
    }
}

/// Restores the settings of an earlier version, as a new version.
pub async fn rollback(ctx: &CommandContext, to: u64, yes: bool) -> Result<(), Failure> {
    let settings_history = fetch_history(ctx).await?;
    let target = find_version(&settings_history, to)?;
    let latest = read(ctx).await?;
    let current: SettingsMap = latest
        .settings
        .iter()
        .filter(|setting| target.settings.contains_key(&setting.key) || is_postgres_parameter(&setting.key))
        .map(|setting| (setting.key.clone(), setting.value.clone()))
        .collect();
    let differences = SettingChange::between(&current, &target.settings);
    if differences.is_empty() {
        return output::line(format!("the settings already match version {to}"));
    }
    for difference in &differences {
        eprintln!("{}", output::escape_control(&difference.to_string()));
    }
    confirm("Roll back these settings?", yes)?;
    let assignments = differences.into_iter().map(|difference| Assignment {
        unset: difference.after.is_none(),
        value: difference.after.unwrap_or_default(),
        key: difference.key,
    });
    change(ctx, latest.version, assignments.collect()).await
}

/// Returns whether `key` is a PostgreSQL parameter. Unlike pgctl's own settings, it may be absent from a version.
fn is_postgres_parameter(key: &str) -> bool {
    key.starts_with("postgres.")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_differences_in_both_directions() {
        let named = |pairs: &[(&str, &str)]| -> SettingsMap {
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
        let lines: Vec<String> = SettingChange::between(&old, &new)
            .iter()
            .map(ToString::to_string)
            .collect();
        assert_eq!(
            lines,
            [
                "postgres.parameters.jit: not set -> off",
                "sync_mode: quorum -> strict"
            ]
        );
        assert_eq!(SettingChange::between(&new, &old)[0].after, None);
        assert!(SettingChange::between(&new, &new).is_empty());
    }
}
