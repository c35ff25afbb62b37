//! Reads PEM files and detects changes to them.

use crate::TrustError;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use std::fs;
use std::path::Path;
use std::time::SystemTime;

/// A file's modification time and size, which detect a change without reading the file.
pub(crate) type FileStamp = Option<(SystemTime, u64)>;

pub(crate) fn stamp(file: &Path) -> FileStamp {
    let metadata = fs::metadata(file).ok()?;
    Some((metadata.modified().ok()?, metadata.len()))
}

pub(crate) fn certificates(file: &Path) -> Result<Vec<CertificateDer<'static>>, TrustError> {
    let found = CertificateDer::pem_slice_iter(&read(file)?).collect::<Result<Vec<_>, _>>();
    match found {
        Ok(found) if !found.is_empty() => Ok(found),
        Ok(_) => Err(unusable(file, "file contains no PEM certificate")),
        Err(error) => Err(unusable(file, &error.to_string())),
    }
}

pub(crate) fn private_key(file: &Path) -> Result<PrivateKeyDer<'static>, TrustError> {
    PrivateKeyDer::from_pem_slice(&read(file)?).map_err(|_| {
        unusable(
            file,
            "file contains no PEM private key, or the key is protected by a password",
        )
    })
}

fn read(file: &Path) -> Result<Vec<u8>, TrustError> {
    limits::read(file).map_err(|error| unusable(file, &error.to_string()))
}

fn unusable(file: &Path, why: &str) -> TrustError {
    TrustError::File {
        file: file.display().to_string(),
        why: why.to_owned(),
    }
}
