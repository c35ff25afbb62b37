//! Remembers, in memory, the server configuration that the agent wrote last and the one that is known to be in effect.
//! They differ between writing the files and confirming that the server has reloaded them.

use crate::ServerConf;
use parking_lot::Mutex;

/// The configuration that a running server was confirmed to have in effect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ConfirmedConf {
    /// The PID of the postmaster for which the confirmation holds.
    pub postmaster: i32,
    pub conf: ServerConf,
}

#[derive(Default)]
pub(crate) struct ConfState {
    /// The configuration that was written last.
    last_conf: Mutex<Option<ServerConf>>,
    confirmed: Mutex<Option<ConfirmedConf>>,
}

impl ConfState {
    pub(crate) fn last_conf(&self) -> Option<ServerConf> {
        self.last_conf.lock().clone()
    }

    pub(crate) fn remember_conf(&self, conf: &ServerConf) {
        *self.last_conf.lock() = Some(conf.clone());
    }

    pub(crate) fn confirmed(&self) -> Option<ConfirmedConf> {
        self.confirmed.lock().clone()
    }

    pub(crate) fn set_confirmed(&self, confirmed: Option<ConfirmedConf>) {
        *self.confirmed.lock() = confirmed;
    }
}
