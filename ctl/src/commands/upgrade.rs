//! `pgctl upgrade`: another major version, with a way back.

use crate::cli::Globals;
use crate::failure::Failure;
use crate::output::{self, Format, confirm};
use crate::session::{Intent, Session};
use crate::wall_time::{span, utc};
use proto::upgrade::upgrade_client::UpgradeClient;
use proto::upgrade::{
    CompareRequest, DirectRequest, PlanReply, PlanRequest, StartRequest, Status, StatusRequest, UpgradeState,
};
use std::time::{Duration, Instant};
use tonic::Response;
use tonic::transport::Channel;

/// How often it is asked how far an order has come.
const LOOK: Duration = Duration::from_millis(200);
/// For so long nothing is said while an order is carried out.
const QUIET: Duration = Duration::from_secs(20);
/// How often it is asked how long clients had to wait.
const LOOKS: u32 = 25;
/// The same where the new version's servers have to start first.
const IN_PLACE_LOOKS: u32 = 600;
/// How often it is asked again for the reason why an order came to nothing.
const REASON_LOOKS: u32 = 15;
/// How long the comparison of one table may take.
const COMPARED: Duration = Duration::from_secs(6 * 3_600);
/// For what makes an agent look into every database.
const LONG: Duration = Duration::from_secs(120);

/// Upgrades PostgreSQL to another major version, without a stop and with a way back
///
/// A new cluster is made beside this one, on the same machines, and follows it by logical replication. `cutover` leads the clients
/// over within a moment, `rollback` leads them back with everything written meanwhile, `finish` ends it.
///
/// With `--pg-upgrade` the new cluster is made out of the old one's files at the cutover, and clients wait for that: for databases that are
/// too large to be copied, or that logical replication does not carry.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pgctl upgrade plan --to 18     # what stands in the way; changes nothing
  pgctl upgrade start --to 18
  pgctl upgrade status
  pgctl upgrade cutover
  pgctl upgrade rollback
  pgctl upgrade finish
  pgctl upgrade start --to 18 --pg-upgrade    # then cutover: clients wait for pg_upgrade --link")]
pub struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// Says what stands in the way, and what to do about it; changes nothing
    ///
    /// Exit code 1 where something has to be mended first.
    Plan(Version),
    /// Makes the new cluster, copies everything and keeps it in step; clients notice nothing
    Start(StartArgs),
    /// Shows how far it is
    Status,
    /// Leads the clients to the new cluster; if that is not done within seconds, they stay where they are
    Cutover(Answer),
    /// Leads the clients back to the old cluster, with everything that was written on the new one
    Rollback(RollbackArgs),
    /// Stops copying and following for a while; the old cluster keeps the WAL that is still to be replicated
    Pause,
    /// Goes on after a pause
    Resume,
    /// Compares every table of both sides while clients write
    ///
    /// Exit code 1 where a table differs.
    Compare,
    /// Gives the new cluster up, before a cutover or after a rollback, and removes it
    Abort(Answer),
    /// Ends the way back, and removes all that was needed for it
    Finish(Answer),
}

#[derive(Debug, Clone, clap::Args)]
struct Version {
    /// The new major version
    #[arg(long, value_name = "VERSION", value_parser = clap::value_parser!(u32).range(13..100))]
    to: u32,
    /// Where its programs are on every node; by default where packages put them
    #[arg(long, value_name = "DIR", default_value = "")]
    bin_dir: String,
    /// Have `pg_upgrade` make the new data at the cutover, while clients wait: by hard links, clones or copies of the files, or by moving them (to 18 or newer)
    #[arg(
        long,
        value_name = "HOW",
        value_parser = ["link", "clone", "copy", "swap"],
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "link"
    )]
    pg_upgrade: Option<String>,
    /// Copy files at first, and have `pg_upgrade` convert them, instead of copying rows: much quicker for large databases
    #[arg(long, conflicts_with = "pg_upgrade")]
    copy_files: bool,
}

#[derive(Debug, clap::Args)]
struct RollbackArgs {
    /// After `--pg-upgrade`: lose what was written on the new version
    #[arg(long)]
    accept_data_loss: bool,
    #[command(flatten)]
    answer: Answer,
}

