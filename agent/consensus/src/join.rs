//! Obtains an identity (a cluster UUID and a node ID) for a node that has none, by joining the configured cluster or by
//! bootstrapping it with the other members.
//!
//! * If any member belongs to a cluster, this node asks to join ([`super::admission`] answers).
//! * If all members respond, none belongs to a cluster, and all have the same member list, the first by name (the
//!   founder) bootstraps one ([`super::bootstrap`]). The others wait to be assigned their identities.
//! * Otherwise this node waits, and reports the reasons.

use super::bootstrap;
use super::channels::CallError;
use super::config::{InitialMember, StartConfig};
use super::context::RpcContext;
use super::identity::{FORMAT, Identity, IdentityError};
use super::wire;
use agent_core::cluster::{FEATURE_LEVEL, Member};
use agent_core::ids::NodeId;
use proto::peer::{HelloReply, HelloRequest, JoinRequest, join_reply};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

const HELLO_TIMEOUT: Duration = Duration::from_secs(1);
const JOIN_TIMEOUT: Duration = Duration::from_secs(8);
const RETRY_DELAY: Duration = Duration::from_millis(300);

/// Waits until this node has an identity.
///
/// # Errors
/// The identity could not be written.
pub(super) async fn obtain_identity(context: &RpcContext) -> Result<Arc<Identity>, IdentityError> {
    let mut identity_changes = context.identity_store.watch();
    loop {
        if let Some(identity) = context.identity_store.get() {
            return Ok(identity);
        }
        let round = async {
            let answers = hello_members(context).await;
            match next_step(&context.config, &context.members, &context.members_hash, &answers) {
                NextStep::Wait(reasons) => context.set_wait_reasons(reasons),
                NextStep::Join(addresses) => join_one_of(context, &addresses).await?,
                NextStep::Bootstrap(members) => {
                    let identity = bootstrap::new_identity(members);
                    tracing::info!(cluster = identity.cluster_id, "bootstrapping a new cluster");
                    store_identity(context, identity).await?;
                }
            }
            tokio::time::sleep(RETRY_DELAY).await;
            Ok(())
        };
        tokio::select! {
            done = round => done?,
            // The founder has assigned this node its identity.
            _ = identity_changes.changed() => {}
        }
    }
}

/// Stores `identity`. If another was assigned concurrently, that one stays.
async fn store_identity(context: &RpcContext, identity: Identity) -> Result<(), IdentityError> {
    match context.identity_store.assign(identity).await {
        Ok(()) | Err(IdentityError::AlreadyAssigned(_)) => Ok(()),
        Err(error) => Err(error),
    }
}

/// The reply of each configured member, by name.
type Answers = BTreeMap<String, Result<HelloReply, CallError>>;

async fn hello_members(context: &RpcContext) -> Answers {
    let requests = context.members.iter().map(|member| async move {
        let hello = HelloRequest {
            cluster_name: context.config.cluster_name.clone(),
            from: context.config.member.name.clone(),
        };
        let answer = context.channels.hello(&member.peer, hello, HELLO_TIMEOUT).await;
        (member.name.clone(), answer)
    });
    futures::future::join_all(requests).await.into_iter().collect()
}

#[derive(Debug, PartialEq)]
enum NextStep {
    Wait(Vec<String>),
    /// Ask to join at these addresses, whose agents belong to the cluster.
    Join(Vec<String>),
    /// Bootstrap a cluster of these members, in this order.
    Bootstrap(Vec<Member>),
}

/// What the reply of a configured member shows.
enum Standing {
    /// The member belongs to the cluster with this ID.
    InCluster(String),
    /// The member belongs to no cluster, and has the same member list as this node.
    Unassigned(Member),
}

