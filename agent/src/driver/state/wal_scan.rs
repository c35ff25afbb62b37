//! Caches the latest scan of the local WAL files for the end of WAL. The agent scans during bootstrap, the first start
//! of a cluster.

use pg_formats::{Lsn, SystemId, WalScan};

/// The system identifier, last checkpoint and postmaster PID at the time of a scan. The scan describes the data
/// directory only while they stay the same.
pub type ScanKey = (SystemId, Lsn, Option<i32>);

/// The result of the latest scan, and the state of the data directory that it describes.
#[derive(Default)]
pub struct LatestWalScan(Option<(ScanKey, WalScan)>);

impl LatestWalScan {
    pub fn record(&mut self, key: ScanKey, scan: WalScan) {
        self.0 = Some((key, scan));
    }

    /// Returns the scan if it was made under `key`.
    pub fn get(&self, key: ScanKey) -> Option<WalScan> {
        let (scan_key, scan) = self.0.as_ref()?;
        (*scan_key == key).then(|| scan.clone())
    }
}
