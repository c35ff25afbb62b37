//! Byte offsets in the files whose layout depends on the major version, on a 64-bit machine.
//!
//! `agent/tests/postgres_contract/interfaces` checks them against each supported version.

/// Offsets in `global/pg_control`, PostgreSQL's `ControlFileData`. The constants apply to all versions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ControlLayout {
    pub min_recovery: usize,
    pub min_recovery_timeline: usize,
    pub max_connections: usize,
    pub max_worker_processes: usize,
    pub max_wal_senders: usize,
    pub max_prepared_transactions: usize,
    pub max_locks_per_transaction: usize,
    pub data_page_size: usize,
    pub wal_page_size: usize,
    pub segment_size: usize,
    pub checksum_version: usize,
    /// The CRC covers all bytes before it.
    pub crc: usize,
}

impl ControlLayout {
    pub const SYSTEM_ID: usize = 0;
    pub const VERSION: usize = 8;
    pub const STATE: usize = 16;
    pub const CHECKPOINT: usize = 32;
    pub const REDO: usize = 40;
    pub const TIMELINE: usize = 48;

    /// Each known `PG_CONTROL_VERSION` with its layout. PostgreSQL 13 to 16 use 1300.
    pub const ALL: [(u32, ControlLayout); 4] = [
        (1300, SINCE_13),
        (1700, SINCE_13),
        (1800, ControlLayout { crc: 292, ..SINCE_13 }),
        (1905, SINCE_19),
    ];

    /// Returns the layout for the number at [`Self::VERSION`], if it is known.
    #[must_use]
    pub fn of(version: u32) -> Option<ControlLayout> {
        let known = Self::ALL.iter().find(|(known, _)| *known == version);
        known.map(|(_, layout)| *layout)
    }
}

/// The parameters that a recovery may need as high as the primary had them, in the order of `xl_parameter_change`.
pub const LIMITS: [&str; 5] = [
    "max_connections",
    "max_worker_processes",
    "max_wal_senders",
    "max_prepared_transactions",
    "max_locks_per_transaction",
];

/// Returns the parameter that limits the replication origins whose progress a server tracks, also during recovery.
#[must_use]
pub fn origin_limit(major: u32) -> &'static str {
    match major {
        18.. => "max_active_replication_origins",
        _ => "max_replication_slots",
    }
}

/// Returns each of [`LIMITS`] with its value in the content of a control file. During recovery, that is the value which
/// the primary had at the replayed position.
#[must_use]
pub fn recorded_limits(control: &[u8]) -> Option<Vec<(&'static str, u32)>> {
    let word = |at: usize| Some(u32::from_ne_bytes(*control.get(at..)?.first_chunk()?));
    let layout = ControlLayout::of(word(ControlLayout::VERSION)?)?;
    let offsets = [
        layout.max_connections,
        layout.max_worker_processes,
        layout.max_wal_senders,
        layout.max_prepared_transactions,
        layout.max_locks_per_transaction,
    ];
    let limits = LIMITS.into_iter().zip(offsets);
    limits.map(|(name, at)| Some((name, word(at)?))).collect()
}

const SINCE_13: ControlLayout = ControlLayout {
    min_recovery: 136,
    min_recovery_timeline: 144,
    max_connections: 180,
    max_worker_processes: 184,
    max_wal_senders: 188,
    max_prepared_transactions: 192,
    max_locks_per_transaction: 196,
    data_page_size: 216,
    wal_page_size: 224,
    segment_size: 228,
    checksum_version: 252,
    crc: 288,
};

const SINCE_19: ControlLayout = ControlLayout {
    min_recovery: 144,
    min_recovery_timeline: 152,
    max_connections: 188,
    max_worker_processes: 192,
    max_wal_senders: 196,
    max_prepared_transactions: 200,
    max_locks_per_transaction: 204,
    data_page_size: 224,
    wal_page_size: 236,
    segment_size: 240,
    checksum_version: 268,
    crc: 308,
};

/// Offsets in `pg_replslot/NAME/state`, PostgreSQL's `ReplicationSlotOnDisk`.
pub mod slot {
    use std::ops::Range;

    pub const CHECKSUM: Range<usize> = 4..8;
    /// The checksum covers everything from this field on.
    pub const VERSION: Range<usize> = 8..12;
    pub const DATABASE: Range<usize> = 80..84;
    /// Zero unless the slot is temporary or still being created.
    pub const PERSISTENCY: Range<usize> = 84..88;
    pub const CATALOG_XMIN: Range<usize> = 92..96;
    pub const RESTART_LSN: Range<usize> = 96..104;
    /// Zero for a valid slot.
    pub const INVALIDATED: Range<usize> = 104..108;
    /// From PostgreSQL 14 on.
    pub const TWO_PHASE_AT: Range<usize> = 120..128;
    /// The format version of PostgreSQL 17 to 19, which has the two flags below.
    pub const FAILOVER_FORMAT_VERSION: u32 = 5;
    pub const SYNCED: usize = 193;
    pub const FAILOVER: usize = 194;
}

/// Returns `XLP_FIRST_IS_OVERWRITE_CONTRECORD` for a WAL page with this magic number. The flag means that the server
/// crashed within a record, and has abandoned it.
///
/// PostgreSQL 19 moved it to a bit that earlier versions set on most pages.
#[must_use]
pub fn overwrite_contrecord_flag(page_magic: u16) -> u16 {
    const MAGIC_OF_18: u16 = 0xD118;
    if page_magic > MAGIC_OF_18 { 4 } else { 8 }
}
