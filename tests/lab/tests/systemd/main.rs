//! The agent under systemd: the unit by itself, and machines that really boot and are installed as the README says.

mod container;
mod coverage;
mod existing;
mod installing;
mod machine;
mod manual;
mod scenario;
mod scenario_file;
mod site;
mod unit;
