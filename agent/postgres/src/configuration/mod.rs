//! Writes the PostgreSQL server's configuration files and applies changes to the running server.
//!
//! The structs with a lifetime are views of an `Instance`, the agent's handle on its local server. Each borrows the
//! state that one task needs. Their methods are implemented in the submodules.

pub(crate) mod certificates;
pub(crate) mod check;
pub(crate) mod conf;
pub(crate) mod conf_state;
pub(crate) mod conf_text;
pub(crate) mod config_errors;
pub(crate) mod consumer_block;
mod effective;
pub(crate) mod environment;
pub(crate) mod external_config;
pub(crate) mod hba;
pub(crate) mod hba_repair;
pub(crate) mod limits;
pub(crate) mod login_block;
pub(crate) mod member_timeout;
pub(crate) mod node_files;
pub(crate) mod operator_files;
pub(crate) mod owned_settings;
pub(crate) mod pending_restart;
pub(crate) mod plain;
mod publisher_block;
pub(crate) mod rejected_settings;
pub(crate) mod reload;
pub(crate) mod schedulers;
pub(crate) mod user_settings;

use crate::{Instance, InstanceConfig};
use certificates::Certificates;
use conf_state::ConfState;
use rejected_settings::RejectedSettings;
use user_settings::StartAttempts;

/// Writes, imports and repairs the server's configuration files.
#[derive(Clone, Copy)]
pub struct ConfigFiles<'a> {
    pub(crate) instance: &'a Instance,
    pub(crate) config: &'a InstanceConfig,
    pub(crate) rejected: &'a RejectedSettings,
}

/// Chooses which of the operator's settings apply, and disables those that PostgreSQL rejects.
#[derive(Clone, Copy)]
pub struct UserSettings<'a> {
    pub(crate) instance: &'a Instance,
    pub(crate) config: &'a InstanceConfig,
    pub(crate) rejected: &'a RejectedSettings,
    pub(crate) start_attempts: &'a StartAttempts,
}

/// Applies a configuration to the running server and confirms that it is in effect.
#[derive(Clone, Copy)]
pub struct Reloader<'a> {
    pub(crate) instance: &'a Instance,
    pub(crate) config: &'a InstanceConfig,
}

/// Stores the server's certificate and the CAs that verify other servers.
#[derive(Clone, Copy)]
pub struct CertificateFiles<'a> {
    pub(crate) config: &'a InstanceConfig,
    pub(crate) certificates: &'a Certificates,
    pub(crate) conf_state: &'a ConfState,
}

/// A setting that the agent manages, and the reason.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ManagedSetting {
    pub name: &'static str,
    pub value: String,
    pub why: &'static str,
}
