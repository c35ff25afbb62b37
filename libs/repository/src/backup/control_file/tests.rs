//! Tests the check of a control file. Other modules' tests use the fixtures.

use super::*;

/// Returns a valid control file with system identifier 77. `version` is its `pg_control_version`, and `crc_at` is
/// the offset of its CRC.
pub(crate) fn control_file(version: u32, crc_at: usize) -> Vec<u8> {
    let mut content = vec![0; 8192];
    content[..8].copy_from_slice(&77_u64.to_le_bytes());
    content[ControlLayout::VERSION..][..4].copy_from_slice(&version.to_le_bytes());
    let crc = crc32c::crc32c(&content[..crc_at]);
    content[crc_at..][..4].copy_from_slice(&crc.to_le_bytes());
    content
}

#[test]
fn no_changed_or_missing_byte_passes() {
    for (version, crc_at) in [(1300, 288), (1700, 288), (1800, 292), (1905, 308)] {
        let valid = control_file(version, crc_at);
        assert_eq!(ControlCheck::of(&valid), ControlCheck::Valid);
        for at in 0..crc_at + 4 {
            let mut torn = valid.clone();
            torn[at] ^= 1;
            assert_ne!(ControlCheck::of(&torn), ControlCheck::Valid, "{version} {at}");
            assert_ne!(
                ControlCheck::of(&valid[..at]),
                ControlCheck::Valid,
                "{version} {at}"
            );
        }
    }
}
