//! `--search-path`: the schemas in which the scripts' unqualified names are looked up and created.

use ddl::plan::Step;
use pg_quote::literal;

/// The names of the schemas, without quotes.
#[derive(Debug, Clone)]
pub struct SearchPath(Vec<String>);

#[derive(Debug, thiserror::Error)]
#[error("expected schema names without spaces, separated by commas, such as tenant1,public")]
pub struct InvalidSearchPath;

impl std::str::FromStr for SearchPath {
    type Err = InvalidSearchPath;

    fn from_str(text: &str) -> Result<SearchPath, InvalidSearchPath> {
        let names: Vec<String> = text.split(',').map(parse_identifier).collect();
        if names[0] == "$user" || !names.iter().all(|name| is_supported(name)) {
            return Err(InvalidSearchPath);
        }
        Ok(SearchPath(names))
    }
}

/// Removes the quotes of an SQL identifier, or else converts it to lowercase.
fn parse_identifier(text: &str) -> String {
    // With an empty schema in front, a dot in `text` stays part of the name.
    let (_, name) = ddl::migrate::split_name(&format!(".{}", text.trim()));
    name
}

fn is_supported(name: &str) -> bool {
    !name.is_empty() && !name.contains(|c: char| c.is_whitespace() || matches!(c, '\\' | '"'))
}

impl SearchPath {
    /// Returns the schema in which objects are created.
    pub fn first(&self) -> &str {
        &self.0[0]
    }

    /// Returns the value of the setting.
    pub fn value(&self) -> String {
        Vec::from_iter(self.0.iter().map(|name| pg_quote::identifier(name))).join(",")
    }

    /// Makes this the default of each step's session. The first step fails if PostgreSQL would skip the first schema.
    pub fn apply(&self, steps: &mut [Step]) {
        let setting = format!("{}{}", agent_core::rollout::DEFAULT_SEARCH_PATH, self.value());
        for step in steps.iter_mut() {
            step.settings.insert(0, setting.clone());
        }
        if let Some(first_step) = steps.first_mut() {
            first_step.settings.insert(1, self.check_sql());
        }
    }

    /// Returns a statement that fails unless new objects would be created in the first schema.
    fn check_sql(&self) -> String {
        let message = format!(
            "schema \"{}\" does not exist, or the rollout role may not use it",
            self.first()
        );
        let body = format!(
            "BEGIN IF current_schema() IS DISTINCT FROM {} THEN RAISE '%', {}; END IF; END",
            literal(self.first()),
            literal(&message)
        );
        format!("DO {}", literal(&body))
    }
}
