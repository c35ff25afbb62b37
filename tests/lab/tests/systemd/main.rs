//! Tests the agent under systemd: the unit on its own, and booted machines that are installed as the manual describes.

mod container;
mod coverage;
mod existing;
mod installing;
mod machine;
mod manual;
mod scenario;
mod scenario_file;
mod testbed;
mod unit;
