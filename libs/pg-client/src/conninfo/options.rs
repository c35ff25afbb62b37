//! The options that a connection string sets explicitly.

use crate::conninfo::error::ConninfoError;
use crate::conninfo::keywords::{KEYWORDS, Keyword, keyword};
use crate::conninfo::{key_value, uri};
use std::collections::BTreeMap;

/// The options of a connection string, without any defaults.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Options(BTreeMap<&'static str, String>);

impl Options {
    /// Parses a `keyword = value` string or a URI.
    ///
    /// # Errors
    /// libpq would reject the string.
    pub fn parse(text: &str) -> Result<Options, ConninfoError> {
        match uri::without_scheme(text) {
            Some(_) => uri::parse(text),
            None => key_value::parse(text),
        }
    }

    /// Builds options from pairs, like `PQconnectdbParams` with `expand_dbname`. The first `dbname` may itself be a
    /// connection string, which overrides earlier pairs and is overridden by later ones.
    ///
    /// # Errors
    /// libpq would reject the pairs.
    pub fn from_pairs<'a>(
        pairs: impl IntoIterator<Item = (&'a str, &'a str)>,
    ) -> Result<Options, ConninfoError> {
        let mut options = Options::default();
        let mut may_expand = true;
        for (name, value) in pairs {
            let is_first_dbname = name == "dbname" && std::mem::take(&mut may_expand);
            if value.is_empty() {
                continue;
            }
            let is_conninfo = uri::without_scheme(value).is_some() || value.contains('=');
            if is_first_dbname && is_conninfo {
                options.0.extend(Options::parse(value)?.0);
            } else {
                options.set(name, value.to_owned())?;
            }
        }
        Ok(options)
    }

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
