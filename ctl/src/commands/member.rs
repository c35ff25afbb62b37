//! `pgctl member`: manages the cluster's membership.

use super::CommandContext;
use super::effect::{self, Effect};
use super::pause::report;
use crate::failure::Failure;
use crate::output::{self, Format, confirm, or_dash, text_or_dash};
use crate::session::{Client, Intent, Session};
use crate::wall_time::{ExpiryArgs, format_duration};
use clap::{Subcommand, ValueEnum};
use proto::control::{AddMemberRequest, MaintenanceRequest, Member, RemoveMemberRequest, TagMemberRequest};
use std::time::Duration;

/// The timeout for a removal request. It is longer than an agent takes to complete or abandon the removal.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(100);

/// Add, remove, list and tag members, or set maintenance mode
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pgctl member list
  pgctl member add n4 --peer 10.0.0.4:7432     # then start its agent
  pgctl member tag n3 nosync=true
  pgctl member maintenance n3 on
  pgctl member remove n3")]
pub struct Args {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// List members with their IDs and addresses
    #[command(after_help = "Examples:\n  pgctl member list -o json")]
    List,
    /// Add a node to the cluster, before or after starting its agent
    #[command(after_help = "\
Examples:
  pgctl member add n4 --peer 10.0.0.4:7432
  pgctl member add w2 --peer 10.0.0.9:7432 --witness")]
    Add {
        /// Node name, as set in its node.toml
        name: String,
        /// gRPC address of the node's agent
        #[arg(long, value_name = "HOST:PORT")]
        peer: String,
        /// Add a witness, which votes but does not run PostgreSQL
        #[arg(long)]
        witness: bool,
        /// Never promote the node automatically
        #[arg(long)]
        nofailover: bool,
        /// Tag to set (repeatable)
        #[arg(long = "tag", value_name = "NAME=VALUE")]
        tags: Vec<String>,
    },
    /// Remove a node from the cluster permanently, keeping its data directory
    #[command(after_help = "Examples:\n  pgctl member remove n3 --yes")]
    Remove {
        /// Node to remove
        #[arg(value_name = "NODE")]
        name: String,
        /// Do not prompt for confirmation
        #[arg(long, short = 'y')]
        yes: bool,
    },
    /// Turn maintenance mode on or off; it excludes a node from all automatic decisions
    #[command(
        after_help = "Examples:\n  pgctl member maintenance n3 on --for 2h\n  pgctl member maintenance n3 off"
    )]
    Maintenance {
        /// Node name
        #[arg(value_name = "NODE")]
        name: String,
        /// New state of maintenance mode
        switch: Switch,
        #[command(flatten)]
        ends: ExpiryArgs,
    },
    /// Set or remove a node's tags; they override the tags in its node.toml
    #[command(after_help = TAGS_HELP)]
    Tag {
        /// Node name
        #[arg(value_name = "NODE")]
        name: String,
        /// Tags to set
        #[arg(value_name = "NAME=VALUE", required_unless_present = "unset")]
        tags: Vec<String>,
        /// Tag to remove (repeatable)
        #[arg(long, value_name = "NAME")]
        unset: Vec<String>,
    },
}

const TAGS_HELP: &str = "\
The agents interpret these tags. Other tags can be used in health checks (/replica?tag_NAME=VALUE):
  nofailover=true          never promote the node automatically
  failover_priority=N      among nodes with every commit, promote the highest (default: 1; 0: never)
  nosync=true              never use the node as a synchronous standby
  noloadbalance=true       exclude the node from read load balancing
  replicatefrom=NODE       stream from that standby, or from the primary while that standby is not streaming
  delay=4h                 delay replay; excludes the node from automatic promotion and load balancing
  site=NAME                location of the node; see sync_site in `pgctl config show --doc`

Examples:
  pgctl member tag n3 nosync=true noloadbalance=true
  pgctl member tag n3 --unset nosync";

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Switch {
    On,
    Off,
}

pub async fn run(ctx: &CommandContext, args: &Args) -> Result<(), Failure> {
    match &args.verb {
        Verb::List => list(ctx).await,
        Verb::Add {
            name,
            peer,
            witness,
            nofailover,
            tags,
        } => {
            let request = AddMemberRequest {
                request: Session::request_id(),
                name: name.clone(),
                peer: peer.clone(),
                witness: *witness,
                nofailover: *nofailover,
                tags: tags.iter().map(|tag| parse_tag(tag)).collect::<Result<_, _>>()?,
            };
            add(ctx, request).await
        }
        Verb::Remove { name, yes } => confirm_and_remove(ctx, name, *yes).await,
        Verb::Tag { name, tags, unset } => change_tags(ctx, name, tags, unset).await,
        Verb::Maintenance { name, switch, ends } => switch_maintenance(ctx, name, *switch, ends).await,
    }
}

async fn confirm_and_remove(ctx: &CommandContext, name: &str, yes: bool) -> Result<(), Failure> {
    super::slot_warnings::before_discarding(&ctx.session.cluster().await?, name);
    confirm(&format!("Remove {name} from the cluster permanently?"), yes)?;
    let change = remove(&ctx.session, name).await?;
    let message =
        format!("node \"{name}\" removed; to use its machine again, run \"sudo pgctl leave --node\" there");
    report(ctx, &change, &message, "the node is not a member")
}