#[derive(Debug, clap::Args)]
struct StartArgs {
    #[command(flatten)]
    version: Version,
    /// By how much the new cluster's ports are higher than those of this one
    #[arg(long, value_name = "NUMBER", default_value = "1")]
    port_offset: u32,
    #[command(flatten)]
    answer: Answer,
}

#[derive(Debug, Clone, Copy, clap::Args)]
struct Answer {
    /// Do not ask
    #[arg(long, short = 'y')]
    yes: bool,
}

type Client = UpgradeClient<Channel>;

pub async fn run(globals: &Globals, args: &Args) -> Result<(), Failure> {
    let session = globals.session()?;
    match &args.command {
        Command::Plan(version) => {
            let reply = plan(&globals.session()?.at_least(LONG), version).await?;
            tell_plan(globals.output, version.to, &reply)
        }
        Command::Start(args) => start(globals, args).await,
        Command::Status => show(globals.output, &status(&session).await?),
        Command::Cutover(answer) => {
            let in_place = is_in_place(&session).await?;
            let (question, undone, looks) = match in_place {
                true => (
                    "Let all clients wait until pg_upgrade is done, and serve from the new version then?",
                    &["ready", "building"][..],
                    IN_PLACE_LOOKS,
                ),
                false => ("Lead all clients to the new cluster?", &["following"][..], LOOKS),
            };
            confirm(question, answer.yes)?;
            let end = order(&session, "cutover", false, &["switched"], undone).await?;
            let end = with_its_pause(&session, end, looks).await;
            moved(
                globals.output,
                &end,
                "the new cluster serves; `pgctl upgrade rollback` leads back",
            )
        }
        Command::Rollback(args) if is_in_place(&session).await? => {
            let question =
                "Lead all clients back to the old version, and lose what was written on the new one?";
            // What is refused without the flag need not be asked first.
            confirm(question, args.answer.yes || !args.accept_data_loss)?;
            order(&session, "rollback", args.accept_data_loss, &[], &["switched"]).await?;
            output::line("the old version serves again, and the new one is removed")
        }
        Command::Rollback(args) => {
            confirm("Lead all clients back to the old cluster?", args.answer.yes)?;
            let end = order(&session, "rollback", false, &["following"], &["switched"]).await?;
            let end = with_its_pause(&session, end, LOOKS).await;
            moved(
                globals.output,
                &end,
                "the old cluster serves again, and the new one follows it",
            )
        }
        Command::Pause => direct(globals, "pause").await,
        Command::Resume => direct(globals, "resume").await,
        Command::Compare => compare(globals).await,
        Command::Abort(answer) => {
            confirm("Give the upgrade up, and remove the new cluster?", answer.yes)?;
            order(&session, "abort", false, &[], &[]).await?;
            output::line("the upgrade is given up; each node removes what it has of the new cluster")
        }
        Command::Finish(answer) => {
            confirm("End the upgrade? There is no way back afterwards.", answer.yes)?;
            let end = order(&session, "finish", false, &["finished"], &["switched"]).await?;
            if globals.output == Format::Json {
                return output::json(&end);
            }
            finished(&end)
        }
    }
}

async fn ask<T>(
    session: &Session,
    intent: Intent,
    ask: impl AsyncFn(Client) -> Result<Response<T>, tonic::Status>,
) -> Result<T, Failure> {
    let over = async |channel: Channel| ask(Client::new(channel)).await;
    session.call_over(intent, over).await
}

async fn status(session: &Session) -> Result<Status, Failure> {
    let asked = async |mut client: Client| client.get_status(StatusRequest {}).await;
    ask(session, Intent::Read, asked).await
}

/// Whether `pg_upgrade` makes the new data.
async fn is_in_place(session: &Session) -> Result<bool, Failure> {
    let upgrade = status(session).await?.upgrade;
    Ok(upgrade.is_some_and(|upgrade| !upgrade.pg_upgrade.is_empty()))
}

async fn plan(session: &Session, version: &Version) -> Result<PlanReply, Failure> {
    let request = PlanRequest {
        to: version.to,
        bin_dir: version.bin_dir.clone(),
        pg_upgrade: version.pg_upgrade.clone().unwrap_or_default(),
        copies_files: version.copy_files,
    };
    let asked = async |mut client: Client| client.plan(request.clone()).await;
    ask(session, Intent::Read, asked).await
}

