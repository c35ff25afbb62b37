//! Part of the build script. Generates the names of protobuf enum values, and the code that keeps each enum field
//! `x_enum` equal to the string field `x`. The string fields remain for compatibility with earlier releases.

use protox::prost_reflect::{DescriptorPool, FieldDescriptor, Kind, MessageDescriptor};
use std::fmt::Write;

const SUFFIX: &str = "_enum";

/// Converts a protobuf name to a Rust path: `pgctl.control.v1.Member` becomes `control::Member`.
fn path(full_name: &str) -> String {
    full_name.trim_start_matches("pgctl.").replace(".v1.", "::")
}

fn messages(pool: &DescriptorPool) -> impl Iterator<Item = MessageDescriptor> {
    pool.all_messages().filter(|message| !message.is_map_entry())
}

/// The serde attribute of each enum field, by the field's protobuf path.
pub fn attributes(pool: &DescriptorPool) -> Vec<(String, String)> {
    let attribute = |field: FieldDescriptor| {
        let Kind::Enum(values) = field.kind() else {
            return None;
        };
        let attribute = match field.name().ends_with(SUFFIX) {
            true => "#[serde(skip)]".to_owned(),
            false => format!(
                "#[serde(serialize_with = \"crate::enums::as_name::<crate::{}, _>\")]",
                path(values.full_name())
            ),
        };
        Some((format!(".{}", field.full_name()), attribute))
    };
    messages(pool)
        .flat_map(|message| message.fields().collect::<Vec<_>>())
        .filter_map(attribute)
        .collect()
}

/// Returns whether the message or any nested message has a field `x_enum`.
fn has_enums(message: &MessageDescriptor) -> bool {
    message.fields().any(|field| match field.kind() {
        Kind::Message(inner) => has_enums(&inner),
        _ => field.name().ends_with(SUFFIX),
    })
}

/// Returns the source of the `Named` and `FillEnums` implementations for all enums and messages.
pub fn code(pool: &DescriptorPool) -> Result<String, std::fmt::Error> {
    let mut code = String::new();
    for values in pool.all_enums() {
        // All values share the prefix of the zero value, `X_UNSPECIFIED`. So `X_NEEDS_OPERATOR` is named
        // `needs-operator`.
        let unspecified = values.default_value();
        let prefix = unspecified.name().trim_end_matches("UNSPECIFIED");
        let names: Vec<(i32, String)> = values
            .values()
            .filter(|value| value.number() != 0)
            .map(|value| {
                (
                    value.number(),
                    value.name()[prefix.len()..].to_lowercase().replace('_', "-"),
                )
            })
            .collect();
        let path = path(values.full_name());
        writeln!(
            code,
            "impl Named for crate::{path} {{ const NAMES: &[(i32, &str)] = &{names:?}; }}"
        )?;
    }
    for message in messages(pool) {
        write!(
            code,
            "impl FillEnums for crate::{} {{ fn fill_enums(&mut self) {{",
            path(message.full_name())
        )?;
        for field in message.fields() {
            let name = field.name();
            match (field.kind(), name.strip_suffix(SUFFIX)) {
                (Kind::Enum(values), Some(string_field)) => {
                    write!(
                        code,
                        "fill::<crate::{}>(&mut self.{string_field}, &mut self.{name});",
                        path(values.full_name())
                    )?;
                }
                (Kind::Message(inner), _) if has_enums(&inner) => {
                    write!(code, "self.{name}.iter_mut().for_each(FillEnums::fill_enums);")?;
                }
                _ => {}
            }
        }
        writeln!(code, "}} }}")?;
    }
    Ok(code)
}
