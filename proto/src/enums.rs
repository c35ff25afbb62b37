//! Converts between protobuf enum values and their names. A string field `x` from an earlier release can have an enum
//! field `x_enum` with the same meaning, and this module keeps the two equal.

/// An enum whose values have names such as `needs-operator`.
pub trait Named {
    /// The number and name of every value except the unspecified one.
    const NAMES: &[(i32, &str)];

    /// Returns the number for `name`, or 0 (the unspecified value) if the name is unknown.
    #[must_use]
    fn number_of(name: &str) -> i32 {
        Self::NAMES
            .iter()
            .find(|(_, known)| *known == name)
            .map_or(0, |(number, _)| *number)
    }

    /// Returns the name for `number`, or "unknown" for a value that a newer version has added.
    #[must_use]
    fn name_of(number: i32) -> &'static str {
        Self::NAMES
            .iter()
            .find(|(known, _)| *known == number)
            .map_or("unknown", |(_, name)| name)
    }
}

/// A message in which each field `x_enum` can be made equal to its string field `x`.
pub trait FillEnums {
    fn fill_enums(&mut self);
}

/// Sets `number` from `text`, or `text` from `number` if `text` is empty.
fn fill<E: Named>(text: &mut String, number: &mut i32) {
    if !text.is_empty() {
        *number = E::number_of(text);
    } else if *number != 0 {
        *text = E::name_of(*number).to_owned();
    }
}

/// Serializes an enum value as its name. The build script attaches this function to enum fields.
#[allow(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
pub(crate) fn as_name<E: Named, S: serde::Serializer>(
    number: &i32,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(E::name_of(*number))
}

include!(concat!(env!("OUT_DIR"), "/enums.rs"));
