//! Rejects Liquibase SQL changelogs that mean something else to Liquibase than their statements do.
//!
//! A rollout runs all statements of a file, as one transaction or not. Liquibase decides that for each changeset.

use super::lines;

/// Attributes that change neither whether a changeset runs the first time, nor its transaction. Values are in lowercase,
/// and an empty one stands for any.
const HARMLESS_ATTRIBUTES: [&str; 10] = [
    "dbms:postgresql",
    "enddelimiter:;",
    "failonerror:true",
    "logicalfilepath:",
    "runalways:",
    "runintransaction:true",
    "runonchange:",
    "splitstatements:",
    "stripcomments:",
    "rollbacksplitstatements:",
];
/// The beginnings of comments that make Liquibase skip or alter statements.
const DIRECTIVES: [&str; 5] = [
    "precondition",
    "ignorelines",
    "property ",
    "include ",
    "includeall ",
];

/// A directive that a rollout would ignore.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "line {line}: Liquibase's \"{directive}\" is not supported; run the changelog with Liquibase, or pass the \
     statements of each changeset as a file of their own"
)]
pub struct UnsupportedChangeset {
    line: usize,
    directive: String,
}

/// Checks that running all statements of `text` is what Liquibase would do. Other files pass.
///
/// # Errors
/// Names the first directive that is not known to be harmless.
pub fn check_changesets(text: &str) -> Result<(), UnsupportedChangeset> {
    let comments = normalized_comments(text);
    if !comments
        .iter()
        .any(|comment| comment.text.starts_with("liquibase formatted sql"))
    {
        return Ok(());
    }
    let changeset_count = comments
        .iter()
        .filter(|comment| comment.text.starts_with("changeset "))
        .count();
    for comment in &comments {
        if let Some(directive) = unsupported_directive(&comment.text, changeset_count) {
            return Err(UnsupportedChangeset {
                line: comment.line,
                directive: directive.trim_end().escape_default().to_string(),
            });
        }
    }
    Ok(())
}

/// A line that consists of a `--` comment.
struct CommentLine {
    /// The 1-based line number.
    line: usize,
    /// The comment's words in lowercase, separated by single spaces.
    text: String,
}

fn normalized_comments(text: &str) -> Vec<CommentLine> {
    let mut comments = Vec::new();
    for (at, line) in lines(text).enumerate() {
        if let Some(comment) = line.trim_start().strip_prefix("--") {
            let words: Vec<&str> = comment.split_whitespace().collect();
            comments.push(CommentLine {
                line: at + 1,
                text: words.join(" ").to_ascii_lowercase(),
            });
        }
    }
    comments
}

/// Returns the directive or the changeset attribute in `comment` that a rollout would ignore.
fn unsupported_directive(comment: &str, changeset_count: usize) -> Option<&str> {
    let Some(changeset) = comment.strip_prefix("changeset ") else {
        return DIRECTIVES
            .into_iter()
            .find(|directive| comment.starts_with(directive));
    };
    // The first word with a colon is AUTHOR:ID.
    let mut attributes = changeset.split(' ').filter(|word| word.contains(':')).skip(1);
    attributes.find(|attribute| !is_harmless(attribute, changeset_count))
}

fn is_harmless(attribute: &str, changeset_count: usize) -> bool {
    // A rollout can omit the transaction only for the whole file.
    if attribute == "runintransaction:false" {
        return changeset_count == 1;
    }
    HARMLESS_ATTRIBUTES.into_iter().any(|known| {
        let allows_any_value = known.ends_with(':');
        attribute == known || (allows_any_value && attribute.starts_with(known))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rejected(comments: &str) -> Option<String> {
        let text = format!("--liquibase formatted sql\n{comments}\nSELECT 1;");
        check_changesets(&text).err().map(|error| error.directive)
    }

    #[test]
    fn accepts_changesets_that_always_run() {
        for comments in [
            "--changeset a:1\n--rollback DROP TABLE t;\n-- changeset a:2 runOnChange:true dbms:postgresql",
            "--changeset \"a b\":1 runInTransaction:false",
        ] {
            assert_eq!(rejected(comments), None, "{comments}");
        }
        assert_eq!(check_changesets("--changeset a:1 context:test"), Ok(()));
    }

    #[test]
    fn rejects_conditions_and_mixed_transactions() {
        for (comments, directive) in [
            ("--changeset a:1 context:test", "context:test"),
            ("--changeset a:1 dbms:h2", "dbms:h2"),
            ("--changeset a:1 failOnError:false", "failonerror:false"),
            (
                "--changeset a:1\n--changeset a:2 runInTransaction:false",
                "runintransaction:false",
            ),
            ("--changeset a:1\n--preconditions onFail:MARK_RAN", "precondition"),
            ("--changeset a:1\n--ignoreLines:1", "ignorelines"),
        ] {
            assert_eq!(rejected(comments).as_deref(), Some(directive));
        }
    }
}
