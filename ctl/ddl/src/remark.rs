//! Notes about a file, as opposed to findings about a statement.

/// A note about a file that is not a finding of any rule.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Remark {
    /// The 1-based line number.
    pub line: usize,
    pub message: String,
}
