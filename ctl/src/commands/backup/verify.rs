//! `pgctl backup verify`: verifies repositories and optionally repairs them.

use crate::failure::Failure;
use crate::output::{self, Format, Meter, bytes};
use crate::repositories::{Opened, Which, refused};
use crate::wall_time::now_ms;
use repository::{Repository, Share, Verified, Wrong, encrypt_in_place, mend, verify};
use serde::Serialize;

const DAY_MS: i64 = 86_400_000;

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Verify only this backup, its parent backups and its WAL
    #[arg(value_name = "BACKUP")]
    id: Option<String>,
    /// Verify a sample that rotates daily; 5% covers the repository in 20 days
    #[arg(long, value_name = "PERCENT", value_parser = percent, conflicts_with = "id")]
    share: Option<f64>,
    /// Repair damaged or missing objects from another configured repository, and encrypt unencrypted ones
    #[arg(long)]
    repair: bool,
    #[command(flatten)]
    which: Which,
}

#[derive(Serialize)]
struct Done {
    repository: String,
    #[serde(flatten)]
    verified: Verified,
}

fn percent(text: &str) -> Result<f64, String> {
    let number: f64 = text
        .trim_end_matches('%')
        .parse()
        .map_err(|_| "expected a percentage, such as 5%".to_owned())?;
    let right = text.ends_with('%') && number > 0.0 && number <= 100.0;
    right
        .then_some(number / 100.0)
        .ok_or_else(|| "percentage must be greater than 0% and at most 100%".to_owned())
}

pub async fn run(format: Format, args: &Args) -> Result<(), Failure> {
    let round = u64::try_from(now_ms() / DAY_MS).unwrap_or(0);
    let share = args.share.map(|part| Share { part, round });
    let opened = match args.repair {
        true => args.which.open_each_to_change().await?,
        false => args.which.open_each().await?,
    };
    let sources = sources(args, &opened).await?;
    let mut done = Vec::new();
    for one in &opened {
        let name = &one.config.name;
        let mut meter = Meter::of(name);
        let progress = |read, all| meter.tell(format!("{} of {}", bytes(read), bytes(all)));
        let mut verified = verify(&one.repository, &one.line, share, args.id.as_deref(), progress)
            .await
            .map_err(refused)?;
        drop(meter);
        if args.repair {
            mend(&one.repository, &one.line, &sources, &mut verified.findings)
                .await
                .map_err(refused)?;
            encrypt_in_place(&one.repository, &one.line, &mut verified.findings)
                .await
                .map_err(refused)?;
        }
        done.push(Done {
            repository: name.clone(),
            verified,
        });
    }
    match format {
        Format::Json => output::json(&done)?,
        Format::Table => done.iter().try_for_each(print)?,
    }
    for one in &done {
        for warning in &one.verified.warnings {
            eprintln!("warning: repository \"{}\": {warning}", one.repository);
        }
    }
    let all = done.iter().flat_map(|one| &one.verified.findings);
    let (unencrypted, damaged): (Vec<_>, Vec<_>) = all
        .filter(|finding| finding.mended_from.is_none())
        .partition(|finding| finding.wrong == Wrong::Unencrypted);
    let (unencrypted, left) = (unencrypted.len(), damaged.len());
    if left == 0 && unencrypted == 0 {
        return Ok(());
    }
    if left == 0 {
        return Err(Failure::Refused {
            id: "unencrypted".to_owned(),
            message: format!("{unencrypted} objects in an encrypted repository are readable without the key"),
            next: "Configure the key on every node, then encrypt the objects with `pgctl backup verify --repair`."
                .to_owned(),
        });
    }
    Err(Failure::Refused {
        id: "damaged".to_owned(),
        message: format!("{left} objects are damaged, missing or invalid"),
        next: if args.repair {
            "No repository has intact copies. Take a new backup with `pgctl backup create`."
        } else {
            "Retry with --repair if you have another repository, or take a new backup with `pgctl backup \
             create`."
        }
        .to_owned(),
    })
}

/// Returns the repair sources: all configured repositories, even if only one is being verified.
async fn sources(args: &Args, opened: &[Opened]) -> Result<Vec<Repository>, Failure> {
    if !args.repair {
        return Ok(Vec::new());
    }
    let every = Which {
        repository: None,
        ..args.which.clone()
    };
    let mut sources: Vec<Repository> = opened.iter().map(|one| one.repository.clone()).collect();
    for config in every.read_each()?.0 {
        if sources.iter().any(|source| source.name() == config.name) {
            continue;
        }
        match Repository::open(&config).await {
            Ok(source) => sources.push(source),
            Err(error) => eprintln!(
                "could not open repository \"{}\" as a repair source: {error}",
                config.name
            ),
        }
    }
    Ok(sources)
}

fn print(done: &Done) -> Result<(), Failure> {
    let verified = &done.verified;
    output::line(format!(
        "repository {}: read {} of {} objects, {} of {}; {} backups intact with {} tablespaces, {} pages \
         with valid checksums",
        done.repository,
        verified.objects,
        verified.all_objects,
        bytes(verified.stored_bytes),
        bytes(verified.all_stored_bytes),
        verified.backups,
        verified.tablespaces,
        verified.pages
    ))?;
    for finding in &verified.findings {
        let mended = finding
            .mended_from
            .as_ref()
            .map(|from| match finding.wrong {
                Wrong::Unencrypted => "; now ENCRYPTED".to_owned(),
                _ => format!("; REPAIRED from {from}"),
            })
            .unwrap_or_default();
        output::line(format!(
            "  {}: {}: {}{mended}",
            finding.wrong, finding.key, finding.why
        ))?;
    }
    Ok(())
}
