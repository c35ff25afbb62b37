//! The cluster secret and its text format.

use crate::{MalformedFile, TrustError};
use ring::digest;
use ring::hmac;
use ring::rand::{SecureRandom, SystemRandom};
use std::fmt;

/// Makes a secret recognizable to users and to secret scanners.
const PREFIX: &str = "pgctl_secret_1_";
/// The length of a secret in bytes.
const LENGTH: usize = 32;
/// The length in bytes of the trailing checksum, which distinguishes a damaged copy from another cluster's secret.
const CHECKSUM_LENGTH: usize = 4;

/// The cluster secret, which all nodes of a cluster share.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret([u8; LENGTH]);

impl Secret {
    /// Generates a random secret.
    ///
    /// # Errors
    /// The operating system provided no random numbers.
    pub fn generate() -> Result<Secret, TrustError> {
        let mut bytes = [0; LENGTH];
        SystemRandom::new()
            .fill(&mut bytes)
            .map_err(|_| TrustError::Random)?;
        Ok(Secret(bytes))
    }

    /// Parses a secret file: one secret per line, ignoring comments and empty lines. The first secret is the active
    /// one, and the others are accepted from peers.
    ///
    /// # Errors
    /// The message describes the problem without quoting the content.
    pub fn parse_file(text: &str) -> Result<Vec<Secret>, MalformedFile> {
        let lines = text.lines().map(str::trim).enumerate();
        let lines = lines.filter(|(_, line)| !line.is_empty() && !line.starts_with('#'));
        let secrets = lines
            .map(|(at, line)| Secret::parse_line(line, at + 1))
            .collect::<Result<Vec<Secret>, MalformedFile>>()?;
        match secrets.is_empty() {
            true => Err(MalformedFile::Empty),
            false => Ok(secrets),
        }
    }

    fn parse_line(text: &str, line: usize) -> Result<Secret, MalformedFile> {
        let Some(digits) = text.strip_prefix(PREFIX) else {
            return Err(MalformedFile::Prefix { line, prefix: PREFIX });
        };
        let bytes = decode_hex(digits).filter(|bytes| bytes.len() == LENGTH + CHECKSUM_LENGTH);
        let Some(bytes) = bytes else {
            return Err(MalformedFile::Incomplete { line });
        };
        let (secret, check) = bytes.split_at(LENGTH);
        if checksum(secret) != check {
            return Err(MalformedFile::Checksum { line });
        }
        let mut array = [0; LENGTH];
        array.copy_from_slice(secret);
        Ok(Secret(array))
    }

    /// Returns the text form that [`Secret::parse_file`] parses. It must never be logged or displayed.
    #[must_use]
    pub fn to_line(&self) -> String {
        let digits = self.0.iter().copied().chain(checksum(&self.0));
        digits.fold(PREFIX.to_owned(), |line, byte| format!("{line}{byte:02x}"))
    }

    /// Derives a key for one purpose. The key reveals nothing about the secret or about the keys for other purposes.
    pub(crate) fn derive_key(&self, purpose: &str) -> [u8; 32] {
        let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &self.0), purpose.as_bytes());
        let mut key = [0; 32];
        key.copy_from_slice(tag.as_ref());
        key
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret")
    }
}

fn checksum(secret: &[u8]) -> [u8; CHECKSUM_LENGTH] {
    let digest = digest::digest(&digest::SHA256, secret);
    let mut check = [0; CHECKSUM_LENGTH];
    check.copy_from_slice(&digest.as_ref()[..CHECKSUM_LENGTH]);
    check
}

fn decode_hex(digits: &str) -> Option<Vec<u8>> {
    let digits = digits.as_bytes().chunks(2);
    let byte = |two: &[u8]| {
        let value = |digit: &u8| char::from(*digit).to_digit(16);
        let [high, low] = two else { return None };
        u8::try_from(value(high)? * 16 + value(low)?).ok()
    };
    digits.map(byte).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn secret() -> Secret {
        Secret::generate().expect("the secret should be generated")
    }

    #[test]
    fn parses_several_secrets_and_comments() {
        let (one, other) = (secret(), secret());
        let text = format!("# of main\n\n  {}\r\n{}\n", one.to_line(), other.to_line());
        assert_eq!(
            Secret::parse_file(&text).expect("the file should parse"),
            [one, other]
        );
    }

    #[test]
    fn errors_do_not_reveal_the_secret() {
        let line = secret().to_line();
        let short = &line[..line.len() - 3];
        for (text, expected) in [
            ("", "empty"),
            ("# only\n", "empty"),
            ("\nhunter2", "line 2"),
            (short, "incomplete"),
        ] {
            let why = Secret::parse_file(text)
                .expect_err("the invalid secret file should be rejected")
                .to_string();
            assert!(why.contains(expected), "{text:?}: {why}");
            assert!(!why.contains("hunter2") && !why.contains(&line[20..40]), "{why}");
        }
    }

    #[test]
    fn keys_for_two_purposes_differ() {
        let secret = secret();
        assert_ne!(secret.derive_key("a"), secret.derive_key("b"));
        assert_eq!(secret.derive_key("a"), secret.derive_key("a"));
    }

    proptest! {
        #[test]
        fn corruption_never_yields_a_different_secret(found in mangled::text(&Secret([7; LENGTH]).to_line())) {
            if let Ok(read) = Secret::parse_file(&found) {
                prop_assert!(read.iter().all(|secret| *secret == Secret([7; LENGTH])));
            }
        }
    }
}
