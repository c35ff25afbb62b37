//! The subcommands, one module each, and their dispatch.

pub mod access;
pub mod audit;
pub mod backup;
pub mod completions;
pub mod config;
pub mod context;
pub mod ddl;
pub mod doctor;
pub mod dsn;
pub mod dump;
mod effect;
mod event_display;
pub mod events;
pub mod explain;
pub mod failover;
pub mod fence;
pub mod generate;
pub mod history;
pub mod import;
pub mod leave;
pub mod list;
pub mod logs;
pub mod maintenance;
pub mod man;
pub mod member;
pub mod pause;
pub mod ping;
pub mod procedure;
pub mod psql;
pub mod publication;
pub mod recover;
pub mod reinit;
pub mod reload;
pub mod repo;
pub mod report;
pub mod restart;
pub mod restore;
pub mod resume;
pub mod role;
mod safety;
pub mod secret;
mod select_agent;
pub mod setup;
pub mod site;
mod slot_warnings;
pub mod standalone;
pub mod status;
pub mod subscription;
pub mod switchover;
pub mod top;
pub mod topology;
pub mod unfence;
pub mod upgrade;
pub mod version;
pub mod wal;

#[cfg(test)]
mod bad_reply_tests;

use crate::cli::{Cli, Command};
use crate::failure::Failure;
use crate::globals::Globals;
use crate::inapplicable::Inapplicable;
use crate::member_fields::MemberFields;
use crate::output::Format;
use crate::session::Session;
use agent_core::cluster::MemberKind;
use clap::CommandFactory;
use proto::control::{Cluster, Member};
use std::process::ExitCode;

/// The session and output format for commands that talk to the cluster.
pub struct CommandContext {
    pub session: Session,
    pub format: Format,
}

/// Returns the named data nodes, or all data nodes if `named` is empty.
fn select_data_nodes<'a>(cluster: &'a Cluster, named: &[String]) -> Result<Vec<&'a Member>, Failure> {
    let servers: Vec<&Member> = cluster
        .members
        .iter()
        .filter(|member| member.kind() != Some(MemberKind::Witness))
        .collect();
    if let Some(unknown) = named
        .iter()
        .find(|name| !servers.iter().any(|member| member.name == **name))
    {
        let data_node_names: Vec<&str> = servers.iter().map(|member| member.name.as_str()).collect();
        return Err(Failure::usage(format!(
            "{unknown:?} is not a data node; data nodes: {}",
            data_node_names.join(", ")
        )));
    }
    let is_selected = |member: &&Member| named.is_empty() || named.contains(&member.name);
    Ok(servers.into_iter().filter(is_selected).collect())
}

/// Runs the selected command, and warns about the global options that it has not used.
pub async fn run(globals: &Globals, command: Command) -> Result<ExitCode, Failure> {
    // These commands use an option without creating a session from it.
    let other_uses: &[&str] = match command {
        Command::Init(_) | Command::Join(_) | Command::Leave(_) => &["timeout"],
        Command::Context(_) => &["secret_file"],
        _ => &[],
    };
    let has_only_text = matches!(
        command,
        Command::Logs(_)
            | Command::Man(_)
            | Command::Completions(_)
            | Command::Psql(_)
            | Command::Generate(_)
    );
    Inapplicable("on this command").warn("--output", has_only_text && globals.output == Format::Json);
    let code = Box::pin(dispatch(globals, command)).await?;
    globals.warn_about_unused(other_uses);
    Ok(code)
}

async fn dispatch(globals: &Globals, command: Command) -> Result<ExitCode, Failure> {
    let ctx = || {
        Ok::<_, Failure>(CommandContext {
            session: globals.session()?,
            format: globals.output,
        })
    };
    let result = match command {
        Command::List(args) => list::run(&ctx()?, &args).await,
        Command::Topology(args) => topology::run(&ctx()?, &args).await,
        Command::Status(args) if args.nagios => {
            return safety::check(async { safety::settled_cluster(&ctx()?.session).await }.await);
        }
        Command::Init(args) => setup::init(globals, *args).await,
        Command::Join(args) => setup::join(globals, args).await,
        Command::Leave(args) => leave::run(globals, &args).await,
        Command::Standalone(args) => standalone::run(globals, &args).await,
        Command::Logs(args) => logs::run(globals, &args).await,
        Command::Report(args) => report::run(&ctx()?, &args).await,
        Command::Man(args) => man::run(&args, Cli::command()),
        Command::Status(args) => status::run(&ctx()?, &args).await,
        Command::Switchover(args) => switchover::run(&ctx()?, &args).await,
        Command::Failover(args) => failover::run(&ctx()?, &args).await,
        Command::Recover(args) => recover::run(&ctx()?, &args).await,
        Command::Restart(args) => restart::run(&ctx()?, &args).await,
        Command::Site(args) => site::run(&ctx()?, &args).await,
        Command::Reload(args) => reload::run(&ctx()?, &args).await,
        Command::Reinit(args) => reinit::run(&ctx()?, &args).await,
        Command::Procedure(args) => procedure::run(&ctx()?, &args).await,
        Command::Top(args) => top::run(&ctx()?, &args).await,
        Command::Generate(args) => generate::run(ctx, &args).await,
        Command::Import(args) => import::run(globals.output, &args),
        Command::Fence(args) => fence::run(&ctx()?, &args).await,
        Command::Unfence(args) => unfence::run(&ctx()?, &args).await,
        Command::Explain(args) => explain::run(&ctx()?, &args).await,
        Command::History(args) => history::run(&ctx()?, &args).await,
        Command::Events(args) => events::run(&ctx()?, &args).await,
        Command::Pause(args) => pause::run(&ctx()?, &args).await,
        Command::Resume(args) => resume::run(&ctx()?, &args).await,
        // The context is created lazily, because `config check --profile` needs no agent.
        Command::Config(args) => config::run(ctx, globals.output, &args).await,
        Command::Member(args) => member::run(&ctx()?, &args).await,
        // Commands that take `globals` can also work without an agent.
        Command::Backup(args) => backup::run(globals, &args).await,
        Command::Wal(args) => wal::run(globals, &args).await,
        Command::Repo(args) => repo::run(globals, &args).await,
        Command::Dump(args) => dump::run(globals, &args).await,
        Command::Restore(args) => restore::run(globals, &args).await,
        Command::Upgrade(args) => upgrade::run(globals, &args).await,
        // The linter has its own exit codes and needs no agent.
        Command::Ddl(args) => return ddl::run(globals, &args).await,
        Command::Dsn(args) => dsn::run(ctx, globals.output, &args).await,
        // `ping` uses the exit codes of pg_isready.
        Command::Ping(args) => return ping::run(globals, &args).await,
        Command::Psql(args) => psql::run(&ctx()?, &args).await,
        // Findings set the exit code, but are not errors of these commands.
        Command::Audit(args) => return audit::run(ctx, globals, &args).await,
        Command::Doctor(args) => return doctor::run(ctx, globals, &args).await,
        Command::Maintenance(args) => maintenance::run(globals, &args).await,
        Command::Publication(args) => publication::run(globals, &args).await,
        Command::Subscription(args) => subscription::run(globals, &args).await,
        Command::Role(args) => role::run(globals, &args).await,
        Command::Context(args) => context::run(globals, &args),
        Command::Secret(args) => secret::run(globals, &args).await,
        Command::Access(args) => access::run(globals, &args).await,
        Command::Completions(args) => completions::run(&args),
        Command::Version(args) => version::run(ctx, globals.output, &args).await,
    };
    result.map(|()| ExitCode::SUCCESS)
}
