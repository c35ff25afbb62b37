//! Detects from a file's comments or name which migration tool runs it, and whether the tool wraps it in a transaction.

/// Describes how a migration tool runs a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MigrationTool {
    pub transaction_mode: TransactionMode,
    /// Names the tool and explains how to disable its transaction. Appended to findings about CONCURRENTLY.
    pub hint: &'static str,
    /// Whether only some versions of the tool use a transaction.
    pub version_dependent: bool,
}

/// The condition under which a tool runs a file as one transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TransactionMode {
    /// For every file.
    Always,
    /// If the file has several statements, because statements sent together form an implicit transaction.
    IfMultipleStatements,
    /// Unless every statement must run outside a transaction.
    UnlessAllConcurrent,
}

const DIESEL: MigrationTool = MigrationTool {
    transaction_mode: TransactionMode::Always,
    hint: " Diesel runs the file in a transaction unless its metadata.toml sets run_in_transaction = false.",
    version_dependent: false,
};
pub(super) const PRISMA: MigrationTool = MigrationTool {
    transaction_mode: TransactionMode::IfMultipleStatements,
    hint: " Prisma runs the file as one transaction before 7.4, and in later versions if it cannot parse the file: \
           move the statement to a separate migration.",
    version_dependent: true,
};
/// sqlx, and other tools that send a file as one message.
pub(super) const ONE_MESSAGE: MigrationTool = MigrationTool {
    transaction_mode: TransactionMode::IfMultipleStatements,
    hint: " The file is sent as a whole and runs as one transaction: move the statement to a separate file (with \
           sqlx, also put `-- no-transaction` on the first line).",
    version_dependent: false,
};
pub(super) const FLYWAY: MigrationTool = MigrationTool {
    transaction_mode: TransactionMode::UnlessAllConcurrent,
    hint: " Flyway runs the file in a transaction unless every statement uses CONCURRENTLY: move the statement to a \
           separate file.",
    version_dependent: false,
};

/// The comment prefixes that identify a tool, and those that disable its transaction.
struct ToolMarkers {
    identifying: &'static [&'static str],
    no_transaction: &'static [&'static str],
    hint: &'static str,
}

const TOOL_MARKERS: [ToolMarkers; 11] = [
    ToolMarkers {
        identifying: &["+goose up", "+goose down"],
        no_transaction: &["+goose no transaction"],
        hint: " goose runs the file in a transaction unless it contains `-- +goose NO TRANSACTION`.",
    },
    ToolMarkers {
        identifying: &["migrate:up", "migrate:down"],
        no_transaction: &["migrate:up transaction:false"],
        hint: " dbmate runs the file in a transaction unless it contains `-- migrate:up transaction:false`.",
    },
    ToolMarkers {
        identifying: &["+migrate up", "+migrate down"],
        no_transaction: &["+migrate up notransaction"],
        hint: " sql-migrate runs the file in a transaction unless it contains `-- +migrate Up notransaction`.",
    },
    ToolMarkers {
        identifying: &["create above / drop below"],
        no_transaction: &["tern: disable-tx"],
        hint: " tern runs the file in a transaction unless it contains `---- tern: disable-tx ----`.",
    },
    ToolMarkers {
        identifying: &["up migration", "down migration"],
        no_transaction: &[],
        hint: " node-pg-migrate runs an SQL file in a transaction: write this one in JavaScript, with pgm.noTransaction().",
    },
    ToolMarkers {
        identifying: &["liquibase formatted sql"],
        no_transaction: &[],
        hint: " Liquibase runs each changeset in a transaction unless it sets runInTransaction:false.",
    },
    ToolMarkers {
        identifying: &["! previous:", "! hash:"],
        no_transaction: &["! no-transaction"],
        hint: " graphile-migrate runs the file in a transaction unless it contains `--! no-transaction`.",
    },
    ToolMarkers {
        identifying: &["//@undo"],
        no_transaction: &[],
        hint: " MyBatis Migrations runs the file in a transaction unless auto_commit is true.",
    },
    ToolMarkers {
        identifying: &["==== up ====", "==== down ===="],
        no_transaction: &[],
        hint: " shmig runs the file in a transaction.",
    },
    ToolMarkers {
        identifying: &["depends:"],
        no_transaction: &["transactional: false"],
        hint: " yoyo runs the file in a transaction unless it contains `-- transactional: false`.",
    },
    ToolMarkers {
        identifying: &["> statement-breakpoint"],
        no_transaction: &[],
        hint: " Drizzle runs all new files in one transaction.",
    },
];
/// Markers that disable the transaction, for tools that are recognized only by file name or not at all.
const NO_TRANSACTION_MARKERS: [&str; 4] = [
    "no-transaction",
    "transactional: false",
    "atlas:txmode none",
    "evolve-tx-off",
];