fn tell_plan(format: Format, to: u32, reply: &PlanReply) -> Result<(), Failure> {
    if format == Format::Json {
        output::json(reply)?;
    } else {
        output::line(format!(
            "From {} to {to}, {} MB in all databases, by the server of {}",
            version_name(reply.server_version),
            reply.bytes >> 20,
            reply.node
        ))?;
        for check in &reply.checks {
            output::line(format!("{:<5}  {}", check.verdict.to_uppercase(), check.title))?;
            for found in &check.found {
                output::line(format!("         {found}"))?;
            }
            if !check.next.is_empty() {
                output::line(format!("       > {}", check.next))?;
            }
        }
    }
    match blocked(reply) {
        0 => Ok(()),
        blocked => Err(Failure::Refused {
            id: "upgrade-blocked".to_owned(),
            message: format!(
                "{blocked} of {} checks stand in the way of an upgrade",
                reply.checks.len()
            ),
            next: "mend what is marked BLOCK, and plan again".to_owned(),
        }),
    }
}

fn blocked(reply: &PlanReply) -> usize {
    reply
        .checks
        .iter()
        .filter(|check| check.verdict == "block")
        .count()
}

async fn start(globals: &Globals, args: &StartArgs) -> Result<(), Failure> {
    let reply = plan(&globals.session()?.at_least(LONG), &args.version).await?;
    if blocked(&reply) > 0 {
        return tell_plan(globals.output, args.version.to, &reply);
    }
    let question = format!(
        "Make a new cluster of version {} beside this one?",
        args.version.to
    );
    confirm(&question, args.answer.yes)?;
    let request = StartRequest {
        request: Session::request_id(),
        to: args.version.to,
        bin_dir: args.version.bin_dir.clone(),
        port_offset: args.port_offset,
        pg_upgrade: args.version.pg_upgrade.clone().unwrap_or_default(),
        copies_files: args.version.copy_files,
    };
    let asked = async |mut client: Client| client.start(request.clone()).await;
    let begun = ask(&globals.session()?, Intent::Write, asked).await?;
    show(globals.output, &begun)
}

async fn direct(globals: &Globals, order: &str) -> Result<(), Failure> {
    let request = DirectRequest {
        request: Session::request_id(),
        order: order.to_owned(),
        accept_data_loss: false,
    };
    let asked = async |mut client: Client| client.direct(request.clone()).await;
    let status = ask(&globals.session()?, Intent::Write, asked).await?;
    show(globals.output, &status)
}

/// One table after the other.
async fn compare(globals: &Globals) -> Result<(), Failure> {
    let session = globals.session()?.at_least(COMPARED);
    let mut request = CompareRequest::default();
    let (mut all, mut differing) = (Vec::new(), 0);
    loop {
        let asked = async |mut client: Client| client.compare(request.clone()).await;
        let table = ask(&session, Intent::Read, asked).await?;
        if table.table.is_empty() {
            break;
        }
        request = CompareRequest {
            after_database: table.database.clone(),
            after_table: table.table.clone(),
        };
        differing += usize::from(table.differing > 0);
        if globals.output == Format::Table {
            let verdict = match table.differing {
                0 => "equal".to_owned(),
                parts => format!("DIFFERS in {parts} of 256 parts"),
            };
            output::line(format!(
                "{}: {}, {} rows: {verdict}",
                table.database, table.table, table.rows
            ))?;
        }
        all.push(table);
    }
    if globals.output == Format::Json {
        output::json(&all)?;
    }
    match differing {
        0 => Ok(()),
        _ => Err(Failure::Refused {
            id: "sides-differ".to_owned(),
            message: format!("{differing} of {} tables differ", all.len()),
            next:
                "look whether somebody wrote to the side that follows; pgctl upgrade abort, and begin again"
                    .to_owned(),
        }),
    }
}

