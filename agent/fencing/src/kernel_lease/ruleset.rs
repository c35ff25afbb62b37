//! The nftables table of the kernel lease: its sets, chains and rules, and the messages that change it.
//!
//! The table blocks PostgreSQL's traffic before the primary's lease (its permission to accept writes) expires. While it
//! is armed, packets pass only as long as the active one of two timers runs. Afterward, connections are reset, unless
//! the server is suspended: its packets are then only dropped, so that its sessions can resume after a renewal.
//!
//! As `nft list table inet pgctl_5432_...` shows it, in short:
//!
//! ```text
//! set armed  { type inet_service; }                      # the port, while the server is or may become a primary
//! map lease  { type inet_service : verdict; }            # the port : jump turn_a, or turn_b
//! set until_a, until_b { type inet_service; flags timeout; }   # the port, while the kernel's timer runs
//! chain turn_a { tcp dport @until_a accept; tcp sport @until_a accept; }      # and turn_b
//! set suspended { type inet_service; flags timeout; }    # the port, while an expired lease may resume
//! chain held_requests {                                  # and held_replies
//!     tcp dport != @armed accept; tcp dport vmap @lease; tcp flags rst accept; drop
//! }
//! chain requests {
//!     tcp dport @suspended tcp flags ! syn jump held_requests
//!     tcp dport != @armed accept
//!     tcp dport vmap @lease
//!     tcp flags rst accept
//!     counter reject with tcp reset
//! }
//! chain replies {
//!     tcp sport @suspended tcp flags ! syn jump held_replies
//!     tcp sport != @armed accept
//!     tcp sport vmap @lease
//!     tcp flags rst accept
//!     counter tcp flags set rst | ack accept
//! }
//! chain input  { type filter hook input priority filter;  tcp dport 5432 jump requests }
//! chain output { type filter hook output priority filter; tcp sport 5432 jump replies }
//! ```

use super::countdown::Countdown;
use super::expression::{Expressions, Port, jump_to};
use super::message::Messages;
use super::netfilter::{self as nf, message};
use super::saved_copies::reset_rules;
use super::table_id::TableId;

/// Identifies the table's owner and layout. A table with another layout is replaced, which disconnects the clients of a
/// running server. Increment the number only for a change that makes an existing table unusable.
pub(super) const COMMENT: &str = "pgctl kernel lease, layout 1";

const ARMED: &str = "armed";
const LEASE: &str = "lease";
const SUSPENDED: &str = "suspended";
const CREATE: i32 = libc::NLM_F_CREATE;
/// Fails if the object already exists.
const CREATE_NEW: i32 = libc::NLM_F_CREATE | libc::NLM_F_EXCL;

/// The purpose of a set, which contains at most the server's port.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SetKind {
    /// The port stays until it is deleted.
    Flag,
    /// The kernel removes the port after a timeout.
    Timer,
    /// The port maps to a verdict, such as a jump to a chain.
    VerdictMap,
}

/// One of the two alternating timers. One is active while the other is being set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TimerSlot {
    A,
    B,
}

impl TimerSlot {
    pub(super) fn other(self) -> TimerSlot {
        match self {
            TimerSlot::A => TimerSlot::B,
            TimerSlot::B => TimerSlot::A,
        }
    }

    fn set_name(self) -> &'static str {
        match self {
            TimerSlot::A => "until_a",
            TimerSlot::B => "until_b",
        }
    }

    pub(super) fn chain(self) -> &'static str {
        match self {
            TimerSlot::A => "turn_a",
            TimerSlot::B => "turn_b",
        }
    }
}

/// Each method appends netlink messages to the batch `m`, and sends nothing itself. Within a rule, `e` builds its
/// expressions. In `m.change(kind, flags, ...)`, `flags` are netlink flags, and 0 means none.
///
/// A `TableId` has the table's name, and the port and optional address of the server. The sets contain at most that one
/// port, so each acts as a flag, and a set with timeouts acts as a timer.
impl TableId {
    /// Creates the whole table, unarmed. `flags` are the table's nftables flags.
    pub(super) fn create(&self, m: &mut Messages, flags: u32) {
        self.table_message(m, CREATE_NEW, flags);
        self.install_rules(m);
    }

