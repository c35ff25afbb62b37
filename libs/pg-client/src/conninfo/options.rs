//! The options that a connection string sets explicitly.

use crate::conninfo::error::ConninfoError;
use crate::conninfo::keywords::{KEYWORDS, Keyword, keyword};
use std::collections::BTreeMap;

/// The options of a connection string, without any defaults.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Options(pub(super) BTreeMap<&'static str, String>);

impl Options {
    /// Returns the value of option `name`, if it is set.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }

    /// Iterates over the options that are set, in libpq's order.
    pub fn iter(&self) -> impl Iterator<Item = (&'static Keyword, &str)> {
        KEYWORDS
            .iter()
            .filter_map(|keyword| Some((keyword, self.get(keyword.name)?)))
    }

    /// Sets an option, replacing any earlier value.
    pub fn set(&mut self, name: &str, value: String) -> Result<(), ConninfoError> {
        // `requiressl` is the obsolete predecessor of `sslmode`.
        let (name, value) = match name {
            "requiressl" if value.starts_with('1') => ("sslmode", "require".to_owned()),
            "requiressl" => ("sslmode", "prefer".to_owned()),
            name => (name, value),
        };
        let keyword = keyword(name).ok_or_else(|| ConninfoError::UnknownOption(name.to_owned()))?;
        self.0.insert(keyword.name, value);
        Ok(())
    }

    /// Sets an option unless it already has a value.
    pub(crate) fn set_default(&mut self, keyword: &'static Keyword, value: String) {
        self.0.entry(keyword.name).or_insert(value);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pairs(pairs: &[(&str, &str)]) -> Result<Vec<String>, ConninfoError> {
        let options = Options::from_pairs(pairs.iter().copied())?;
        Ok(options
            .iter()
            .map(|(keyword, value)| format!("{}={value}", keyword.name))
            .collect())
    }

    #[test]
    fn expands_only_the_first_dbname_in_place() {
        let string = "host=b user=ann";
        assert_eq!(
            pairs(&[("host", "a"), ("dbname", string), ("user", "bob")]),
            Ok(vec!["user=bob".to_owned(), "host=b".to_owned()])
        );
        assert_eq!(
            pairs(&[("dbname", "app"), ("user", ""), ("dbname", "host=b")]),
            Ok(vec!["dbname=host=b".to_owned()]),
            "only the first dbname is expanded"
        );
        assert_eq!(pairs(&[("dbname", ""), ("user", "")]), Ok(vec![]));
        assert!(pairs(&[("nonsense", "1")]).is_err());
    }
}
