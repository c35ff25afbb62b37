//! Query results, which are read by column name and converted from the text format. A missing column, an unexpected
//! NULL and a value that does not parse are errors.

use pg_formats::{Lsn, SystemId, TimelineId};
use std::sync::Arc;

/// A result that does not have the expected form.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RowError {
    #[error("the query's result has no column \"{0}\"")]
    MissingColumn(String),
    #[error("the query's result has several columns \"{0}\"")]
    AmbiguousColumn(String),
    #[error("the query returned NULL in column \"{0}\"")]
    Null(String),
    #[error("the query returned \"{value}\" in column \"{column}\", which is not {expected}")]
    Invalid {
        column: String,
        value: String,
        expected: &'static str,
    },
    #[error("the query returned {0} columns instead of one")]
    ColumnCount(usize),
    #[error("the query returned {0} rows instead of one")]
    RowCount(usize),
}

/// A type that can be read from a value in PostgreSQL's text format.
pub trait FromText: Sized {
    /// Completes "which is not ...".
    const EXPECTED: &'static str;

    fn from_text(text: &str) -> Option<Self>;

    /// The value for NULL. Only `Option` has one.
    #[must_use]
    fn from_null() -> Option<Self> {
        None
    }
}

impl<T: FromText> FromText for Option<T> {
    const EXPECTED: &'static str = T::EXPECTED;

    fn from_text(text: &str) -> Option<Self> {
        T::from_text(text).map(Some)
    }

    fn from_null() -> Option<Self> {
        Some(None)
    }
}

impl FromText for bool {
    const EXPECTED: &'static str = "a Boolean value";

    /// Accepts the output of the type, of its cast to `text`, and of `SHOW`.
    fn from_text(text: &str) -> Option<bool> {
        match text {
            "t" | "true" | "on" => Some(true),
            "f" | "false" | "off" => Some(false),
            _ => None,
        }
    }
}

macro_rules! from_text_by_parsing {
    ($expected:literal: $($type:ty),+) => {$(
        impl FromText for $type {
            const EXPECTED: &'static str = $expected;

            fn from_text(text: &str) -> Option<Self> {
                text.parse().ok()
            }
        }
    )+};
}

from_text_by_parsing!("text": String);
from_text_by_parsing!("a single character": char);
from_text_by_parsing!("an integer in the expected range": i16, i32, i64, i128, u16, u32, u64, usize);
from_text_by_parsing!("a number": f64);
from_text_by_parsing!("a WAL location": Lsn);

impl FromText for SystemId {
    const EXPECTED: &'static str = "a system identifier";

    /// `pg_control_system()` returns the identifier as a signed number.
    fn from_text(text: &str) -> Option<SystemId> {
        let unsigned = text.parse().or_else(|_| text.parse().map(i64::cast_unsigned));
        unsigned.ok().map(SystemId)
    }
}

impl FromText for TimelineId {
    const EXPECTED: &'static str = "a timeline ID";

    fn from_text(text: &str) -> Option<TimelineId> {
        text.parse().ok().map(TimelineId)
    }
}

/// One row of a result.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Row {
    columns: Arc<[String]>,
    /// One for each column. `None` is NULL.
    values: Vec<Option<String>>,
}

impl Row {
    /// Returns `None` unless there is one value for each column.
    #[must_use]
    pub fn new(columns: Arc<[String]>, values: Vec<Option<String>>) -> Option<Row> {
        (columns.len() == values.len()).then_some(Row { columns, values })
    }

    /// Returns the value in `column`. Read a column that can be NULL as an `Option`.
    pub fn get<T: FromText>(&self, column: &str) -> Result<T, RowError> {
        convert(column, self.text(column)?)
    }

    /// Like [`Row::get`], for a column that only some versions of the server return.
    pub fn get_if_present<T: FromText>(&self, column: &str) -> Result<Option<T>, RowError> {
        match self.get(column) {
            Err(RowError::MissingColumn(_)) => Ok(None),
            value => value,
        }
    }

    /// Returns the value of a row that has exactly one column.
    pub fn value<T: FromText>(&self) -> Result<T, RowError> {
        match (&*self.columns, self.values.as_slice()) {
            ([column], [value]) => convert(column, value.as_deref()),
            (columns, _) => Err(RowError::ColumnCount(columns.len())),
        }
    }

    /// Returns the name and text of each column, for displaying or comparing the rows of an arbitrary query.
    pub fn cells(&self) -> impl Iterator<Item = (&str, Option<&str>)> {
        let values = self.values.iter().map(Option::as_deref);
        self.columns.iter().map(String::as_str).zip(values)
    }

    fn text(&self, column: &str) -> Result<Option<&str>, RowError> {
        let mut matches = self.cells().filter(|(name, _)| *name == column);
        match (matches.next(), matches.next()) {
            (Some((_, text)), None) => Ok(text),
            (Some(_), Some(_)) => Err(RowError::AmbiguousColumn(column.to_owned())),
            (None, _) => Err(RowError::MissingColumn(column.to_owned())),
        }
    }
}

