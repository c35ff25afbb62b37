//! Encodes status reports for other agents, without the details that the recipient already has.
//!
//! Most of a report rarely changes. Each version of those details has a random ID, and each message lists the IDs that
//! its sender knows. An agent that lists none, such as an older one, gets complete reports.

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
use std::mem::swap;

/// The fields of a [`NodeReport`] that rarely change.
#[derive(Clone, Default, PartialEq)]
struct Details {
    explain: Vec<Reason>,
    fencing: Option<FencingReport>,
    archive: Option<ArchiveReport>,
    readiness: Option<Readiness>,
    profile: Option<Shared<ServerProfile>>,
    config: Option<Shared<ConfigDigests>>,
}

impl Details {
    /// Puts these details into `report`, and returns those that it had.
    fn exchange(mut self, report: &mut NodeReport) -> Details {
        swap(&mut self.explain, &mut report.explain);
        swap(&mut self.fencing, &mut report.fencing);
        swap(&mut self.archive, &mut report.archive);
        swap(&mut self.readiness, &mut report.readiness);
        swap(&mut self.profile, &mut report.profile);
        swap(&mut self.config, &mut report.config);
        self
    }
}

/// The details of each node's report that this agent has last sent or received, with their ID.
#[derive(Default)]
pub(super) struct ReportCodec(Mutex<BTreeMap<NodeId, (u64, Details)>>);

impl ReportCodec {
    /// Returns the IDs of the details that other agents may omit.
    pub(super) fn known(&self) -> Vec<u64> {
        self.0.lock().values().map(|(id, _)| *id).collect()
    }

    /// Returns the fields `report` and `details` of a message to an agent that has the details `known`.
    pub(super) fn encode(
        &self,
        mut report: NodeReport,
        known: &[u64],
    ) -> serde_json::Result<(Vec<u8>, Option<DetailsVersion>)> {
        let details = Details::default().exchange(&mut report);
        let mut latest = self.0.lock();
        let unchanged = latest.get(&report.node).filter(|(_, last)| *last == details);
        let id = unchanged.map(|(id, _)| *id).unwrap_or_else(|| {
            let id = RandomState::new().hash_one(());
            latest.insert(report.node, (id, details.clone()));
            id
        });
        drop(latest);
        if known.contains(&id) {
            let rest = serde_json::to_vec(&report)?;
            return Ok((Vec::new(), Some(DetailsVersion { id, rest })));
        }
        details.exchange(&mut report);
        Ok((
            serde_json::to_vec(&report)?,
            Some(DetailsVersion { id, rest: Vec::new() }),
        ))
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
        let mut report: NodeReport = serde_json::from_slice(if rest.is_empty() { complete } else { &rest })?;
        let mut latest = self.0.lock();
        if rest.is_empty() {
            latest.insert(report.node, (id, Details::default().exchange(&mut report)));
        }
        let known = latest.get(&report.node).filter(|(known, _)| *known == id);
        known
            .ok_or(PeerError::UnknownDetails)?
            .1
            .clone()
            .exchange(&mut report);
        Ok(report)
    }

    /// Forgets the nodes that are no longer members.
    pub(super) fn retain_members(&self, is_member: impl Fn(NodeId) -> bool) {
        self.0.lock().retain(|node, _| is_member(*node));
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
