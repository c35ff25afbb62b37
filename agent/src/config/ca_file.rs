//! The `ca_file` of an HTTPS fence device.

use super::{FenceDevice, FenceMethod};
use anyhow::Context;
use pg_client::tls::Tls;
use std::path::Path;

/// Returns a verifier that checks the host name and trusts only the certificates in `file`.
///
/// # Errors
/// The file is unreadable or has no usable certificate.
pub fn load_ca_file(file: &Path) -> anyhow::Result<Tls> {
    let context = || format!("could not load CA file \"{}\"", file.display());
    let pem = limits::read(file).with_context(context)?;
    Tls::verifying(&String::from_utf8_lossy(&pem)).with_context(context)
}

/// An unusable file does not prevent startup, because each request reads it again.
pub(super) fn warnings(devices: &[FenceDevice]) -> Vec<String> {
    let warning = |device: &FenceDevice| {
        let FenceMethod::Http(call) = &device.method else {
            return None;
        };
        let error = load_ca_file(call.ca_file.as_deref()?).err()?;
        Some(format!(
            "fence device of node \"{}\" is unusable: {error:#}",
            device.node
        ))
    };
    devices.iter().filter_map(warning).collect()
}
