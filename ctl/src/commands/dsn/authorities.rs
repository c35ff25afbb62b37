//! The file by which clients know the cluster's servers.

use crate::commands::Frame;
use crate::failure::Failure;
use crate::session::{Client, Intent};
use proto::control::{Cluster, GetServerAuthoritiesRequest};
use std::fs;
use std::path::Path;

const MARK: &str = "-----BEGIN CERTIFICATE-----";

/// Writes it, unless servers show other certificates.
pub(super) async fn write(frame: &Frame, cluster: &Cluster, file: &Path) -> Result<(), Failure> {
    let others = cluster
        .members
        .iter()
        .filter(|member| member.certified == Some(false));
    let others: Vec<&str> = others.map(|member| member.name.as_str()).collect();
    if !others.is_empty() {
        return Err(Failure::Refused {
            id: "other-certificates".to_owned(),
            message: format!("these nodes do not use a server certificate from the cluster's CA: {}", others.join(", ")),
            next: "If ssl_cert_file is set, specify its CA certificate with sslrootcert. Otherwise, configure a cluster secret (docs/security.md)."
                .to_owned(),
        });
    }
    let asked = async |mut client: Client| {
        client
            .get_server_authorities(GetServerAuthoritiesRequest {})
            .await
    };
    let authorities = frame.session.call(Intent::Read, asked).await?.certificates;
    let failed = |error: std::io::Error| {
        Failure::local(format!(
            "could not update CA certificate file \"{}\": {error}",
            file.display()
        ))
    };
    match fs::read_to_string(file) {
        Ok(there) if there == authorities => return Ok(()),
        Ok(there) if !there.contains(MARK) => {
            return Err(Failure::local(format!(
                "file \"{}\" already exists and contains no certificates; choose another name",
                file.display()
            )));
        }
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(failed(error)),
        _ => {}
    }
    if let Some(folder) = file.parent() {
        fs::create_dir_all(folder).map_err(failed)?;
    }
    fs::write(file, authorities).map_err(failed)
}