    /// Replaces all rules, and adds missing sets and chains. The sets keep their elements, so the state of the lease is
    /// preserved.
    pub(super) fn install_rules(&self, m: &mut Messages) {
        // Delete the existing rules first.
        reset_rules(m, &self.table);
        self.add_set(m, 1, ARMED, SetKind::Flag);
        self.add_set(m, 2, LEASE, SetKind::VerdictMap);
        self.add_timers(m);
        self.add_decision_chains(m);
        self.add_hooks(m);
        self.add_suspension(m);
    }

    /// Adds a set and a chain for each timer. The chain accepts the server's packets while its timer runs.
    fn add_timers(&self, m: &mut Messages) {
        for (id, slot) in [(3, TimerSlot::A), (4, TimerSlot::B)] {
            self.add_set(m, id, slot.set_name(), SetKind::Timer);
            self.add_chain(m, slot.chain(), None);
            for direction in [Port::Destination, Port::Source] {
                self.append_rule(m, slot.chain(), None, |e| {
                    e.port_in(direction, slot.set_name()).accept()
                });
            }
        }
    }

    /// Adds the chains that decide on packets to the server (`requests`) and from it (`replies`).
    fn add_decision_chains(&self, m: &mut Messages) {
        for (chain, direction) in [("requests", Port::Destination), ("replies", Port::Source)] {
            self.add_chain(m, chain, None);
            self.append_rule(m, chain, Some("a standby serves without a lease"), |e| {
                e.port_not_in(direction, ARMED).accept();
            });
            self.append_rule(m, chain, Some("while the timer of the lease runs"), |e| {
                e.verdict_by_port(direction, LEASE);
            });
            self.append_rule(m, chain, Some("the end of a connection may be told"), |e| {
                e.is_reset().accept();
            });
        }
        self.append_rule(m, "requests", Some("the lease is over"), |e| e.counter().reject());
        self.append_rule(m, "replies", Some("the lease is over"), |e| {
            e.counter().turn_into_reset().accept();
        });
        self.append_rule(
            m,
            "replies",
            Some("the kernel refused to rewrite the reply"),
            |e| e.discard(),
        );
    }

    /// Sends the server's traffic to the chains `requests` and `replies`.
    fn add_hooks(&self, m: &mut Messages) {
        let hooks = [
            ("input", libc::NF_INET_LOCAL_IN, Port::Destination, "requests"),
            ("output", libc::NF_INET_LOCAL_OUT, Port::Source, "replies"),
        ];
        for (chain, hook, direction, target) in hooks {
            self.add_chain(m, chain, Some(hook));
            self.append_rule(m, chain, None, |e| {
                if let Some(address) = self.address {
                    e.server_address_is(direction, address);
                }
                e.port_is(direction, self.port).jump(target);
            });
        }
    }

    /// Adds the rules that drop packets instead of resetting their connections.
    fn add_suspension(&self, m: &mut Messages) {
        self.add_set(m, 5, SUSPENDED, SetKind::Timer);
        for (chain, held_chain, direction) in [
            ("requests", "held_requests", Port::Destination),
            ("replies", "held_replies", Port::Source),
        ] {
            self.add_chain(m, held_chain, None);
            self.append_rule(m, held_chain, None, |e| e.port_not_in(direction, ARMED).accept());
            self.append_rule(m, held_chain, None, |e| {
                e.verdict_by_port(direction, LEASE);
            });
            self.append_rule(m, held_chain, None, |e| e.is_reset().accept());
            self.append_rule(m, held_chain, None, |e| e.discard());
            // Without the append flag, this rule comes first, ahead of the rules that reset connections.
            self.add_rule(m, 0, chain, None, |e| {
                e.port_in(direction, SUSPENDED)
                    .continues_connection()
                    .jump(held_chain)
            });
        }
    }

    /// Keeps an expired lease from resetting connections for the next `milliseconds`. This replaces any earlier period,
    /// so zero only ends that one.
    pub(super) fn keep_connections(&self, m: &mut Messages, milliseconds: u64) {
        m.change(message::DELSETELEM, 0, |m| {
            m.text(nf::NFTA_SET_ELEM_LIST_TABLE, &self.table);
            m.text(nf::NFTA_SET_ELEM_LIST_SET, SUSPENDED);
        });
        if milliseconds > 0 {
            self.change_element(m, message::NEWSETELEM, CREATE_NEW, SUSPENDED, |m| {
                m.number_u64(nf::NFTA_SET_ELEM_TIMEOUT, milliseconds);
            });
        }
    }

