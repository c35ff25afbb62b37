//! Detects from a file's comments or name which migration tool runs it, and whether the tool wraps it in a transaction.

/// Describes how a migration tool runs a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Runner {
    pub holds: Holds,
    /// Names the tool and explains how to disable its transaction. Appended to findings about CONCURRENTLY.
    pub said: &'static str,
    /// Whether only some versions of the tool use a transaction.
    pub doubt: bool,
}

/// The condition under which a tool runs a file as one transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Holds {
    /// For every file.
    Always,
    /// If the file has several statements, because statements sent together form an implicit transaction.
    Several,
    /// Unless every statement must run outside a transaction.
    Mixed,
}

/// The comment prefixes that identify a tool, and those that disable its transaction.
struct Marks {
    known: &'static [&'static str],
    off: &'static [&'static str],
    said: &'static str,
}

const MARKS: [Marks; 11] = [
    Marks {
        known: &["+goose up", "+goose down"],
        off: &["+goose no transaction"],
        said: " goose runs the file in a transaction unless it contains `-- +goose NO TRANSACTION`.",
    },
    Marks {
        known: &["migrate:up", "migrate:down"],
        off: &["migrate:up transaction:false"],
        said: " dbmate runs the file in a transaction unless it contains `-- migrate:up transaction:false`.",
    },
    Marks {
        known: &["+migrate up", "+migrate down"],
        off: &["+migrate up notransaction"],
        said: " sql-migrate runs the file in a transaction unless it contains `-- +migrate Up notransaction`.",
    },
    Marks {
        known: &["create above / drop below"],
        off: &["tern: disable-tx"],
        said: " tern runs the file in a transaction unless it contains `---- tern: disable-tx ----`.",
    },
    Marks {
        known: &["up migration", "down migration"],
        off: &[],
        said: " node-pg-migrate runs an SQL file in a transaction: write this one in JavaScript, with pgm.noTransaction().",
    },
    Marks {
        known: &["liquibase formatted sql"],
        off: &[],
        said: " Liquibase runs each changeset in a transaction unless it sets runInTransaction:false.",
    },
    Marks {
        known: &["! previous:", "! hash:"],
        off: &["! no-transaction"],
        said: " graphile-migrate runs the file in a transaction unless it contains `--! no-transaction`.",
    },
    Marks {
        known: &["//@undo"],
        off: &[],
        said: " MyBatis Migrations runs the file in a transaction unless auto_commit is true.",
    },
    Marks {
        known: &["==== up ====", "==== down ===="],
        off: &[],
        said: " shmig runs the file in a transaction.",
    },
    Marks {
        known: &["depends:"],
        off: &["transactional: false"],
        said: " yoyo runs the file in a transaction unless it contains `-- transactional: false`.",
    },
    Marks {
        known: &["> statement-breakpoint"],
        off: &[],
        said: " Drizzle runs all new files in one transaction.",
    },
];
/// Markers that disable the transaction, for tools that are recognized only by file name or not at all.
const OFF: [&str; 3] = ["no-transaction", "atlas:txmode none", "evolve-tx-off"];

/// Returns the tool that runs this file in a transaction, or `None` if there is no sign of one.
#[must_use]
pub fn runner(path: &str, text: &str) -> Option<Runner> {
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
    let says = |marks: &[&str]| {
        comments
            .iter()
            .any(|comment| marks.iter().any(|mark| comment.starts_with(mark)))
    };
    if let Some(marks) = MARKS.iter().find(|marks| says(marks.known)) {
        let off = says(marks.off)
            || marks.known == ["liquibase formatted sql"]
                && text.to_ascii_lowercase().contains("runintransaction:false");
        return (!off).then_some(Runner {
            holds: Holds::Always,
            said: marks.said,
            doubt: false,
        });
    }
    if says(&OFF) {
        return None;
    }
    by_name(path)
}

fn by_name(path: &str) -> Option<Runner> {
    let mut parts = path.rsplit(['/', '\\']);
    let (file, folder) = (parts.next().unwrap_or_default(), parts.next().unwrap_or_default());
    let numbered = folder.starts_with(|c: char| c.is_ascii_digit()) && folder.contains('_');
    let versioned = file.strip_prefix(['V', 'R']).is_some_and(|rest| {
        rest.contains("__") && (rest.starts_with(|c: char| c.is_ascii_digit()) || rest.starts_with("__"))
    });
    let (holds, said) = if numbered && file == "up.sql" {
        (
            Holds::Always,
            " Diesel runs the file in a transaction unless its metadata.toml sets run_in_transaction = false.",
        )
    } else if numbered && file == "migration.sql" {
        (
            Holds::Several,
            " Prisma runs the file as one transaction before 7.4, and in later versions if it cannot parse the file: move the \
             statement to a separate migration.",
        )
    } else if file.ends_with(".up.sql") {
        (
            Holds::Several,
            " The file is sent as a whole and runs as one transaction: move the statement to a separate file (with sqlx, also \
             put `-- no-transaction` on the first line).",
        )
    } else if versioned {
        (
            Holds::Mixed,
            " Flyway runs the file in a transaction unless every statement uses CONCURRENTLY: move the statement to a separate file.",
        )
    } else {
        return None;
    };
    Some(Runner {
        holds,
        said,
        doubt: file == "migration.sql",
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_runs_a_file_in_a_transaction_is_known_by_marks_and_names() {
        for (path, text, expected) in [
            ("1.sql", "-- +goose Up\nSELECT 1;", Some(Holds::Always)),
            ("1.sql", "-- +goose NO TRANSACTION\n-- +goose Up\nSELECT 1;", None),
            ("1.sql", "--migrate:up\n", Some(Holds::Always)),
            ("1.sql", "-- migrate:up  transaction:false\n", None),
            ("1.sql", "-- +migrate Up notransaction\n", None),
            (
                "1.sql",
                "-- +migrate Up\n-- +migrate Down notransaction",
                Some(Holds::Always),
            ),
            ("a/2020-01-01-000000_x/up.sql", "", Some(Holds::Always)),
            ("a/20200101_x/migration.sql", "", Some(Holds::Several)),
            ("a/0001_x.up.sql", "", Some(Holds::Several)),
            ("a/0001_x.up.sql", "-- no-transaction\n", None),
            ("a/V1_2__x.sql", "", Some(Holds::Mixed)),
            ("a/R__views.sql", "", Some(Holds::Mixed)),
            ("a/0001_x.sql", "SELECT 1;", None),
            ("Views__all.sql", "", None),
        ] {
            assert_eq!(
                runner(path, text).map(|runner| runner.holds),
                expected,
                "{path}: {text}"
            );
        }
    }
}
