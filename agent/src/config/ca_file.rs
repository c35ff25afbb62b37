//! Checks the `ca_file` of each HTTPS fence device.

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
