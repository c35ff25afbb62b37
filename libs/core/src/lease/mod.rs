//! The lease that permits one node to be primary, for as long as a majority of the voters renews it.
//!
//! The *holder* (the primary's agent) sends renewals for its *epoch*, a numbered period that a Raft log entry, the
//! *grant*, has assigned to it. A voter answers each with a *promise*: for a fixed time, it supports no later epoch.
//! Afterward it may *release* the epoch by storing a *pledge* never to support it again. Epochs are durable in Raft,
//! while renewals exist only in the voters' memory.
//!
//! The holder and the voter are pure state machines. The agent runs them on a dedicated thread, and the simulator on
//! drifting clocks. `docs/safety.md` has the proof. These invariants hold for every grant:
//!
//! * **L-1** The holder measures its lease from *before* it sent the renewal ([`Holder`]). A voter measures its promise
//!   from *after* the renewal arrived ([`Voter`]).
//! * **L-2** A voter releases an epoch only when its promise has expired, or the holder has proved that its server has
//!   stopped.
//! * **L-3** A voter that released an epoch never supports it again, even after a restart, because the pledge is on
//!   disk.
//! * **L-4** A restarted voter has forgotten its promises, so it releases nothing for the duration of a promise.
//! * **L-5** An expired lease resumes only if the server was frozen meanwhile. Otherwise the holder needs a new epoch.
//! * **L-6** The holder relies on its lease only up to the deadline that its guard, a separate process, has confirmed
//!   ([`GuardState`]). So the server is killed at the deadline even if the agent cannot kill it.
//! * **L-7** After a membership change, the former voters are dropped only when no lease deadline that depends on their
//!   promises can still be in use ([`Support`]).
//!
//! The design follows Gray and Cheriton (1989) and PaxosLease (Trencseni et al., 2012).

mod guard;
mod holder;
mod support;
mod voter;

pub use guard::GuardState;
pub use holder::{Holder, Renewal};
pub use support::Support;
pub use voter::{RenewAnswer, Voter};
