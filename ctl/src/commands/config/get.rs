//! `pgctl config get`: prints the value that is in effect, and says where it comes from.

use super::{read, short_key};
use crate::commands::{CommandContext, effect};
use crate::failure::Failure;
use crate::member_fields::MemberFields;
use crate::output::{self, Format};
use crate::session::{Client, Intent};
use agent_core::cluster::MemberKind;
use proto::control::{EffectiveSetting, GetEffectiveSettingRequest, Member};
use std::time::Duration;

const NODE_TIMEOUT: Duration = Duration::from_secs(5);

/// Asks one node for the PostgreSQL parameter `name`.
pub(super) async fn effective(
    ctx: &CommandContext,
    member: &Member,
    name: &str,
) -> Result<EffectiveSetting, Failure> {
    let request = GetEffectiveSettingRequest {
        name: name.to_owned(),
    };
    let rpc = async |mut client: Client| client.get_effective_setting(request.clone()).await;
    let session = ctx.session.for_endpoint(member.peer.clone(), NODE_TIMEOUT);
    match effect::is_reporting(member) {
        true => session.call(Intent::Read, rpc).await,
        false => Err(Failure::local("the node is not reporting")),
    }
}

fn describe(it: &EffectiveSetting) -> String {
    let mut text = format!("{:?} (source: {})", it.value, it.source);
    text.extend(it.pending_restart.then_some(", until a restart"));
    if !it.overridden_for.is_empty() {
        text += &format!(", except for {}", it.overridden_for);
    }
    text
}

pub(super) async fn run(ctx: &CommandContext, key: &str) -> Result<(), Failure> {
    let wanted = short_key(&key.to_ascii_lowercase());
    let settings = read(ctx).await?.settings;
    let stored = settings.into_iter().find(|it| short_key(&it.key) == wanted);
    let (mut nodes, mut notes) = (serde_json::Map::new(), Vec::new());
    let mut of_primary = None;
    if let Some(name) = wanted.strip_prefix("postgres.") {
        for member in ctx
            .session
            .cluster()
            .await?
            .members
            .iter()
            .filter(|it| it.kind() == Some(MemberKind::Data))
        {
            let found = effective(ctx, member, name).await;
            let text = found
                .as_ref()
                .map_or_else(|it| format!("unknown: {}", it.message()), describe);
            notes.push(format!("{}: {text}", member.name));
            nodes.insert(member.name.clone(), serde_json::json!(found.as_ref().ok()));
            of_primary = of_primary.or(found.ok().filter(|_| member.holder));
        }
    }
    let Some(setting) = stored else {
        let (id, message, hint) = match notes.is_empty() {
            false => (
                "setting-not-set",
                format!("\"{key}\" is not set for the cluster; {}", notes.join("; ")),
                match of_primary.as_ref().map(|it| it.source.as_str()) {
                    Some("nowhere") => "The primary has no such parameter. Check the spelling.",
                    Some("agent") => "The agent chooses this value; see docs/operations.md.",
                    _ => "To give it one value on all nodes, use \"pgctl config set\".",
                },
            ),
            true => (
                "unknown-setting",
                format!("unrecognized setting \"{key}\""),
                "Run \"pgctl config show\". PostgreSQL parameters have the prefix \"postgres.\". For Patroni's settings, \
                 see docs/patroni-migration.md.",
            ),
        };
        let (id, hint) = (id.to_owned(), hint.to_owned());
        return Err(Failure::Refused { id, message, hint });
    };
    if ctx.format == Format::Json {
        let mut json = serde_json::json!(setting);
        json["effective"] = nodes.into();
        return output::json(&json);
    }
    // The cluster's value keeps its spelling. While a restart is pending, the source is still that of the old value.
    // The list of entries can be edited and stored again, so it never includes those of `node.toml`.
    let overriding =
        of_primary.filter(|it| it.source != "cluster" && !it.pending_restart && wanted != "postgres.hba");
    output::line(overriding.as_ref().map_or(&setting.value, |it| &it.value))?;
    notes
        .iter()
        .for_each(|note| eprintln!("{}", limits::one_line(note)));
    Ok(())
}
