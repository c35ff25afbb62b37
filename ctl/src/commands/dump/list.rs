//! `pgctl dump list`: lists the dumps in a repository.

use crate::failure::Failure;
use crate::output::{self, Format, bytes};
use crate::repositories::{Repositories, repository_failure};
use crate::wall_time::{format_duration, utc};
use repository::{Dump, DumpFormat, dumps};

pub async fn run(format: Format, repositories: &Repositories) -> Result<(), Failure> {
    let opened = repositories.open().await?;
    let found = dumps(&opened.repository, &opened.incarnation_key)
        .await
        .map_err(repository_failure)?;
    if format == Format::Json {
        return output::json(&found);
    }
    let headings = [
        "DUMP", "DATABASE", "FORMAT", "ENDED", "DURATION", "NODE", "SIZE", "STORED",
    ];
    output::table(&headings, found.iter().map(row))
}

fn row(dump: &Dump) -> Vec<String> {
    let ms = |ms: i64| u64::try_from(ms).unwrap_or(0);
    let database = if dump.database.is_empty() {
        "(globals)".to_owned()
    } else {
        dump.database.clone()
    };
    let format = match (dump.format, dump.database.is_empty()) {
        (_, true) => "sql",
        (DumpFormat::Custom, _) => "custom",
        (DumpFormat::Directory, _) => "directory",
    };
    vec![
        dump.id.clone(),
        database,
        format.to_owned(),
        utc(ms(dump.ended_ms)),
        format_duration(ms(dump.ended_ms - dump.begun_ms)),
        dump.node.clone(),
        bytes(dump.bytes),
        bytes(dump.stored_bytes),
    ]
}
