//! Lists the extensions that are installed for a PostgreSQL version, without running its server. This shows before a
//! major upgrade whether the new version has the extensions that the databases use.

use crate::processes::program::Program;
use crate::{PgError, PgUpgrade};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

impl PgUpgrade<'_> {
    /// Returns the names of the extensions that are installed for the binaries in `bin_dir`.
    pub async fn installed_extensions(self, bin_dir: &Path) -> Result<BTreeSet<String>, PgError> {
        // `initdb --show` creates nothing, but requires a data directory argument.
        let show = Program::new("initdb")
            .with_bin_dir(bin_dir)
            .arg("--show")
            .arg("--pgdata")
            .arg(bin_dir);
        let output = self.instance.programs().run(show, |_| false).await?;
        let share = output.lines().find_map(|line| line.strip_prefix("share_path="));
        let extension_dir = PathBuf::from(share.unwrap_or_default()).join("extension");
        let read_error = PgError::file("read", &extension_dir);
        let entries = std::fs::read_dir(&extension_dir).map_err(read_error)?.flatten();
        let names = entries.filter_map(|entry| {
            let name = entry.file_name();
            name.to_str()?.strip_suffix(".control").map(str::to_owned)
        });
        Ok(names.collect())
    }
}