/// Returns the standing of `member`, or the reason to wait for it.
fn standing_of(
    member: &InitialMember,
    config: &StartConfig,
    members: &[InitialMember],
    members_hash: &str,
    answers: &Answers,
) -> Result<Standing, String> {
    let hello = match answers.get(&member.name) {
        Some(Ok(hello)) => hello,
        Some(Err(error)) => return Err(format!("node \"{}\" does not respond: {error}", member.name)),
        None => return Err(format!("node \"{}\" has not been contacted yet", member.name)),
    };
    let agent = format!(
        "agent at {} (expected to be node \"{}\")",
        member.peer, member.name
    );
    if hello.cluster_name != config.cluster_name {
        return Err(format!(
            "{agent} belongs to cluster \"{}\", not \"{}\"; correct cluster.name or cluster.members",
            hello.cluster_name, config.cluster_name
        ));
    }
    if hello.name != member.name {
        return Err(format!(
            "{agent} is named \"{}\"; correct node.name or cluster.members",
            hello.name
        ));
    }
    // The start ID is unique to a process, so another agent answered under this node's name.
    if member.name == config.member.name && hello.start_id != config.start_id {
        return Err(format!(
            "{agent} is not this agent; node names must be unique, so correct node.name or peer.listen"
        ));
    }
    if !hello.cluster_id.is_empty() {
        return Ok(Standing::InCluster(hello.cluster_id.clone()));
    }
    if hello.members_hash != members_hash {
        let theirs = hello
            .members
            .iter()
            .map(|other| (&other.name, &other.peer, other.witness));
        let ours = members.iter().map(|mine| (&mine.name, &mine.peer, mine.witness));
        return Err(format!(
            "node \"{}\" has a different member list: it has {}, this node has {}",
            member.name,
            format_members(theirs),
            format_members(ours),
        ));
    }
    wire::from_json::<Member>(&hello.member, "member")
        .map(Standing::Unassigned)
        .map_err(|error| format!("{agent} sent an invalid response: {error}"))
}

/// Decides the next step from the replies. It is pure, so that each case can be tested. `members` is the configured
/// member list, sorted by name, and `members_hash` is its hash.
fn next_step(
    config: &StartConfig,
    members: &[InitialMember],
    members_hash: &str,
    answers: &Answers,
) -> NextStep {
    let me = &config.member.name;
    let mut reasons = Vec::new();
    // The addresses of the members in each cluster, by its ID.
    let mut clusters: BTreeMap<String, Vec<String>> = BTreeMap::new();
    let mut unassigned: Vec<Member> = Vec::new();
    // The first of the unassigned members.
    let mut founder: Option<&String> = None;
    for member in members {
        match standing_of(member, config, members, members_hash, answers) {
            Ok(Standing::InCluster(id)) => clusters.entry(id).or_default().push(member.peer.clone()),
            Ok(Standing::Unassigned(addresses)) => {
                founder = founder.or(Some(&member.name));
                unassigned.push(addresses);
            }
            Err(reason) => reasons.push(reason),
        }
    }
    // A lost machine that has started again still answers for the cluster that a recovery has replaced.
    let replies = answers.values().flatten();
    for former in replies.flat_map(|hello| &hello.former_cluster_ids) {
        clusters.remove(former);
    }
    // Join an existing cluster, provided that there is only one. Unresponsive members do not prevent that.
    if clusters.len() > 1 {
        for (cluster, addresses) in clusters {
            reasons.push(format!("cluster {cluster} includes {}", addresses.join(", ")));
        }
        reasons.push("the members belong to different clusters: correct cluster.members".to_owned());
        return NextStep::Wait(reasons);
    }
    if let Some(addresses) = clusters.into_values().next() {
        return NextStep::Join(addresses);
    }
    // No cluster exists yet. Bootstrapping one requires that there is no reason to wait.
    if !members.iter().any(|member| member.name == *me) {
        reasons.push(format!(
            "no member belongs to a cluster yet, and node \"{me}\" can only join one because it is not in \
             its own member list"
        ));
    }
    if config.join_only {
        reasons.push(
            "no listed member belongs to a cluster, and cluster.join_only is set; run \"pgctl init\" on a working node, \
             and the \"pgctl join\" command that it prints on this one"
                .to_owned(),
        );
    }
    if !reasons.is_empty() {
        return NextStep::Wait(reasons);
    }
    match founder {
        Some(founder) if founder == me => NextStep::Bootstrap(unassigned),
        Some(founder) => NextStep::Wait(vec![format!(
            "node \"{founder}\" will bootstrap the cluster because its name sorts first"
        )]),
        None => NextStep::Wait(vec!["the member list is empty: set cluster.members".to_owned()]),
    }
}