/// Gives an order and waits for what comes of it: one of the phases in `done`, or one of `undone` without the order; where `done` is
/// empty, until there is no upgrade.
async fn order(
    session: &Session,
    order: &str,
    accept_data_loss: bool,
    done: &[&str],
    undone: &[&str],
) -> Result<UpgradeState, Failure> {
    let request = DirectRequest {
        request: Session::request_id(),
        order: order.to_owned(),
        accept_data_loss,
    };
    let asked = async |mut client: Client| client.direct(request.clone()).await;
    let mut last = ask(session, Intent::Write, asked).await?;
    let mut told = String::new();
    let mut reason_awaited = REASON_LOOKS;
    let mut news = (String::new(), Instant::now());
    loop {
        let Some(upgrade) = last.upgrade else {
            return Ok(UpgradeState::default());
        };
        if news.0 != upgrade.phase {
            news = (upgrade.phase.clone(), Instant::now());
        } else if news.1.elapsed() > QUIET {
            news.1 = Instant::now();
            eprintln!(
                "still {}: pgctl explain says what it waits for; it goes on without this command",
                output::plain(&upgrade.phase)
            );
        }
        if upgrade.note != told && !upgrade.note.is_empty() {
            eprintln!(
                "{}: {}",
                output::plain(&upgrade.phase),
                output::plain(&upgrade.note)
            );
            told.clone_from(&upgrade.note);
        }
        if done.contains(&upgrade.phase.as_str()) {
            session.wait_until_visible().await;
            return Ok(upgrade);
        }
        if undone.contains(&upgrade.phase.as_str()) && upgrade.order.is_empty() {
            // The reason is written down a moment after that clients stay.
            if upgrade.note.is_empty() && reason_awaited > 0 {
                reason_awaited -= 1;
                tokio::time::sleep(LOOK).await;
                last = status(session).await?;
                continue;
            }
            let message = match upgrade.note.as_str() {
                "" => "clients stay where they were: the agent that led them over has ended meanwhile"
                    .to_owned(),
                why => why.to_owned(),
            };
            return Err(Failure::Refused {
                id: "not-carried-out".to_owned(),
                message,
                next: "when that is mended, order it again; nothing was lost".to_owned(),
            });
        }
        tokio::time::sleep(LOOK).await;
        last = status(session).await?;
    }
}

/// How long clients had to wait is known when the other side has let them in, a moment after it was written down that it shall.
async fn with_its_pause(session: &Session, end: UpgradeState, looks: u32) -> UpgradeState {
    let mut end = end;
    for _ in 0..looks {
        if end.pause_ms.is_some() {
            break;
        }
        tokio::time::sleep(LOOK).await;
        match status(session).await {
            Ok(Status { upgrade: Some(now) }) if now.phase == end.phase => end = now,
            _ => break,
        }
    }
    end
}

fn moved(format: Format, end: &UpgradeState, what: &str) -> Result<(), Failure> {
    if format == Format::Json {
        return output::json(end);
    }
    let pause = end.pause_ms.map_or_else(String::new, |pause| {
        format!(" (nobody could write for {pause} ms)")
    });
    output::line(format!("{what}{pause}"))?;
    match end.note.as_str() {
        "" => Ok(()),
        note => output::line(note),
    }
}

fn finished(end: &UpgradeState) -> Result<(), Failure> {
    output::line(format!(
        "the new cluster is on its own. Its agents on port {} take the place of the old ones when, on one node after the other,\n\
         \x20 cp {} /etc/pgctl/node.toml && systemctl restart pgctl-agent",
        end.agents
            .first()
            .and_then(|agent| agent.rsplit(':').next())
            .unwrap_or("?"),
        end.node_file
    ))
}

fn show(format: Format, status: &Status) -> Result<(), Failure> {
    if format == Format::Json {
        return output::json(status);
    }
    let Some(upgrade) = &status.upgrade else {
        return output::line(
            "no upgrade is under way: `pgctl upgrade plan --to VERSION` says what one would need",
        );
    };
    output::line(format!("to PostgreSQL {}: {}", upgrade.to, upgrade.phase))?;
    let fact = |name: &str, value: String| output::line(format!("  {name:<12} {value}"));
    fact("begun", utc(upgrade.since_unix_ms))?;
    if !upgrade.pg_upgrade.is_empty() {
        fact("by", format!("pg_upgrade --{}", upgrade.pg_upgrade))?;
    }
    if !upgrade.order.is_empty() {
        fact("ordered", upgrade.order.clone())?;
    }
    if !upgrade.note.is_empty() {
        fact("now", upgrade.note.clone())?;
    }
    if let Some(pause) = upgrade.pause_ms {
        fact("write pause", span(pause))?;
    }
    fact("new agents", upgrade.agents.join(","))?;
    fact("new servers", upgrade.servers.join(","))
}

fn version_name(number: u32) -> String {
    format!("{}.{}", number / 10_000, number % 10_000)
}
