//! `pgctl topology`: shows the replication tree.

use super::list::{headline, notes, role};
use super::{CommandContext, safety};
use crate::failure::Failure;
use crate::member_fields::MemberFields;
use crate::output::{self, Format, bytes};
use agent_core::view::MemberState;
use proto::control::{Cluster, Member};

/// Show the replication topology as a tree
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pgctl topology
  pgctl topology -o json      # the same document as `pgctl list`; see `upstream`")]
pub struct Args {}

pub async fn run(ctx: &CommandContext, _: &Args) -> Result<(), Failure> {
    let cluster = safety::cluster(&ctx.session).await?;
    if ctx.format == Format::Json {
        return output::json(&cluster);
    }
    output::line(headline(&cluster))?;
    tree(&cluster).iter().try_for_each(output::one_line)
}

/// Renders the members as a tree. Each appears exactly once, even if the reported upstreams are inconsistent.
pub(super) fn tree(cluster: &Cluster) -> Vec<String> {
    let mut lines = Vec::new();
    let mut visited = vec![false; cluster.members.len()];
    let members = &cluster.members;
    // The roots are the primary (`holder`) and any member that streams from no other member.
    let has_upstream = |member: &Member| {
        members
            .iter()
            .any(|other| other.name != member.name && streams_from(member, other))
    };
    for index in 0..members.len() {
        if !visited[index] && (members[index].holder || !has_upstream(&members[index])) {
            branch(members, index, "", "", &mut visited, &mut lines);
        }
    }
    // Standbys whose upstreams form a cycle have no root and are still unvisited.
    for index in 0..members.len() {
        if !visited[index] {
            branch(members, index, "", "", &mut visited, &mut lines);
        }
    }
    lines
}

/// Returns the member from which `member` replicates, if that is not the primary.
pub(super) fn cascades_from<'a>(cluster: &'a Cluster, member: &Member) -> Option<&'a Member> {
    let mut others = cluster.members.iter().filter(|it| it.name != member.name);
    others.find(|other| {
        !other.holder && member.state() == Some(MemberState::Streaming) && streams_from(member, other)
    })
}

fn streams_from(member: &Member, upstream: &Member) -> bool {
    !member.holder && !member.upstream.is_empty() && member.upstream == upstream.postgres
}

/// Appends the lines for `members[index]` and its standbys. `own_indent` precedes its own line, and `inner_indent` the
/// lines below it.
fn branch(
    members: &[Member],
    index: usize,
    own_indent: &str,
    inner_indent: &str,
    visited: &mut [bool],
    lines: &mut Vec<String>,
) {
    visited[index] = true;
    lines.push(format!("{own_indent}{}", label(&members[index])));
    let children: Vec<usize> = (0..members.len())
        .filter(|other| !visited[*other] && streams_from(&members[*other], &members[index]))
        .collect();
    for (position, other) in children.iter().enumerate() {
        let last = position + 1 == children.len();
        let child_indent = format!("{inner_indent}{}", if last { "└─ " } else { "├─ " });
        let inner = format!("{inner_indent}{}", if last { "   " } else { "│  " });
        if !visited[*other] {
            branch(members, *other, &child_indent, &inner, visited, lines);
        }
    }
}

fn label(member: &Member) -> String {
    let mut words = vec![
        member.name.clone(),
        format!("({}, {})", role(member), member.state),
    ];
    if member.in_sync_set {
        words.push("sync".to_owned());
    }
    if let Some(lag) = member.lag_bytes.filter(|lag| *lag > 0) {
        words.push(format!("{} behind", bytes(lag)));
    }
    words.extend(notes(member));
    words.join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a member that streams from `upstream`, or from no member if that is empty. `n1` is always the primary.
    fn member(name: &str, upstream: &str) -> Member {
        Member {
            name: name.to_owned(),
            postgres: format!("{name}:5432"),
            upstream: if upstream.is_empty() {
                String::new()
            } else {
                format!("{upstream}:5432")
            },
            role: "standby".to_owned(),
            state: "streaming".to_owned(),
            voter: true,
            holder: name == "n1",
            ..Member::default()
        }
    }

    fn shape(members: Vec<Member>) -> Vec<String> {
        let lines = tree(&Cluster {
            members,
            ..Cluster::default()
        });
        lines
            .into_iter()
            .map(|line| line.replace(" (standby, streaming)", ""))
            .collect()
    }

    #[test]
    fn a_cascade_is_indented() {
        let members = vec![
            member("n1", ""),
            member("n2", "n1"),
            member("n3", "n2"),
            member("n4", "n1"),
        ];
        assert_eq!(shape(members), ["n1", "├─ n2", "│  └─ n3", "└─ n4"]);
    }

    #[test]
    fn shows_each_member_once_despite_cycles_or_stale_upstreams() {
        let members = vec![
            member("n1", "n2"),
            member("n2", "n3"),
            member("n3", "n2"),
            member("n4", "gone"),
        ];
        assert_eq!(shape(members), ["n1", "n4", "n2", "└─ n3"]);
    }
}
