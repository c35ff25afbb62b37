//! `pgctl backup pin` and `pgctl backup unpin`. A pin exempts a backup from the retention policy.

use crate::failure::Failure;
use crate::globals::Globals;
use crate::output::{self, Format};
use crate::repositories::{RepositoryArgs, repository_failure};
use crate::wall_time::{now_ms, parse_future_time, utc};
use repository::{Error, Pin, pin as pin_backup, unpin as unpin_backup};
use serde::Serialize;

#[derive(Debug, clap::Args)]
pub struct PinArgs {
    /// Backup ID, as shown by `pgctl backup list`
    #[arg(value_name = "BACKUP")]
    id: String,
    /// Expiration time of the pin, with a time zone, such as '2027-01-01 00:00+00' [default: never]
    #[arg(long, value_name = "TIME")]
    until: Option<String>,
    /// Place a legal hold, which only `unpin --hold` removes
    #[arg(long, conflicts_with = "until")]
    hold: bool,
    /// Reason to record with the pin
    #[arg(long, value_name = "TEXT", default_value = "", value_parser = limits::text_argument)]
    reason: String,
    #[command(flatten)]
    which: RepositoryArgs,
}

#[derive(Debug, clap::Args)]
pub struct UnpinArgs {
    /// Backup ID, as shown by `pgctl backup list`
    #[arg(value_name = "BACKUP")]
    id: String,
    /// Remove legal holds instead of pins
    #[arg(long)]
    hold: bool,
    #[command(flatten)]
    which: RepositoryArgs,
}

#[derive(Serialize)]
struct Pinned {
    repository: String,
    #[serde(flatten)]
    pin: Pin,
}

#[derive(Serialize)]
struct Unpinned {
    repository: String,
    backup: String,
    /// The number of pins or legal holds that were removed. The name is a released JSON key.
    taken_off: usize,
}

/// Pins the backup in every configured repository that has it.
pub async fn pin(globals: &Globals, args: &PinArgs) -> Result<(), Failure> {
    let format = globals.output;
    let until_ms = parse_future_time("--until", args.until.as_deref())?;
    let new_pin = Pin {
        backup: args.id.clone(),
        until_ms,
        hold: args.hold,
        reason: args.reason.clone(),
        at_ms: now_ms(),
    };
    let mut pinned = Vec::new();
    let mut errors = Vec::new();
    for opened in args.which.select(globals).await?.open_each_to_change().await? {
        match pin_backup(&opened.repository, &opened.incarnation_key, &new_pin).await {
            Ok(()) => pinned.push(Pinned {
                repository: opened.config.name,
                pin: new_pin.clone(),
            }),
            Err(error) => {
                eprintln!(
                    "could not pin the backup in repository \"{}\": {error}",
                    opened.config.name
                );
                errors.push(error);
            }
        }
    }
    // If no repository pinned the backup, any error is fatal, even that the backup does not exist.
    if pinned.is_empty()
        && let Some(error) = errors.pop()
    {
        return Err(repository_failure(error));
    }
    check_all_copies_pinned(&errors)?;
    if format == Format::Json {
        return output::json(&pinned);
    }
    let retention = match (args.hold, until_ms) {
        (true, _) => "on legal hold until removed with `pgctl backup unpin --hold`".to_owned(),
        (_, Some(until)) => format!("kept until {}", utc(u64::try_from(until).unwrap_or(0))),
        _ => "kept until unpinned with `pgctl backup unpin`".to_owned(),
    };
    for result in &pinned {
        output::line(format!("{} in {}: {retention}", args.id, result.repository))?;
    }
    Ok(())
}

/// Fails if a repository that may have the backup did not pin it. A repository without the backup is harmless. After
/// any other error, its copy may be unprotected.
fn check_all_copies_pinned(errors: &[Error]) -> Result<(), Failure> {
    match errors.iter().find(|error| {
        !matches!(
            error,
            Error::Refused {
                why: repository::Refusal::NoSuchBackup,
                ..
            }
        )
    }) {
        None => Ok(()),
        Some(error) => Err(Failure::Refused {
            id: "repository".to_owned(),
            message: format!("could not pin the backup in every repository: {error}"),
            hint: "The other pins remain. Fix the cause, then repeat the command.".to_owned(),
        }),
    }
}

/// Removes the backup's pins, or its legal holds, in every selected repository. Fails if there were none.
pub async fn unpin(globals: &Globals, args: &UnpinArgs) -> Result<(), Failure> {
    let format = globals.output;
    let mut results = Vec::new();
    for opened in args.which.select(globals).await?.open_each_to_change().await? {
        let taken_off = unpin_backup(&opened.repository, &opened.incarnation_key, &args.id, args.hold)
            .await
            .map_err(repository_failure)?;
        results.push(Unpinned {
            repository: opened.config.name,
            backup: args.id.clone(),
            taken_off,
        });
    }
    if results.iter().all(|result| result.taken_off == 0) {
        let what = if args.hold { "legal hold" } else { "pin" };
        return Err(Failure::refused(
            "not-pinned",
            format!("backup \"{}\" has no {what}", args.id),
        ));
    }
    match format {
        Format::Json => output::json(&results),
        Format::Table => results.iter().try_for_each(|result| {
            output::line(format!(
                "{} in {}: {} removed",
                args.id, result.repository, result.taken_off
            ))
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_repository_without_the_backup_may_stay_unpinned() {
        let absent = || Error::Refused {
            name: String::new(),
            why: repository::Refusal::NoSuchBackup,
        };
        let failed = Error::File {
            action: "write",
            path: String::new(),
            source: std::io::ErrorKind::StorageFull.into(),
        };
        assert!(check_all_copies_pinned(&[absent()]).is_ok());
        assert!(check_all_copies_pinned(&[failed, absent()]).is_err());
    }
}
