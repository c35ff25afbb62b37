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

/// What validation needs to know about any key, including those of `[bootstrap]`.
pub(super) struct Key {
    pub(super) name: String,
    pub(super) scope: Scope,
    /// A description of the valid values.
    pub(super) allowed: String,
}

/// A key outside `[bootstrap]`, with its entry in the manual.
// Only the test that generates the manual reads `default` and `doc`.
#[cfg_attr(not(test), allow(dead_code))]
pub(super) struct FileKey {
    /// The name, as `section.key`.
    pub(super) name: &'static str,
    scope: Scope,
    /// A description of the valid values. It completes the error message "must be ...".
    allowed: &'static str,
    /// The default value, or a description of it.
    pub(super) default: &'static str,
    pub(super) doc: &'static str,
}

/// The keys outside `[bootstrap]`, in documentation order.
pub(super) const KEYS: &[FileKey] = &[
    FileKey {
        name: "node.name",
        scope: Scope::Node,
        allowed: "1 to 40 characters from a-z 0-9 _ -",
        default: "required",
        doc: "Name of this node. It must be unique in the cluster and cannot be changed.",
    },
    FileKey {
        name: "node.state_dir",
        scope: Scope::Node,
        allowed: "an absolute path, outside of the data directory",
        default: "required",
        doc: "Directory for the agent's Raft log, vote and pledge. If it is lost, see docs/members.md.",
    },
    FileKey {
        name: "node.tags",
        scope: Scope::Node,
        allowed: "a table of strings",
        default: "{}",
        doc: "Node tags, shown by `pgctl list` and matched by `/replica?tag_NAME=VALUE`.",
    },
    FileKey {
        name: "node.nofailover",
        scope: Scope::Node,
        allowed: "true or false",
        default: "false",
        doc: "Exclude this node from automatic failover. It can still be promoted manually.",
    },
    FileKey {
        name: "node.overrides",
        scope: Scope::Node,
        allowed: "a list of shared keys",
        default: "[]",
        doc: "Shared keys in which this node differs on purpose, as `pgctl status` names them, such as `hooks.run` or \
         `postgres.parameters.work_mem`. They are not compared with other nodes.",
    },
    FileKey {
        name: "cluster.name",
        scope: Scope::Shared(SharedBy::AllNodes),
        allowed: "1 to 60 characters from a-z A-Z 0-9 _ . -",
        default: "required",
        doc: "Name of the cluster. Use the same value on every node.",
    },
    FileKey {
        name: "cluster.members",
        scope: Scope::Node,
        allowed: "a list of { name, peer, witness }",
        default: "required",
        doc: "Initial members of the cluster, each with the `host:port` of its agent's gRPC listener. Set \
         `witness = true` for a node without PostgreSQL. On a node added later, list the members to \
         contact.",
    },
    FileKey {
        name: "cluster.refuses_clients",
        scope: Scope::Node,
        allowed: "true or false",
        default: "false",
        doc: "Reject client connections until they are explicitly enabled. Used by major version upgrades. \
         Read only at bootstrap.",
    },
    FileKey {
        name: "cluster.awaits_data",
        scope: Scope::Node,
        allowed: "true or false",
        default: "false",
        doc: "Skip `initdb` and wait for `pgctl upgrade` to supply a data directory. Read only at \
         bootstrap.",
    },
    FileKey {
        name: "cluster.join_only",
        scope: Scope::Node,
        allowed: "true or false",
        default: "false",
        doc: "Never bootstrap a new cluster, even with an empty state directory. `pgctl init` and `pgctl join` set it.",
    },
    FileKey {
        name: "cluster.forward_port_offsets",
        scope: Scope::Node,
        allowed: "a list of numbers",
        default: "[]",
        doc: "After a major upgrade, also accept PostgreSQL and HTTP connections on the ports that are lower by \
         these numbers. Set by `pgctl upgrade`.",
    },
    FileKey {
        name: "cluster.follows",
        scope: Scope::Node,
        allowed: "a connection string",
        default: "",
        doc: "Bootstrap a standby cluster that replicates from these servers until `pgctl site promote`. \
         Specify host, port, the user and password of a REPLICATION role, and sslmode with its files. \
         After bootstrap, use `pgctl site follow`.",
    },
    FileKey {
        name: "cluster.follows_slot",
        scope: Scope::Node,
        allowed: "text",
        default: "",
        doc: "Existing physical replication slot to use on the source cluster.",
    },
    FileKey {
        name: "peer.listen",
        scope: Scope::Node,
        allowed: "IP:port",
        default: "0.0.0.0:7432",
        doc: "Listen address for other agents and `pgctl` (TCP) and for the lease (UDP).",
    },
    FileKey {
        name: "peer.advertise",
        scope: Scope::Node,
        allowed: "host:port",
        default: "this node's `peer` in cluster.members",
        doc: "Address at which other agents reach this one. Required if the node is not in \
         `cluster.members` and listens on all addresses.",
    },
    FileKey {
        name: "http.listen",
        scope: Scope::Node,
        allowed: "IP:port",
        default: "0.0.0.0:8008",
        doc: "Listen address for health checks and metrics.",
    },
    FileKey {
        name: "http.advertise",
        scope: Scope::Node,
        allowed: "host:port",
        default: "the host of peer.advertise, the port of http.listen",
        doc: "Address at which other hosts reach the HTTP listener.",
    },
    FileKey {
        name: "http.patroni_compatible",
        scope: Scope::Shared(SharedBy::AllNodes),
        allowed: "true or false",
        default: "false",
        doc: "Return `/history` and `/config` in Patroni's format, and add Patroni's series to `/metrics`.",
    },
    FileKey {
        name: "http.certificate",
        scope: Scope::Node,
        allowed: "an absolute path",
        default: "none: no TLS",
        doc: "PEM certificate, followed by any intermediate certificates. If set, the HTTP port also \
         accepts TLS. Reloaded when the file changes.",
    },
    FileKey {
        name: "http.key",
        scope: Scope::Node,
        allowed: "an absolute path",
        default: "required with http.certificate",
        doc: "PEM private key of the certificate.",
    },
    FileKey {
        name: "security.secret_file",
        scope: Scope::Node,
        allowed: "an absolute path",
        default: "none: authentication on peer.listen is disabled",
        doc: "File with the cluster secret, created by `pgctl secret new`. Agents and `pgctl` use it for \
         mutual authentication and TLS. Install the same file on every node, readable only by the \
         agent and administrators. Reloaded when it changes. To enable it on a running cluster, see \
         [Security](security.md).",
    },
    FileKey {
        name: "security.ca",
        scope: Scope::Node,
        allowed: "an absolute path",
        default: "none",
        doc: "PEM certificates of your own certificate authority (CA), as an alternative to a cluster \
         secret; see [Security](security.md). The CA, certificate and key files are reloaded when they \
         change.",
    },
    FileKey {
        name: "security.certificate",
        scope: Scope::Node,
        allowed: "an absolute path",
        default: "required with security.ca",
        doc: "This node's PEM certificate, followed by any intermediate certificates. Its subjectAltName \
         must include `agent.pgctl.internal`.",
    },
    FileKey {
        name: "security.key",
        scope: Scope::Node,
        allowed: "an absolute path",
        default: "required with security.ca",
        doc: "PEM private key of the certificate.",
    },
    FileKey {
        name: "security.plaintext",
        scope: Scope::Node,
        allowed: "refused or accepted",
        default: "refused",
        doc: "Whether to accept unauthenticated clients, with full privileges. Use `accepted` only while \
         distributing the secret to the agents.",
    },
    FileKey {
        name: "postgres.data_dir",
        scope: Scope::Node,
        allowed: "an absolute path",
        default: "required",
        doc: "PostgreSQL data directory. A node without a `[postgres]` section is a witness.",
    },
    FileKey {
        name: "postgres.bin_dir",
        scope: Scope::Node,
        allowed: "an absolute path",
        default: "the newest version found",
        doc: "Directory containing `postgres`, `initdb`, `pg_basebackup` and `pg_rewind`.",
    },
    FileKey {
        name: "postgres.listen",
        scope: Scope::Node,
        allowed: "IP:port",
        default: "0.0.0.0:5432",
        doc: "Listen address of PostgreSQL.",
    },
    FileKey {
        name: "postgres.advertise",
        scope: Scope::Node,
        allowed: "host:port",
        default: "postgres.listen if that is a specific address; otherwise required",
        doc: "Address at which clients and standbys reach PostgreSQL.",
    },
    FileKey {
        name: "postgres.socket_dir",
        scope: Scope::Node,
        allowed: "an absolute path",
        default: "/run/pgctl",
        doc: "Directory for PostgreSQL's Unix-domain socket.",
    },
    FileKey {
        name: "postgres.adopt_running",
        scope: Scope::Node,
        allowed: "true or false",
        default: "false",
        doc: "At bootstrap, adopt a running server as the primary or a standby without restarting it. From \
         then on, only the agent may start or stop it.",
    },
    FileKey {
        name: "postgres.names",
        scope: Scope::Shared(SharedBy::SiteCandidates),
        allowed: "a list of names and addresses",
        default: "[]",
        doc: "DNS names and IP addresses, such as a virtual IP, to add to the server certificate derived \
         from the cluster secret. `postgres.advertise` and the host name are always included.",
    },
    FileKey {
        name: "postgres.os_user",
        scope: Scope::Node,
        allowed: "a user name",
        default: "the agent's own user",
        doc: "Operating system user that runs PostgreSQL. Needed only if the agent runs as root.",
    },
    FileKey {
        name: "postgres.superuser",
        scope: Scope::Shared(SharedBy::DataNodes),
        allowed: "a role name",
        default: "postgres",
        doc: "Superuser that the agent connects as, over the Unix-domain socket and without a password. \
         This is the role given to `initdb --username`.",
    },
    FileKey {
        name: "postgres.hba",
        scope: Scope::Shared(SharedBy::Candidates),
        allowed: "a list of lines",
        default: "[]",
        doc: "`pg_hba.conf` entries, placed after those required for replication.",
    },
    FileKey {
        name: "postgres.parameters",
        scope: Scope::Shared(SharedBy::Candidates),
        allowed: "a table",
        default: "{}",
        doc: "PostgreSQL parameters, as in `postgresql.conf`. The agent overrides parameters that safety \
         depends on. `pgctl list` and `pgctl explain` report values that do not take effect, and why.",
    },
    FileKey {
        name: "postgres.initdb_options",
        scope: Scope::Node,
        allowed: "a list of long options, such as \"--locale=en_US.UTF-8\"",
        default: "none: UTF8, the locale C.UTF-8, and data checksums",
        doc: "Further options for `initdb`, if this node bootstraps the cluster.",
    },
    FileKey {
        name: "postgres.log_max_bytes",
        scope: Scope::Node,
        allowed: "a size of at least 1MB",
        default: "1GB",
        doc: "Size of the server's log directory above which the oldest logs are deleted. It does not apply to \
         your own `log_directory`.",
    },
    FileKey {
        name: "postgres.environment_file",
        scope: Scope::Shared(SharedBy::DataNodes),
        allowed: "an absolute path",
        default: "none",
        doc: "File of `NAME=VALUE` lines that are added to the environment of PostgreSQL and `pg_rewind`, for \
         `archive_command` and `restore_command`. To apply a change, reload the agent, and then restart PostgreSQL.",
    },
    FileKey {
        name: "postgres.wal_dir",
        scope: Scope::Node,
        allowed: "an absolute path",
        default: "the location used by the previous data directory",
        doc: "Directory on a separate disk for `pg_wal`, applied at bootstrap, reinitialization and \
         restore. Each new data directory gets a subdirectory there and a symbolic link to it.",
    },
    FileKey {
        name: "postgres.tablespace_map",
        scope: Scope::Node,
        allowed: "a table of absolute paths",
        default: "{}",
        doc: "Maps tablespace paths on other nodes to paths on this node: `\"/mnt/fast\" = \"/srv/fast\"`. \
         Applies to new copies of the data directory. Required if nodes share a host.",
    },
    FileKey {
        name: "fencing.kernel_lease",
        scope: Scope::Node,
        allowed: "off, automatic or required",
        default: "automatic",
        doc: "Allow client traffic only while a kernel timer runs. The timer expires before the lease, so \
         the server stops responding even if its agent is frozen. Requires nf_tables and \
         CAP_NET_ADMIN. `automatic`: use it if the host supports it. `required`: the agent does not \
         start without it.",
    },
    FileKey {
        name: "fencing.watchdog",
        scope: Scope::Node,
        allowed: "off, automatic or required",
        default: "off",
        doc: "Arm the watchdog while this node holds the lease, so that the host is reset if the agent \
         hangs or dies. `automatic`: use it if the device exists and the lease timing allows its \
         timeout. `required`: the agent does not start without the device, and the node is not \
         promoted until the watchdog is armed.",
    },
    FileKey {
        name: "fencing.watchdog_device",
        scope: Scope::Node,
        allowed: "an absolute path",
        default: "/dev/watchdog",
        doc: "Watchdog device. The agent needs exclusive use of it, so disable watchdogd and systemd's \
         RuntimeWatchdogSec.",
    },
    FileKey {
        name: "fencing.watchdog_timeout_s",
        scope: Scope::Node,
        allowed: "a duration of 1 to 60 whole seconds (default unit: s)",
        default: "1",
        doc: "Time without a keepalive after which the watchdog resets the host. `--check-config` reports \
         whether the lease timing allows this timeout.",
    },
    FileKey {
        name: "fencing.suspend_s",
        scope: Scope::Shared(SharedBy::Candidates),
        allowed: "a duration of 0 to 60 whole seconds (default unit: s)",
        default: "10",
        doc: "How long an expired lease suspends the primary before it is killed. If the lease is renewed meanwhile, the \
         server resumes with its sessions. 0 kills it at once.",
    },
    FileKey {
        name: "fencing.devices",
        scope: Scope::Shared(SharedBy::AllNodes),
        allowed: "a list of { node, delay_s, and one of: agent with options, command, http }",
        default: "[]",
        doc: "Fence devices that power off other nodes; see [Fencing](fencing.md). Use the same list on \
         every node, because any node may have to fence another. Credentials stay in this file, so \
         make it readable only by the agent.",
    },
    FileKey {
        name: "archive.repositories",
        scope: Scope::Shared(SharedBy::DataNodes),
        allowed: "a list of { name, one of path, s3 = { bucket, prefix, region, endpoint, access_key_id, secret_access_key }, \
         gcs = { bucket, prefix, service_account_file, endpoint, anonymous } and azure = { account, container, prefix, \
         access_key_file, endpoint }, compression, compression_level, at most one of key_file, key_variable and \
         key_command, accept_unencrypted, and retention = { last, within, daily, weekly, monthly, yearly, grace, aside, evidence } }",
        default: "[]",
        doc: "Repositories for archived WAL and base backups; see [Backups](backup.md) and \
         [Object storage](backup.md#object-storage). Every file is \
         written to each repository. Use the same list on every node. If the list is empty, pgctl does \
         not manage archiving. Takes effect at the next server start.",
    },
    FileKey {
        name: "archive.omit_secrets",
        scope: Scope::Shared(SharedBy::DataNodes),
        allowed: "true or false",
        default: "false",
        doc: "Keep the cluster secret, passwords and file contents out of the configuration that is stored in encrypted \
         repositories, as in unencrypted ones. Set it if people have a repository key who must not administer the \
         cluster. [Disaster recovery](disaster-recovery.md) then lists these items instead of restoring them.",
    },
    FileKey {
        name: "archive.workers",
        scope: Scope::Node,
        allowed: "1 to 256",
        default: "a quarter of the cores, and at least 2",
        doc: "Number of threads that read and compress a [base backup](backup.md#speed-and-load) on this node. Each can \
         keep one core busy, at low priority.",
    },
    FileKey {
        name: "rollout.role",
        scope: Scope::Shared(SharedBy::AllNodes),
        allowed: "a role name",
        default: "none: schema changes are refused",
        doc: "Role that `pgctl ddl apply` uses for schema changes, over the Unix-domain socket. Clients of \
         the agent's gRPC port can act with this role's privileges, so restrict access to that port \
         and use the owner of the application's tables, not a superuser. Use the same value on every \
         node.",
    },
    FileKey {
        name: "hooks.run",
        scope: Scope::Shared(SharedBy::SiteCandidates),
        allowed: "a list of { on, command, timeout_s, tries, wait }",
        default: "[]",
        doc: "Commands to run on this node's events: `before-promotion`, `promotion`, `before-demotion`, \
         `demotion`, `before-restart` and `restart`. Hooks run sequentially and receive the event as \
         JSON on standard input. `pgctl events` shows the results. With `wait = true`, the operation \
         waits for the hook, even during a failover.",
    },
    FileKey {
        name: "address.primary",
        scope: Scope::Shared(SharedBy::SiteCandidates),
        allowed: "a list of addresses in CIDR notation",
        default: "[]",
        doc: "Virtual IP (VIP) addresses, such as `10.0.0.100/24`. The primary adds and announces them \
         while it accepts clients. Use the same list on every data node, and set `postgres.listen` to \
         all addresses; see [Connecting clients](clients.md).",
    },
    FileKey {
        name: "address.interface",
        scope: Scope::Node,
        allowed: "the name of an interface",
        default: "required with address.primary",
        doc: "Network interface for the virtual IP addresses.",
    },
    FileKey {
        name: "poolers.pgbouncer",
        scope: Scope::Shared(SharedBy::SiteCandidates),
        allowed: "a list of connection strings",
        default: "[]",
        doc: "PgBouncer admin consoles. A switchover or upgrade cutover pauses these poolers and resumes \
         them when the new primary is ready, so that clients wait instead of failing. If transactions \
         do not finish within 5 seconds, the primary does not change. Use the same list on every node.",
    },
    FileKey {
        name: "log.level",
        scope: Scope::Node,
        allowed: "error, warn, info, debug, trace, or tracing directives",
        default: "info",
        doc: "Log level of the agent.",
    },
    FileKey {
        name: "log.format",
        scope: Scope::Node,
        allowed: "text or json",
        default: "text",
        doc: "Log format of the agent.",
    },
];

/// Returns every key, in documentation order.
pub(super) fn all() -> Vec<Key> {
    let node_keys = KEYS.iter().map(|key| Key {
        scope: key.scope,
        name: key.name.to_owned(),
        allowed: key.allowed.to_owned(),
    });
    let bootstrap_keys = SETTING_KEYS.iter().map(|setting| Key {
        scope: Scope::Cluster,
        name: format!("bootstrap.{}", setting.name),
        allowed: setting.allowed.to_owned(),
    });
    node_keys.chain(bootstrap_keys).collect()
}