fn format_members<'a>(members: impl Iterator<Item = (&'a String, &'a String, bool)>) -> String {
    let each: Vec<String> = members
        .map(|(name, peer, witness)| format!("{name}={peer}{}", if witness { " (witness)" } else { "" }))
        .collect();
    format!("[{}]", each.join(", "))
}

/// Sends a join request to each member in turn, until one admits this node.
async fn join_one_of(context: &RpcContext, addresses: &[String]) -> Result<(), IdentityError> {
    let mut reasons = BTreeSet::new();
    for address in addresses {
        let request = JoinRequest {
            cluster_name: context.config.cluster_name.clone(),
            member: wire::to_json(&context.config.member),
            start_id: context.config.start_id,
            // The request comes directly from the joining node, and no member has forwarded it.
            passed_on: false,
            feature_level: FEATURE_LEVEL,
        };
        let reply = context
            .channels
            .call(address, JOIN_TIMEOUT, |mut peer| async move {
                peer.join(request).await
            })
            .await;
        match reply.map(|reply| reply.answer) {
            Ok(Some(join_reply::Answer::Admitted(admission))) => {
                tracing::info!(
                    cluster = admission.cluster_id,
                    node = admission.node_id,
                    "joining the cluster"
                );
                let identity = Identity {
                    format: FORMAT,
                    cluster_id: admission.cluster_id,
                    node_id: NodeId(admission.node_id),
                    name: context.config.member.name.clone(),
                    founding_members: BTreeMap::new(),
                    founder: false,
                };
                return store_identity(context, identity).await;
            }
            Ok(Some(join_reply::Answer::Refused(why) | join_reply::Answer::Later(why))) => {
                reasons.insert(why);
            }
            Ok(None) => {
                reasons.insert(format!("unrecognized response from {address}"));
            }
            Err(error) => {
                reasons.insert(error.to_string());
            }
        }
    }
    context.set_wait_reasons(reasons.into_iter().collect());
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::RaftTiming;
    use agent_core::cluster::{MemberKind, Settings};

    const HASH: &str = "the list of n1, n2 and n3";

    fn members() -> Vec<InitialMember> {
        ["n1", "n2", "n3"]
            .map(|name| InitialMember {
                name: name.into(),
                peer: format!("{name}:7432"),
                witness: false,
            })
            .to_vec()
    }

    fn member(name: &str) -> Member {
        Member {
            name: name.into(),
            kind: MemberKind::Data,
            peer: format!("{name}:7432"),
            http: format!("{name}:8008"),
            postgres: format!("{name}:5432"),
            tags: BTreeMap::new(),
            nofailover: false,
        }
    }

    fn config(name: &str) -> StartConfig {
        StartConfig {
            state_dir: "/nowhere".into(),
            cluster_name: "c".into(),
            member: member(name),
            members: members(),
            settings: Settings::default(),
            refuses_clients: false,
            awaits_data: false,
            has_data: false,
            answers_udp_probes: false,
            join_only: false,
            follows: None,
            timing: Some(RaftTiming::LAN),
            start_id: start_id(name),
            connector: Default::default(),
        }
    }

    /// Returns an arbitrary start ID that differs between the test nodes.
    fn start_id(name: &str) -> u64 {
        name.bytes().map(u64::from).sum()
    }

    fn unassigned_reply(name: &str) -> HelloReply {
        HelloReply {
            cluster_name: "c".into(),
            name: name.into(),
            members_hash: HASH.into(),
            start_id: start_id(name),
            member: wire::to_json(&member(name)),
            ..HelloReply::default()
        }
    }

    /// Returns the next step of `me` for the three members' replies after `change`.
    fn next_of(me: &str, change: impl Fn(&mut Answers)) -> NextStep {
        let mut answers: Answers = ["n1", "n2", "n3"]
            .map(|name| (name.to_owned(), Ok(unassigned_reply(name))))
            .into();
        change(&mut answers);
        next_step(&config(me), &members(), HASH, &answers)
    }

    fn unreachable() -> CallError {
        CallError::Unreachable {
            address: "peer:7432".into(),
            detail: "connection refused".into(),
        }
    }

    fn reply<'a>(answers: &'a mut Answers, name: &str) -> &'a mut HelloReply {
        answers
            .get_mut(name)
            .and_then(|answer| answer.as_mut().ok())
            .expect("the member has a successful reply")
    }

    fn assert_waits_because(next: NextStep, part: &str) {
        match next {
            NextStep::Wait(reasons) if reasons.iter().any(|reason| reason.contains(part)) => {}
            other => panic!("not waiting because of {part:?}: {other:?}"),
        }
    }

    #[test]
    fn first_member_bootstraps_when_all_agree() {
        assert_eq!(
            next_of("n1", |_| ()),
            NextStep::Bootstrap(vec![member("n1"), member("n2"), member("n3")])
        );
        assert_waits_because(next_of("n2", |_| ()), "\"n1\" will bootstrap");
        assert_waits_because(next_of("n3", |_| ()), "\"n1\" will bootstrap");
    }

    #[test]
    fn no_bootstrap_if_a_member_is_silent_or_disagrees() {
        for silent in ["n2", "n3"] {
            let next = next_of("n1", |answers| {
                drop(answers.insert(silent.into(), Err(unreachable())))
            });
            assert_waits_because(next, &format!("\"{silent}\" does not respond: {}", unreachable()));
        }
        assert_waits_because(
            next_of("n1", |answers| drop(answers.remove("n3"))),
            "\"n3\" has not been contacted",
        );
        assert_waits_because(
            next_of("n1", |answers| {
                reply(answers, "n2").members_hash = "another".into()
            }),
            "\"n2\" has a different member list",
        );
        assert_waits_because(
            next_of("n1", |answers| reply(answers, "n2").cluster_name = "d".into()),
            "belongs to cluster \"d\"",
        );
        assert_waits_because(
            next_of("n1", |answers| reply(answers, "n2").name = "n7".into()),
            "is named \"n7\"",
        );
        assert_waits_because(
            next_of("n1", |answers| reply(answers, "n1").start_id = 99),
            "is not this agent",
        );
        assert_waits_because(
            next_of("n1", |answers| reply(answers, "n3").member = b"?".to_vec()),
            "invalid response",
        );
    }

    #[test]
    fn a_member_of_a_cluster_is_joined_even_while_others_are_silent() {
        let next = next_of("n1", |answers| {
            reply(answers, "n3").cluster_id = "id".into();
            answers.insert("n2".into(), Err(unreachable()));
        });
        assert_eq!(next, NextStep::Join(vec!["n3:7432".into()]));
    }

    #[test]
    fn members_of_two_clusters_block_joining() {
        let next = next_of("n1", |answers| {
            reply(answers, "n2").cluster_id = "one".into();
            reply(answers, "n3").cluster_id = "two".into();
        });
        assert_waits_because(next, "cluster two includes n3:7432");
    }

    #[test]
    fn a_member_of_a_replaced_cluster_is_ignored() {
        let next = next_of("n1", |answers| {
            reply(answers, "n2").cluster_id = "lost".into();
            reply(answers, "n3").cluster_id = "recovered".into();
            reply(answers, "n3").former_cluster_ids = vec!["lost".into()];
        });
        assert_eq!(next, NextStep::Join(vec!["n3:7432".into()]));
    }

    #[test]
    fn a_node_outside_the_list_only_joins() {
        assert_waits_because(next_of("n9", |_| ()), "can only join");
        let joined = next_of("n9", |answers| reply(answers, "n1").cluster_id = "id".into());
        assert_eq!(joined, NextStep::Join(vec!["n1:7432".into()]));
    }
}
