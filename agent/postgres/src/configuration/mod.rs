//! The server's configuration files, and applying changes to them.

pub(crate) mod certificates;
pub(crate) mod check;
pub(crate) mod conf;
pub(crate) mod conf_text;
pub(crate) mod config_errors;
pub(crate) mod environment;
pub(crate) mod external_config;
pub(crate) mod hba;
pub(crate) mod hba_repair;
pub(crate) mod limits;
pub(crate) mod member_timeout;
pub(crate) mod node_files;
pub(crate) mod operator_files;
pub(crate) mod owned_settings;
pub(crate) mod pending_restart;
pub(crate) mod rejected_settings;
pub(crate) mod reload;
pub(crate) mod user_settings;

/// A setting that the agent manages, and the reason.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ManagedSetting {
    pub name: &'static str,
    pub value: String,
    pub why: &'static str,
}