    /// Takes over the table of a process that has exited.
    pub(super) fn take_over(&self, m: &mut Messages, flags: u32) {
        self.table_message(m, 0, flags);
    }

    /// Removes the table and its contents.
    pub(super) fn remove(&self, m: &mut Messages) {
        m.change(message::DELTABLE, 0, |m| m.text(nf::NFTA_TABLE_NAME, &self.table));
    }

    /// Sets the timer `slot`, which must be inactive.
    pub(super) fn set_timer(&self, m: &mut Messages, slot: TimerSlot, countdown: Countdown) {
        // Without a list of elements, this deletes all of them.
        m.change(message::DELSETELEM, 0, |m| {
            m.text(nf::NFTA_SET_ELEM_LIST_TABLE, &self.table);
            m.text(nf::NFTA_SET_ELEM_LIST_SET, slot.set_name());
        });
        self.change_element(m, message::NEWSETELEM, CREATE_NEW, slot.set_name(), |m| {
            m.number_u64(nf::NFTA_SET_ELEM_TIMEOUT, countdown.milliseconds());
        });
    }

    /// Activates the timer `slot`, replacing the active one if `was_active`. The message contains no time, so it is
    /// safe for it to arrive late.
    pub(super) fn activate_timer(&self, m: &mut Messages, slot: TimerSlot, was_active: bool) {
        if was_active {
            self.deactivate_timer(m);
        }
        self.change_element(m, message::NEWSETELEM, CREATE_NEW, LEASE, |m| {
            m.nest(nf::NFTA_SET_ELEM_DATA, |m| {
                m.nest(nf::NFTA_DATA_VERDICT, |m| jump_to(m, slot.chain()));
            });
        });
    }

    /// Deactivates the active timer.
    pub(super) fn deactivate_timer(&self, m: &mut Messages) {
        self.change_element(m, message::DELSETELEM, 0, LEASE, |_| {});
    }

    /// Makes traffic require a running timer. Idempotent.
    pub(super) fn arm(&self, m: &mut Messages) {
        self.change_element(m, message::NEWSETELEM, CREATE, ARMED, |_| {});
    }

    /// Lets traffic pass without a timer.
    pub(super) fn disarm(&self, m: &mut Messages) {
        self.change_element(m, message::DELSETELEM, 0, ARMED, |_| {});
    }

    /// Queries the table's attributes.
    pub(super) fn query_table(&self, m: &mut Messages) {
        m.query(message::GETTABLE, |m| m.text(nf::NFTA_TABLE_NAME, &self.table));
    }

    /// Queries whether the filter is armed.
    pub(super) fn query_armed(&self, m: &mut Messages) {
        m.query(message::GETSETELEM, |m| self.element_body(m, ARMED, |_| {}));
    }

    /// Queries which timer is active.
    pub(super) fn query_active_timer(&self, m: &mut Messages) {
        m.query(message::GETSETELEM, |m| self.element_body(m, LEASE, |_| {}));
    }

    /// Creates or updates the table. `netlink_flags` decides which, and `flags` are the table's nftables flags.
    fn table_message(&self, m: &mut Messages, netlink_flags: i32, flags: u32) {
        m.change(message::NEWTABLE, netlink_flags, |m| {
            m.text(nf::NFTA_TABLE_NAME, &self.table);
            m.number(nf::NFTA_TABLE_FLAGS, flags);
            comment(m, nf::NFTA_TABLE_USERDATA, COMMENT);
        });
    }

    /// Adds a set of ports. `id` identifies it within this batch.
    fn add_set(&self, m: &mut Messages, id: u32, name: &str, kind: SetKind) {
        let flags = match kind {
            SetKind::Flag => 0,
            SetKind::Timer => libc::NFT_SET_TIMEOUT as u32,
            SetKind::VerdictMap => libc::NFT_SET_MAP as u32,
        };
        m.change(message::NEWSET, CREATE, |m| {
            m.text(nf::NFTA_SET_TABLE, &self.table);
            m.text(nf::NFTA_SET_NAME, name);
            m.number(nf::NFTA_SET_FLAGS, flags);
            m.number(nf::NFTA_SET_KEY_TYPE, nf::NFT_TYPE_INET_SERVICE);
            // A port has two bytes.
            m.number(nf::NFTA_SET_KEY_LEN, 2);
            if kind == SetKind::VerdictMap {
                m.number(nf::NFTA_SET_DATA_TYPE, nf::NFT_DATA_VERDICT);
            }
            m.number(nf::NFTA_SET_ID, id);
        });
    }

