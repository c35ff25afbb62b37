//! Which extensions a version of PostgreSQL has on this machine, before any server of it runs.

use crate::processes::program::Program;
use crate::{Instance, PgError};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

impl Instance {
    /// The names of the extensions beside the server programs in `programs`.
    ///
    /// # Errors
    /// When the programs do not say where that is, or it cannot be read.
    pub async fn extensions_of(&self, programs: &Path) -> Result<BTreeSet<String>, PgError> {
        // It makes nothing, but wants to be told where it would.
        let show = Program::new("initdb")
            .of(programs)
            .arg("--show")
            .arg("--pgdata")
            .arg(programs);
        let said = self.run(show, |_| false).await?;
        let share = said.lines().find_map(|line| line.strip_prefix("share_path="));
        let folder = PathBuf::from(share.unwrap_or_default()).join("extension");
        let read = PgError::file("read", &folder);
        let entries = std::fs::read_dir(&folder).map_err(read)?.flatten();
        let names = entries.filter_map(|entry| {
            let name = entry.file_name();
            name.to_str()?.strip_suffix(".control").map(str::to_owned)
        });
        Ok(names.collect())
    }
}