async fn change_tags(
    ctx: &CommandContext,
    name: &str,
    tags: &[String],
    unset: &[String],
) -> Result<(), Failure> {
    let request = TagMemberRequest {
        request: Session::request_id(),
        name: name.to_owned(),
        set: tags.iter().map(|tag| parse_tag(tag)).collect::<Result<_, _>>()?,
        unset: unset.to_vec(),
    };
    let rpc = async |mut client: Client| client.tag_member(request.clone()).await;
    let change = ctx.session.call(Intent::Write, rpc).await?;
    effect::confirm(&ctx.session, |node| {
        match node.member.holder || node.member.name == name {
            true => node.replication(),
            false => Effect::Observed,
        }
    })
    .await?;
    let message = format!("tags of node \"{name}\" updated");
    report(ctx, &change, &message, "tags are unchanged")
}

async fn switch_maintenance(
    ctx: &CommandContext,
    name: &str,
    switch: Switch,
    ends: &ExpiryArgs,
) -> Result<(), Failure> {
    let change = set_maintenance(&ctx.session, name, switch == Switch::On, ends.unix_ms()?).await?;
    effect::confirm(&ctx.session, |node| {
        match node.member.holder && node.member.name != name {
            true => node.replication(),
            false => node.agent(),
        }
    })
    .await?;
    let message = match switch {
        Switch::On => format!("{name} is in maintenance mode and excluded from automatic decisions"),
        Switch::Off => format!("{name} is no longer in maintenance mode"),
    };
    report(ctx, &change, &message, "maintenance mode is unchanged")
}

async fn add(ctx: &CommandContext, request: AddMemberRequest) -> Result<(), Failure> {
    let rpc = async |mut client: Client| client.add_member(request.clone()).await;
    let added = ctx.session.call(Intent::Write, rpc).await?;
    match ctx.format {
        Format::Json => output::json(&added),
        Format::Table => output::line(format!(
            "node \"{}\" added with ID {}; start its agent, which becomes a voter once it has caught up and is reachable by UDP",
            request.name, added.id
        )),
    }
}

async fn list(ctx: &CommandContext) -> Result<(), Failure> {
    let members = ctx.session.cluster().await?.members;
    if ctx.format == Format::Json {
        return output::json(&members);
    }
    let row = |member: &Member| {
        let tags: Vec<String> = member
            .tags
            .iter()
            .map(|(name, value)| format!("{name}={value}"))
            .collect();
        vec![
            member.id.to_string(),
            member.name.clone(),
            member.kind.clone(),
            if member.voter {
                "yes".to_owned()
            } else {
                "no".to_owned()
            },
            member.peer.clone(),
            text_or_dash(&member.http),
            text_or_dash(&member.postgres),
            or_dash(member.report_age_ms.map(format_duration)),
            text_or_dash(&member.agent_version),
            text_or_dash(&tags.join(" ")),
        ]
    };
    let headings = [
        "ID",
        "NODE",
        "KIND",
        "VOTES",
        "PEER",
        "HTTP",
        "POSTGRES",
        "LAST SEEN",
        "AGENT",
        "TAGS",
    ];
    output::table(&headings, members.iter().map(row))
}

pub(super) async fn remove(session: &Session, name: &str) -> Result<proto::control::Change, Failure> {
    let request = RemoveMemberRequest {
        request: Session::request_id(),
        name: name.to_owned(),
    };
    let rpc = async |mut client: Client| client.remove_member(request.clone()).await;
    session
        .clone()
        .with_min_timeout(REMOVAL_TIMEOUT)
        .call(Intent::Write, rpc)
        .await
}

pub(super) async fn set_maintenance(
    session: &Session,
    name: &str,
    on: bool,
    until_unix_ms: u64,
) -> Result<proto::control::Change, Failure> {
    let request = MaintenanceRequest {
        request: Session::request_id(),
        name: name.to_owned(),
        on,
        until_unix_ms,
    };
    let rpc = async |mut client: Client| client.maintenance(request.clone()).await;
    session.call(Intent::Write, rpc).await
}

fn parse_tag(text: &str) -> Result<(String, String), Failure> {
    match text.split_once('=') {
        Some((name, value)) if !name.is_empty() => {
            warn_if_misspelled(name);
            Ok((name.to_owned(), value.to_owned()))
        }
        _ => Err(Failure::usage(format!(
            "invalid tag {text:?}: expected NAME=VALUE"
        ))),
    }
}

fn warn_if_misspelled(tag_name: &str) {
    let known_names = agent_core::cluster::KNOWN_TAGS.map(|tag| tag.name);
    if known_names.contains(&tag_name) {
        return;
    }
    let is_close = |known: &str| strsim::damerau_levenshtein(known, tag_name) <= known.len() / 4;
    if let Some(known) = known_names.into_iter().find(|known| is_close(known)) {
        effect::warn(&format!(
            "tag \"{tag_name}\" has no effect on the agents; did you mean \"{known}\"?"
        ));
    }
}
