//! Why the kernel lease cannot be had, or was not renewed.

use nix::errno::Errno;

/// What went wrong, and what to do about it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum KernelLeaseError {
    /// No capability for it.
    #[error(
        "permission denied to change nftables rules; give the agent CAP_NET_ADMIN (its systemd unit \
         does), or set fencing.kernel_lease = \"off\""
    )]
    NotPermitted,
    /// No nf_tables, or a part of it is missing.
    #[error(
        "kernel lacks required nf_tables support ({0}); load the modules nf_tables and nft_reject_inet, \
         or set fencing.kernel_lease = \"off\""
    )]
    Unsupported(Errno),
    /// Another process is the owner of the table, and runs.
    #[error(
        "nftables table \"inet {table}\" is owned by another running process, possibly a hung agent; stop \
         that process, then restart the agent"
    )]
    Taken { table: String },
    /// The table is not as it was left.
    #[error(
        "nftables table \"inet {table}\" was removed or changed by another process ({cause}) and will be \
         recreated"
    )]
    Disturbed { table: String, cause: Errno },
    /// The deadline is here, or so near that opening is not worth it.
    #[error("lease expires too soon to accept clients")]
    TooLate,
    /// The call to the kernel took so long that its timer might outlast the lease.
    #[error(
        "kernel lease renewal took too long and was not applied; check for host stalls and for programs \
         that change large nftables rule sets"
    )]
    TooSlow,
    /// Anything else that the kernel answered.
    #[error("could not change nftables table \"inet {table}\": {cause}")]
    Refused { table: String, cause: Errno },
}
