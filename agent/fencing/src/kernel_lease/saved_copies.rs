//! Removes copies of pgctl's nftables tables that were loaded from a saved firewall configuration.
//!
//! An administrator who saves the output of `nft list ruleset` also saves pgctl's tables. Loaded later, such a copy
//! blocks or redirects ports according to a past state, possibly under a name that no agent maintains anymore.
//!
//! To recognize copies, each table has a marker rule whose user data ends with `UNLISTED_ENTRY`, which `nft` does not
//! print. Loading saved output therefore adds the marker rule without that entry, whether it creates the table or is
//! merged into the original. Only a table with such a rule is removed, so the tables of other agents and of released
//! versions are safe. An agent recreates a table that it needs, as it does after `nft flush ruleset`.

use super::expression::Expressions;
use super::message::{self, FAMILY_HEADER, Messages, attribute};
use super::netfilter as nf;
use super::socket::Netlink;
use nix::errno::Errno;
use std::time::Duration;

const TABLE_PREFIX: &str = "pgctl_";
/// The chain that holds the marker rule. No rule jumps to it, so it affects no packets.
const MARKER_CHAIN: &str = "saved_copy_check";
/// A user data entry with the type 0xf0, the length 5 and the value `pgctl`. `nft` ignores entries of unknown types.
const UNLISTED_ENTRY: &[u8] = b"\xf0\x05pgctl";
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Appends netlink messages to `m` that delete all rules of `table` and add the marker rule of an original.
pub(super) fn reset_rules(m: &mut Messages, table: &str) {
    m.change(nf::message::DELRULE, 0, |m| m.text(nf::NFTA_RULE_TABLE, table));
    m.change(nf::message::NEWCHAIN, libc::NLM_F_CREATE, |m| {
        m.text(nf::NFTA_CHAIN_TABLE, table);
        m.text(nf::NFTA_CHAIN_NAME, MARKER_CHAIN);
    });
    m.change(nf::message::NEWRULE, libc::NLM_F_CREATE, |m| {
        m.text(nf::NFTA_RULE_TABLE, table);
        m.text(nf::NFTA_RULE_CHAIN, MARKER_CHAIN);
        m.nest(nf::NFTA_RULE_EXPRESSIONS, |m| Expressions(m).accept());
        m.bytes_with(nf::NFTA_RULE_USERDATA, |bytes| {
            message::write_comment(bytes, "leave this table out of saved rules");
            bytes.extend(UNLISTED_ENTRY);
        });
    });
}

/// Removes the saved copies in the calling thread's network namespace now, and then every second.
///
/// # Errors
/// The thread cannot be started.
pub fn remove_saved_copies() -> std::io::Result<()> {
    // The socket stays open, because closing one takes a kernel lock that lease renewals need.
    let Ok(mut netlink) = Netlink::open() else {
        return Ok(());
    };
    let mut messages = Messages::new();
    // Start no thread if nftables is not permitted or not supported here.
    if let Err(error @ (Errno::EPERM | Errno::EINVAL | Errno::EOPNOTSUPP)) =
        list_pgctl_tables(&mut netlink, &mut messages)
    {
        tracing::debug!(%error, "cannot check nftables for saved copies of pgctl's tables");
        return Ok(());
    }
    let mut last_error = None;
    let mut check_once = move || {
        let error = remove_copies(&mut netlink, &mut messages).err();
        // Log a recurring error only once.
        if let Some(error) = error.filter(|_| error != last_error) {
            tracing::warn!(%error, "could not remove saved copies of pgctl's nftables tables");
        }
        last_error = error;
    };
    check_once();
    let thread = std::thread::Builder::new().name("nft-copies".to_owned());
    let started = thread.spawn(move || {
        loop {
            std::thread::sleep(CHECK_INTERVAL);
            check_once();
        }
    });
    started.map(drop)
}

fn remove_copies(netlink: &mut Netlink, messages: &mut Messages) -> Result<(), Errno> {
    let mut result = Ok(());
    for (table, handle) in list_pgctl_tables(netlink, messages)? {
        if !is_copy(netlink, messages, &table)? {
            continue;
        }
        // Delete by handle and not by name, because the table's agent may have replaced the copy by now.
        messages.batch(|m| {
            m.change(nf::message::DELTABLE, 0, |m| {
                m.number_u64(nf::NFTA_TABLE_HANDLE, handle);
            });
        });
        match netlink.request(messages, |_| {}) {
            Ok(()) => tracing::warn!(
                table,
                "removed an nftables table that was loaded from saved rules; delete it from the firewall configuration"
            ),
            Err(Errno::ENOENT) => {}
            Err(error) => result = Err(error),
        }
    }
    result
}

/// The names and handles of all agents' tables.
fn list_pgctl_tables(netlink: &mut Netlink, messages: &mut Messages) -> Result<Vec<(String, u64)>, Errno> {
    let mut found = Vec::new();
    messages.dump(nf::message::GETTABLE, |_| {});
    netlink.request(messages, |answer| {
        let attributes = answer.body.get(FAMILY_HEADER..).unwrap_or_default();
        let name = attribute(attributes, nf::NFTA_TABLE_NAME).and_then(message::text);
        let handle = attribute(attributes, nf::NFTA_TABLE_HANDLE).and_then(<[u8]>::first_chunk);
        if let Some((name, handle)) = name.filter(|name| name.starts_with(TABLE_PREFIX)).zip(handle) {
            found.push((name.to_owned(), u64::from_be_bytes(*handle)));
        }
    })?;
    Ok(found)
}

/// Returns whether `table` has a marker rule that lacks `UNLISTED_ENTRY`.
fn is_copy(netlink: &mut Netlink, messages: &mut Messages, table: &str) -> Result<bool, Errno> {
    let mut is_copy = false;
    messages.dump(nf::message::GETRULE, |m| {
        m.text(nf::NFTA_RULE_TABLE, table);
        m.text(nf::NFTA_RULE_CHAIN, MARKER_CHAIN);
    });
    netlink.request(messages, |answer| {
        let attributes = answer.body.get(FAMILY_HEADER..).unwrap_or_default();
        let text = |kind| attribute(attributes, kind).and_then(message::text);
        let user_data = attribute(attributes, nf::NFTA_RULE_USERDATA);
        is_copy |= text(nf::NFTA_RULE_TABLE) == Some(table)
            && text(nf::NFTA_RULE_CHAIN) == Some(MARKER_CHAIN)
            && user_data.is_some_and(|data| !data.ends_with(UNLISTED_ENTRY));
    })?;
    Ok(is_copy)
}
