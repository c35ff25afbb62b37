//! Schema-qualified names and identifier quoting.

use super::identifier;
use std::cmp::Ordering;
use std::fmt;
use std::hash::{Hash, Hasher};

/// The name of a relation, type or function.
///
/// `public.t` and `t` compare equal. The spelling is kept, because under a different search path only the qualified
/// form finds the table.
#[derive(Debug, Clone)]
pub struct Name {
    /// `None` if the schema is `public` or was not written.
    pub schema: Option<String>,
    pub name: String,
    /// Whether the `public` schema was written explicitly.
    explicit_public: bool,
}

impl Name {
    #[must_use]
    pub fn new(schema: Option<String>, name: impl Into<String>) -> Name {
        let explicit_public = schema.as_deref() == Some("public");
        Name {
            schema: schema.filter(|_| !explicit_public),
            name: name.into(),
            explicit_public,
        }
    }

    /// Returns a name without a schema.
    #[must_use]
    pub fn plain(name: impl Into<String>) -> Name {
        Name::new(None, name)
    }

    /// Returns another name in the same schema.
    #[must_use]
    pub fn in_same_schema(&self, name: impl Into<String>) -> Name {
        Name {
            name: name.into(),
            ..self.clone()
        }
    }

    /// Returns whether the name has an explicit schema, which makes it independent of the search path.
    #[must_use]
    pub fn qualified(&self) -> bool {
        self.explicit_public || self.schema.is_some()
    }

    /// Returns the name for reports and plans. It omits the `public` schema, so both spellings look the same. Use
    /// `Display` for SQL.
    #[must_use]
    pub fn display_name(&self) -> String {
        display_name(&self.to_string()).to_owned()
    }

    /// Returns the name in the form that [`super::TypeName`] uses: case-folded, unquoted and without the `public`
    /// schema.
    #[must_use]
    pub fn folded(&self) -> String {
        match &self.schema {
            Some(schema) => format!("{schema}.{}", self.name),
            None => self.name.clone(),
        }
    }

    fn key(&self) -> (Option<&str>, &str) {
        (self.schema.as_deref(), &self.name)
    }
}

/// Strips the `public` schema from an SQL name, for reports and plans.
#[must_use]
pub fn display_name(sql: &str) -> &str {
    sql.strip_prefix("public.").unwrap_or(sql)
}

impl PartialEq for Name {
    fn eq(&self, other: &Name) -> bool {
        self.key() == other.key()
    }
}

impl Eq for Name {}

impl PartialOrd for Name {
    fn partial_cmp(&self, other: &Name) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Name {
    fn cmp(&self, other: &Name) -> Ordering {
        self.key().cmp(&other.key())
    }
}

impl Hash for Name {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.key().hash(state);
    }
}

/// Formats the name as SQL, quoted if necessary, with its schema if one was written.
impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.explicit_public {
            f.write_str("public.")?;
        } else if let Some(schema) = &self.schema {
            write!(f, "{}.", quote(schema))?;
        }
        f.write_str(&quote(&self.name))
    }
}

/// Returns the identifiers as a comma-separated SQL list.
#[must_use]
pub fn quote_list(names: &[String]) -> String {
    let names: Vec<String> = names.iter().map(|name| quote(name)).collect();
    names.join(", ")
}

/// Quotes an identifier if necessary.
#[must_use]
pub fn quote(name: &str) -> String {
    let plain = name
        .bytes()
        .all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'_')
        && !name.is_empty()
        && !name.as_bytes()[0].is_ascii_digit()
        && !RESERVED.contains(&name);
    if plain {
        name.to_owned()
    } else {
        pg_quote::identifier(name)
    }
}

/// Replaces the identifier `from` with `to` in an SQL fragment. String literals are unchanged.
#[must_use]
pub fn rename_identifier(sql: &str, from: &str, to: &str) -> String {
    let mut out = String::new();
    let mut rest = sql;
    while let Some(first) = rest.chars().next() {
        let length = match first {
            '\'' | '"' => rest[1..].find(first).map_or(rest.len(), |end| end + 2),
            c if identifier::is_part(c) => rest.find(|c| !identifier::is_part(c)).unwrap_or(rest.len()),
            c => c.len_utf8(),
        };
        let (word, after) = rest.split_at(length);
        if first != '\'' && identifier::fold(word) == from {
            out.push_str(&quote(to));
        } else {
            out.push_str(word);
        }
        rest = after;
    }
    out
}

/// Returns whether `word` is a reserved keyword, which must be quoted to be used as a name.
#[must_use]
pub fn is_reserved(word: &str) -> bool {
    RESERVED.contains(&word)
}

/// The reserved words of PostgreSQL (`pg_get_keywords()`, categories R and T).
const RESERVED: &[&str] = &[
    "all",
    "analyse",
    "analyze",
    "and",
    "any",
    "array",
    "as",
    "asc",
    "asymmetric",
    "authorization",
    "binary",
    "both",
    "case",
    "cast",
    "check",
    "collate",
    "collation",
    "column",
    "concurrently",
    "constraint",
    "create",
    "cross",
    "current_catalog",
    "current_date",
    "current_role",
    "current_schema",
    "current_time",
    "current_timestamp",
    "current_user",
    "default",
    "deferrable",
    "desc",
    "distinct",
    "do",
    "else",
    "end",
    "except",
    "false",
    "fetch",
    "for",
    "foreign",
    "freeze",
    "from",
    "full",
    "grant",
    "group",
    "having",
    "ilike",
    "in",
    "initially",
    "inner",
    "intersect",
    "into",
    "is",
    "isnull",
    "join",
    "lateral",
    "leading",
    "left",
    "like",
    "limit",
    "localtime",
    "localtimestamp",
    "natural",
    "not",
    "notnull",
    "null",
    "offset",
    "on",
    "only",
    "or",
    "order",
    "outer",
    "overlaps",
    "placing",
    "primary",
    "references",
    "returning",
    "right",
    "select",
    "session_user",
    "similar",
    "some",
    "symmetric",
    "system_user",
    "table",
    "tablesample",
    "then",
    "to",
    "trailing",
    "true",
    "union",
    "unique",
    "user",
    "using",
    "variadic",
    "verbose",
    "when",
    "where",
    "window",
    "with",
];
