//! Describes the pages with incorrect checksums that a backup has found.

use agent_ports::BackupSource;
use repository::DamagedPage;

/// Returns a warning for each page, with the relation's name if the server can resolve it.
pub(crate) async fn describe(source: &dyn BackupSource, pages: &[DamagedPage]) -> Vec<String> {
    let mut described = Vec::new();
    for DamagedPage { path, block } in pages {
        let warning = format!("checksum verification failed in file \"{path}\", block {block}");
        described.push(match source.relation_of(path).await {
            Some(relation) => format!("{relation}: {warning}"),
            None => warning,
        });
    }
    described
}
