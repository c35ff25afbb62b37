//! The packet filter of the kernel lease: the operations on its nf_tables table, and their required order.

use super::countdown::Countdown;
use super::error::KernelLeaseError;
use super::message::{self, FAMILY_HEADER, Messages, attribute};
use super::netfilter as nf;
use super::place::Place;
use super::ruleset::{COMMENT, Turn, comment_text};
use super::socket::Netlink;
use agent_core::time::ClockReading;
use nix::errno::Errno;
use std::time::Duration;

/// Reads both lease clocks.
pub type Clock = Box<dyn Fn() -> ClockReading + Send>;

/// The condition under which the filter passes packets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GateState {
    /// All packets pass, because the server is a standby or is not running.
    Unarmed,
    /// Packets pass only while there is an active timer and it has not expired.
    Armed { in_force: bool },
}

/// The table in the kernel, and the netlink socket that changes it. Calls block only while another process is changing
/// packet rules. They never access a disk, and do not allocate after [`Gate::attach`].
pub struct Gate {
    netlink: Netlink,
    messages: Messages,
    place: Place,
    clock: Clock,
    table_flags: u32,
    armed: bool,
    in_force: Option<Turn>,
}

/// The number of attempts at a renewal. One that took too long is repeated with a new clock reading.
const TRIES: u32 = 2;

/// The timeout that a support probe uses.
const TRIAL: Duration = Duration::from_secs(1);

/// Table flags that keep other processes from changing the table, and let it outlive this process.
const PROTECTED: u32 = nf::NFT_TABLE_F_OWNER | nf::NFT_TABLE_F_PERSIST;

/// The properties of a table that already exists.
struct Found {
    ours: bool,
    flags: u32,
}

impl Gate {
    /// Takes over the table that an earlier process has left, with its state, or creates an unarmed one. A table with
    /// another layout is replaced by an armed and closed one, because its state is unknown.
    ///
    /// The table is in the network namespace of the calling thread.
    ///
    /// # Errors
    /// Fails if the kernel lease is unavailable ([`KernelLeaseError::NotPermitted`],
    /// [`KernelLeaseError::Unsupported`]), or another process owns the table ([`KernelLeaseError::Taken`]).
    pub fn attach(place: Place, clock: Clock) -> Result<Gate, KernelLeaseError> {
        let mut gate = Gate::new(place, clock)?;
        match gate.look()? {
            None => gate.make(false)?,
            Some(found) if found.ours => {
                gate.take_over(found.flags)?;
                // The rules can be those of another version, or of a copy that was saved on another node.
                gate.change(Place::install_rules)?;
            }
            Some(_) => {
                gate.armed = true;
                gate.make(true)?;
            }
        }
        Ok(gate)
    }

    /// Takes over the table that an earlier process has left, whatever its layout. Creates nothing. Fails like
    /// [`Gate::attach`].
    pub fn find(place: Place, clock: Clock) -> Result<Option<Gate>, KernelLeaseError> {
        let mut gate = Gate::new(place, clock)?;
        let Some(found) = gate.look()? else {
            return Ok(None);
        };
        gate.take_over(found.flags)?;
        Ok(Some(gate))
    }

    /// Creates a table that other processes may change too, as on kernels before 6.9.
    #[cfg(test)]
    pub(super) fn attach_unprotected(place: Place, clock: Clock) -> Result<Gate, KernelLeaseError> {
        let mut gate = Gate::new(place, clock)?;
        gate.table_flags = 0;
        gate.make(false)?;
        Ok(gate)
    }

    fn new(place: Place, clock: Clock) -> Result<Gate, KernelLeaseError> {
        Ok(Gate {
            netlink: Netlink::open().map_err(KernelLeaseError::Unsupported)?,
            messages: Messages::new(),
            place,
            clock,
            table_flags: PROTECTED,
            armed: false,
            in_force: None,
        })
    }

    #[must_use]
    pub fn state(&self) -> GateState {
        if self.armed {
            GateState::Armed {
                in_force: self.in_force.is_some(),
            }
        } else {
            GateState::Unarmed
        }
    }

    /// Returns whether other processes are prevented from changing the table, even by `nft flush ruleset` (Linux 6.9
    /// and later).
    #[must_use]
    pub fn is_protected(&self) -> bool {
        self.table_flags & nf::NFT_TABLE_F_OWNER != 0
    }

