//! The error type of the kernel lease, the nftables packet filter that blocks PostgreSQL's traffic before the lease
//! expires.

use nix::errno::Errno;

/// The reason why the kernel lease is unavailable or was not renewed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum KernelLeaseError {
    /// The agent lacks `CAP_NET_ADMIN`.
    #[error(
        "permission denied to change nftables rules; give the agent CAP_NET_ADMIN (its systemd unit \
         does), or set fencing.kernel_lease = \"off\""
    )]
    NotPermitted,
    /// The kernel lacks nf_tables or one of its required modules.
    #[error(
        "kernel lacks required nf_tables support ({0}); load the modules nf_tables and nft_reject_inet, \
         or set fencing.kernel_lease = \"off\""
    )]
    Unsupported(Errno),
    /// Another running process owns the table.
    #[error(
        "nftables table \"inet {table}\" is owned by another running process, possibly a hung agent; stop \
         that process, then restart the agent"
    )]
    OwnedByOther { table: String },
    /// Another process has removed or changed the table.
    #[error(
        "nftables table \"inet {table}\" was removed or changed by another process ({cause}) and will be \
         recreated"
    )]
    TableChanged { table: String, cause: Errno },
    /// The deadline has passed, or is too close for opening the filter.
    #[error("lease expires too soon to accept clients")]
    TooLate,
    /// The call to the kernel took so long that the timer might outlast the lease.
    #[error(
        "kernel lease renewal took too long and was not applied; check for host stalls and for programs \
         that change large nftables rule sets"
    )]
    TooSlow,
    /// Any other error from the kernel.
    #[error("could not change nftables table \"inet {table}\": {cause}")]
    Refused { table: String, cause: Errno },
}
