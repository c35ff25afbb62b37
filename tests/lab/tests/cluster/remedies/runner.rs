//! Runs the scenarios of one file on one cluster.

use super::script::{self, Step, first_word, printed_command};
use super::shell::Job;
use crate::archive::create_repository_dir;
use crate::cli_helpers::json;
use crate::fixture::RECOVERY_TIMEOUT;
use anyhow::{Context, Result, bail, ensure};
use lab::{Cluster, Lab, Node, binaries, wait_until};
use nix::sys::signal::Signal;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::{Duration, Instant};

/// An entry of the catalog, as pgctl has shown it.
#[derive(Debug, Clone, Default)]
struct Sighting {
    id: String,
    node: Option<String>,
    detail: String,
    hint: String,
}

struct Runner {
    cluster: Cluster,
    variables: BTreeMap<String, String>,
    accepted: BTreeSet<String>,
    /// What this scenario has seen, and the node whose `doctor` has shown it.
    seen: Vec<(Sighting, Option<String>)>,
    background: Vec<Job>,
    last_output: String,
    /// The number of rows in the table that each scenario must keep.
    rows: Option<usize>,
}

pub async fn run(name: &str) -> Result<()> {
    let default = script::directory().join(format!("{name}.txt"));
    let path = std::env::var_os("PGCTL_TEST_SCENARIO_FILE").map_or(default, PathBuf::from);
    let selected = std::env::var("PGCTL_TEST_SCENARIO").unwrap_or_default();
    let mut scenarios = script::read(&path)?;
    let header = scenarios[0].steps.remove(0);
    ensure!(header.verb == "cluster", "the first step must be \"cluster\"");
    let lab = match header.argument.split(' ').any(|it| it == "hosts") {
        true => Lab::with_hosts()?,
        false => Lab::new()?,
    };
    let mut runner = Runner {
        cluster: build(&lab, name, &header.argument)?,
        variables: BTreeMap::new(),
        accepted: BTreeSet::new(),
        seen: Vec::new(),
        background: Vec::new(),
        last_output: String::new(),
        rows: None,
    };
    scenarios.retain(|it| it.title.is_empty() || it.title.contains(&selected));
    ensure!(scenarios.len() > 1, "no scenario is selected");
    for scenario in scenarios {
        let began = Instant::now();
        for step in &scenario.steps {
            let failure = || {
                format!(
                    "{}:{}: {} {}",
                    path.display(),
                    step.line,
                    step.verb,
                    step.argument
                )
            };
            runner.step(step).await.with_context(failure)?;
        }
        if !scenario.title.is_empty() {
            runner
                .finish()
                .await
                .with_context(|| format!("after \"{}\"", scenario.title))?;
        }
        eprintln!("== {}: passed in {} s", scenario.title, began.elapsed().as_secs());
    }
    Ok(())
}

fn build(lab: &Lab, name: &str, options: &str) -> Result<Cluster> {
    let mut builder = Cluster::builder(lab, &name.replace('_', "-"));
    for option in options.split_whitespace() {
        builder = match option.split_once('=').unwrap_or((option, "")) {
            ("hosts", "") => builder,
            ("open", "") => builder.without_secret("the scenario is about open ports"),
            ("repository", "") => builder.repository(&create_repository_dir(lab)?),
            ("nodes", count) => builder.data_nodes(count.parse()?),
            ("witnesses", count) => builder.witnesses(count.parse()?),
            ("timing", profile) => builder.timing(profile),
            ("sync", mode) => builder.sync_mode(mode),
            ("rollouts", role) => builder.rollout_role(role),
            ("postgres", "old") => builder.postgres(binaries::postgres_bin_dirs()?.remove(0)),
            (key, value) => builder.parameter(key.strip_prefix("set:").context("unknown option")?, value),
        };
    }
    let cluster = builder.build()?;
    cluster.nodes().iter().try_for_each(write_node_file)?;
    Ok(cluster)
}

/// Writes `node.toml` before the first start, so that a scenario can edit it.
fn write_node_file(node: &Node) -> Result<()> {
    Ok(std::fs::write(
        node.host().dir().join("node.toml"),
        node.config.to_toml()?,
    )?)
}

