//! Describes the pages with incorrect checksums that the server has found during a backup.

use agent_ports::BackupSource;

/// The maximum number of warnings to describe. The server itself reports at most five for each file.
const MAX_WARNINGS: usize = 20;

/// Extracts the path of the data file, such as `base/5/16384.1`, from a server warning.
fn file_of(warning: &str) -> Option<&str> {
    let (_, rest) = warning.split_once("./")?;
    rest.split(['"', '»', '«', ' ']).next()
}

/// Adds the relation's name to each warning, if the server can resolve it.
pub(crate) async fn describe(source: &dyn BackupSource, warnings: Vec<String>) -> Vec<String> {
    let mut described = Vec::new();
    for warning in warnings.into_iter().take(MAX_WARNINGS) {
        let relation = match file_of(&warning) {
            Some(file) => source.relation_of(file).await,
            None => None,
        };
        described.push(match relation {
            Some(relation) => format!("{relation}: {warning}"),
            None => warning,
        });
    }
    described
}
