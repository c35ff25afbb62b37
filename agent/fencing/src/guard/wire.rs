//! The protocol between the agent and its guard, the separate process that kills the PostgreSQL server when the
//! primary's lease (its time-limited permission to accept writes) expires. An epoch is one primary's numbered tenure.
//!
//! Messages are fixed-length frames on a local `SOCK_SEQPACKET` socket. A frame has these little-endian fields: the
//! version and the kind (4 bytes each), then the epoch and the deadline on each of two clocks (8 bytes each).

use agent_core::ids::Epoch;
use agent_core::time::ClockReading;

/// The protocol version. A guard outlives upgrades, so it may be older than its agent.
const VERSION: u32 = 1;
/// The length of every frame in bytes.
pub const FRAME_LEN: usize = 32;

/// The number of each kind of frame.
const PING: u32 = 1;
/// See [`Frame::Defer`]. Its epoch, which is never zero, distinguishes it from a ping.
const DEFER: u32 = PING;
const ARM: u32 = 2;
const DISARM: u32 = 3;
const RETIRE: u32 = 4;
const ARMED: u32 = 5;
const IDLE: u32 = 6;
const DEFERRED: u32 = 7;
const DEFERRED_AND_FROZEN: u32 = 8;

/// A message between the agent and the guard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Frame {
    /// From the agent: a liveness check.
    Ping,
    /// From the agent: the server may write in `epoch` until `until`, and must then be killed.
    Arm { epoch: Epoch, until: ClockReading },
    /// From the agent: the server of `epoch` has stopped, so its deadline no longer applies.
    Disarm { epoch: Epoch },
    /// From the agent: exit, because another guard takes over.
    Retire,
    /// From the guard: it will kill the server at `until`, unless the deadline is extended.
    Armed { epoch: Epoch, until: ClockReading },
    /// From the guard: it is not armed. It has fenced epoch `fenced` and all earlier ones; 0 means none.
    Idle { fenced: Epoch },
    /// From the agent: at the deadline, freeze the server, and kill it only at `kill_at`. It shares its kind number
    /// with `Ping`, so that an older guard reads it as a `Ping`.
    Defer { epoch: Epoch, kill_at: ClockReading },
    /// From the guard, only after a `Defer`: the kill is deferred.
    Deferred { epoch: Epoch, is_frozen: bool },
}

impl Frame {
    #[must_use]
    pub fn encode(self) -> [u8; FRAME_LEN] {
        let none = ClockReading::default();
        let (kind, epoch, until) = match self {
            Frame::Ping => (PING, Epoch(0), none),
            Frame::Arm { epoch, until } => (ARM, epoch, until),
            Frame::Disarm { epoch } => (DISARM, epoch, none),
            Frame::Retire => (RETIRE, Epoch(0), none),
            Frame::Armed { epoch, until } => (ARMED, epoch, until),
            Frame::Idle { fenced } => (IDLE, fenced, none),
            Frame::Defer { epoch, kill_at } => (DEFER, epoch, kill_at),
            Frame::Deferred { epoch, is_frozen } if is_frozen => (DEFERRED_AND_FROZEN, epoch, none),
            Frame::Deferred { epoch, .. } => (DEFERRED, epoch, none),
        };
        let mut bytes = [0; FRAME_LEN];
        bytes[..4].copy_from_slice(&VERSION.to_le_bytes());
        bytes[4..8].copy_from_slice(&kind.to_le_bytes());
        bytes[8..16].copy_from_slice(&epoch.0.to_le_bytes());
        bytes[16..24].copy_from_slice(&until.boot_ns.to_le_bytes());
        bytes[24..].copy_from_slice(&until.raw_ns.to_le_bytes());
        bytes
    }

    /// Decodes a frame. Returns `None` if it is invalid or of another version.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Frame> {
        let bytes: &[u8; FRAME_LEN] = bytes.try_into().ok()?;
        let u32_at = |at: usize| u32::from_le_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]]);
        let u64_at = |at: usize| u64::from(u32_at(at)) | (u64::from(u32_at(at + 4)) << 32);
        let epoch = Epoch(u64_at(8));
        let until = ClockReading {
            boot_ns: u64_at(16),
            raw_ns: u64_at(24),
        };
        match (u32_at(0), u32_at(4)) {
            (VERSION, PING) if epoch == Epoch(0) => Some(Frame::Ping),
            (VERSION, DEFER) => Some(Frame::Defer {
                epoch,
                kill_at: until,
            }),
            (VERSION, ARM) => Some(Frame::Arm { epoch, until }),
            (VERSION, DISARM) => Some(Frame::Disarm { epoch }),
            (VERSION, RETIRE) => Some(Frame::Retire),
            (VERSION, ARMED) => Some(Frame::Armed { epoch, until }),
            (VERSION, IDLE) => Some(Frame::Idle { fenced: epoch }),
            (VERSION, kind @ (DEFERRED | DEFERRED_AND_FROZEN)) => Some(Frame::Deferred {
                epoch,
                is_frozen: kind == DEFERRED_AND_FROZEN,
            }),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn every_frame_round_trips() {
        let until = ClockReading {
            boot_ns: u64::MAX - 1,
            raw_ns: 0x0102_0304_0506_0708,
        };
        let epoch = Epoch(0x0a0b_0c0d_0e0f_1011);
        for frame in [
            Frame::Ping,
            Frame::Arm { epoch, until },
            Frame::Disarm { epoch },
            Frame::Retire,
            Frame::Armed { epoch, until },
            Frame::Idle { fenced: epoch },
            Frame::Defer {
                epoch,
                kill_at: until,
            },
            Frame::Deferred {
                epoch,
                is_frozen: false,
            },
            Frame::Deferred {
                epoch,
                is_frozen: true,
            },
        ] {
            assert_eq!(Frame::decode(&frame.encode()), Some(frame));
        }
    }

    #[test]
    fn a_frame_of_another_version_is_not_read() {
        let mut bytes = Frame::Ping.encode();
        bytes[0] += 1;
        assert_eq!(Frame::decode(&bytes), None);
    }

    proptest! {
        #[test]
        fn garbage_is_refused_without_a_panic(bytes in proptest::collection::vec(any::<u8>(), 0..64)) {
            let _ = Frame::decode(&bytes);
        }

        #[test]
        fn corrupted_frame_never_invents_a_deadline(
            bytes in (any::<[u64; 3]>(), 0..2_usize).prop_flat_map(|([epoch, boot_ns, raw_ns], kind)| {
                let (epoch, until) = (Epoch(epoch), ClockReading { boot_ns, raw_ns });
                let frame = [Frame::Arm { epoch, until }, Frame::Armed { epoch, until }][kind];
                mangled::bytes(&frame.encode())
            }),
        ) {
            let read = Frame::decode(&bytes);
            prop_assert!(read.is_none() || bytes.len() == FRAME_LEN);
            // A decoded deadline must be exactly the one in the bytes.
            if let Some(Frame::Arm { epoch, until } | Frame::Armed { epoch, until }) = read {
                let kind = u32::from_le_bytes([bytes[4], bytes[5], bytes[6], bytes[7]]);
                let again = if kind == 2 { Frame::Arm { epoch, until } } else { Frame::Armed { epoch, until } };
                prop_assert_eq!(again.encode().to_vec(), bytes);
            }
        }
    }
}
