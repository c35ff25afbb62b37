//! Translates a snapshot of the primary into a file that a replica can import with `SET TRANSACTION SNAPSHOT`.
//!
//! PostgreSQL imports a snapshot only while the transaction that exported it is running. So a session on the replica,
//! the *anchor*, exports one, and a copy of that file gets the primary's transaction IDs.

use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The lines of an exported snapshot that identify the exporting transaction.
const IDENTITY_KEYS: [&str; 5] = ["vxid", "pid", "dbid", "iso", "ro"];

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum SnapshotError {
    #[error("the server exported a snapshot in an unknown format")]
    Format,
    #[error("a transaction had too many subtransactions for a snapshot to list")]
    Overflowed,
    #[error("the server has not replayed the end of transaction {0}")]
    Behind(u32),
    #[error("the primary's snapshot ended before it could be imported")]
    Expired,
}

/// Transactions before `xmax` have ended, except those in `running`. One that precedes `xmin` has no rows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Snapshot {
    pub xmin: u32,
    xmax: u32,
    /// Includes subtransactions.
    running: BTreeSet<u32>,
}

/// Compares transaction IDs, which wrap around.
fn precedes(a: u32, b: u32) -> bool {
    a.wrapping_sub(b).cast_signed() < 0
}

impl Snapshot {
    /// Parses a file of `pg_snapshots`.
    pub(super) fn parse(text: &str) -> Result<Snapshot, SnapshotError> {
        let (mut xmin, mut xmax, mut running) = (None, None, BTreeSet::new());
        for line in text.lines() {
            let (key, value) = line.split_once(':').ok_or(SnapshotError::Format)?;
            let xid = || value.parse::<u32>().map_err(|_| SnapshotError::Format);
            match key {
                "xmin" => xmin = Some(xid()?),
                "xmax" => xmax = Some(xid()?),
                "xip" | "sxp" => drop(running.insert(xid()?)),
                "sof" if value != "0" => return Err(SnapshotError::Overflowed),
                "sof" | "xcnt" | "sxcnt" | "rec" => {}
                _ if IDENTITY_KEYS.contains(&key) => {}
                _ => return Err(SnapshotError::Format),
            }
        }
        let (xmin, xmax) = xmin.zip(xmax).ok_or(SnapshotError::Format)?;
        Ok(Snapshot { xmin, xmax, running })
    }

    /// Adds transactions that were seen running after the snapshot was taken. PostgreSQL omits that of a `VACUUM`, which
    /// has an ID while it truncates a table.
    pub(super) fn add_running(&mut self, xids: &[u32]) {
        let xmax = self.xmax;
        self.running
            .extend(xids.iter().filter(|xid| precedes(**xid, xmax)));
    }

    fn has_ended(&self, xid: u32) -> bool {
        precedes(xid, self.xmax) && !self.running.contains(&xid)
    }

    /// Returns this snapshot as a file for the replica on which `anchor_file` was exported.
    ///
    /// Every transaction that has ended in this snapshot must have ended on the replica. A reader would otherwise take
    /// it for aborted, and record that in the hint bits of the replica's rows.
    pub(super) fn file_for(&self, anchor_file: &str, pin: u32) -> Result<String, SnapshotError> {
        let anchor = Snapshot::parse(anchor_file)?;
        if precedes(anchor.xmax, self.xmax) {
            return Err(SnapshotError::Behind(self.xmax.wrapping_sub(1)));
        }
        if let Some(xid) = anchor.running.iter().find(|xid| self.has_ended(**xid)) {
            return Err(SnapshotError::Behind(*xid));
        }
        if anchor.has_ended(pin) || precedes(self.xmin, anchor.xmin) {
            return Err(SnapshotError::Expired);
        }
        let is_identity = |line: &&str| {
            line.split_once(':')
                .is_some_and(|(key, _)| IDENTITY_KEYS.contains(&key))
        };
        let mut lines: Vec<String> = anchor_file
            .lines()
            .filter(is_identity)
            .map(str::to_owned)
            .collect();
        // A snapshot of a server in recovery lists all running transactions as subtransactions.
        lines.push(format!(
            "xmin:{}\nxmax:{}\nxcnt:0\nsof:0\nsxcnt:{}",
            self.xmin,
            self.xmax,
            self.running.len()
        ));
        lines.extend(self.running.iter().map(|xid| format!("sxp:{xid}")));
        lines.push("rec:1\n".to_owned());
        Ok(lines.join("\n"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const IDENTITY: &str = "vxid:3/7\npid:42\ndbid:5\niso:2\nro:0\n";

    fn anchor(xmin: u32, xmax: u32, running: &[u32]) -> String {
        let listed: Vec<String> = running.iter().map(|xid| format!("sxp:{xid}\n")).collect();
        let (count, listed) = (running.len(), listed.concat());
        format!("{IDENTITY}xmin:{xmin}\nxmax:{xmax}\nxcnt:0\nsof:0\nsxcnt:{count}\n{listed}rec:1\n")
    }

    #[test]
    fn imports_only_if_the_replica_is_ahead_and_the_pin_is_open() {
        // The second base makes the IDs wrap around.
        for base in [100, u32::MAX - 3] {
            let [pin, done, open, sub, xmax, later] = [0, 1, 2, 8, 9, 20].map(|it| base.wrapping_add(it));
            let exported = format!(
                "vxid:9/1\npid:1\ndbid:5\niso:2\nro:0\nxmin:{pin}\nxmax:{xmax}\nxcnt:2\nxip:{pin}\nxip:{open}\n\
                 sof:0\nsxcnt:1\nsxp:{sub}\nrec:0\n"
            );
            let snapshot = Snapshot::parse(&exported).expect("a snapshot");
            let file = snapshot.file_for(&anchor(pin, later, &[pin, xmax]), pin);
            let file = file.expect("a file");
            assert!(file.starts_with(IDENTITY) && file.ends_with("rec:1\n"), "{file}");
            assert_eq!(Snapshot::parse(&file).as_ref(), Ok(&snapshot));
            for (anchor, error) in [
                (anchor(pin, sub, &[pin]), SnapshotError::Behind(sub)),
                (anchor(pin, later, &[pin, done]), SnapshotError::Behind(done)),
                (anchor(open, later, &[open]), SnapshotError::Expired),
                (anchor(later, later, &[]), SnapshotError::Expired),
            ] {
                assert_eq!(snapshot.file_for(&anchor, pin), Err(error), "{anchor}");
            }
            let mut with_vacuum = snapshot.clone();
            with_vacuum.add_running(&[done]);
            assert!(
                with_vacuum
                    .file_for(&anchor(pin, later, &[pin, done]), pin)
                    .is_ok()
            );
        }
    }

    #[test]
    fn rejects_overflowed_and_unknown_snapshots() {
        let valid = anchor(5, 6, &[5]);
        let overflowed = valid.replace("sof:0", "sof:1");
        assert_eq!(Snapshot::parse(&overflowed), Err(SnapshotError::Overflowed));
        for unknown in [
            format!("{valid}csn:7\n"),
            valid.replace("xmax:6\n", ""),
            String::new(),
        ] {
            assert_eq!(Snapshot::parse(&unknown), Err(SnapshotError::Format), "{unknown}");
        }
    }
}
