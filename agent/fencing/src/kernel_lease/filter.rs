//! The packet filter that blocks PostgreSQL's traffic before the primary's lease (its time-limited permission to accept
//! writes) expires. It is also called the kernel lease. This module has the operations on its nf_tables table, in their
//! required order.
//!
//! An unarmed filter passes everything. An armed one passes packets only while a timer runs, and is "closed" otherwise.
//! The table has two timers. A renewal sets the inactive one and then activates it. See "Packet filter" in
//! `docs/safety.md`.

use super::countdown::Countdown;
use super::error::KernelLeaseError;
use super::message::{self, FAMILY_HEADER, Messages, attribute};
use super::netfilter as nf;
use super::ruleset::{COMMENT, TimerSlot, comment_text};
use super::socket::Netlink;
use super::table_id::TableId;
use agent_core::time::ClockReading;
use nix::errno::Errno;
use std::time::Duration;

/// Reads both lease clocks.
pub type Clock = Box<dyn Fn() -> ClockReading + Send>;

/// The condition under which the filter passes packets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PacketFilterState {
    /// All packets pass, because the server is a standby or is not running.
    Unarmed,
    /// Packets pass only while there is an active timer and it has not expired.
    Armed { has_active_timer: bool },
}

/// The table in the kernel, and the netlink socket that changes it. Calls block only while another process is changing
/// packet rules. They never access a disk, and do not allocate after [`PacketFilter::attach`].
pub struct PacketFilter {
    netlink: Netlink,
    /// The buffer in which each request is built.
    messages: Messages,
    /// The table's name and the server's port. Its methods encode the netlink messages that change the table.
    table_id: TableId,
    clock: Clock,
    /// `PROTECTED_FLAGS`, or 0 for an unprotected table.
    table_flags: u32,
    armed: bool,
    active_timer: Option<TimerSlot>,
}

/// The number of attempts at a renewal. One that took too long is repeated with a new clock reading.
const RENEWAL_ATTEMPTS: u32 = 2;

/// The timeout that a support probe uses.
const PROBE_TIMER: Duration = Duration::from_secs(1);

/// Table flags that keep other processes from changing the table, and let it outlive this process.
const PROTECTED_FLAGS: u32 = nf::NFT_TABLE_F_OWNER | nf::NFT_TABLE_F_PERSIST;

/// Whether a table is created in place of an existing one.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Creation {
    New,
    /// The old table is removed in the same atomic step.
    Replacement,
}

/// The properties of a table that already exists.
struct ExistingTable {
    has_current_layout: bool,
    flags: u32,
}

impl PacketFilter {
    /// Takes over the table that an earlier process has left, with its state, or creates an unarmed one. A table with
    /// another layout is replaced by an armed and closed one, because its state is unknown.
    ///
    /// The table is in the network namespace of the calling thread.
    ///
    /// # Errors
    /// Fails if the kernel lease is unavailable ([`KernelLeaseError::NotPermitted`],
    /// [`KernelLeaseError::Unsupported`]), or another process owns the table ([`KernelLeaseError::OwnedByOther`]).
    pub fn attach(table_id: TableId, clock: Clock) -> Result<PacketFilter, KernelLeaseError> {
        let mut filter = PacketFilter::new(table_id, clock)?;
        match filter.query_table()? {
            None => filter.create_table(Creation::New)?,
            Some(found) if found.has_current_layout => {
                filter.take_over(found.flags)?;
                // The rules can be those of another version, or of a copy that was saved on another node.
                filter.change(TableId::install_rules)?;
            }
            Some(_) => {
                // The table has another layout. Replace it with an armed one.
                filter.armed = true;
                filter.create_table(Creation::Replacement)?;
            }
        }
        Ok(filter)
    }

    /// Takes over the table that an earlier process has left, whatever its layout. Creates nothing. Fails like
    /// [`PacketFilter::attach`].
    pub fn find(table_id: TableId, clock: Clock) -> Result<Option<PacketFilter>, KernelLeaseError> {
        let mut filter = PacketFilter::new(table_id, clock)?;
        let Some(found) = filter.query_table()? else {
            return Ok(None);
        };
        filter.take_over(found.flags)?;
        Ok(Some(filter))
    }

    /// Creates a table that other processes may change too, as on kernels before 6.9.
    #[cfg(test)]
    pub(super) fn attach_unprotected(
        table_id: TableId,
        clock: Clock,
    ) -> Result<PacketFilter, KernelLeaseError> {
        let mut filter = PacketFilter::new(table_id, clock)?;
        filter.table_flags = 0;
        filter.create_table(Creation::New)?;
        Ok(filter)
    }

    fn new(table_id: TableId, clock: Clock) -> Result<PacketFilter, KernelLeaseError> {
        Ok(PacketFilter {
            netlink: Netlink::open().map_err(KernelLeaseError::Unsupported)?,
            messages: Messages::new(),
            table_id,
            clock,
            table_flags: PROTECTED_FLAGS,
            armed: false,
            active_timer: None,
        })
    }

