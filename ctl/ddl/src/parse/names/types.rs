//! Parses type names, and normalizes them so that different spellings of one type are equal.

use crate::model::TypeName;
use crate::parse::cursor::Cursor;
use crate::parse::tokens::{SqlToken, SqlTokenKind};

const INTERVAL_FIELD_WORDS: [&str; 7] = ["year", "month", "day", "hour", "minute", "second", "to"];
/// The largest `p` for which `float(p)` means `float4`.
const FLOAT4_MAX_BITS: i64 = 24;

impl Cursor<'_, '_> {
    /// Parses a type, with its modifiers and array bounds.
    pub fn type_name(&mut self) -> Option<TypeName> {
        let start = self.rest();
        self.eat("setof");
        let mut schema = None;
        let mut first_word = self.ident()?;
        while self.eat(".") {
            schema = Some(first_word);
            first_word = self.ident()?;
        }
        let is_quoted = start
            .first()
            .is_some_and(|word| word.kind == SqlTokenKind::Quoted);
        let mut words = if schema.is_some() || is_quoted {
            vec![first_word]
        } else {
            self.built_in_type_words(first_word)
        };
        let mut mods = self.modifiers();
        match words[0].as_str() {
            "timestamp" | "time" => words.extend(self.time_zone_words()),
            "interval" => mods.extend(self.interval_field_modifiers()),
            _ => {}
        }
        let array = self.eat_array_bounds();
        let written = words.join(" ");
        let mut ty = TypeName {
            base: base_name(schema.as_deref(), &written),
            mods,
            array,
            sql: self.text(self.consumed_since(start)),
        };
        normalize_modifiers(&mut ty, &written);
        Some(ty)
    }

    /// Returns all words of a type name that may have several, such as `double precision`.
    fn built_in_type_words(&mut self, first_word: String) -> Vec<String> {
        let (mut words, continuation) = match first_word.as_str() {
            "double" => (vec![first_word], "precision"),
            "character" | "char" | "bit" => (vec![first_word], "varying"),
            "nchar" => (vec!["character".to_owned()], "varying"),
            "national" if self.at_any(&["character", "char"]) => (Vec::from_iter(self.ident()), "varying"),
            _ => return vec![first_word],
        };
        if self.at(continuation) {
            words.extend(self.ident());
        }
        words
    }

    fn time_zone_words(&mut self) -> Vec<String> {
        let start = self.rest();
        self.eat_any(&["with time zone", "without time zone"]);
        self.consumed_since(start)
            .iter()
            .map(|word| word.folded.clone())
            .collect()
    }

    /// Consumes fields such as `DAY TO SECOND(3)`, and returns their modifiers.
    fn interval_field_modifiers(&mut self) -> Vec<i64> {
        let is_field_word = |word: &SqlToken<'_>| INTERVAL_FIELD_WORDS.contains(&word.folded.as_str());
        let mut mods = Vec::new();
        while self.peek().is_some_and(is_field_word) {
            self.next();
            mods.extend(self.modifiers());
        }
        mods
    }

    /// Consumes `ARRAY` and any array bounds, and returns whether there were any.
    fn eat_array_bounds(&mut self) -> bool {
        let mut found = false;
        loop {
            if self.at("[") {
                self.step_over();
            } else if !self.eat("array") {
                return found;
            }
            found = true;
        }
    }

    /// Parses type modifiers such as `(10,2)`, skipping tokens that are not numbers.
    fn modifiers(&mut self) -> Vec<i64> {
        let inner = self.parens();
        let mut mods = Vec::new();
        let mut negative = false;
        for word in inner {
            match word.kind {
                SqlTokenKind::Number => {
                    if let Ok(value) = word.text.parse::<i64>() {
                        mods.push(if negative { -value } else { value });
                    }
                    negative = false;
                }
                _ => negative = word.is("-"),
            }
        }
        mods
    }
}

fn base_name(schema: Option<&str>, written: &str) -> String {
    match schema {
        None | Some("public" | "pg_catalog") => TypeName::canonical(written).to_owned(),
        Some(user_schema) => format!("{user_schema}.{written}"),
    }
}

fn normalize_modifiers(ty: &mut TypeName, written: &str) {
    // `char` and `bit` without a length mean `char(1)` and `bit(1)`.
    if matches!(ty.base.as_str(), "bpchar" | "bit") && ty.mods.is_empty() && written != "bpchar" {
        ty.mods.push(1);
    }
    // The precision in `float(p)` selects the type, and is not a modifier of it.
    if ty.base == "float8" && written == "float" && ty.mods.pop().is_some_and(|bits| bits <= FLOAT4_MAX_BITS)
    {
        "float4".clone_into(&mut ty.base);
    }
}
