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

/// The value that a PostgreSQL parameter has on each data node. Empty for pgctl's own settings.
#[derive(Default)]
struct NodeValues {
    /// The JSON output, by node name. The value is null if the node did not report it.
    by_node: serde_json::Map<String, serde_json::Value>,
    /// One line of text for each node.
    descriptions: Vec<String>,
    of_primary: Option<EffectiveSetting>,
}

impl NodeValues {
    async fn fetch(ctx: &CommandContext, parameter: &str) -> Result<NodeValues, Failure> {
        let members = ctx.session.cluster().await?.members;
        let mut values = NodeValues::default();
        for member in members.iter().filter(|it| it.kind() == Some(MemberKind::Data)) {
            values.add(member, effective(ctx, member, parameter).await);
        }
        Ok(values)
    }

    fn add(&mut self, member: &Member, reply: Result<EffectiveSetting, Failure>) {
        let text = match &reply {
            Ok(setting) => describe(setting),
            Err(failure) => format!("unknown: {}", failure.message()),
        };
        self.descriptions.push(format!("{}: {text}", member.name));
        let setting = reply.ok();
        self.by_node
            .insert(member.name.clone(), serde_json::json!(setting));
        // `holder` marks the primary.
        if member.holder && self.of_primary.is_none() {
            self.of_primary = setting;
        }
    }

    /// Returns the primary's value of `key`, if it is to be printed instead of the cluster's.
    fn primary_override(&self, key: &str) -> Option<&str> {
        // The list of entries can be edited and stored again, so it never includes those of `node.toml`.
        if key == "postgres.hba" {
            return None;
        }
        let primary = self.of_primary.as_ref()?;
        // The cluster's value keeps its spelling. While a restart is pending, the source is still that of the old
        // value.
        let overrides = primary.source != "cluster" && !primary.pending_restart;
        overrides.then_some(primary.value.as_str())
    }
}

pub(super) async fn run(ctx: &CommandContext, key: &str) -> Result<(), Failure> {
    let wanted = short_key(&key.to_ascii_lowercase());
    let settings = read(ctx).await?.settings;
    let stored = settings.into_iter().find(|it| short_key(&it.key) == wanted);
    let nodes = match wanted.strip_prefix("postgres.") {
        Some(parameter) => NodeValues::fetch(ctx, parameter).await?,
        None => NodeValues::default(),
    };
    let Some(setting) = stored else {
        return Err(not_stored(key, &nodes));
    };
    if ctx.format == Format::Json {
        let mut json = serde_json::json!(setting);
        json["effective"] = nodes.by_node.into();
        return output::json(&json);
    }
    output::line(nodes.primary_override(&wanted).unwrap_or(&setting.value))?;
    for description in &nodes.descriptions {
        eprintln!("{}", limits::one_line(description));
    }
    Ok(())
}

/// Returns the error for a `key` that is not among the cluster's settings.
fn not_stored(key: &str, nodes: &NodeValues) -> Failure {
    if nodes.descriptions.is_empty() {
        return Failure::Refused {
            id: "unknown-setting".to_owned(),
            message: format!("unrecognized setting \"{key}\""),
            hint: "Run \"pgctl config show\". PostgreSQL parameters have the prefix \"postgres.\". For Patroni's settings, \
                 see docs/patroni-migration.md."
                .to_owned(),
        };
    }
    let hint = match nodes.of_primary.as_ref().map(|it| it.source.as_str()) {
        Some("nowhere") => "The primary has no such parameter. Check the spelling.",
        Some("agent") => "The agent chooses this value; see docs/operations.md.",
        _ => "To give it one value on all nodes, use \"pgctl config set\".",
    };
    let values = nodes.descriptions.join("; ");
    Failure::Refused {
        id: "setting-not-set".to_owned(),
        message: format!("\"{key}\" is not set for the cluster; {values}"),
        hint: hint.to_owned(),
    }
}
