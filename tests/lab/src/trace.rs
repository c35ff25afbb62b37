//! Merges the traces that the agents log after a change of primary or a cutover.

use crate::{Cluster, DEADLINE, Mono, wait_until};
use anyhow::{Context, Result, ensure};
use std::fmt;
use std::time::Duration;

/// How long after its last step an agent has logged its trace.
const LOGGED_AFTER: Duration = Duration::from_millis(1_400);

#[derive(Debug)]
pub struct Step {
    pub node: String,
    pub name: String,
    pub began: Mono,
    pub took: Duration,
}

/// The steps of all nodes, in the order of their start.
#[derive(Debug)]
pub struct Trace(pub Vec<Step>);

impl Trace {
    /// Waits until an agent has logged the step `last`, and returns the steps that began after `since`.
    pub async fn wait_for(cluster: &Cluster, since: Mono, last: &str) -> Result<Trace> {
        tokio::time::sleep(LOGGED_AFTER).await;
        wait_until("the trace is logged", DEADLINE, || async {
            let trace = Trace::read(cluster, since)?;
            ensure!(trace.step(last).is_some(), "{trace}");
            Ok(trace)
        })
        .await
    }

    /// Returns the first step with this name.
    pub fn step(&self, name: &str) -> Option<&Step> {
        self.0.iter().find(|step| step.name == name)
    }

    /// Returns whether these steps, each with its node, began in this order.
    pub fn has_in_order(&self, steps: &[(&String, &str)]) -> bool {
        let mut logged = self.0.iter();
        steps
            .iter()
            .all(|(node, name)| logged.any(|step| step.node == **node && step.name == *name))
    }

    fn read(cluster: &Cluster, since: Mono) -> Result<Trace> {
        let mut steps = Vec::new();
        for node in cluster.nodes() {
            let log = std::fs::read(node.log_path())?;
            for line in String::from_utf8_lossy(&log).lines() {
                if let Some((_, fields)) = line.split_once(" began_unix_us=") {
                    steps.extend(
                        parse(node.name(), fields).with_context(|| format!("invalid trace: {line}"))?,
                    );
                }
            }
        }
        steps.retain(|step| step.began >= since);
        steps.sort_by_key(|step| step.began);
        Ok(Trace(steps))
    }
}

fn parse(node: &str, fields: &str) -> Option<Vec<Step>> {
    let (micros, steps) = fields.split_once(" steps=")?;
    let first = Mono::from_wall_clock(micros.parse().ok()?);
    let duration = |ms: &str| Some(Duration::from_secs_f64(ms.parse::<f64>().ok()? / 1000.0));
    let parse_step = |step: &str| {
        let (name, times) = step.split_once(" +")?;
        let (start, took) = times.split_once(' ')?;
        Some(Step {
            node: node.to_owned(),
            name: name.to_owned(),
            began: first.plus(duration(start)?),
            took: duration(took)?,
        })
    };
    steps.trim_matches('"').split("; ").map(parse_step).collect()
}

impl fmt::Display for Trace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(first) = self.0.first() else {
            return f.write_str("no step was logged");
        };
        writeln!(f, "    start      end      ms  node  step")?;
        for step in &self.0 {
            let [start, took] =
                [step.began.since(first.began), step.took].map(|it| it.as_secs_f64() * 1000.0);
            let end = start + took;
            writeln!(f, "{start:9.1}{end:9.1}{took:8.1}  {:5} {}", step.node, step.name)?;
        }
        Ok(())
    }
}
