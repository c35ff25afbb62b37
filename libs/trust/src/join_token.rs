//! The token of `pgctl join`: a credential with which nodes can fetch the cluster secret until it
//! expires. Its text is the base64 bodies of the credential's PEM blocks, joined with dots.

use crate::user_credential::UserCredential;
use std::io;
use std::path::{Path, PathBuf};

/// The name that stands for all join tokens. Tokens of release 0.3.0 have this name themselves.
pub const ANY_NODE: &str = "any-node";
/// The validity period of a token.
pub const VALID_FOR_MS: u64 = 3_600_000;

/// Returns the name of a token. `id` is random, so that each token can be revoked separately. The name is signed, so it
/// also carries the limit on the uses. Releases up to 0.4.0 accept a limited token once.
#[must_use]
pub fn name(id: u32, uses: Option<u8>) -> String {
    let limit = uses.map(|uses| format!("-x{uses}"));
    format!("{ANY_NODE}-{id:08x}{}", limit.unwrap_or_default())
}

/// Returns how often the token of this name can be used, if that is limited.
#[must_use]
pub fn uses(name: &str) -> Option<u8> {
    name.rsplit_once("-x")?.1.parse().ok()
}

/// Whether `text` is a result of [`name`].
#[must_use]
pub fn is_name(text: &str) -> bool {
    let id = text
        .split('-')
        .nth(2)
        .and_then(|id| u32::from_str_radix(id, 16).ok());
    id.is_some_and(|id| name(id, uses(text)) == text)
}

/// Converts the content of a credential file into a token.
#[must_use]
pub fn encode(credential: &str) -> String {
    // Splitting at the dashes yields four pieces per PEM block: a separator, BEGIN, the body and END.
    let bodies = credential.split("-----").skip(2).step_by(4);
    let bodies: Vec<String> = bodies.map(|body| body.split_whitespace().collect()).collect();
    bodies.join(".")
}

/// Converts a token into the content of a credential file. Returns `None` if the token is truncated or malformed.
/// White space is ignored, because terminals and mail programs wrap long lines.
#[must_use]
pub fn decode(token: &str) -> Option<String> {
    let token: String = token.split_whitespace().collect();
    let blocks = token.split('.').enumerate().map(|(number, body)| {
        let label = if number == 1 { "PRIVATE KEY" } else { "CERTIFICATE" };
        let is_complete = body.len() % 4 == 0;
        is_complete.then(|| format!("-----BEGIN {label}-----\n{body}\n-----END {label}-----\n"))
    });
    let text: String = blocks.collect::<Option<_>>()?;
    let credential = UserCredential::parse(&text)?.ok()?;
    rustls::crypto::ring::sign::any_supported_type(&credential.key).ok()?;
    let mut certificates = credential.authorities.iter().chain([&credential.certificate]);
    certificates
        .all(|it| webpki::EndEntityCert::try_from(it).is_ok())
        .then_some(text)
}

/// The tokens that were issued while the cluster was unavailable, for the local agent to register. Each line of the
/// file has a name and an expiration time in Unix milliseconds, neither of which is secret.
#[derive(Debug, Clone)]
pub struct PendingTokens(PathBuf);

impl PendingTokens {
    #[must_use]
    pub fn next_to(secret_file: &Path) -> PendingTokens {
        PendingTokens(secret_file.with_extension("tokens"))
    }

    /// Adds a token.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn add(&self, name: &str, until_ms: u64) -> io::Result<()> {
        let mut file = std::fs::File::options().create(true).append(true).open(&self.0)?;
        io::Write::write_all(&mut file, format!("{name} {until_ms}\n").as_bytes())
    }

    /// Returns the name and expiration time of each token.
    ///
    /// # Errors
    /// The file does not exist or cannot be read.
    pub fn read(&self) -> io::Result<Vec<(String, u64)>> {
        let parse = |line: &str| {
            let (name, until_ms) = line.split_once(' ').filter(|(name, _)| is_name(name))?;
            Some((name.to_owned(), until_ms.parse().ok()?))
        };
        Ok(limits::read_to_string(&self.0)?
            .lines()
            .filter_map(parse)
            .collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_complete_token_is_decoded() {
        let token = encode(include_str!("../tests/released/48344fd7/viewer.access"));
        let wrapped = format!("{}\r\n {}\n", &token[..79], &token[79..]);
        assert_eq!(decode(&wrapped).as_deref().map(encode).as_ref(), Some(&token));
        for cut in 1..token.len() {
            assert_eq!(decode(&token[..cut]), None, "the first {cut} characters");
            assert_eq!(decode(&token[cut..]), None, "without the first {cut} characters");
        }
    }
}