    /// Adds a chain. With `hook`, the kernel passes it the packets at that netfilter hook. Without one, only a jump
    /// reaches it.
    fn add_chain(&self, m: &mut Messages, name: &str, hook: Option<i32>) {
        m.change(message::NEWCHAIN, CREATE, |m| {
            m.text(nf::NFTA_CHAIN_TABLE, &self.table);
            m.text(nf::NFTA_CHAIN_NAME, name);
            if let Some(hook) = hook {
                m.nest(nf::NFTA_CHAIN_HOOK, |m| {
                    m.number(nf::NFTA_HOOK_HOOKNUM, hook as u32);
                    // `NF_IP_PRI_FILTER`. The order does not matter: a packet that any table rejects is rejected.
                    m.number(nf::NFTA_HOOK_PRIORITY, 0);
                });
                m.number(nf::NFTA_CHAIN_POLICY, libc::NF_ACCEPT as u32);
                m.text(nf::NFTA_CHAIN_TYPE, "filter");
            }
        });
    }

    fn append_rule(
        &self,
        m: &mut Messages,
        chain: &str,
        rule_comment: Option<&str>,
        fill: impl FnOnce(&mut Expressions),
    ) {
        self.add_rule(m, libc::NLM_F_APPEND, chain, rule_comment, fill);
    }

    /// Adds a rule. Without `NLM_F_APPEND` in `flags`, the rule becomes the first of its chain.
    fn add_rule(
        &self,
        m: &mut Messages,
        flags: i32,
        chain: &str,
        rule_comment: Option<&str>,
        fill: impl FnOnce(&mut Expressions),
    ) {
        m.change(message::NEWRULE, libc::NLM_F_CREATE | flags, |m| {
            m.text(nf::NFTA_RULE_TABLE, &self.table);
            m.text(nf::NFTA_RULE_CHAIN, chain);
            m.nest(nf::NFTA_RULE_EXPRESSIONS, |m| fill(&mut Expressions(m)));
            if let Some(rule_comment) = rule_comment {
                comment(m, nf::NFTA_RULE_USERDATA, rule_comment);
            }
        });
    }

    /// Adds or deletes the server's port in `set`, depending on `kind`. `more` appends attributes to the element.
    fn change_element(
        &self,
        m: &mut Messages,
        kind: u16,
        flags: i32,
        set: &str,
        more: impl FnOnce(&mut Messages),
    ) {
        m.change(kind, flags, |m| self.element_body(m, set, more));
    }

    /// Encodes the attributes that name the server's port as an element of `set`.
    fn element_body(&self, m: &mut Messages, set: &str, more: impl FnOnce(&mut Messages)) {
        m.text(nf::NFTA_SET_ELEM_LIST_TABLE, &self.table);
        m.text(nf::NFTA_SET_ELEM_LIST_SET, set);
        m.nest(nf::NFTA_SET_ELEM_LIST_ELEMENTS, |m| {
            m.nest(nf::NFTA_LIST_ELEM, |m| {
                m.nest(nf::NFTA_SET_ELEM_KEY, |m| {
                    m.bytes_of(nf::NFTA_DATA_VALUE, &self.port.to_be_bytes());
                });
                more(m);
            });
        });
    }
}

/// Extracts the text of a comment from user data.
pub(super) fn comment_text(user_data: &[u8]) -> Option<&str> {
    match user_data {
        [nf::UDATA_COMMENT, length, rest @ ..] => {
            rest.get(..usize::from(*length)).and_then(super::message::text)
        }
        _ => None,
    }
}

/// Appends a comment in the layout of the `nft` program: type, length and NUL-terminated text.
fn comment(m: &mut Messages, kind: u16, text: &str) {
    m.bytes_with(kind, |bytes| super::message::write_comment(bytes, text));
}
