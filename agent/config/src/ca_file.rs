//! Checks the CA certificate files in the configuration of *fence devices*. Such a device, for example a server's
//! management controller, lets the agent power off a failed primary. One that is reached over HTTPS can name a
//! `ca_file` with which its certificate is verified.

use super::{FenceDevice, FenceMethod, load_ca_file};

/// Returns a warning for each device whose CA file is unusable. Such a file does not prevent startup, because each
/// request reads it again.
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
