//! How a server and its disks do, by the probes: whether they answer, how much room is left, how often a start did not
//! last.
//!
//! A server may run and not work. What a look at it shows ([`crate::view::Server`]) says whether it answered just now;
//! this says for how long it has not, which is what decisions go by.

use serde::{Deserialize, Serialize};

/// A probe that has waited for longer than this is late: named, but nothing is done about it yet. Milliseconds.
pub const LATE_MS: u64 = 1_000;
/// How far back starts that did not last are counted, milliseconds.
pub const CRASH_WINDOW_MS: u64 = 120_000;
/// So many of them make a crash loop.
pub const CRASH_LOOP: u32 = 3;

/// What the probes of one node say.
#[derive(Debug, Default, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Vitals {
    /// A question on a session that is kept open.
    pub kept: Pulse,
    /// A session opened for the question: a stopped postmaster leaves old sessions working.
    pub fresh: Pulse,
    /// A commit that waits for no standby; on a primary only.
    pub commit: Pulse,
    /// Sessions of clients; `None` while nobody could be asked.
    pub connections: Option<Connections>,
    /// The volumes of the data directory and of the WAL; one entry where they are the same.
    pub disks: Vec<Disk>,
    /// How many starts of the server within [`CRASH_WINDOW_MS`] did not last: it ended soon, and nobody had told it to.
    pub crashes: u32,
    /// How long ago the last of them was, milliseconds.
    pub crashed_ms_ago: Option<u64>,
    /// Unused. Agents of versions 0.1 and 0.2 reject a report without it.
    pub hangs: u32,
    /// For how long the postmaster has been unable to run.
    #[serde(default, skip_serializing_if = "Pulse::is_answered")]
    pub postmaster: Pulse,
    /// When an application's query was last seen to run or finish; `None` if none was.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_served_ms_ago: Option<u64>,
    /// An application is waiting for WAL to be written.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub clients_wait_for_wal: bool,
    /// When the WAL was last seen to grow, here or on a standby; `None` if it was not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wal_advanced_ms_ago: Option<u64>,
}

/// One probe: how long it has been without an answer.
#[derive(Debug, Default, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pulse {
    /// Milliseconds since the first question that was not answered; zero once one is. Time in which the agent itself did
    /// not run is left out.
    pub silent_ms: u64,
    /// What came instead of the last answer.
    pub why: String,
}

/// How many sessions clients have, and may have.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Connections {
    pub used: u32,
    /// `max_connections` without those that are reserved.
    pub limit: u32,
}

/// One volume.
#[derive(Debug, Default, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Disk {
    /// WAL is written here.
    pub wal: bool,
    /// The data directory is here.
    pub data: bool,
    /// The folder that was probed.
    pub path: String,
    /// A write that goes through to the disk.
    pub pulse: Pulse,
    /// Bytes that the server may still use; `None` while it is not known.
    pub free_bytes: Option<u64>,
    /// The size of the volume, bytes.
    pub total_bytes: u64,
    /// What the agent keeps on it to give up when it is full, bytes.
    pub ballast_bytes: u64,
}

impl Pulse {
    fn is_answered(&self) -> bool {
        self.silent_ms == 0
    }

    /// Whether the answer is overdue.
    #[must_use]
    pub fn is_late(&self) -> bool {
        self.silent_ms >= LATE_MS
    }
}

impl Connections {
    /// Whether an ordinary client would be sent away.
    #[must_use]
    pub fn are_exhausted(&self) -> bool {
        self.used >= self.limit
    }
}

impl Disk {
    /// What it is for, in a few words.
    #[must_use]
    pub fn purpose(&self) -> &'static str {
        match (self.data, self.wal) {
            (true, true) => "data and WAL",
            (false, true) => "WAL",
            (true | false, false) => "data",
        }
    }

    /// Below how many free bytes it counts as full: `reserve`, or a tenth of a small volume.
    #[must_use]
    pub fn full_below(&self, reserve: u64) -> u64 {
        reserve.min(self.total_bytes / 10)
    }

    /// Whether it counts as full.
    #[must_use]
    pub fn is_full(&self, reserve: u64) -> bool {
        self.free_bytes
            .is_some_and(|free| free < self.full_below(reserve))
    }

    /// Whether a primary may be moved here: twice what counts as full, so that it does not come straight back.
    #[must_use]
    pub fn has_room(&self, reserve: u64) -> bool {
        self.free_bytes
            .is_none_or(|free| free >= self.full_below(reserve).saturating_mul(2))
    }
}

impl Vitals {
    /// The volume that WAL is written to.
    #[must_use]
    pub fn wal_disk(&self) -> Option<&Disk> {
        self.disks.iter().find(|disk| disk.wal)
    }

    /// The probe of the server that has waited longest, and what it asks.
    #[must_use]
    pub fn slowest(&self) -> (&'static str, &Pulse) {
        let all = [
            ("a commit", &self.commit),
            ("a new session", &self.fresh),
            ("an open session", &self.kept),
        ];
        let [mut slowest, rest @ ..] = all;
        for probe in rest {
            if probe.1.silent_ms > slowest.1.silent_ms {
                slowest = probe;
            }
        }
        slowest
    }

    /// For how long there has been evidence that the server serves no one, milliseconds: nothing answers and no WAL is
    /// written, or commits are stuck, or no connection can be accepted; and no open connection is in use.
    /// A failing login alone is no such evidence.
    #[must_use]
    pub fn serves_no_one_ms(&self) -> u64 {
        let stuck = if self.clients_wait_for_wal {
            self.commit.silent_ms
        } else {
            0
        };
        let silent = self.kept.silent_ms.min(self.fresh.silent_ms).max(stuck);
        let silent = silent.min(self.wal_advanced_ms_ago.unwrap_or(u64::MAX));
        let unreachable = self.postmaster.silent_ms.min(self.fresh.silent_ms);
        silent
            .max(unreachable)
            .min(self.client_served_ms_ago.unwrap_or(u64::MAX))
    }

    /// For how long `disk` has stalled with no sign that the server can still use it, milliseconds.
    #[must_use]
    pub fn stalled_ms(&self, disk: &Disk) -> u64 {
        let used = if disk.wal {
            self.wal_advanced_ms_ago
        } else {
            self.client_served_ms_ago
        };
        disk.pulse.silent_ms.min(used.unwrap_or(u64::MAX))
    }

    /// Whether every probe has its answer, or has not waited for long.
    #[must_use]
    pub fn are_in_time(&self) -> bool {
        !self.slowest().1.is_late() && !self.slowest_disk().is_some_and(|disk| disk.pulse.is_late())
    }

    /// The volume whose write has waited longest.
    #[must_use]
    pub fn slowest_disk(&self) -> Option<&Disk> {
        self.disks.iter().max_by_key(|disk| disk.pulse.silent_ms)
    }

    /// Whether the server dies again and again.
    #[must_use]
    pub fn crash_loops(&self) -> bool {
        self.crashes >= CRASH_LOOP
    }

    /// Whether a primary could do its work here: the disk takes writes and has room, and the server stays up.
    #[must_use]
    pub fn fit_to_serve(&self, reserve: u64) -> bool {
        let disks_well = self
            .disks
            .iter()
            .all(|disk| !disk.pulse.is_late() && disk.has_room(reserve));
        // A slow or blocked login does not count: it may wait for a lock that only a promotion releases.
        let answers = !self.kept.is_late() && !self.postmaster.is_late();
        disks_well && answers && !self.crash_loops()
    }
}
