//! Reads the migration directories of Prisma and Diesel, which have a subdirectory for each migration, and of Drizzle,
//! which lists its files in a journal.
//!
//! `Wrapping` is whether the tool runs a file in a transaction. An `Objection` is the reason why pgctl cannot run the
//! file as the tool does.

use super::{Directory, Objection, Tree, is_numbered};
use crate::migrate::Tool;
use crate::text::{UpSection, Wrapping};
use serde::Deserialize;
use std::collections::BTreeSet;

const JOURNAL: &str = "meta/_journal.json";

pub(super) fn detect_by_manifest(tree: &Tree) -> Option<Tool> {
    let manifests = [(JOURNAL, Tool::Drizzle), ("migration_lock.toml", Tool::Prisma)];
    manifests
        .into_iter()
        .find_map(|(path, tool)| tree.files.contains_key(path).then_some(tool))
}

fn script_name(tool: Tool) -> &'static str {
    if tool == Tool::Prisma {
        "migration.sql"
    } else {
        "up.sql"
    }
}

pub(super) fn detect_by_names(tree: &Tree) -> Option<Tool> {
    [Tool::Prisma, Tool::Diesel].into_iter().find(|tool| {
        let mut nested = tree.paths().filter_map(|path| path.split_once('/'));
        nested.any(|(directory, name)| is_numbered(directory) && name == script_name(*tool))
    })
}

pub(super) fn read_subdirectories(tree: &Tree, directory: &mut Directory) {
    let tool = directory.tool;
    let nested_paths = tree.paths().filter_map(|path| path.split_once('/'));
    let subdirectories: BTreeSet<&str> = nested_paths.map(|(subdirectory, _)| subdirectory).collect();
    for name in subdirectories {
        let path = format!("{name}/{}", script_name(tool));
        if !tree.files.contains_key(&path) && !is_numbered(name) {
            continue;
        }
        let (version, wrapping) = match tool {
            Tool::Prisma => (name.to_owned(), prisma_wrapping(tree, name)),
            _ => (diesel_version(name), diesel_wrapping(tree, name)),
        };
        let up = |text: &str| Ok(Some(UpSection::whole(text, wrapping?)));
        directory
            .migrations
            .push(tree.migration(tool, version, &path, up));
    }
    directory
        .migrations
        .sort_by(|left, right| left.version.cmp(&right.version));
}

fn prisma_wrapping(tree: &Tree, name: &str) -> Result<Wrapping, Objection> {
    // Drizzle 1.0 has the same names, but another version table.
    if tree.files.contains_key(&format!("{name}/snapshot.json")) {
        return Err(Objection::OtherOrder);
    }
    Ok(Wrapping::Prisma)
}

/// Returns the version of a subdirectory. That of `2017-08-31-230457_users` is `20170831230457`.
fn diesel_version(name: &str) -> String {
    name.split('_').next().unwrap_or(name).replace('-', "")
}

fn diesel_wrapping(tree: &Tree, name: &str) -> Result<Wrapping, Objection> {
    #[derive(Deserialize)]
    struct Metadata {
        run_in_transaction: Option<bool>,
    }
    let text = tree.text(&format!("{name}/metadata.toml")).unwrap_or_default();
    let metadata =
        toml::from_str::<Metadata>(&text).map_err(|error| Objection::Setting(error.message().to_owned()))?;
    if metadata.run_in_transaction == Some(false) {
        return Ok(Wrapping::OneMessageOrStatements);
    }
    Ok(Wrapping::Transaction(
        " Diesel runs the file in a transaction unless its metadata.toml sets run_in_transaction = false.",
    ))
}

pub(super) fn read_journal(tree: &Tree, directory: &mut Directory) {
    #[derive(Deserialize)]
    struct Journal {
        entries: Vec<JournalEntry>,
    }
    #[derive(Deserialize)]
    struct JournalEntry {
        when: i64,
        tag: String,
    }
    let entries = match serde_json::from_str::<Journal>(&tree.text(JOURNAL).unwrap_or_default()) {
        Ok(journal) => journal.entries,
        Err(error) => {
            let objection = Objection::Unreadable {
                line: error.line(),
                reason: error.to_string(),
            };
            return directory.obstacles.push((JOURNAL.to_owned(), objection));
        }
    };
    for JournalEntry { when, tag } in entries {
        // A breakpoint ends a statement even without a semicolon. The padding preserves all offsets.
        let up = |text: &str| {
            let text = text.replace("--> statement-breakpoint", ";                       ");
            Ok(Some(UpSection::whole(
                &text,
                Wrapping::Transaction(" Drizzle runs all new files in one transaction."),
            )))
        };
        directory
            .migrations
            .push(tree.migration(Tool::Drizzle, when.to_string(), &format!("{tag}.sql"), up));
    }
}