    #[must_use]
    pub fn state(&self) -> PacketFilterState {
        if self.armed {
            PacketFilterState::Armed {
                has_active_timer: self.active_timer.is_some(),
            }
        } else {
            PacketFilterState::Unarmed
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
    /// [`KernelLeaseError::TableChanged`], call [`PacketFilter::recreate`].
    pub fn open_until(&mut self, deadline: ClockReading) -> Result<(), KernelLeaseError> {
        for _ in 0..RENEWAL_ATTEMPTS {
            // The countdown is the timeout for the kernel's timer. There is none if the deadline is too close.
            let Some(countdown) = Countdown::until(deadline, (self.clock)()) else {
                return Err(KernelLeaseError::TooLate);
            };
            let slot = self.inactive_slot();
            self.change(|table_id, messages| table_id.set_timer(messages, slot, countdown))?;
            if !countdown.ends_before(deadline, (self.clock)()) {
                continue;
            }
            let (armed, was_active) = (self.armed, self.active_timer.is_some());
            self.change(|table_id, messages| {
                table_id.activate_timer(messages, slot, was_active);
                if !armed {
                    table_id.arm(messages);
                }
            })?;
            self.active_timer = Some(slot);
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
        // The time until the first of the two lease clocks reaches `until`.
        let milliseconds = u64::try_from((self.clock)().until_any(until).as_millis()).unwrap_or(0);
        self.change(|table_id, messages| table_id.keep_connections(messages, milliseconds))
    }

    /// Performs the kernel operations of a renewal without arming the filter, to test that they are supported.
    pub(super) fn try_timer(&mut self) -> Result<(), KernelLeaseError> {
        // An interrupted probe may have left an active timer.
        let (slot, was_active) = (self.inactive_slot(), self.active_timer.is_some());
        let deadline = (self.clock)().plus(PROBE_TIMER);
        if let Some(countdown) = Countdown::until(deadline, (self.clock)()) {
            self.batch(|table_id, messages| table_id.set_timer(messages, slot, countdown))
                .map_err(KernelLeaseError::Unsupported)?;
        }
        self.batch(|table_id, messages| table_id.activate_timer(messages, slot, was_active))
            .map_err(KernelLeaseError::Unsupported)
    }

    /// Blocks traffic from now on, and arms the filter if it is unarmed.
    ///
    /// # Errors
    /// Returns the kernel's error. An active timer still expires on its own.
    pub fn close(&mut self) -> Result<(), KernelLeaseError> {
        let was_active = self.active_timer.is_some();
        self.change(|table_id, messages| {
            // Arm it even if it already is, to detect a removed table.
            table_id.arm(messages);
            if was_active {
                table_id.deactivate_timer(messages);
            }
        })?;
        self.armed = true;
        self.active_timer = None;
        Ok(())
    }

    /// Passes all traffic from now on, without a lease. Use it only for a server that is a standby, or has stopped and
    /// will start as one.
    ///
    /// # Errors
    /// Returns the kernel's error. The filter then stays armed.
    pub fn disarm(&mut self) -> Result<(), KernelLeaseError> {
        let was_active = self.active_timer.is_some();
        if !self.armed {
            return Ok(());
        }
        self.change(|table_id, messages| {
            table_id.disarm(messages);
            if was_active {
                table_id.deactivate_timer(messages);
            }
        })?;
        self.armed = false;
        self.active_timer = None;
        Ok(())
    }

    /// Recreates the table after another process has removed or changed it. If the filter was armed, the new table is
    /// armed and closed. Fails like [`PacketFilter::attach`].
    pub fn recreate(&mut self) -> Result<(), KernelLeaseError> {
        self.active_timer = None;
        let creation = match self.query_table()? {
            Some(_) => Creation::Replacement,
            None => Creation::New,
        };
        self.create_table(creation)
    }

    /// Removes the table.
    pub fn remove(mut self) -> Result<(), KernelLeaseError> {
        self.change(TableId::remove)
    }

    /// Removes the table unless it is armed. Arming it later recreates it.
    pub(super) fn remove_if_unarmed(&mut self) -> Result<(), KernelLeaseError> {
        if self.armed {
            return Ok(());
        }
        match self.batch(TableId::remove) {
            Ok(()) | Err(Errno::ENOENT) => Ok(()),
            Err(cause) => Err(self.to_error(cause)),
        }
    }

    /// Creates the table, which is armed if `self.armed` is. Falls back to an unprotected table on older kernels.
    fn create_table(&mut self, creation: Creation) -> Result<(), KernelLeaseError> {
        let armed = self.armed;
        loop {
            let flags = self.table_flags;
            let result = self.batch(|table_id, messages| {
                if creation == Creation::Replacement {
                    table_id.remove(messages);
                }
                table_id.create(messages, flags);
                if armed {
                    table_id.arm(messages);
                }
            });
            match result {
                // The kernel does not know the protection flags, so try again without them.
                Err(Errno::EINVAL | Errno::EOPNOTSUPP) if self.table_flags != 0 => self.table_flags = 0,
                Err(Errno::EPERM) => return Err(self.owned_by_other_error()),
                Err(cause) => return Err(KernelLeaseError::Unsupported(cause)),
                Ok(()) => return Ok(()),
            }
        }
    }

    fn inactive_slot(&self) -> TimerSlot {
        self.active_timer.map_or(TimerSlot::A, TimerSlot::other)
    }

    /// Claims an existing table for this process, and reads whether it is armed and which timer is active.
    fn take_over(&mut self, flags: u32) -> Result<(), KernelLeaseError> {
        self.table_flags = if flags & nf::NFT_TABLE_F_PERSIST != 0 {
            PROTECTED_FLAGS
        } else {
            0
        };
        let flags = self.table_flags;
        match self.batch(|table_id, messages| table_id.take_over(messages, flags)) {
            Err(Errno::EPERM | Errno::EOPNOTSUPP) => return Err(self.owned_by_other_error()),
            other => other.map_err(|cause| self.to_error(cause))?,
        }
        // The kernel replies to this query only if the table is armed. Otherwise it returns `ENOENT`.
        let mut armed = false;
        self.table_id.query_armed(&mut self.messages);
        match self.netlink.request(&self.messages, |_| armed = true) {
            Ok(()) | Err(Errno::ENOENT) => self.armed = armed,
            Err(cause) => return Err(self.to_error(cause)),
        }
        let mut active_timer = None;
        self.table_id.query_active_timer(&mut self.messages);
        let result = self.netlink.request(&self.messages, |reply| {
            active_timer = reply.body.get(FAMILY_HEADER..).and_then(parse_active_timer);
        });
        match result {
            Ok(()) | Err(Errno::ENOENT) => self.active_timer = active_timer,
            Err(cause) => return Err(self.to_error(cause)),
        }
        Ok(())
    }

    /// Returns the properties of the table, or `None` if it does not exist. The table's comment identifies its layout.
    fn query_table(&mut self) -> Result<Option<ExistingTable>, KernelLeaseError> {
        let mut found = None;
        self.table_id.query_table(&mut self.messages);
        let result = self.netlink.request(&self.messages, |reply| {
            let attributes = reply.body.get(FAMILY_HEADER..).unwrap_or_default();
            let comment = attribute(attributes, nf::NFTA_TABLE_USERDATA).and_then(comment_text);
            let flags = attribute(attributes, nf::NFTA_TABLE_FLAGS).and_then(<[u8]>::first_chunk);
            found = Some(ExistingTable {
                has_current_layout: comment == Some(COMMENT),
                flags: flags.map_or(0, |bytes| u32::from_be_bytes(*bytes)),
            });
        });
        match result {
            Ok(()) => Ok(found),
            Err(Errno::ENOENT) => Ok(None),
            Err(Errno::EPERM) => Err(KernelLeaseError::NotPermitted),
            Err(cause) => Err(KernelLeaseError::Unsupported(cause)),
        }
    }

    /// Like `batch`, but converts the kernel's error.
    fn change(&mut self, fill: impl FnOnce(&TableId, &mut Messages)) -> Result<(), KernelLeaseError> {
        self.batch(fill).map_err(|cause| self.to_error(cause))
    }

    /// Sends the messages that `fill` adds to the kernel, as one atomic transaction.
    fn batch(&mut self, fill: impl FnOnce(&TableId, &mut Messages)) -> Result<(), Errno> {
        let table_id = &self.table_id;
        self.messages.batch(|messages| fill(table_id, messages));
        self.netlink.request(&self.messages, |_| {})
    }

    fn owned_by_other_error(&self) -> KernelLeaseError {
        KernelLeaseError::OwnedByOther {
            table: self.table_id.table.clone(),
        }
    }

    fn to_error(&self, cause: Errno) -> KernelLeaseError {
        let table = self.table_id.table.clone();
        match cause {
            // An element is unexpectedly missing or present.
            Errno::ENOENT | Errno::EEXIST => KernelLeaseError::TableChanged { table, cause },
            _ => KernelLeaseError::Refused { table, cause },
        }
    }
}

/// Returns the timer that an element of the `lease` map refers to.
fn parse_active_timer(attributes: &[u8]) -> Option<TimerSlot> {
    let element = attribute(attributes, nf::NFTA_SET_ELEM_LIST_ELEMENTS)
        .and_then(|list| attribute(list, nf::NFTA_LIST_ELEM))?;
    let verdict =
        attribute(element, nf::NFTA_SET_ELEM_DATA).and_then(|data| attribute(data, nf::NFTA_DATA_VERDICT))?;
    let chain = attribute(verdict, nf::NFTA_VERDICT_CHAIN).and_then(message::text)?;
    [TimerSlot::A, TimerSlot::B]
        .into_iter()
        .find(|slot| slot.chain() == chain)
}
