//! `pgctl dsn parse` and `pgctl dsn explain`: show the options in a connection string, and those that come from
//! defaults and the environment.

use crate::failure::Failure;
use crate::output::{self, Format};
use pg_client::conninfo::{Environment, Options, Origin, effective_options};
use serde::Serialize;
use std::collections::BTreeMap;

#[derive(Serialize)]
struct Parsed<'a> {
    options: BTreeMap<&'a str, &'a str>,
}

#[derive(Serialize)]
struct Explained {
    options: Vec<Explanation>,
}

#[derive(Serialize)]
struct Explanation {
    keyword: &'static str,
    /// `None` if the value is a secret.
    value: Option<String>,
    origin: String,
}

pub(super) fn parse(format: Format, string: &str) -> Result<(), Failure> {
    let options = Options::parse(string).map_err(|error| Failure::usage(error.to_string()))?;
    let set = options.iter().map(|(keyword, value)| (keyword.name, value));
    match format {
        Format::Json => output::json(&Parsed {
            options: set.collect(),
        }),
        Format::Table => {
            let lines: Vec<String> = set.map(|(name, value)| format!("{name:<26} {value}")).collect();
            output::line(lines.join("\n"))
        }
    }
}

pub(super) fn explain(format: Format, string: &str) -> Result<(), Failure> {
    let refused = |error: pg_client::conninfo::ConninfoError| Failure::usage(error.to_string());
    let options = Options::parse(string).map_err(refused)?;
    let effective = effective_options(&options, &Environment::current()).map_err(refused)?;
    let options = effective.into_iter().map(|option| Explanation {
        keyword: option.keyword.name,
        value: (!option.keyword.secret).then_some(option.value),
        origin: match option.origin {
            Origin::String => "the connection string".to_owned(),
            Origin::Service(file) => format!("the service file {}", file.display()),
            Origin::Variable(name) => format!("the environment variable {name}"),
            Origin::BuiltIn => "the default".to_owned(),
            Origin::User => "the operating system user".to_owned(),
        },
    });
    let options: Vec<Explanation> = options.collect();
    match format {
        Format::Json => output::json(&Explained { options }),
        Format::Table => {
            let rows = options.iter().map(|option| {
                let value = option.value.as_deref().unwrap_or("(hidden)");
                vec![option.keyword.to_owned(), value.to_owned(), option.origin.clone()]
            });
            output::table(&["keyword", "value", "from"], rows)
        }
    }
}
