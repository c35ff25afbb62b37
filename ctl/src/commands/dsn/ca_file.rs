//! Maintains the CA certificate file with which clients verify the cluster's servers.

use crate::commands::CommandContext;
use crate::failure::Failure;
use crate::session::{Client, Intent};
use proto::control::{Cluster, GetServerAuthoritiesRequest};
use std::fs;
use std::io::Write;
use std::path::Path;

const PEM_BEGIN: &str = "-----BEGIN CERTIFICATE-----";
const PEM_END: &str = "-----END CERTIFICATE-----";

/// Adds the cluster's CA certificates to `file`, unless a server uses a different CA.
pub(super) async fn write(ctx: &CommandContext, cluster: &Cluster, file: &Path) -> Result<(), Failure> {
    let nodes_with_other_ca = cluster
        .members
        .iter()
        .filter(|member| member.certified == Some(false));
    let nodes_with_other_ca: Vec<&str> = nodes_with_other_ca.map(|member| member.name.as_str()).collect();
    if !nodes_with_other_ca.is_empty() {
        return Err(Failure::Refused {
            id: "other-certificates".to_owned(),
            message: format!("these nodes do not use a server certificate from the cluster's CA: {}", nodes_with_other_ca.join(", ")),
            hint: "If ssl_cert_file is set, specify its CA certificate with sslrootcert. Otherwise, configure a cluster secret (docs/security.md)."
                .to_owned(),
        });
    }
    let rpc = async |mut client: Client| {
        client
            .get_server_authorities(GetServerAuthoritiesRequest {})
            .await
    };
    let ca_certificates = ctx.session.call(Intent::Read, rpc).await?.certificates;
    let to_failure = |error: std::io::Error| {
        Failure::local(format!(
            "could not update CA certificate file \"{}\": {error}",
            file.display()
        ))
    };
    let existing = match limits::read(file) {
        Ok(bytes) => String::from_utf8_lossy(&bytes).into_owned(),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => String::new(),
        Err(error) => return Err(to_failure(error)),
    };
    if !existing.trim().is_empty() && !existing.contains(PEM_BEGIN) {
        return Err(Failure::local(format!(
            "file \"{}\" already exists and contains no certificates; choose another name",
            file.display()
        )));
    }
    let unrelated_count = missing(&existing, &ca_certificates).count();
    if unrelated_count > 0 {
        eprintln!(
            "note: file \"{}\" also contains {unrelated_count} other certificate(s), which clients continue to trust",
            file.display()
        );
    }
    let addition = addition(&existing, &ca_certificates);
    if addition.is_empty() {
        return Ok(());
    }
    append(file, &addition).map_err(to_failure)
}

/// Appends `text` to the file. Appending preserves the file's owner, mode and links, and clients never read an empty
/// file.
fn append(path: &Path, text: &str) -> std::io::Result<()> {
    if let Some(directory) = path.parent() {
        fs::create_dir_all(directory)?;
    }
    let mut file = fs::OpenOptions::new().create(true).append(true).open(path)?;
    let length = file.metadata()?.len();
    file.write_all(text.as_bytes()).inspect_err(|_| {
        // OpenSSL rejects the entire file if its last certificate is incomplete.
        let _ = file.set_len(length);
    })
}

/// The base64 text of each certificate.
fn certificates(pem: &str) -> impl Iterator<Item = &str> {
    pem.split(PEM_BEGIN)
        .skip(1)
        .filter_map(|rest| Some(rest.split_once(PEM_END)?.0))
}

/// The certificates of `pem` that `other` lacks, regardless of line breaks.
fn missing<'a>(pem: &'a str, other: &str) -> impl Iterator<Item = &'a str> {
    let compact = |text: &str| text.split_whitespace().collect::<String>();
    let known: Vec<String> = certificates(other).map(compact).collect();
    certificates(pem).filter(move |text| !known.contains(&compact(text)))
}

/// The text to append to `existing` so that it contains every certificate of `wanted`.
fn addition(existing: &str, wanted: &str) -> String {
    let mut text: String = missing(wanted, existing)
        .flat_map(|body| [PEM_BEGIN, body, PEM_END, "\n"])
        .collect();
    if !text.is_empty() && !existing.is_empty() && !existing.ends_with('\n') {
        text.insert(0, '\n');
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_missing_certificates_are_appended() {
        let [old, new, other] =
            ["AAAA", "BBBB", "CCCC"].map(|body| format!("{PEM_BEGIN}\n{body}\n{PEM_END}\n"));
        let both = format!("{new}{old}");
        assert_eq!(addition("", &both), both);
        assert_eq!(addition(&format!("# comment\n{other}{old}"), &both), new);
        assert_eq!(addition(&both.replace('\n', "\r\n"), &both), "");
        assert_eq!(addition(other.trim_end(), &new), format!("\n{new}"));
    }
}