    /// Passes traffic until shortly before `deadline`, and arms the filter in the same atomic step if it is unarmed.
    ///
    /// The inactive timer is set first. A second call activates it only if the clocks, read in between, show that it
    /// expires before the deadline. So no delay of this process, wherever it occurs, can keep the filter open past the
    /// deadline. On failure, the previously active timer keeps running.
    ///
    /// # Errors
    /// Returns [`KernelLeaseError::TooLate`], [`KernelLeaseError::TooSlow`] or the kernel's error. After
    /// [`KernelLeaseError::Disturbed`], call [`Gate::mend`].
    pub fn open_until(&mut self, deadline: ClockReading) -> Result<(), KernelLeaseError> {
        for _ in 0..TRIES {
            let Some(countdown) = Countdown::until(deadline, (self.clock)()) else {
                return Err(KernelLeaseError::TooLate);
            };
            let turn = self.next_turn();
            self.change(|place, m| place.set_timer(m, turn, countdown))?;
            if !countdown.ends_before(deadline, (self.clock)()) {
                continue;
            }
            let (armed, was_in_force) = (self.armed, self.in_force.is_some());
            self.change(|place, m| {
                place.put_in_force(m, turn, was_in_force);
                if !armed {
                    place.arm(m);
                }
            })?;
            self.in_force = Some(turn);
            self.armed = true;
            return Ok(());
        }
        Err(KernelLeaseError::TooSlow)
    }

    /// Makes an expired lease drop packets instead of resetting their connections, up to the time `until`.
    ///
    /// # Errors
    /// Returns the kernel's error. Connections are then reset.
    pub fn keep_connections(&mut self, until: ClockReading) -> Result<(), KernelLeaseError> {
        let milliseconds = u64::try_from((self.clock)().until_any(until).as_millis()).unwrap_or(0);
        self.change(|place, m| place.keep_connections(m, milliseconds))
    }

    /// Performs the kernel operations of a renewal without arming the filter, to test that they are supported.
    pub(super) fn try_timer(&mut self) -> Result<(), KernelLeaseError> {
        // An interrupted probe may have left an active timer.
        let (turn, was_in_force) = (self.next_turn(), self.in_force.is_some());
        let deadline = (self.clock)().plus(TRIAL);
        if let Some(countdown) = Countdown::until(deadline, (self.clock)()) {
            self.batch(|place, m| place.set_timer(m, turn, countdown))
                .map_err(KernelLeaseError::Unsupported)?;
        }
        self.batch(|place, m| place.put_in_force(m, turn, was_in_force))
            .map_err(KernelLeaseError::Unsupported)
    }

    /// Blocks traffic from now on, and arms the filter if it is unarmed.
    ///
    /// # Errors
    /// Returns the kernel's error. An active timer still expires on its own.
    pub fn close(&mut self) -> Result<(), KernelLeaseError> {
        let was_in_force = self.in_force.is_some();
        self.change(|place, m| {
            // Arm it even if it already is, to detect a removed table.
            place.arm(m);
            if was_in_force {
                place.put_out_of_force(m);
            }
        })?;
        self.armed = true;
        self.in_force = None;
        Ok(())
    }

    /// Passes all traffic from now on, without a lease. Use it only for a server that is a standby, or has stopped and
    /// will start as one.
    ///
    /// # Errors
    /// Returns the kernel's error. The filter then stays armed.
    pub fn disarm(&mut self) -> Result<(), KernelLeaseError> {
        let was_in_force = self.in_force.is_some();
        if !self.armed {
            return Ok(());
        }
        self.change(|place, m| {
            place.disarm(m);
            if was_in_force {
                place.put_out_of_force(m);
            }
        })?;
        self.armed = false;
        self.in_force = None;
        Ok(())
    }

    /// Recreates the table after another process has removed or changed it. If the filter was armed, the new table is
    /// armed and closed. Fails like [`Gate::attach`].
    pub fn mend(&mut self) -> Result<(), KernelLeaseError> {
        self.in_force = None;
        let exists = self.look()?.is_some();
        self.make(exists)
    }

    /// Removes the table.
    pub fn remove(mut self) -> Result<(), KernelLeaseError> {
        self.change(Place::remove)
    }

    /// Removes the table unless it is armed. Arming it later recreates it.
    pub(super) fn remove_if_unarmed(&mut self) -> Result<(), KernelLeaseError> {
        if self.armed {
            return Ok(());
        }
        match self.batch(Place::remove) {
            Ok(()) | Err(Errno::ENOENT) => Ok(()),
            Err(cause) => Err(self.refused(cause)),
        }
    }

