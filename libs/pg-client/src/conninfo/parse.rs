//! Builds [`Options`] from either syntax of a connection string, or from pairs.

use crate::conninfo::error::ConninfoError;
use crate::conninfo::options::Options;
use crate::conninfo::{key_value, uri};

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
}
