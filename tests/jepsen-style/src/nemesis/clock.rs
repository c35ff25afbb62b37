//! Shifts the wall clocks of agents with a preloaded library. The servers start with a clean environment and keep the
//! real time.

use anyhow::{Context, Result, bail};
use lab::{Cluster, Node};
use std::fs;
use std::path::PathBuf;
use std::process::Command;

const SOURCE: &str = include_str!("shifted_clock.c");

/// The possible clock jumps in seconds: two seconds, an hour and several years, in both directions.
const JUMPS_S: [i64; 6] = [-2, 2, -3_600, 3_600, -200_000_000, 200_000_000];

/// Controls the agents' clock offsets, if clock shifting is enabled.
#[derive(Clone, Copy, Debug, Default)]
pub struct Clocks {
    enabled: bool,
}

impl Clocks {
    /// Builds the library and configures it on every node of a cluster that has not started yet.
    ///
    /// # Errors
    ///
    /// Fails if there is no C compiler (`cc`).
    pub fn prepare(cluster: &mut Cluster) -> Result<Clocks> {
        let dir = cluster.lab().dir().to_owned();
        let (source, library) = (dir.join("shifted_clock.c"), dir.join("shifted_clock.so"));
        fs::write(&source, SOURCE).with_context(|| format!("could not write {}", source.display()))?;
        let output = Command::new("cc")
            .args(["-shared", "-fPIC", "-O2", "-o"])
            .args([&library, &source])
            .output()
            .context("could not run cc")?;
        if !output.status.success() {
            bail!(
                "cc {}: {}",
                source.display(),
                String::from_utf8_lossy(&output.stderr).trim()
            );
        }
        let names: Vec<String> = cluster.names();
        for name in names {
            let node = cluster.node_mut(&name);
            let clock = offset_file(node).display().to_string();
            node.agent_env = vec![
                ("LD_PRELOAD".to_owned(), library.display().to_string()),
                ("PGCTL_JEPSEN_CLOCK".to_owned(), clock),
            ];
        }
        Ok(Clocks { enabled: true })
    }

    pub fn is_enabled(self) -> bool {
        self.enabled
    }

    /// Shifts a node's clock by a jump that the random number `pick` selects. Returns a description with the node and
    /// the offset.
    pub fn shift(self, node: &Node, pick: u64) -> Result<String> {
        let jump = JUMPS_S[(pick % JUMPS_S.len() as u64) as usize];
        self.set(node, jump)?;
        Ok(format!("{}, {jump:+} s", node.name()))
    }

    /// Resets a node's clock to the real time.
    pub fn reset(self, node: &Node) -> Result<()> {
        self.set(node, 0)
    }

    fn set(self, node: &Node, offset_s: i64) -> Result<()> {
        if !self.enabled {
            return Ok(());
        }
        let clock = offset_file(node);
        // Write and rename, so that a concurrent reader sees either the old or the new offset.
        let temp_file = clock.with_extension("new");
        fs::write(&temp_file, offset_s.to_string())
            .with_context(|| format!("could not write {}", temp_file.display()))?;
        fs::rename(&temp_file, &clock).with_context(|| format!("could not write {}", clock.display()))
    }
}

fn offset_file(node: &Node) -> PathBuf {
    node.host().dir().join("clock")
}