    /// Creates the table, replacing the old one if it `exists`. Falls back to an unprotected table on older kernels.
    fn make(&mut self, exists: bool) -> Result<(), KernelLeaseError> {
        let armed = self.armed;
        loop {
            let flags = self.table_flags;
            let made = self.batch(|place, m| {
                if exists {
                    place.remove(m);
                }
                place.create(m, flags);
                if armed {
                    place.arm(m);
                }
            });
            match made {
                Err(Errno::EINVAL | Errno::EOPNOTSUPP) if self.table_flags != 0 => self.table_flags = 0,
                Err(Errno::EPERM) => return Err(self.taken()),
                Err(cause) => return Err(KernelLeaseError::Unsupported(cause)),
                Ok(()) => return Ok(()),
            }
        }
    }

    fn next_turn(&self) -> Turn {
        self.in_force.map_or(Turn::A, Turn::other)
    }

    fn take_over(&mut self, flags: u32) -> Result<(), KernelLeaseError> {
        self.table_flags = if flags & nf::NFT_TABLE_F_PERSIST != 0 {
            PROTECTED
        } else {
            0
        };
        let flags = self.table_flags;
        match self.batch(|place, m| place.take_over(m, flags)) {
            Err(Errno::EPERM | Errno::EOPNOTSUPP) => return Err(self.taken()),
            other => other.map_err(|cause| self.refused(cause))?,
        }
        let mut armed = false;
        self.place.ask_armed(&mut self.messages);
        match self.netlink.ask(&self.messages, |_| armed = true) {
            Ok(()) | Err(Errno::ENOENT) => self.armed = armed,
            Err(cause) => return Err(self.refused(cause)),
        }
        let mut in_force = None;
        self.place.ask_in_force(&mut self.messages);
        let asked = self.netlink.ask(&self.messages, |answer| {
            in_force = answer.body.get(FAMILY_HEADER..).and_then(timer_in_force);
        });
        match asked {
            Ok(()) | Err(Errno::ENOENT) => self.in_force = in_force,
            Err(cause) => return Err(self.refused(cause)),
        }
        Ok(())
    }

    fn look(&mut self) -> Result<Option<Found>, KernelLeaseError> {
        let mut found = None;
        self.place.ask_table(&mut self.messages);
        let asked = self.netlink.ask(&self.messages, |answer| {
            let attributes = answer.body.get(FAMILY_HEADER..).unwrap_or_default();
            let comment = attribute(attributes, nf::NFTA_TABLE_USERDATA).and_then(comment_text);
            let flags = attribute(attributes, nf::NFTA_TABLE_FLAGS).and_then(<[u8]>::first_chunk);
            found = Some(Found {
                ours: comment == Some(COMMENT),
                flags: flags.map_or(0, |bytes| u32::from_be_bytes(*bytes)),
            });
        });
        match asked {
            Ok(()) => Ok(found),
            Err(Errno::ENOENT) => Ok(None),
            Err(Errno::EPERM) => Err(KernelLeaseError::NotPermitted),
            Err(cause) => Err(KernelLeaseError::Unsupported(cause)),
        }
    }

    fn change(&mut self, fill: impl FnOnce(&Place, &mut Messages)) -> Result<(), KernelLeaseError> {
        self.batch(fill).map_err(|cause| self.refused(cause))
    }

    fn batch(&mut self, fill: impl FnOnce(&Place, &mut Messages)) -> Result<(), Errno> {
        let place = &self.place;
        self.messages.batch(|m| fill(place, m));
        self.netlink.ask(&self.messages, |_| {})
    }

    fn taken(&self) -> KernelLeaseError {
        KernelLeaseError::Taken {
            table: self.place.table.clone(),
        }
    }

    fn refused(&self, cause: Errno) -> KernelLeaseError {
        let table = self.place.table.clone();
        match cause {
            // An element is unexpectedly missing or present.
            Errno::ENOENT | Errno::EEXIST => KernelLeaseError::Disturbed { table, cause },
            _ => KernelLeaseError::Refused { table, cause },
        }
    }
}

/// Returns the timer that an element of the `lease` map refers to.
fn timer_in_force(attributes: &[u8]) -> Option<Turn> {
    let element = attribute(attributes, nf::NFTA_SET_ELEM_LIST_ELEMENTS)
        .and_then(|list| attribute(list, nf::NFTA_LIST_ELEM))?;
    let verdict =
        attribute(element, nf::NFTA_SET_ELEM_DATA).and_then(|data| attribute(data, nf::NFTA_DATA_VERDICT))?;
    let chain = attribute(verdict, nf::NFTA_VERDICT_CHAIN).and_then(message::text)?;
    [Turn::A, Turn::B].into_iter().find(|turn| turn.chain() == chain)
}