fn list(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

fn sighting(item: &Value, node: &Value, detail: &[&str], hint: &str) -> Sighting {
    let text = |key: &str| item[key].as_str().unwrap_or_default().to_owned();
    Sighting {
        id: text("id"),
        node: node.as_str().filter(|it| !it.is_empty()).map(str::to_owned),
        detail: Vec::from_iter(detail.iter().map(|key| text(key))).join(": "),
        hint: text(hint),
    }
}

impl Runner {
    async fn shell(&self, text: &str) -> Result<(bool, String)> {
        Job::start(&self.cluster, &self.variables, text)?.finish().await
    }

    async fn shell_ok(&self, text: &str) -> Result<String> {
        let (has_succeeded, output) = self.shell(text).await?;
        ensure!(has_succeeded, "{text} failed: {output}");
        Ok(output)
    }

    async fn problems(&self) -> Result<Vec<Sighting>> {
        let status = json(&self.cluster, &["status"]).await?;
        let problems = list(&status["safety"]["problems"]);
        Ok(problems
            .map(|it| sighting(it, &it["node"], &["summary", "cause"], "remedy"))
            .collect())
    }

    /// Returns the findings of `doctor` on that node, or else what `status` and `explain` show.
    async fn shown(&self, doctor: Option<&str>) -> Result<Vec<Sighting>> {
        if let Some(node) = doctor {
            let command = format!(
                "on {node} env PGHOST=$(ip_of {node}) PGPORT=$(port {node}) PGUSER=postgres pgctl doctor -o json"
            );
            let (_, output) = self.shell(&command).await?;
            let report: Value = serde_json::from_str(&output).context(output)?;
            let findings = list(&report["findings"]);
            return Ok(findings
                .map(|it| sighting(it, &node.into(), &["evidence"], "mend"))
                .collect());
        }
        let (problems, explanation) = tokio::join!(self.problems(), json(&self.cluster, &["explain"]));
        let (mut shown, explanation) = (problems?, explanation?);
        let of_nodes = list(&explanation["nodes"])
            .filter(|it| it["report_age_ms"].as_u64().is_some_and(|ms| ms < 5_000));
        let checks = of_nodes.flat_map(|it| list(&it["gates"]).map(|check| (check, &it["node"])));
        let checks = checks.chain(list(&explanation["cluster"]).map(|check| (check, &Value::Null)));
        let blocked = checks.filter(|(check, _)| check["open"] != true);
        shown.extend(blocked.map(|(check, node)| sighting(check, node, &["found"], "next")));
        Ok(shown)
    }

    async fn see(&mut self, argument: &str, doctor: Option<&str>) -> Result<()> {
        let (id, text) = first_word(argument);
        let found = wait_until(id, RECOVERY_TIMEOUT, || async {
            let shown = self.shown(doctor).await?;
            let found = shown
                .iter()
                .find(|it| it.id == id && (it.detail.contains(text) || it.hint.contains(text)));
            found.cloned().with_context(|| format!("shown: {shown:#?}"))
        })
        .await?;
        eprintln!("{id}: {}\n  hint: {}", found.detail, found.hint);
        self.seen.push((found, doctor.map(str::to_owned)));
        Ok(())
    }

    fn last_seen(&self) -> Result<&(Sighting, Option<String>)> {
        self.seen.last().context("nothing has been seen")
    }

    async fn wait_until_gone(
        &self,
        (seen, doctor): &(Sighting, Option<String>),
        limit: Duration,
    ) -> Result<()> {
        wait_until("the entry is gone", limit, || async {
            let shown = self.shown(doctor.as_deref()).await?;
            let left = shown.iter().find(|it| it.id == seen.id && it.node == seen.node);
            ensure!(left.is_none(), "{left:#?}");
            Ok(())
        })
        .await
    }

    /// Waits until only accepted problems are left, and notes the nodes' roles.
    async fn settle(&mut self) -> Result<()> {
        wait_until("the cluster has no other problem", RECOVERY_TIMEOUT, || async {
            let mut problems = self.problems().await?;
            problems.retain(|it| !self.accepted.contains(&it.id));
            ensure!(problems.is_empty(), "{problems:#?}");
            Ok(())
        })
        .await?;
        let status = json(&self.cluster, &["status"]).await?;
        let mut members = Vec::from_iter(list(&status["members"]).filter(|it| it["kind"] != "witness"));
        members.sort_by_key(|it| it["holder"] != true);
        for (role, member) in ["P", "S1", "S2", "S3", "S4"].iter().zip(members) {
            let name = member["name"].as_str().context("no name")?;
            self.variables.insert((*role).to_owned(), name.to_owned());
        }
        Ok(())
    }

    async fn finish(&mut self) -> Result<()> {
        self.settle().await?;
        for seen in std::mem::take(&mut self.seen) {
            self.wait_until_gone(&seen, RECOVERY_TIMEOUT).await?;
        }
        self.background.clear();
        // A standby cluster cannot write.
        if self.shell_ok("sql $P 'SELECT pg_is_in_recovery()'").await? == "t\n" {
            return Ok(());
        }
        let statements = "sql $P 'SET client_min_messages = error' 'CREATE TABLE IF NOT EXISTS public.kept (id text PRIMARY KEY)' \
                          'INSERT INTO public.kept VALUES (random())' 'SELECT count(*) FROM public.kept'";
        let rows: usize = self.shell_ok(statements).await?.trim().parse()?;
        ensure!(
            self.rows.is_none_or(|before| rows == before + 1),
            "{rows} rows after {:?}",
            self.rows
        );
        self.rows = Some(rows);
        Ok(())
    }

    async fn run_printed(&mut self, argument: &str) -> Result<()> {
        let (seen, _) = self.last_seen()?;
        let mut node = seen.node.clone().or_else(|| self.variables.get("P").cloned());
        let (mut database, mut prefix) = ("postgres", argument);
        loop {
            let (word, rest) = first_word(prefix);
            match word.split_once('=') {
                Some(("on", name)) => node = Some(name.to_owned()),
                Some(("db", name)) => database = name,
                _ => break,
            }
            prefix = rest;
        }
        let printed = printed_command(&seen.hint, prefix)
            .or_else(|| printed_command(&seen.detail, prefix))
            .with_context(|| format!("not in the hint: {}", seen.hint))?;
        let command = match prefix.starts_with(char::is_uppercase) {
            true => "sql $NODE \"$PRINTED\"",
            // An operator would confirm the prompt.
            false => {
                "export PGCTL_NODE_CONFIG=$(conf $NODE) PGHOST=$(ip_of $NODE) PGPORT=$(port $NODE) PGUSER=postgres
                 if [[ $PRINTED == *pgctl\\ * ]] && eval \"$PRINTED --help\" | grep -e --yes >/dev/null; then PRINTED+=' --yes'; fi
                 eval \"$PRINTED\""
            }
        };
        let mut variables = self.variables.clone();
        variables.extend(
            [("DB", database), ("PRINTED", printed)].map(|(name, it)| (name.to_owned(), it.to_owned())),
        );
        variables.insert("NODE".to_owned(), node.unwrap_or_else(|| "n1".to_owned()));
        let (has_succeeded, output) = Job::start(&self.cluster, &variables, command)?.finish().await?;
        ensure!(has_succeeded, "{printed} failed: {output}");
        self.last_output = output;
        Ok(())
    }

    async fn act_on(&mut self, verb: &str, name: &str) -> Result<()> {
        ensure!(
            self.cluster.names().iter().any(|it| it == name),
            "no node \"{name}\""
        );
        let node = self.cluster.node_mut(name);
        match verb {
            "start" => {
                let edited = node.host().dir().join("edited.toml");
                std::fs::copy(node.host().dir().join("node.toml"), &edited)?;
                node.config_file = Some(edited);
                node.start().await
            }
            "stop" | "kill" => {
                node.signal_agent(if verb == "stop" {
                    Signal::SIGTERM
                } else {
                    Signal::SIGKILL
                })?;
                node.agent().context("no agent")?.wait().await.map(drop)
            }
            "off" => node.power_off().map(drop),
            "boot" => node.power_on().await,
            "freeze" => node.host().freeze().map(drop),
            _ => node.host().thaw(),
        }
    }

    async fn step(&mut self, step: &Step) -> Result<()> {
        let expand =
            |text: String, (name, value): (&String, &String)| text.replace(&format!("${name}"), value);
        let argument = &self.variables.iter().fold(step.argument.clone(), expand);
        let (first, rest) = first_word(argument);
        match step.verb.as_str() {
            "$" | "!" => {
                let (has_succeeded, output) = self.shell(&step.argument).await?;
                eprint!("{output}");
                ensure!(
                    has_succeeded == (step.verb == "$"),
                    "unexpected exit code: {output}"
                );
                self.last_output = output;
            }
            "&" => self
                .background
                .push(Job::start(&self.cluster, &self.variables, &step.argument)?),
            "until" => {
                self.last_output =
                    lab::wait_for_rows("it succeeds", RECOVERY_TIMEOUT, || self.shell_ok(&step.argument))
                        .await?;
            }
            "start" | "stop" | "kill" | "off" | "boot" | "freeze" | "thaw" => {
                for name in argument.split(' ') {
                    self.act_on(&step.verb, name).await?;
                }
            }
            "spare" => {
                let node = self.cluster.new_spare_node(argument)?;
                write_node_file(&node)?;
                self.cluster.add_node(node);
            }
            "cut" => self.cluster.cut(first, rest)?,
            "heal" => self.cluster.heal()?,
            "settle" => self.settle().await?,
            "accept" => self.accepted.extend(argument.split(' ').map(str::to_owned)),
            "forget-rows" => self.rows = None,
            "see" => self.see(argument, None).await?,
            "doctor" => self.see(rest, Some(first)).await?,
            "printed" => {
                ensure!(
                    self.last_output.contains(rest),
                    "not in the output: {}",
                    self.last_output
                );
                let seen = Sighting {
                    id: first.to_owned(),
                    hint: self.last_output.clone(),
                    ..Sighting::default()
                };
                self.seen.push((seen, None));
            }
            "run" => self.run_printed(argument).await?,
            "manual" => {
                let hint = &self.last_seen()?.0.hint;
                ensure!(
                    !argument.is_empty() && hint.contains(argument),
                    "not in the hint: {hint}"
                );
            }
            "wait" => {
                let seen = self.last_seen()?;
                let seconds = seen
                    .0
                    .hint
                    .rsplit_once("Allow up to ")
                    .map(|(_, time)| first_word(time).0.parse());
                let limit = seconds.transpose()?.map_or(RECOVERY_TIMEOUT, Duration::from_secs);
                self.wait_until_gone(seen, limit).await?;
            }
            other => bail!("unknown step \"{other}\""),
        }
        Ok(())
    }
}
