//! Reads a migration directory as its tool, such as Flyway or goose, does.
//!
//! A [`Tree`] holds the raw files. [`Tree::detect`] finds the tool, and [`Tree::read`] classifies each file in a
//! [`Directory`]: as a migration, as ignored by that tool, or as unsupported. An [`Objection`] is the reason why pgctl
//! cannot run a file as its tool does. A *down migration* reverts another, and the *up section* is the part of a file
//! that applies the change.

pub mod flyway;
mod nested;
mod numbered;
mod objection;
mod plain;
#[cfg(test)]
pub(super) mod tests;

pub use objection::Objection;
pub use plain::check_named;

use super::{Error, File, Migration, Tool};
use crate::text::{UpSection, decode, is_down_migration};
use std::collections::{BTreeMap, BTreeSet};

/// The files below a directory, without hidden ones. Those for which [`Tree::needs_content`] is false are empty.
#[derive(Debug, Clone, Default)]
pub struct Tree {
    pub files: BTreeMap<String, Vec<u8>>,
    /// The `sqitch.plan` of the directory or of a parent.
    pub sqitch_plan: Option<String>,
}

fn file_name(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or(path)
}

fn is_sql(path: &str) -> bool {
    path.rsplit_once('.')
        .is_some_and(|(_, extension)| extension.eq_ignore_ascii_case("sql"))
}

fn is_numbered(path: &str) -> bool {
    file_name(path).starts_with(|c: char| c.is_ascii_digit())
}

/// Returns the stand-in for a file that cannot be read.
fn empty_file(path: &str) -> File {
    File {
        name: path.to_owned(),
        text: String::new(),
        checksum: super::checksum(""),
        tool_checksum: None,
    }
}

impl Tree {
    /// Returns whether the file's content matters: it is SQL, a tool's metadata, or a migration by its name.
    #[must_use]
    pub fn needs_content(path: &str) -> bool {
        let name = file_name(path);
        is_sql(name)
            || is_sql(name.strip_suffix(".conf").unwrap_or_default())
            || ["metadata.toml", "_journal.json"].contains(&name)
            || [Tool::GolangMigrate, Tool::Goose]
                .iter()
                .any(|tool| numbered::version(*tool, path).is_some())
    }

    fn paths(&self) -> impl Iterator<Item = &str> {
        self.files.keys().map(String::as_str)
    }

    fn text(&self, path: &str) -> Option<String> {
        decode(self.files.get(path)?).ok()
    }

    /// Returns whether the name of the file, or of a directory above it, is that of a down migration.
    fn is_down(&self, path: &str) -> bool {
        let mut parent = String::new();
        for name in path.split('/') {
            if is_down_migration(name, |sibling: &str| {
                self.has_entry(&format!("{parent}{sibling}"))
            }) {
                return true;
            }
            parent.push_str(name);
            parent.push('/');
        }
        false
    }

    /// Returns whether `path` is a file or a directory.
    fn has_entry(&self, path: &str) -> bool {
        let directory = format!("{path}/");
        let first_below = self.files.range(directory.clone()..).next();
        self.files.contains_key(path) || first_below.is_some_and(|(file, _)| file.starts_with(&directory))
    }

    /// Finds the tool. If the names fit several, one whose version table the database has wins.
    ///
    /// # Errors
    /// Fails if the evidence points to two tools.
    pub fn detect(&self, is_in_use: impl Fn(Tool) -> bool) -> Result<Tool, Error> {
        if let Some(tool) = nested::detect_by_manifest(self) {
            return Ok(tool);
        }
        let is_flyway = |path: &str| flyway::is_migration(path) && is_sql(path);
        // The tools with numbered file names read only the top level, so only a Flyway file there conflicts with them.
        match numbered::detect(self, is_in_use)? {
            Some(tool) if self.paths().any(|path| !path.contains('/') && is_flyway(path)) => {
                Err(Error::AmbiguousTool(tool, Tool::Flyway))
            }
            Some(tool) => Ok(tool),
            None if self.paths().any(is_flyway) => Ok(Tool::Flyway),
            None => Ok(nested::detect_by_names(self).unwrap_or(Tool::None)),
        }
    }

