//! Encodes status reports for other agents, without the details that the recipient already has.
//!
//! Most of a report rarely changes. Each version of those details has a random ID, and each message lists the IDs that
//! its sender knows. An agent that lists none, such as an older one, gets complete reports.
//!
//! A message has either the complete report in its field `report`, or the report without its details in
//! `DetailsVersion::rest`. The other field is empty.

use super::peers::PeerError;
use agent_core::ids::NodeId;
use agent_core::readiness::{Readiness, ServerProfile};
use agent_core::reason::Reason;
use agent_core::shared::Shared;
use agent_core::shared_config::ConfigDigests;
use agent_core::view::{ArchiveReport, FencingReport, NodeReport};
use parking_lot::Mutex;
use proto::supervision::DetailsVersion;
use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::mem::take;

/// The fields of a [`NodeReport`] that rarely change.
#[derive(Clone, PartialEq)]
struct Details {
    explain: Vec<Reason>,
    fencing: Option<FencingReport>,
    archive: Option<ArchiveReport>,
    readiness: Option<Readiness>,
    profile: Option<Shared<ServerProfile>>,
    config: Option<Shared<ConfigDigests>>,
}

impl Details {
    /// Removes the details from `report`, and returns them.
    fn take_from(report: &mut NodeReport) -> Details {
        Details {
            explain: take(&mut report.explain),
            fencing: report.fencing.take(),
            archive: report.archive.take(),
            readiness: report.readiness.take(),
            profile: report.profile.take(),
            config: report.config.take(),
        }
    }

    fn put_into(self, report: &mut NodeReport) {
        report.explain = self.explain;
        report.fencing = self.fencing;
        report.archive = self.archive;
        report.readiness = self.readiness;
        report.profile = self.profile;
        report.config = self.config;
    }
}

/// One version of a node's details.
struct KnownDetails {
    id: u64,
    details: Details,
}

/// The details of each node's report that this agent has last sent or received.
#[derive(Default)]
pub(super) struct ReportCodec {
    latest: Mutex<BTreeMap<NodeId, KnownDetails>>,
}

impl ReportCodec {
    /// Returns the IDs of the details that other agents may omit.
    pub(super) fn known(&self) -> Vec<u64> {
        self.latest.lock().values().map(|known| known.id).collect()
    }

    /// Returns the fields `report` and `details` of a message to an agent that has the details `known`.
    pub(super) fn encode(
        &self,
        mut report: NodeReport,
        known: &[u64],
    ) -> serde_json::Result<(Vec<u8>, Option<DetailsVersion>)> {
        let details = Details::take_from(&mut report);
        let id = self.id_of(report.node, &details);
        if known.contains(&id) {
            let rest = serde_json::to_vec(&report)?;
            return Ok((Vec::new(), Some(DetailsVersion { id, rest })));
        }
        details.put_into(&mut report);
        Ok((
            serde_json::to_vec(&report)?,
            Some(DetailsVersion { id, rest: Vec::new() }),
        ))
    }

    /// Returns the ID of the details of `node`. Changed details get a new random ID.
    fn id_of(&self, node: NodeId, details: &Details) -> u64 {
        let mut latest = self.latest.lock();
        if let Some(known) = latest.get(&node)
            && known.details == *details
        {
            return known.id;
        }
        let id = RandomState::new().hash_one(());
        latest.insert(
            node,
            KnownDetails {
                id,
                details: details.clone(),
            },
        );
        id
    }

    /// Returns the complete report. Older agents send no `version`.
    pub(super) fn decode(
        &self,
        complete: &[u8],
        version: Option<DetailsVersion>,
    ) -> Result<NodeReport, PeerError> {
        let Some(DetailsVersion { id, rest }) = version else {
            return Ok(serde_json::from_slice(complete)?);
        };
        let has_details = rest.is_empty();
        let mut report: NodeReport = serde_json::from_slice(if has_details { complete } else { &rest })?;
        let mut latest = self.latest.lock();
        if has_details {
            let details = Details::take_from(&mut report);
            latest.insert(report.node, KnownDetails { id, details });
        }
        match latest.get(&report.node) {
            Some(known) if known.id == id => known.details.clone().put_into(&mut report),
            _ => return Err(PeerError::UnknownDetails),
        }
        Ok(report)
    }

    /// Forgets the nodes that are no longer members.
    pub(super) fn retain_members(&self, is_member: impl Fn(NodeId) -> bool) {
        self.latest.lock().retain(|node, _| is_member(*node));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(applied: u64, is_archiving: bool) -> NodeReport {
        let json = serde_json::json!({
            "node": 1, "incarnation": 1, "pledge": 0, "applied": applied, "explain": [], "agent_version": "",
            "voter": agent_core::view::VoterReport::default(),
            "archive": is_archiving.then(ArchiveReport::default),
        });
        serde_json::from_value(json).expect("a report")
    }

    /// Returns whether the report was sent with its details.
    fn send(from: &ReportCodec, to: &ReportCodec, report: &NodeReport) -> bool {
        let (complete, version) = from.encode(report.clone(), &to.known()).expect("JSON");
        assert_eq!(to.decode(&complete, version).expect("a report"), *report);
        !complete.is_empty()
    }

    #[test]
    fn details_cross_each_link_once_for_each_change() {
        let [node, leader, follower] = [(); 3].map(|()| ReportCodec::default());
        for (applied, is_archiving, is_new) in [
            (1, true, true),
            (2, true, false),
            (3, false, true),
            (4, true, true),
        ] {
            let report = report(applied, is_archiving);
            assert_eq!(send(&node, &leader, &report), is_new);
            assert_eq!(send(&leader, &follower, &report), is_new);
        }
    }

    #[test]
    fn missing_details_are_an_error_for_new_and_old_agents() {
        let (node, restarted) = (ReportCodec::default(), ReportCodec::default());
        let (complete, _) = node.encode(report(1, true), &[]).expect("JSON");
        assert_eq!(
            restarted.decode(&complete, None).expect("a report"),
            report(1, true)
        );
        let (complete, version) = node.encode(report(2, true), &node.known()).expect("JSON");
        assert!(matches!(
            restarted.decode(&complete, version),
            Err(PeerError::UnknownDetails)
        ));
        assert!(serde_json::from_slice::<NodeReport>(&complete).is_err());
    }
}