/// Returns the tool that runs this file in a transaction, or `None` if there is no sign of one.
#[must_use]
pub fn detect_tool(path: &str, text: &str) -> Option<MigrationTool> {
    match by_comments(text) {
        Marked::Transaction(tool) => Some(tool),
        Marked::NoTransaction => None,
        Marked::Nothing => by_name(path),
    }
}

/// Returns whether a comment disables the transaction that a migration tool would add.
pub(crate) fn has_no_transaction_marker(text: &str) -> bool {
    matches!(by_comments(text), Marked::NoTransaction)
}

/// What a file's comments say about its transaction.
enum Marked {
    /// They identify a tool, and leave its transaction enabled.
    Transaction(MigrationTool),
    NoTransaction,
    Nothing,
}

fn by_comments(text: &str) -> Marked {
    // Normalize the comments to the form of the markers: lowercase, single spaces and no surrounding dashes.
    let comments: Vec<String> = super::lines(text)
        .filter_map(|line| line.trim_start().strip_prefix("--"))
        .map(|comment| {
            let bare = comment.trim_matches(|c: char| c == '-' || c.is_whitespace());
            bare.split_whitespace()
                .collect::<Vec<_>>()
                .join(" ")
                .to_ascii_lowercase()
        })
        .collect();
    let has_marker = |markers: &[&str]| {
        comments
            .iter()
            .any(|comment| markers.iter().any(|mark| comment.starts_with(mark)))
    };
    if let Some(markers) = TOOL_MARKERS
        .iter()
        .find(|markers| has_marker(markers.identifying))
    {
        let no_transaction = has_marker(markers.no_transaction)
            || markers.identifying == ["liquibase formatted sql"]
                && text.to_ascii_lowercase().contains("runintransaction:false");
        if no_transaction {
            return Marked::NoTransaction;
        }
        return Marked::Transaction(MigrationTool {
            transaction_mode: TransactionMode::Always,
            hint: markers.hint,
            version_dependent: false,
        });
    }
    if has_marker(&NO_TRANSACTION_MARKERS) {
        return Marked::NoTransaction;
    }
    Marked::Nothing
}

/// Recognizes a tool by its naming convention: `123_name/up.sql` (Diesel), `123_name/migration.sql` (Prisma),
/// `name.up.sql` (sqlx and similar tools), and `V1__name.sql` or `R__name.sql` (Flyway).
fn by_name(path: &str) -> Option<MigrationTool> {
    let mut parts = path.rsplit(['/', '\\']);
    let (file, dir) = (parts.next().unwrap_or_default(), parts.next().unwrap_or_default());
    let numbered = dir.starts_with(|c: char| c.is_ascii_digit()) && dir.contains('_');
    let versioned = file.strip_prefix(['V', 'R']).is_some_and(|rest| {
        rest.contains("__") && (rest.starts_with(|c: char| c.is_ascii_digit()) || rest.starts_with("__"))
    });
    match file {
        "up.sql" if numbered => Some(DIESEL),
        "migration.sql" if numbered => Some(PRISMA),
        _ if file.ends_with(".up.sql") => Some(ONE_MESSAGE),
        _ if versioned => Some(FLYWAY),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_transaction_mode_from_markers_and_names() {
        for (path, text, expected) in [
            ("1.sql", "-- +goose Up\nSELECT 1;", Some(TransactionMode::Always)),
            ("1.sql", "-- +goose NO TRANSACTION\n-- +goose Up\nSELECT 1;", None),
            ("1.sql", "--migrate:up\n", Some(TransactionMode::Always)),
            ("1.sql", "-- migrate:up  transaction:false\n", None),
            ("1.sql", "-- +migrate Up notransaction\n", None),
            (
                "1.sql",
                "-- +migrate Up\n-- +migrate Down notransaction",
                Some(TransactionMode::Always),
            ),
            ("a/2020-01-01-000000_x/up.sql", "", Some(TransactionMode::Always)),
            (
                "a/20200101_x/migration.sql",
                "",
                Some(TransactionMode::IfMultipleStatements),
            ),
            ("a/0001_x.up.sql", "", Some(TransactionMode::IfMultipleStatements)),
            ("a/0001_x.up.sql", "-- no-transaction\n", None),
            ("a/V1_2__x.sql", "", Some(TransactionMode::UnlessAllConcurrent)),
            ("a/R__views.sql", "", Some(TransactionMode::UnlessAllConcurrent)),
            ("a/0001_x.sql", "SELECT 1;", None),
            ("Views__all.sql", "", None),
        ] {
            assert_eq!(
                detect_tool(path, text).map(|runner| runner.transaction_mode),
                expected,
                "{path}: {text}"
            );
        }
    }
}
