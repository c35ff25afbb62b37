//! Handles an option that was given where it does not apply. None is ignored silently.
//!
//! clap's `requires` is not enough, because clap waives it if the required option conflicts with one that is present.

use crate::failure::Failure;

/// The options that do not apply in one mode of a command. The text names the mode, as in `with --file`.
#[derive(Debug, Clone, Copy)]
pub struct Inapplicable<'a>(pub &'a str);

impl Inapplicable<'_> {
    /// For an option without which the command reads and writes the same data.
    pub fn warn(self, option: &str, is_given: bool) {
        if is_given {
            eprintln!("warning: option {option} has no effect {}", self.0);
        }
    }

    /// For an option that selects data or changes what is written.
    ///
    /// # Errors
    /// Fails if the option is given.
    pub fn refuse(self, option: &str, is_given: bool) -> Result<(), Failure> {
        match is_given {
            true => Err(Failure::usage(format!("cannot use option {option} {}", self.0))),
            false => Ok(()),
        }
    }
}