    /// Classifies the files as `tool` does.
    ///
    /// # Errors
    /// Fails if the tool would find no migration.
    pub fn read(&self, tool: Tool) -> Result<Directory, Error> {
        let mut directory = Directory {
            tool,
            migrations: Vec::new(),
            repeatable: Vec::new(),
            obstacles: Vec::new(),
            down: Vec::new(),
            ignored: Vec::new(),
            other_tables: Vec::new(),
        };
        match tool {
            Tool::GolangMigrate | Tool::Goose | Tool::Sqlx | Tool::Dbmate => {
                numbered::read(self, &mut directory)
            }
            Tool::Prisma | Tool::Diesel => nested::read_subdirectories(self, &mut directory),
            Tool::Drizzle => nested::read_journal(self, &mut directory),
            Tool::Flyway => flyway::read(self, &mut directory),
            Tool::None => plain::read(self, &mut directory),
        }
        directory.refuse_duplicates();
        // The remaining SQL files are down migrations, or files that the tool ignores.
        let migrations = directory.migrations.iter().map(|it| it.file.name.as_str());
        let classified = BTreeSet::from_iter(migrations.chain(directory.other_files()));
        let others = self
            .paths()
            .filter(|path| is_sql(path) && !classified.contains(path));
        let (down, ignored) = others.map(str::to_owned).partition(|path| self.is_down(path));
        (directory.down, directory.ignored) = (down, ignored);
        if directory.migrations.is_empty()
            && directory.repeatable.is_empty()
            && directory.obstacles.is_empty()
        {
            return Err(Error::NoMigrations(tool));
        }
        Ok(directory)
    }

    /// Returns the migration at `path`. `select_up` gets the file's text and returns what the tool runs of it, or `None`
    /// to leave that to the file's name and comments. A file that cannot be read or run gets an objection.
    fn migration(
        &self,
        tool: Tool,
        version: String,
        path: &str,
        select_up: impl FnOnce(&str) -> Result<Option<UpSection>, Objection>,
    ) -> Migration {
        let (file, selected) = match self.read_file(tool, path) {
            Ok(file) => {
                let selected = select_up(&file.text);
                (file, selected)
            }
            Err(objection) => (empty_file(path), Err(objection)),
        };
        let (up, objection) = match selected {
            Ok(up) => (up, None),
            Err(objection) => (None, Some(objection)),
        };
        Migration {
            version,
            file,
            objection,
            up,
        }
    }

    fn read_file(&self, tool: Tool, path: &str) -> Result<File, Objection> {
        let bytes = self.files.get(path).ok_or(Objection::Missing)?;
        File::new(path, bytes, tool).map_err(|error| Objection::Unreadable {
            line: error.line(),
            reason: error.to_string(),
        })
    }
}

/// A directory as its tool sees it.
#[derive(Debug, Clone)]
pub struct Directory {
    pub tool: Tool,
    /// In the tool's order.
    pub migrations: Vec<Migration>,
    /// Flyway's repeatable migrations, which follow the others.
    pub repeatable: Vec<Migration>,
    /// The files that have no place in the order, but would change what the tool does.
    pub obstacles: Vec<(String, Objection)>,
    /// The down migrations, and the other SQL files that the tool does not run.
    pub down: Vec<String>,
    pub ignored: Vec<String>,
    /// The version tables of tools that pgctl does not model, but of which the files show signs.
    pub other_tables: Vec<&'static str>,
}

impl Directory {
    pub(super) fn other_files(&self) -> impl Iterator<Item = &str> {
        let repeatable = self.repeatable.iter().map(|it| &it.file.name);
        let obstacles = self.obstacles.iter().map(|(name, _)| name);
        repeatable
            .chain(obstacles)
            .chain(&self.down)
            .chain(&self.ignored)
            .map(String::as_str)
    }

    fn refuse_duplicates(&mut self) {
        let mut names = BTreeMap::new();
        for Migration { version, file, .. } in &self.migrations {
            if let Some(other) = names.insert(version, &file.name) {
                self.obstacles
                    .push((file.name.clone(), Objection::SameVersion(other.clone())));
            }
        }
    }

    /// Fails unless the pending files have the result that they have with their tool. `recorded` has the files that pgctl
    /// has run or marked before. `is_new` means that no migration is applied.
    ///
    /// # Errors
    /// Names the first file that is unsupported.
    pub fn check(
        &self,
        is_pending: impl Fn(&str) -> bool,
        recorded: &BTreeSet<&str>,
        is_new: bool,
    ) -> Result<(), Error> {
        let obstacles = self
            .obstacles
            .iter()
            .filter(|(name, _)| !recorded.contains(name.as_str()));
        let mut objections: Vec<(&String, &Objection)> =
            obstacles.map(|(name, objection)| (name, objection)).collect();
        for migration in self.migrations.iter().chain(&self.repeatable) {
            if let Some(objection) = &migration.objection
                && is_pending(&migration.file.name)
            {
                objections.push((&migration.file.name, objection));
            }
        }
        for (name, objection) in objections {
            let applies = match objection {
                // Flyway runs a baseline migration only on a new database.
                Objection::Baseline => is_new,
                // The objection is void if the directory has been applied with such files before.
                Objection::Unlike => !recorded.iter().any(|other| plain::is_alike(name, other)),
                _ => true,
            };
            if applies {
                return Err(Error::Unsupported(name.clone(), objection.clone()));
            }
        }
        Ok(())
    }
}
