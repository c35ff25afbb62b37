//! The nemesis: defines faults, schedules them, injects them and heals them.

mod clock;
mod disk;
mod fault;
mod machine;
mod make;
mod network;
mod operator;
pub mod overload;
mod process;
mod schedule;
mod whom;

pub use clock::Clocks;
pub use disk::{Disks, remove_set_aside};
pub use fault::{Family, Fault, choose};
pub use machine::Machine;
pub use make::{Made, Nemesis, panics};
pub use schedule::{Planned, Rest, Step, Whom, around_deadlines, schedule};
