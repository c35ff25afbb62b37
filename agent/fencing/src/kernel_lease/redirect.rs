//! Redirects new TCP connections from one local port to another, for major upgrades. The client's address is preserved,
//! and the rules outlive the agent. The kernel lease, the packet filter that cuts off a primary whose lease is about to
//! expire, sees the packets after the translation, so it guards them as usual.
//!
//! ```text
//! chain prerouting {
//!     type nat hook prerouting priority dstnat
//!     ip daddr 10.0.0.1 tcp dport 5432 tcp flags syn dnat to :5433
//! }
//! chain output {
//!     type nat hook output priority dstnat
//!     ...the same rule...
//! }
//! ```

use super::expression::{Expressions, Port};
use super::message::Messages;
use super::netfilter::{self as nf, message};
use super::saved_copies::reset_rules;
use super::socket::Netlink;
use super::table_id::state_dir_digest;
use nix::errno::Errno;
use std::net::SocketAddr;
use std::path::Path;

/// Connections to `from` arrive at port `to` of the same address. An unspecified address means every local one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Redirect {
    pub from: SocketAddr,
    pub to: u16,
    /// If set, only connections opened by a process in the control group with this ID are affected.
    pub control_group: Option<u64>,
}

/// The depths at which a control group is matched. A container cannot see the depth that the kernel counts.
const GROUP_LEVELS: std::ops::RangeInclusive<u32> = 2..=10;

/// A control group, and the depth in the hierarchy at which to look for it.
#[derive(Clone, Copy)]
struct ControlGroup {
    level: u32,
    id: u64,
}

/// The redirects of one agent.
#[derive(Debug, Clone)]
pub struct Redirects {
    table: String,
}

impl Redirects {
    /// Returns the redirects of the agent that uses `state_dir`.
    #[must_use]
    pub fn for_agent(state_dir: &Path) -> Redirects {
        Redirects {
            table: format!("pgctl_forward_{}", state_dir_digest(state_dir)),
        }
    }

    /// Returns whether the kernel accepts a redirect with a `control_group`, by trying one that matches nothing.
    #[must_use]
    pub fn can_match_control_groups() -> bool {
        let trial = Redirects {
            table: "pgctl_forward_trial".to_owned(),
        };
        let redirect = Redirect {
            from: SocketAddr::from(([127, 0, 0, 1], 0)),
            to: 1,
            control_group: Some(u64::MAX),
        };
        trial.set(&[redirect]).and_then(|()| trial.set(&[])).is_ok()
    }

    /// Returns whether the table exists. Reloading a firewall can remove it.
    #[must_use]
    pub fn table_exists(&self) -> bool {
        let mut messages = Messages::new();
        messages.query(message::GETTABLE, |m| m.text(nf::NFTA_TABLE_NAME, &self.table));
        Netlink::open().is_ok_and(|mut netlink| netlink.request(&messages, |_| {}).is_ok())
    }

    /// Replaces all redirects atomically. The first that matches applies. Established connections keep their
    /// destination, unless no redirect is left.
    ///
    /// # Errors
    /// Returns the kernel's error, such as `EPERM` without `CAP_NET_ADMIN`.
    pub fn set(&self, redirects: &[Redirect]) -> Result<(), Errno> {
        if redirects.is_empty() && !self.table_exists() {
            return Ok(());
        }
        let table = |m: &mut Messages, kind, flags| {
            m.change(kind, flags, |m| m.text(nf::NFTA_TABLE_NAME, &self.table));
        };
        let mut messages = Messages::new();
        messages.batch(|m| {
            // Create the table in any case, so that deleting it cannot fail.
            table(m, message::NEWTABLE, libc::NLM_F_CREATE);
            if redirects.is_empty() {
                return table(m, message::DELTABLE, 0);
            }
            reset_rules(m, &self.table);
            for (chain, hook) in [
                ("prerouting", libc::NF_INET_PRE_ROUTING),
                ("output", libc::NF_INET_LOCAL_OUT),
            ] {
                self.add_chain(m, chain, hook);
                for redirect in redirects {
                    self.add_redirect(m, chain, hook, *redirect);
                }
            }
        });
        Netlink::open()?.request(&messages, |_| {})
    }

    /// Adds the rules for one redirect to the chain at the netfilter hook `hook`.
    fn add_redirect(&self, m: &mut Messages, chain: &str, hook: i32, redirect: Redirect) {
        match redirect.control_group {
            None => self.add_rule(m, chain, redirect, None),
            Some(id) if hook == libc::NF_INET_LOCAL_OUT => {
                for level in GROUP_LEVELS {
                    self.add_rule(m, chain, redirect, Some(ControlGroup { level, id }));
                }
            }
            // Only local connections, which pass the output hook, belong to a control group.
            Some(_) => {}
        }
    }

    fn add_chain(&self, m: &mut Messages, name: &str, hook: i32) {
        m.change(message::NEWCHAIN, libc::NLM_F_CREATE, |m| {
            m.text(nf::NFTA_CHAIN_TABLE, &self.table);
            m.text(nf::NFTA_CHAIN_NAME, name);
            m.nest(nf::NFTA_CHAIN_HOOK, |m| {
                m.number(nf::NFTA_HOOK_HOOKNUM, hook as u32);
                m.number(nf::NFTA_HOOK_PRIORITY, libc::NF_IP_PRI_NAT_DST as u32);
            });
            m.text(nf::NFTA_CHAIN_TYPE, "nat");
        });
    }

    fn add_rule(&self, m: &mut Messages, chain: &str, redirect: Redirect, group: Option<ControlGroup>) {
        m.change(message::NEWRULE, libc::NLM_F_CREATE | libc::NLM_F_APPEND, |m| {
            m.text(nf::NFTA_RULE_TABLE, &self.table);
            m.text(nf::NFTA_RULE_CHAIN, chain);
            m.nest(nf::NFTA_RULE_EXPRESSIONS, |m| {
                let mut rule = Expressions(m);
                rule.port_is(Port::Destination, redirect.from.port());
                match redirect.from.ip() {
                    address if address.is_unspecified() => rule.is_for_this_host(),
                    address => rule.server_address_is(Port::Destination, address),
                };
                if let Some(ControlGroup { level, id }) = group {
                    rule.control_group_is(level, id);
                }
                // Match only SYN packets, because connection tracking treats the first packet that it sees of an older
                // connection as new.
                rule.opens_connection().translate_port(redirect.to);
            });
        });
    }
}
