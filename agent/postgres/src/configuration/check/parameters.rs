//! Finds the parameters that PostgreSQL rejects, by letting it read them from a configuration file.

use super::Trial;
use crate::PgError;
use crate::configuration::conf_text::quote_setting;
use crate::configuration::config_errors::{ConfigProblem, parse_problems};
use crate::configuration::rejected_settings::{config_check_output, with_suggestion};
use std::collections::BTreeMap;

type Parameters = BTreeMap<String, String>;

/// Returns a message for each rejected parameter.
pub(super) fn rejected(trial: &Trial, parameters: &Parameters) -> Result<Vec<String>, PgError> {
    let mut remaining = parameters.clone();
    let mut messages = Vec::new();
    // PostgreSQL reports invalid values only once all names are valid, so repeat without the rejected parameters.
    loop {
        let tested = remaining.clone();
        for problem in problems(trial, &tested)? {
            let name = parameter_of(&problem, &tested);
            if let Some((name, value)) = name.and_then(|name| remaining.remove_entry(name)) {
                let why = redact::setting_error(&name, &value, &explain(trial, &name, problem));
                messages.push(format!("postgres.parameters: {name}: {why}"));
            }
        }
        if remaining.len() == tested.len() {
            return Ok(messages);
        }
    }
}

/// Returns PostgreSQL's complaints about a file with one line for each parameter.
fn problems(trial: &Trial, parameters: &Parameters) -> Result<Vec<ConfigProblem>, PgError> {
    let file = trial.dir().join("postgresql.conf");
    let lines: String = parameters
        .iter()
        .map(|(name, value)| format!("{name} = {}\n", quote_setting(value)))
        .collect();
    os_account::write(&file, lines).map_err(PgError::file("write", &file))?;
    let mut postgres = trial.command("postgres");
    postgres.arg("-D").arg(trial.dir());
    Ok(parse_problems(&config_check_output(postgres)?))
}

/// Returns the name of the parameter that caused `problem`.
fn parameter_of<'a>(problem: &ConfigProblem, tested: &'a Parameters) -> Option<&'a String> {
    match (&problem.setting, &problem.location) {
        (Some(setting), _) => tested.keys().find(|name| name.eq_ignore_ascii_case(setting)),
        // A syntax error names only its line.
        (None, Some((_, line))) => tested.keys().nth(line.checked_sub(1)?),
        (None, None) => None,
    }
}

fn explain(trial: &Trial, name: &str, problem: ConfigProblem) -> String {
    match &problem.setting {
        Some(setting) => with_suggestion(trial.command("postgres"), setting, &problem.message),
        None if name.matches('.').count() > 1 => {
            "a name in a configuration file can have only one dot; use ALTER DATABASE ... SET".to_owned()
        }
        None => problem.message,
    }
}
