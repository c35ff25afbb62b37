//! Converts the Raft messages whose released format holds less than openraft's types.
//!
//! Agents of different versions share a cluster during a rolling upgrade, so the format is fixed. Each missing value is
//! derived from what the recipient knows, or else left unknown.

use super::types::{LogId, RaftTypes, Vote};
use super::wire::{self, WireError};
use openraft::raft::{AppendError, AppendResult, VoteRequest};
use proto::peer;
use proto::peer::append_reply::Outcome;

/// Encodes a follower's reply. A follower accepts all entries of a request or none, so the leader needs no log ID.
pub(super) fn encode_append_reply(result: &AppendResult<RaftTypes>) -> peer::AppendReply {
    let outcome = match result {
        Ok(_) => Outcome::Success(peer::Done {}),
        Err(AppendError::Conflict { .. }) => Outcome::Conflict(peer::Done {}),
        Err(AppendError::HigherVote(vote)) => Outcome::HigherVote(wire::encode_vote(vote)),
    };
    peer::AppendReply {
        outcome: Some(outcome),
    }
}

/// Decodes the reply to a request with the entries after `previous`, up to and including `last`.
pub(super) fn decode_append_reply(
    reply: peer::AppendReply,
    previous: Option<LogId>,
    last: Option<LogId>,
) -> Result<AppendResult<RaftTypes>, WireError> {
    let invalid = |why: &str| WireError::Unreadable {
        what: "outcome",
        why: why.to_owned(),
    };
    Ok(match wire::required(reply.outcome, "outcome")? {
        Outcome::Success(_) => Ok(last),
        Outcome::Partial(partial) => {
            let matching = partial.matching.map(wire::decode_log_id).transpose()?;
            let index = |id: Option<LogId>| id.map(|id| id.index);
            if !(previous..=last).contains(&matching)
                || !(index(previous)..=index(last)).contains(&index(matching))
            {
                return Err(invalid("the acknowledged entry is not part of the request"));
            }
            Ok(matching)
        }
        Outcome::Conflict(_) => Err(AppendError::Conflict {
            log_id: previous.ok_or_else(|| invalid("a request without a previous entry cannot conflict"))?,
            // Without a hint, the leader searches for the common entry. An empty hint would declare the log empty.
            hint: None,
        }),
        Outcome::HigherVote(vote) => Err(AppendError::HigherVote(wire::decode_vote(vote)?)),
    })
}

/// Decodes a vote or pre-vote request for a node whose current vote is `own_vote`.
///
/// The message marks a leadership transfer, but does not name the leader that requested it. A successor campaigns in
/// the term after that leader's. So the transfer overrides this node's leader lease only if the node follows a leader
/// of the preceding term, and a delayed request does not depose the leader of a later term.
pub(super) fn decode_vote_request(
    request: &peer::VoteRequest,
    own_vote: Vote,
) -> Result<VoteRequest<RaftTypes>, WireError> {
    let vote = wire::decode_vote(wire::required(request.vote, "vote")?)?;
    let succeeds_own_leader = own_vote.committed && own_vote.leader_id.term + 1 == vote.leader_id.term;
    Ok(VoteRequest {
        vote,
        last_log_id: request.last_log.map(wire::decode_log_id).transpose()?,
        leadership_transfer_from: (request.leadership_transfer && succeeds_own_leader).then_some(own_vote),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::LeaderId;
    use openraft::raft::ConflictHint;
    use prost::Message;

    fn id(term: u64, index: u64) -> LogId {
        LogId::new(LeaderId { term, node_id: 1 }, index)
    }

    #[test]
    fn append_replies_keep_the_released_bytes() {
        let (previous, last) = (id(2, 7), id(3, 9));
        let conflict = |hint| {
            Err(AppendError::Conflict {
                log_id: previous,
                hint,
            })
        };
        let higher = Err(AppendError::HigherVote(Vote::new_committed(4, 2)));
        let cases: [(AppendResult<RaftTypes>, &[u8]); 3] = [
            (Ok(Some(last)), &[0x0a, 0]),
            (conflict(None), &[0x1a, 0]),
            (higher, &[0x22, 6, 0x08, 4, 0x10, 2, 0x18, 1]),
        ];
        for (result, bytes) in cases {
            assert_eq!(encode_append_reply(&result).encode_to_vec(), bytes);
            let reply = peer::AppendReply::decode(bytes).expect("a valid message");
            assert_eq!(decode_append_reply(reply, Some(previous), Some(last)), Ok(result));
        }
        let with_hint = conflict(Some(ConflictHint::new(vec![id(1, 3)])));
        assert_eq!(encode_append_reply(&with_hint).encode_to_vec(), [0x1a, 0]);
    }

    #[test]
    fn rejects_append_reply_that_contradicts_the_request() {
        let decode =
            |outcome, previous| decode_append_reply(peer::AppendReply { outcome }, previous, Some(id(3, 9)));
        let partial = |matching: Option<LogId>| {
            let matching = matching.as_ref().map(wire::encode_log_id);
            decode(
                Some(Outcome::Partial(peer::PartialSuccess { matching })),
                Some(id(2, 7)),
            )
        };
        assert_eq!(partial(Some(id(2, 8))), Ok(Ok(Some(id(2, 8)))));
        for outside in [
            None,
            Some(id(2, 6)),
            Some(id(2, 10)),
            Some(id(3, 1)),
            Some(id(4, 8)),
        ] {
            assert!(partial(outside).is_err(), "{outside:?}");
        }
        assert!(decode(Some(Outcome::Conflict(peer::Done {})), None).is_err());
        assert!(decode(None, None).is_err());
    }

    #[test]
    fn transfer_overrides_only_the_leader_of_the_preceding_term() {
        let authorized_by = |own_vote, leadership_transfer| {
            let request = peer::VoteRequest {
                route: None,
                vote: Some(wire::encode_vote(&Vote::new(5, 2))),
                last_log: None,
                leadership_transfer,
            };
            let decoded = decode_vote_request(&request, own_vote).expect("a valid request");
            decoded.leadership_transfer_from
        };
        let leader = Vote::new_committed(4, 1);
        assert_eq!(authorized_by(leader, true), Some(leader));
        assert_eq!(authorized_by(leader, false), None);
        for other in [
            Vote::new_committed(3, 1),
            Vote::new_committed(5, 1),
            Vote::new(4, 1),
        ] {
            assert_eq!(authorized_by(other, true), None, "{other}");
        }
    }
}
