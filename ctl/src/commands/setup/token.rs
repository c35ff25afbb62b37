//! Encodes and decodes the token of `pgctl join`. The token is a temporary credential with which any node can fetch the
//! cluster secret, with its PEM blocks joined into one line.

use crate::failure::Failure;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};
use trust::Role;

const VALID_FOR: Duration = Duration::from_secs(3600);

/// Issues a token from the cluster secret in `secret_file`: the base64 bodies of the PEM blocks, joined with dots.
pub(super) fn issue(secret_file: &Path) -> Result<String, Failure> {
    let until = UNIX_EPOCH + Duration::from_millis(crate::wall_time::now_ms().unsigned_abs()) + VALID_FOR;
    let credential = trust::issue_credential(secret_file, trust::ANY_NODE, Role::Joiner, until);
    let credential = credential.map_err(|error| Failure::local(error.to_string()))?;
    // Splitting at the dashes yields four pieces per PEM block: a separator, BEGIN, the body and END.
    let blocks = credential.split("-----").skip(2).step_by(4);
    Ok(blocks
        .map(|block| block.split_whitespace().collect::<String>())
        .collect::<Vec<_>>()
        .join("."))
}

/// Returns the token that `--token` specifies: the argument itself, or standard input for `-`.
pub(super) fn read(argument: &str) -> Result<String, Failure> {
    if argument != "-" {
        return Ok(argument.to_owned());
    }
    limits::text_from(std::io::stdin().lock())
        .map_err(|error| Failure::local(format!("could not read standard input: {error}")))
}

/// Converts a token into the contents of a credential file: a certificate, its key, and the CA certificates.
pub(super) fn credential(token: &str) -> Result<String, Failure> {
    let blocks: Vec<&str> = token.trim().split('.').collect();
    let is_base64 = |block: &&str| {
        !block.is_empty()
            && block
                .chars()
                .all(|c| c.is_ascii_alphanumeric() || "+/=".contains(c))
    };
    if blocks.len() < 3 || !blocks.iter().all(is_base64) {
        return Err(Failure::usage(
            "invalid token; copy the whole line that \"pgctl init\" printed",
        ));
    }
    let pem = blocks.iter().enumerate().map(|(number, block)| {
        let label = if number == 1 { "PRIVATE KEY" } else { "CERTIFICATE" };
        format!("-----BEGIN {label}-----\n{block}\n-----END {label}-----\n")
    });
    Ok(pem.collect())
}
