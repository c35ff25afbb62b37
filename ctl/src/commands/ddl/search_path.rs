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
        let names = Vec::from_iter(
            text.split(',')
                .map(|name| ddl::migrate::split_name(&format!(".{}", name.trim())).1),
        );
        let is_valid = |name: &String| {
            !name.is_empty() && !name.contains(|c: char| c.is_whitespace() || "\\\"".contains(c))
        };
        let is_valid = names.iter().all(is_valid) && names[0] != "$user";
        is_valid.then_some(SearchPath(names)).ok_or(InvalidSearchPath)
    }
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
        let message = format!(
            "schema \"{}\" does not exist, or the rollout role may not use it",
            self.first()
        );
        let check = format!(
            "BEGIN IF current_schema() IS DISTINCT FROM {} THEN RAISE '%', {}; END IF; END",
            literal(self.first()),
            literal(&message)
        );
        for (number, step) in steps.iter_mut().enumerate() {
            let check = (number == 0).then(|| format!("DO {}", literal(&check)));
            step.settings
                .splice(..0, [setting.clone()].into_iter().chain(check));
        }
    }
}
