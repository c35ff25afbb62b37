//! Property tests for malformed replies, such as from a broken agent, another version, or a different service. The
//! `mangled` helpers generate randomly corrupted variants of a valid input.
//!
//! An agent reports an error as a gRPC status with the error ID in the metadata key `pgctl-id` and the hint in
//! `pgctl-next-bin`.

use super::{dsn, history, list, status, topology};
use crate::failure::Failure;
use crate::output;
use proptest::prelude::*;
use prost::Message;
use proto::control::{
    Cluster, EpochRecord, FailoverOrder, FenceLayer, Member, PauseState, StonithProof, SwitchoverState,
    SyncSet,
};

/// Returns a cluster with a value in every displayed field.
fn cluster() -> Cluster {
    let member = |name: &str, upstream: &str| Member {
        name: name.to_owned(),
        kind: "data".to_owned(),
        role: "standby".to_owned(),
        state: "silent".to_owned(),
        postgres: format!("{name}:5432"),
        upstream: upstream.to_owned(),
        holder: name == "n1",
        lsn: Some("0/3000148".to_owned()),
        lag_bytes: Some(70_000),
        report_age_ms: Some(61_000),
        lease_left_ms: Some(1_500),
        trouble: "no route".to_owned(),
        guard: Some(FenceLayer::default()),
        kernel_lease: Some(FenceLayer::default()),
        ..Member::default()
    };
    let proof = StonithProof {
        node: "n1".to_owned(),
        exit_code: Some(2),
        output: "Status: OFF".to_owned(),
        at_unix_ms: 1_800_000_000_000,
        ..StonithProof::default()
    };
    Cluster {
        name: "demo".to_owned(),
        epoch: 7,
        holder: "n1".to_owned(),
        members: vec![member("n1", ""), member("n2", "n1:5432"), member("n3", "n2:5432")],
        sync: Some(SyncSet {
            required: 1,
            members: vec!["n2".to_owned()],
            ..SyncSet::default()
        }),
        pause: Some(PauseState::default()),
        switchover: Some(SwitchoverState::default()),
        failover_order: Some(FailoverOrder::default()),
        history: vec![EpochRecord {
            epoch: 7,
            granted_at_unix_ms: 1_800_000_000_000,
            opened_at_unix_ms: Some(1_700_000_000_000),
            may_have_lost_bytes: Some(9),
            stonith: vec![proof],
            ..EpochRecord::default()
        }],
        ..Cluster::default()
    }
}

proptest! {
    #[test]
    fn any_decodable_reply_can_be_displayed(bytes in mangled::bytes(&cluster().encode_to_vec())) {
        let Ok(cluster) = Cluster::decode(bytes.as_slice()) else {
            return Ok(());
        };
        prop_assert!(list::headline(&cluster).contains(&cluster.name));
        // Every row must have one cell per column: 10 in `pgctl list`, and 9 in `pgctl history`.
        prop_assert!(cluster.members.iter().map(list::row).all(|row| row.len() == 10));
        prop_assert_eq!(topology::tree(&cluster).len(), cluster.members.len(), "each member must appear once");
        let narrow = crate::screen::Screen { width: Some(40), height: None };
        prop_assert!(!status::lines(&cluster, &Ok(Vec::new()), narrow).is_empty());
        for record in &cluster.history {
            prop_assert_eq!(&history::row(record)[1], &record.holder);
            for proof in &record.stonith {
                prop_assert!(history::describe_power_off(record.epoch, proof).contains(&proof.device));
            }
        }
        prop_assert!(dsn::hosts(&cluster).len() <= cluster.members.len());
        let json = output::escape_control(&serde_json::to_string_pretty(&cluster).expect("plain data"));
        prop_assert!(serde_json::from_str::<serde_json::Value>(&json).is_ok());
    }

    /// A status counts as an agent's error only if it has an ID, and the ID alone decides whether the outcome is
    /// unknown.
    #[test]
    fn error_id_determines_exit_code(
        code in 0..20_i32,
        message in mangled::any_text(0..40),
        id in proptest::option::of(mangled::text("outcome-unknown")),
        next in proptest::option::of(proptest::collection::vec(any::<u8>(), 0..40)),
    ) {
        let mut status = tonic::Status::new(tonic::Code::from_i32(code), message.clone());
        let id = id.and_then(|id| Some((id.parse::<tonic::metadata::AsciiMetadataValue>().ok()?, id)));
        if let Some((value, _)) = &id {
            status.metadata_mut().insert("pgctl-id", value.clone());
        }
        if let Some(next) = &next {
            let value = tonic::metadata::BinaryMetadataValue::from_bytes(next);
            status.metadata_mut().insert_bin("pgctl-next-bin", value);
        }
        match Failure::from_agent_status(&status) {
            None => prop_assert!(id.is_none_or(|(value, _)| value.to_str().is_err())),
            Some(failure) => {
                let in_doubt = id.is_some_and(|(_, id)| id == "outcome-unknown");
                // Exit code 3 means that the outcome is unknown, and 1 that the request was refused.
                prop_assert_eq!(failure.code(), if in_doubt { 3 } else { 1 });
            }
        }
    }
}
