//! Checks the shipped systemd unit with `systemd-analyze`.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use anyhow::{Context, Result};

const UNIT: &str = include_str!("../../../../deploy/systemd/pgctl-agent.service");

/// Writes a copy of the unit that points to an existing program, after applying `edit`.
fn write_unit(dir: &Path, edit: impl Fn(String) -> String) -> Result<PathBuf> {
    let program = dir.join("pgctl-agent");
    fs::write(&program, "#!/bin/sh\n")?;
    fs::set_permissions(&program, fs::Permissions::from_mode(0o755))?;
    let copy = UNIT.replace("/usr/local/bin/pgctl-agent", &program.display().to_string());
    assert_ne!(
        copy, UNIT,
        "the unit should start the program where `make install` puts it"
    );
    let unit = dir.join("pgctl-agent.service");
    fs::write(&unit, edit(copy))?;
    Ok(unit)
}

/// Runs `systemd-analyze`, which needs no running systemd. Reports a skip and returns `None` if it is not installed.
fn analyze(args: &[&str], unit: &Path) -> Result<Option<Output>> {
    if !Path::new("/usr/bin/systemd-analyze").exists() {
        lab::skip("systemd-analyze", "install the systemd package");
        return Ok(None);
    }
    let result = Command::new("/usr/bin/systemd-analyze")
        .args(args)
        .arg(unit)
        .output();
    result.map(Some).context("cannot run systemd-analyze")
}

fn text(output: &Output) -> String {
    format!(
        "{}{}",
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr)
    )
}

#[test]
fn unit_verifies_without_warnings() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let unit = write_unit(dir.path(), |unit| unit)?;
    if let Some(output) = analyze(&["verify", "--man=no"], &unit)? {
        assert!(output.status.success(), "{}", text(&output));
        let warnings: Vec<_> = text(&output)
            .lines()
            .filter(|l| l.contains("pgctl"))
            .map(str::to_owned)
            .collect();
        assert!(warnings.is_empty(), "{warnings:?}");
    }
    Ok(())
}

#[test]
fn verification_detects_broken_unit() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let unit = write_unit(dir.path(), |unit| unit.replace("Type=notify", "Type=notifying"))?;
    if let Some(output) = analyze(&["verify", "--man=no"], &unit)? {
        assert!(text(&output).contains("notifying"), "{}", text(&output));
    }
    Ok(())
}

#[test]
fn unit_passes_security_threshold() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let unit = write_unit(dir.path(), |unit| unit)?;
    // systemd rates exposure from 0 (locked down) to 100. Above 50, the rating is "medium" or worse.
    if let Some(output) = analyze(
        &["security", "--offline=true", "--threshold=50", "--no-pager"],
        &unit,
    )? {
        assert!(output.status.success(), "{}", text(&output));
    }
    Ok(())
}

#[test]
fn the_server_outlives_a_restart_of_the_agent() {
    for line in [
        "Type=notify",
        "KillMode=process",
        "Restart=always",
        "RestartSec=100ms",
        "Delegate=yes",
    ] {
        assert!(UNIT.lines().any(|l| l == line), "{line} is missing");
    }
}
