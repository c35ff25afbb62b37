//! The reasons why pgctl cannot run a file as its tool does.

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Objection {
    #[error("line {line}: {reason}")]
    Unreadable { line: usize, reason: String },
    #[error("the file does not exist")]
    Missing,
    #[error("its tool does not accept the name")]
    InvalidName,
    #[error("file {0:?} has the same version")]
    SameVersion(String),
    #[error("it must have one \"-- {0}\" line, before its first statement")]
    UpMarker(&'static str),
    #[error("the annotation in line {0} is not recognized")]
    UnknownAnnotation(usize),
    #[error("the comment in line {0} looks like the start of a down migration")]
    DownMarker(usize),
    #[error("migrations that are programs are not supported")]
    Program,
    #[error("placeholder {0:?} would not be replaced")]
    Placeholder(String),
    #[error("setting {0:?} is not supported")]
    Setting(String),
    #[error("Flyway's callbacks are not supported")]
    Callback,
    #[error("Flyway runs a baseline migration on a new database instead of the earlier versions")]
    Baseline,
    #[error("repeatable migrations are not supported")]
    Repeatable,
    #[error("it is not named or placed like the other migrations, so their tool may not run it")]
    Unlike,
    #[error("it belongs to a tool whose order of files pgctl does not know")]
    OtherOrder,
    #[error("{0}")]
    Changeset(crate::text::UnsupportedChangeset),
}

impl Objection {
    #[must_use]
    pub fn hint(&self) -> &'static str {
        match self {
            Objection::Callback | Objection::Unlike => {
                "Move the file out of the directory. To run it, use \"pgctl ddl apply FILE\"."
            }
            Objection::Baseline => "Move the baseline migration out of the directory.",
            Objection::SameVersion(_) => "Give the pending file another version.",
            Objection::Placeholder(_) => {
                "Write the value into the file. For literal text in Flyway, set placeholderReplacement=false in FILE.conf."
            }
            Objection::Setting(_) => {
                "Remove the setting, or move the file out of the directory if it must not run."
            }
            Objection::DownMarker(_) => "Reword the comment, or remove the down migration.",
            Objection::Program | Objection::Repeatable | Objection::Changeset(_) => {
                "Run the file with its own tool."
            }
            Objection::OtherOrder => {
                "Name the files in their order with \"pgctl ddl apply FILE...\", or use their own tool."
            }
            Objection::Unreadable { .. }
            | Objection::Missing
            | Objection::InvalidName
            | Objection::UpMarker(_)
            | Objection::UnknownAnnotation(_) => "Correct the file.",
        }
    }
}
