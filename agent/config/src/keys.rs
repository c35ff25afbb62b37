//! The table of all keys in `node.toml`. It is used to reject unknown keys, to quote the valid values in error
//! messages, and to generate `docs/config.md`.
//!
//! The descriptions are text for that manual page. In them, the *lease* is a primary's time-limited permission to
//! accept writes, a *pledge* is a node's durable commitment not to support a replaced primary, and a *witness* is a
//! member without PostgreSQL.

use agent_core::cluster::SETTING_KEYS;
use agent_core::shared_config::SharedBy;

/// Whether nodes may differ in a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Scope {
    /// The key describes one machine, or is read only at bootstrap.
    Node,
    /// `pgctl join` copies the key, agents compare it, and the repositories store it.
    Shared(SharedBy),
    /// The key is the initial value of a cluster setting, which Raft replicates.
    Cluster,
}

/// A configuration key.
pub(super) struct Key {
    pub(super) name: String,
    pub(super) scope: Scope,
    /// A description of the valid values.
    pub(super) allowed: String,
}

/// The keys outside `[bootstrap]`, as (name, scope, valid values, default, documentation).
pub(super) const KEYS: &[(&str, Scope, &str, &str, &str)] = &[
    (
        "node.name",
        Scope::Node,
        "1 to 40 characters from a-z 0-9 _ -",
        "required",
        "Name of this node. It must be unique in the cluster and cannot be changed.",
    ),
    (
        "node.state_dir",
        Scope::Node,
        "an absolute path, outside of the data directory",
        "required",
        "Directory for the agent's Raft log, vote and pledge. If it is lost, see docs/members.md.",
    ),
    (
        "node.tags",
        Scope::Node,
        "a table of strings",
        "{}",
        "Node tags, shown by `pgctl list` and matched by `/replica?tag_NAME=VALUE`.",
    ),
    (
        "node.nofailover",
        Scope::Node,
        "true or false",
        "false",
        "Exclude this node from automatic failover. It can still be promoted manually.",
    ),
    (
        "node.overrides",
        Scope::Node,
        "a list of shared keys",
        "[]",
        "Shared keys in which this node differs on purpose, as `pgctl status` names them, such as `hooks.run` or \
         `postgres.parameters.work_mem`. They are not compared with other nodes.",
    ),
    (
        "cluster.name",
        Scope::Shared(SharedBy::AllNodes),
        "1 to 60 characters from a-z A-Z 0-9 _ . -",
        "required",
        "Name of the cluster. Use the same value on every node.",
    ),
    (
        "cluster.members",
        Scope::Node,
        "a list of { name, peer, witness }",
        "required",
        "Initial members of the cluster, each with the `host:port` of its agent's gRPC listener. Set \
         `witness = true` for a node without PostgreSQL. On a node added later, list the members to \
         contact.",
    ),
    (
        "cluster.refuses_clients",
        Scope::Node,
        "true or false",
        "false",
        "Reject client connections until they are explicitly enabled. Used by major version upgrades. \
         Read only at bootstrap.",
    ),
    (
        "cluster.awaits_data",
        Scope::Node,
        "true or false",
        "false",
        "Skip `initdb` and wait for `pgctl upgrade` to supply a data directory. Read only at \
         bootstrap.",
    ),
    (
        "cluster.join_only",
        Scope::Node,
        "true or false",
        "false",
        "Never bootstrap a new cluster, even with an empty state directory. `pgctl init` and `pgctl join` set it.",
    ),
    (
        "cluster.forward_port_offsets",
        Scope::Node,
        "a list of numbers",
        "[]",
        "After a major upgrade, also accept PostgreSQL and HTTP connections on the ports that are lower by \
         these numbers. Set by `pgctl upgrade`.",
    ),
    (
        "cluster.follows",
        Scope::Node,
        "a connection string",
        "",
        "Bootstrap a standby cluster that replicates from these servers until `pgctl site promote`. \
         Specify host, port, the user and password of a REPLICATION role, and sslmode with its files. \
         After bootstrap, use `pgctl site follow`.",
    ),
    (
        "cluster.follows_slot",
        Scope::Node,
        "text",
        "",
        "Existing physical replication slot to use on the source cluster.",
    ),
    (
        "peer.listen",
        Scope::Node,
        "IP:port",
        "0.0.0.0:7432",
        "Listen address for other agents and `pgctl` (TCP) and for the lease (UDP).",
    ),
    (
        "peer.advertise",
        Scope::Node,
        "host:port",
        "this node's `peer` in cluster.members",
        "Address at which other agents reach this one. Required if the node is not in \
         `cluster.members` and listens on all addresses.",
    ),
    (
        "http.listen",
        Scope::Node,
        "IP:port",
        "0.0.0.0:8008",
        "Listen address for health checks and metrics.",
    ),
    (
        "http.advertise",
        Scope::Node,
        "host:port",
        "the host of peer.advertise, the port of http.listen",
        "Address at which other hosts reach the HTTP listener.",
    ),
    (
        "http.patroni_compatible",
        Scope::Shared(SharedBy::AllNodes),
        "true or false",
        "false",
        "Return `/history` and `/config` in Patroni's format, and add Patroni's series to `/metrics`.",
    ),
    (
        "http.certificate",
        Scope::Node,
        "an absolute path",
        "none: no TLS",
        "PEM certificate, followed by any intermediate certificates. If set, the HTTP port also \
         accepts TLS. Reloaded when the file changes.",
    ),
    (
        "http.key",
        Scope::Node,
        "an absolute path",
        "required with http.certificate",
        "PEM private key of the certificate.",
    ),
    (
        "security.secret_file",
        Scope::Node,
        "an absolute path",
        "none: authentication on peer.listen is disabled",
        "File with the cluster secret, created by `pgctl secret new`. Agents and `pgctl` use it for \
         mutual authentication and TLS. Install the same file on every node, readable only by the \
         agent and administrators. Reloaded when it changes. To enable it on a running cluster, see \
         [Security](security.md).",
    ),
    (
        "security.ca",
        Scope::Node,
        "an absolute path",
        "none",
        "PEM certificates of your own certificate authority (CA), as an alternative to a cluster \
         secret; see [Security](security.md). The CA, certificate and key files are reloaded when they \
         change.",
    ),
    (
        "security.certificate",
        Scope::Node,
        "an absolute path",
        "required with security.ca",
        "This node's PEM certificate, followed by any intermediate certificates. Its subjectAltName \
         must include `agent.pgctl.internal`.",
    ),
    (
        "security.key",
        Scope::Node,
        "an absolute path",
        "required with security.ca",
        "PEM private key of the certificate.",
    ),
    (
        "security.plaintext",
        Scope::Node,
        "refused or accepted",
        "refused",
        "Whether to accept unauthenticated clients, with full privileges. Use `accepted` only while \
         distributing the secret to the agents.",
    ),
    (
        "postgres.data_dir",
        Scope::Node,
        "an absolute path",
        "required",
        "PostgreSQL data directory. A node without a `[postgres]` section is a witness.",
    ),
    (
        "postgres.bin_dir",
        Scope::Node,
        "an absolute path",
        "the newest version found",
        "Directory containing `postgres`, `initdb`, `pg_basebackup` and `pg_rewind`.",
    ),
    (
        "postgres.listen",
        Scope::Node,
        "IP:port",
        "0.0.0.0:5432",
        "Listen address of PostgreSQL.",
    ),
    (
        "postgres.advertise",
        Scope::Node,
        "host:port",
        "postgres.listen if that is a specific address; otherwise required",
        "Address at which clients and standbys reach PostgreSQL.",
    ),
    (
        "postgres.socket_dir",
        Scope::Node,
        "an absolute path",
        "/run/pgctl",
        "Directory for PostgreSQL's Unix-domain socket.",
    ),
    (
        "postgres.adopt_running",
        Scope::Node,
        "true or false",
        "false",
        "At bootstrap, adopt a running server as the primary or a standby without restarting it. From \
         then on, only the agent may start or stop it.",
    ),
    (
        "postgres.names",
        Scope::Shared(SharedBy::SiteCandidates),
        "a list of names and addresses",
        "[]",
        "DNS names and IP addresses, such as a virtual IP, to add to the server certificate derived \
         from the cluster secret. `postgres.advertise` and the host name are always included.",
    ),
    (
        "postgres.os_user",
        Scope::Node,
        "a user name",
        "the agent's own user",
        "Operating system user that runs PostgreSQL. Needed only if the agent runs as root.",
    ),
    (
        "postgres.superuser",
        Scope::Shared(SharedBy::DataNodes),
        "a role name",
        "postgres",
        "Superuser that the agent connects as, over the Unix-domain socket and without a password. \
         This is the role given to `initdb --username`.",
    ),
    (
        "postgres.hba",
        Scope::Shared(SharedBy::Candidates),
        "a list of lines",
        "[]",
        "`pg_hba.conf` entries, placed after those required for replication.",
    ),
    (
        "postgres.parameters",
        Scope::Shared(SharedBy::Candidates),
        "a table",
        "{}",
        "PostgreSQL parameters, as in `postgresql.conf`. The agent overrides parameters that safety \
         depends on. `pgctl list` and `pgctl explain` report values that do not take effect, and why.",
    ),
    (
        "postgres.initdb_options",
        Scope::Node,
        "a list of long options, such as \"--locale=en_US.UTF-8\"",
        "none: UTF8, the locale C.UTF-8, and data checksums",
        "Further options for `initdb`, if this node bootstraps the cluster.",
    ),
    (
        "postgres.log_max_bytes",
        Scope::Node,
        "a size of at least 1MB",
        "1GB",
        "Size of the server's log directory above which the oldest logs are deleted. It does not apply to \
         your own `log_directory`.",
    ),
    (
        "postgres.environment_file",
        Scope::Shared(SharedBy::DataNodes),
        "an absolute path",
        "none",
        "File of `NAME=VALUE` lines that are added to the environment of PostgreSQL and `pg_rewind`, for \
         `archive_command` and `restore_command`. To apply a change, reload the agent, and then restart PostgreSQL.",
    ),
    (
        "postgres.wal_dir",
        Scope::Node,
        "an absolute path",
        "the location used by the previous data directory",
        "Directory on a separate disk for `pg_wal`, applied at bootstrap, reinitialization and \
         restore. Each new data directory gets a subdirectory there and a symbolic link to it.",
    ),
    (
        "postgres.tablespace_map",
        Scope::Node,
        "a table of absolute paths",
        "{}",
        "Maps tablespace paths on other nodes to paths on this node: `\"/mnt/fast\" = \"/srv/fast\"`. \
         Applies to new copies of the data directory. Required if nodes share a host.",
    ),
    (
        "fencing.kernel_lease",
        Scope::Node,
        "off, automatic or required",
        "automatic",
        "Allow client traffic only while a kernel timer runs. The timer expires before the lease, so \
         the server stops responding even if its agent is frozen. Requires nf_tables and \
         CAP_NET_ADMIN. `automatic`: use it if the host supports it. `required`: the agent does not \
         start without it.",
    ),
    (
        "fencing.watchdog",
        Scope::Node,
        "off, automatic or required",
        "off",
        "Arm the watchdog while this node holds the lease, so that the host is reset if the agent \
         hangs or dies. `automatic`: use it if the device exists and the lease timing allows its \
         timeout. `required`: the agent does not start without the device, and the node is not \
         promoted until the watchdog is armed.",
    ),
    (
        "fencing.watchdog_device",
        Scope::Node,
        "an absolute path",
        "/dev/watchdog",
        "Watchdog device. The agent needs exclusive use of it, so disable watchdogd and systemd's \
         RuntimeWatchdogSec.",
    ),
    (
        "fencing.watchdog_timeout_s",
        Scope::Node,
        "a duration of 1 to 60 whole seconds (default unit: s)",
        "1",
        "Time without a keepalive after which the watchdog resets the host. `--check-config` reports \
         whether the lease timing allows this timeout.",
    ),
    (
        "fencing.suspend_s",
        Scope::Shared(SharedBy::Candidates),
        "a duration of 0 to 60 whole seconds (default unit: s)",
        "10",
        "How long an expired lease suspends the primary before it is killed. If the lease is renewed meanwhile, the \
         server resumes with its sessions. 0 kills it at once.",
    ),
    (
        "fencing.devices",
        Scope::Shared(SharedBy::AllNodes),
        "a list of { node, delay_s, and one of: agent with options, command, http }",
        "[]",
        "Fence devices that power off other nodes; see [Fencing](fencing.md). Use the same list on \
         every node, because any node may have to fence another. Credentials stay in this file, so \
         make it readable only by the agent.",
    ),
    (
        "archive.repositories",
        Scope::Shared(SharedBy::DataNodes),
        "a list of { name, one of path, s3 = { bucket, prefix, region, endpoint, access_key_id, secret_access_key }, \
         gcs = { bucket, prefix, service_account_file, endpoint, anonymous } and azure = { account, container, prefix, \
         access_key_file, endpoint }, compression, compression_level, at most one of key_file, key_variable and \
         key_command, accept_unencrypted, and retention = { last, within, daily, weekly, monthly, yearly, grace, aside, evidence } }",
        "[]",
        "Repositories for archived WAL and base backups; see [Backups](backup.md) and \
         [Object storage](backup.md#object-storage). Every file is \
         written to each repository. Use the same list on every node. If the list is empty, pgctl does \
         not manage archiving. Takes effect at the next server start.",
    ),
    (
        "archive.omit_secrets",
        Scope::Shared(SharedBy::DataNodes),
        "true or false",
        "false",
        "Keep the cluster secret, passwords and file contents out of the configuration that is stored in encrypted \
         repositories, as in unencrypted ones. Set it if people have a repository key who must not administer the \
         cluster. [Disaster recovery](disaster-recovery.md) then lists these items instead of restoring them.",
    ),
    (
        "archive.workers",
        Scope::Node,
        "1 to 256",
        "a quarter of the cores, and at least 2",
        "Number of threads that read and compress a [base backup](backup.md#speed-and-load) on this node. Each can \
         keep one core busy, at low priority.",
    ),
    (
        "rollout.role",
        Scope::Shared(SharedBy::AllNodes),
        "a role name",
        "none: schema changes are refused",
        "Role that `pgctl ddl apply` uses for schema changes, over the Unix-domain socket. Clients of \
         the agent's gRPC port can act with this role's privileges, so restrict access to that port \
         and use the owner of the application's tables, not a superuser. Use the same value on every \
         node.",
    ),
    (
        "hooks.run",
        Scope::Shared(SharedBy::SiteCandidates),
        "a list of { on, command, timeout_s, tries, wait }",
        "[]",
        "Commands to run on this node's events: `before-promotion`, `promotion`, `before-demotion`, \
         `demotion`, `before-restart` and `restart`. Hooks run sequentially and receive the event as \
         JSON on standard input. `pgctl events` shows the results. With `wait = true`, the operation \
         waits for the hook, even during a failover.",
    ),
    (
        "address.primary",
        Scope::Shared(SharedBy::SiteCandidates),
        "a list of addresses in CIDR notation",
        "[]",
        "Virtual IP (VIP) addresses, such as `10.0.0.100/24`. The primary adds and announces them \
         while it accepts clients. Use the same list on every data node, and set `postgres.listen` to \
         all addresses; see [Connecting clients](clients.md).",
    ),
    (
        "address.interface",
        Scope::Node,
        "the name of an interface",
        "required with address.primary",
        "Network interface for the virtual IP addresses.",
    ),
    (
        "poolers.pgbouncer",
        Scope::Shared(SharedBy::SiteCandidates),
        "a list of connection strings",
        "[]",
        "PgBouncer admin consoles. A switchover or upgrade cutover pauses these poolers and resumes \
         them when the new primary is ready, so that clients wait instead of failing. If transactions \
         do not finish within 5 seconds, the primary does not change. Use the same list on every node.",
    ),
    (
        "log.level",
        Scope::Node,
        "error, warn, info, debug, trace, or tracing directives",
        "info",
        "Log level of the agent.",
    ),
    (
        "log.format",
        Scope::Node,
        "text or json",
        "text",
        "Log format of the agent.",
    ),
];

/// Returns every key, in documentation order.
pub(super) fn all() -> Vec<Key> {
    let node_keys = KEYS.iter().map(|(name, scope, allowed, ..)| Key {
        scope: *scope,
        name: (*name).to_owned(),
        allowed: (*allowed).to_owned(),
    });
    let bootstrap_keys = SETTING_KEYS.iter().map(|setting| Key {
        scope: Scope::Cluster,
        name: format!("bootstrap.{}", setting.name),
        allowed: setting.allowed.to_owned(),
    });
    node_keys.chain(bootstrap_keys).collect()
}
