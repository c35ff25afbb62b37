//! The measurements that every tool in the backup benchmark goes through: archiving ("draining") a WAL backlog, a
//! backup and a restore.

use crate::measure::{Samples, drain_rate, ready_count, user_seconds};
use crate::server::{Workspace, dir_size, remove};
use crate::tools::{BackupTool, PEAK_MEMORY_BACKUP, PEAK_MEMORY_DRAIN};
use anyhow::{Result, ensure};
use std::time::Instant;

/// Measures how fast `tool` archives the whole WAL backlog.
pub fn drain(workspace: &Workspace, tool: &dyn BackupTool, samples: &mut Samples) -> Result<()> {
    let data = workspace.fresh_copy(&tool.archive_command(workspace)?)?;
    tool.prepare(workspace, &data)?;
    nix::unistd::sync();
    let before = user_seconds()?;
    let helper = tool.start_helper(workspace, &data)?;
    let (backlog, started) = (ready_count(&data), Instant::now());
    workspace.start(&data)?;
    let rate = drain_rate(&data, backlog, started);
    workspace.stop(&data)?;
    tool.stop_helper(workspace, helper, PEAK_MEMORY_DRAIN, samples)?;
    samples.add("drain, segments a second", tool.name(), rate?);
    let stored = dir_size(&workspace.path(tool.repository()))?;
    samples.add("archived WAL, MB", tool.name(), stored as f64 / 1e6);
    let user_cpu_seconds = user_seconds()? - before;
    samples.add(
        "user time a segment, ms",
        tool.name(),
        user_cpu_seconds * 1000.0 / workspace.segments as f64,
    );
    Ok(())
}

/// Prepares a server and a repository for a tool without measuring a drain first.
pub fn prepare_without_backlog(workspace: &Workspace, tool: &dyn BackupTool) -> Result<()> {
    let data = workspace.without_backlog(&tool.archive_command(workspace)?)?;
    tool.prepare(workspace, &data)
}

/// Backs up and restores the server that this tool has just archived.
pub fn back_up_and_restore(
    workspace: &Workspace,
    tool: &dyn BackupTool,
    samples: &mut Samples,
) -> Result<()> {
    let data = workspace.path("data");
    let mut helper = tool.start_helper(workspace, &data)?;
    workspace.start(&data)?;
    tool.after_server_start(workspace)?;
    nix::unistd::sync();
    let started = Instant::now();
    let backed_up = tool.back_up(workspace, &mut helper);
    let took = started.elapsed();
    workspace.stop(&data)?;
    tool.stop_helper(workspace, helper, PEAK_MEMORY_BACKUP, samples)?;
    backed_up?;
    workspace.record_throughput(samples, "backup, MB a second", tool.name(), took.as_secs_f64());
    let into = workspace.path("restored");
    remove(&into)?;
    remove(&data)?;
    nix::unistd::sync();
    let started = Instant::now();
    tool.restore(workspace, &into, samples)?;
    // Include a sync in the time, so that a tool that does not flush gains no advantage.
    nix::unistd::sync();
    workspace.record_throughput(
        samples,
        "restore, MB a second",
        tool.name(),
        started.elapsed().as_secs_f64(),
    );
    let restored = dir_size(&into)?;
    ensure!(
        restored > workspace.data_bytes / 10 * 9,
        "only {restored} bytes were restored"
    );
    remove(&into)
}
