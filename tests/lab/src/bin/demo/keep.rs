//! Leaves the demo's cluster running: prints how to inspect it, and writes the script that stops it.

use crate::output::{print_detail, print_step};
use anyhow::{Context, Result, bail};
use lab::{Cluster, Haproxy};
use std::fs;
use std::path::Path;

pub fn print_inspection_help(cluster: &Cluster, haproxy: &Haproxy, stop_script: &Path) {
    print_step("The cluster is still running. To inspect it:");
    print_detail(&format!("export PGCTL_ENDPOINT={}", cluster.endpoints()));
    if let Some(secret) = &cluster.secret {
        print_detail(&format!("export PGCTL_SECRET_FILE={}", secret.display()));
    }
    let pgctl =
        lab::binaries::pgctl_binary("pgctl").map_or("pgctl".to_owned(), |path| path.display().to_string());
    for command in [
        "list --watch",
        "explain",
        "history",
        "events --follow",
        "switchover",
        "--help",
    ] {
        print_detail(&format!("{pgctl} {command}"));
    }
    if let Some(node) = cluster.data_nodes().next() {
        print_detail(&format!("status page: http://{}/ui", node.http_address()));
    }
    let address = haproxy.read_write;
    print_detail(&format!(
        "psql -h {} -p {} -U postgres    # the primary, through HAProxy",
        address.ip(),
        address.port()
    ));
    print_detail(&format!(
        "logs, data and configuration: {}",
        cluster.lab().dir().display()
    ));
    print_step(&format!(
        "To stop the cluster and delete its files: {}",
        stop_script.display()
    ));
}

/// Stops the cluster of an earlier `make demo KEEP=1`, so that clusters do not accumulate.
pub fn stop_previous_demo(script: &Path) -> Result<()> {
    if !script.exists() {
        return Ok(());
    }
    print_step("Stopping the previous demo cluster.");
    let status = std::process::Command::new("sh").arg(script).status();
    let status = status.with_context(|| format!("could not run \"{}\"", script.display()))?;
    if !status.success() {
        bail!(
            "\"{}\" failed ({status}); stop that demo manually, then remove the script",
            script.display()
        );
    }
    Ok(())
}

/// Writes a shell script that kills the demo's hosts and HAProxy, and removes their control groups and files.
pub fn write_stop_script(script: &Path, cluster: &Cluster, haproxy: Option<&Haproxy>) -> Result<()> {
    use std::os::unix::fs::PermissionsExt;
    // Each simulated host runs under an `unshare` process. Killing that process ends everything on the host.
    let hosts = cluster
        .nodes()
        .iter()
        .filter_map(|node| node.host().unshare_pid());
    let pids: Vec<String> = hosts
        .chain(haproxy.map(Haproxy::pid))
        .map(|pid| pid.to_string())
        .collect();
    let lab = cluster.lab();
    let groups: Vec<String> = lab::CONTROL_GROUPS
        .iter()
        .map(|dir| format!("{dir}/*{}*", lab.run_id()))
        .collect();
    // A PID may have been reused by the time the script runs, so it checks that the command line contains the lab's
    // directory.
    let text = format!(
        "#!/bin/sh\n\
         # Stops the demo that was left running, and removes it.\n\
         for pid in {pids}; do\n  \
         tr '\\0' ' ' 2>/dev/null </proc/$pid/cmdline | grep -qF '{dir}' || continue\n  \
         kill -9 $pid\n  \
         while [ -e /proc/$pid ]; do sleep 0.05; done\n\
         done\n\
         rmdir {groups} 2>/dev/null\n\
         rm -rf '{dir}' \"$0\"\n\
         echo 'The demo is stopped.'\n",
        pids = pids.join(" "),
        dir = lab.dir().display(),
        groups = groups.join(" "),
    );
    fs::write(script, text).with_context(|| format!("could not write file \"{}\"", script.display()))?;
    fs::set_permissions(script, fs::Permissions::from_mode(0o755))
        .context("could not make the stop script executable")
}