fn convert<T: FromText>(column: &str, text: Option<&str>) -> Result<T, RowError> {
    let Some(text) = text else {
        return T::from_null().ok_or_else(|| RowError::Null(column.to_owned()));
    };
    T::from_text(text).ok_or_else(|| RowError::Invalid {
        column: column.to_owned(),
        value: text.to_owned(),
        expected: T::EXPECTED,
    })
}

/// The rows of all statements in a query. Each row has the columns of its own statement.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Rows(Vec<Row>);

impl Rows {
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    #[must_use]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn iter(&self) -> std::slice::Iter<'_, Row> {
        self.0.iter()
    }

    /// Returns the row of a result that has exactly one.
    pub fn one(self) -> Result<Row, RowError> {
        self.optional()?.ok_or(RowError::RowCount(0))
    }

    /// Returns the row of a result that has at most one.
    pub fn optional(mut self) -> Result<Option<Row>, RowError> {
        match self.len() {
            0 | 1 => Ok(self.0.pop()),
            count => Err(RowError::RowCount(count)),
        }
    }

    /// Returns the value of a result with exactly one row and one column.
    pub fn value<T: FromText>(self) -> Result<T, RowError> {
        self.one()?.value()
    }

    /// Returns the value of a result with one column, or `None` if there is no row or the value is NULL.
    pub fn optional_value<T: FromText>(self) -> Result<Option<T>, RowError> {
        self.optional()?.map_or(Ok(None), |row| row.value())
    }

    /// Returns the values of a result with one column.
    pub fn values<T: FromText>(&self) -> Result<Vec<T>, RowError> {
        self.read(Row::value)
    }

    /// Converts each row with `read`.
    pub fn read<T>(&self, read: impl FnMut(&Row) -> Result<T, RowError>) -> Result<Vec<T>, RowError> {
        self.iter().map(read).collect()
    }
}

impl FromIterator<Row> for Rows {
    fn from_iter<I: IntoIterator<Item = Row>>(rows: I) -> Rows {
        Rows(rows.into_iter().collect())
    }
}

impl IntoIterator for Rows {
    type Item = Row;
    type IntoIter = std::vec::IntoIter<Row>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.into_iter()
    }
}

impl<'a> IntoIterator for &'a Rows {
    type Item = &'a Row;
    type IntoIter = std::slice::Iter<'a, Row>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

impl Rows {
    /// Builds a result for a test. `None` is NULL.
    ///
    /// # Panics
    ///
    /// Panics unless each row has one value for each column.
    #[must_use]
    pub fn from_text(columns: &[&str], rows: &[&[Option<&str>]]) -> Rows {
        let columns: Arc<[String]> = columns.iter().map(|&name| name.to_owned()).collect();
        let row = |values: &&[Option<&str>]| {
            let values = values.iter().map(|value| value.map(str::to_owned)).collect();
            Row::new(Arc::clone(&columns), values).expect("a row should have one value for each column")
        };
        rows.iter().map(row).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn single(value: Option<&str>) -> Rows {
        Rows::from_text(&["n"], &[&[value]])
    }

    #[test]
    fn columns_are_read_by_name() {
        let rows = Rows::from_text(&["active", "lsn", "pid"], &[&[Some("t"), Some("1/A"), None]]);
        let row = rows.one().unwrap();
        assert_eq!(row.get("lsn"), Ok(Lsn((1 << 32) + 10)));
        assert_eq!(row.get("active"), Ok(true));
        assert_eq!(row.get::<Option<i32>>("pid"), Ok(None));
        assert_eq!(row.get_if_present::<bool>("synced"), Ok(None));
    }

    #[test]
    fn an_unknown_value_never_becomes_a_default() {
        assert_eq!(single(None).value::<u64>(), Err(RowError::Null("n".to_owned())));
        for text in ["", "-1", "1.5", "many"] {
            assert!(single(Some(text)).value::<u64>().is_err(), "{text}");
            assert!(single(Some(text)).optional_value::<u64>().is_err(), "{text}");
            assert!(single(Some(text)).value::<bool>().is_err(), "{text}");
        }
        let missing = single(None).one().unwrap().get::<Option<u64>>("m");
        assert_eq!(missing, Err(RowError::MissingColumn("m".to_owned())));
    }

    #[test]
    fn a_result_of_another_shape_is_an_error() {
        assert_eq!(Rows::default().value::<String>(), Err(RowError::RowCount(0)));
        assert_eq!(Rows::default().optional_value::<String>(), Ok(None));
        let two_rows = Rows::from_text(&["n"], &[&[Some("1")], &[Some("2")]]);
        assert_eq!(two_rows.values(), Ok(vec![1, 2]));
        assert_eq!(two_rows.optional_value::<i32>(), Err(RowError::RowCount(2)));
        let row = Rows::from_text(&["n", "n"], &[&[Some("1"), Some("2")]])
            .one()
            .unwrap();
        assert_eq!(row.value::<i32>(), Err(RowError::ColumnCount(2)));
        assert_eq!(
            row.get::<i32>("n"),
            Err(RowError::AmbiguousColumn("n".to_owned()))
        );
    }
}
