//! The *takeover checks* of the agent's own files and of this machine: could this node become the primary now? Each
//! round returns their results as a `Readiness`.
//!
//! A round also publishes *risks*, conditions that will cause an outage later, and *digests* of the configuration, by
//! which the agents find differences between nodes.
//!
//! `Cached::get(key, files, check)` repeats `check` only if `key` or one of the files has changed, or the result is too
//! old. `afresh` discards cached results.

use super::Group;
use super::results::remedy;
use crate::driver::node::Node;
use crate::driver::node_report::fencing_report;
use crate::integrations::VirtualIp;
use crate::node_file::{Rejection, Source};
use agent_config::NodeConfig;
use agent_core::catalog::check;
use agent_core::outage_risks::expiring_certificate;
use agent_core::readiness::{
    Check, Problem, Readiness, Verdict, VolumeSpace, check_fencing, check_state_volume,
};
use agent_core::reason::Reason;
use agent_core::shared::Shared;
use agent_core::shared_config::ConfigDigests;
use agent_postgres::Cached;
use agent_upgrade::NodeFile;
use nix::unistd::{AccessFlags, access};
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use trust::OptionalTlsAcceptor;

pub(super) const NAME: &str = "ready-local";
const RECHECK_INTERVAL: Duration = Duration::from_secs(60);
const ENABLED_UNITS: &str = "/etc/systemd/system/multi-user.target.wants";
const PROBE_FILE: &str = "write-probe";
/// The kernel reads this much of a script to find its interpreter.
const SCRIPT_HEADER_BYTES: u64 = 256;

pub(super) struct LocalChecks {
    config: NodeConfig,
    /// `None` if the configuration came from a pipe, which cannot be read again.
    path: Option<PathBuf>,
    /// Why the agent has started with the last valid copy of `node.toml`, if it has.
    rejection: Option<Rejection>,
    /// The risk that the next start cannot use `node.toml`.
    node_file: Cached<Option<Reason>>,
    /// The risk that the agent's systemd unit does not start at boot.
    unit: Cached<Option<Reason>>,
    credentials: Cached<()>,
    /// The risks of certificates that expire soon.
    expiring: Cached<Vec<Reason>>,
    write_probe: Cached<()>,
    digests: Cached<Shared<ConfigDigests>>,
}

impl LocalChecks {
    pub(super) fn new(file: &NodeFile, rejection: Option<Rejection>) -> LocalChecks {
        LocalChecks {
            config: file.config.clone(),
            path: Some(file.path.clone()).filter(|path| path.is_file() || rejection.is_some()),
            rejection,
            unit: Cached::new(RECHECK_INTERVAL * 5),
            node_file: Cached::new(RECHECK_INTERVAL),
            credentials: Cached::new(RECHECK_INTERVAL),
            expiring: Cached::new(RECHECK_INTERVAL),
            write_probe: Cached::new(RECHECK_INTERVAL),
            digests: Cached::new(RECHECK_INTERVAL),
        }
    }

    /// Publishes the digests from which every agent's assessment finds the differences between nodes.
    fn publish_digests(&mut self, node: &Node) {
        let (config, state) = (&self.config, node.consensus.state());
        let hosts: Vec<&str> = state
            .members
            .values()
            .filter_map(|member| Some(member.server()?.0))
            .collect();
        let alter_system = node.readiness.alter_system();
        let compute = || Ok(config.digests(&hosts, alter_system.clone()).into());
        let inputs = (&hosts, &alter_system);
        let digests = self.digests.get(inputs, || config.compared_files(), compute);
        node.readiness.set_config_digests(digests.ok().cloned());
    }

    /// Reports the agent's certificates and CA, and a server certificate from `node.toml`, shortly before they expire.
    fn publish_expiring_certificates(&mut self, node: &Node) {
        let config = &self.config;
        let pki = config
            .security
            .pki
            .iter()
            .flat_map(|pki| [&pki.ca, &pki.certificate]);
        let http = config.http_tls.iter().map(|[certificate, _]| certificate);
        let server = config
            .postgres
            .iter()
            .filter_map(|it| Some(it.data_dir.join(it.parameters.get("ssl_cert_file")?)));
        let files: Vec<PathBuf> = pki.chain(http).cloned().chain(server).collect();
        let now_ms = agent_ports::wall_time::stamp().0;
        let risk = |file: &PathBuf| {
            let end = trust::imminent_expiration(&limits::read(file).ok()?, now_ms)?;
            Some(expiring_certificate(
                &file.display().to_string(),
                &end.to_string(),
            ))
        };
        let check = || Ok(files.iter().filter_map(risk).collect());
        let risks = self.expiring.get((), || files.clone(), check);
        node.readiness.set_risks(NAME, risks.cloned().unwrap_or_default());
    }

    fn check_state_dir(&mut self) -> Verdict {
        let dir = &self.config.node.state_dir;
        let failed = |error: io::Error| {
            let cause = format!(
                "could not write to state directory \"{}\": {error}",
                dir.display()
            );
            Problem::failed(cause, remedy(Check::StateVolume))
        };
        access(dir, AccessFlags::W_OK | AccessFlags::X_OK).map_err(|error| failed(error.into()))?;
        let stats = nix::sys::statvfs::statvfs(dir).map_err(|error| failed(error.into()))?;
        let space = VolumeSpace {
            free_bytes: stats.blocks_available() * stats.fragment_size(),
            total_bytes: stats.blocks() * stats.fragment_size(),
            free_inodes: (stats.files() > 0).then(|| stats.files_available()),
        };
        check_state_volume(&dir.display().to_string(), space)?;
        // Only a write reveals an exhausted quota or a failed device.
        let write = || write_and_remove(&dir.join(PROBE_FILE)).map_err(failed);
        self.write_probe.get((), Vec::new, write).copied()
    }

    /// Reports an unusable `node.toml`, a unit that does not start at boot, and a primary that runs without its agent.
    fn publish_start_risks(&mut self, node: &Node) {
        let risks = [
            self.cached_node_file_risk(),
            self.cached_unit_risk(),
            node.standalone_primary(),
        ];
        node.readiness
            .set_risks("start", risks.into_iter().flatten().collect());
    }

    fn cached_node_file_risk(&mut self) -> Option<Reason> {
        let path = self.path.as_ref()?;
        let rejection = self.rejection.as_ref();
        let risk = self
            .node_file
            .get((), || vec![path.clone()], || Ok(node_file_risk(path, rejection)));
        risk.ok()?.clone()
    }

    fn cached_unit_risk(&mut self) -> Option<Reason> {
        let risk = self
            .unit
            .get((), || vec![ENABLED_UNITS.into()], || Ok(disabled_unit_risk()));
        risk.ok()?.clone()
    }

    fn check_credentials(&mut self) -> Verdict {
        let (config, security) = (&self.config, &self.config.security);
        let paths = || {
            let pki = security
                .pki
                .iter()
                .flat_map(|pki| [&pki.ca, &pki.certificate, &pki.key]);
            let files = security
                .secret_file
                .iter()
                .chain(pki)
                .chain(config.http_tls.iter().flatten());
            files.cloned().collect()
        };
        let load = || {
            load_credentials(config).map_err(|error| {
                Problem::failed(
                    format!("the agent could not use its credentials: {error:#}"),
                    "Restore or renew the file before the agent restarts.",
                )
            })
        };
        self.credentials.get((), paths, load).copied()
    }
}

impl Group for LocalChecks {
    fn name(&self) -> &'static str {
        NAME
    }

    fn run(&mut self, node: &Arc<Node>, afresh: bool) -> Readiness {
        if afresh {
            self.node_file.clear();
            self.credentials.clear();
            self.write_probe.clear();
        }
        self.publish_digests(node);
        self.publish_start_risks(node);
        self.publish_expiring_certificates(node);
        let mut readiness = Readiness::default();
        readiness.record(Check::StateVolume, self.check_state_dir());
        readiness.record(Check::Tls, self.check_credentials());
        if self.config.is_witness() {
            return readiness;
        }
        let watchdog = node.watchdog.as_ref().map(|watchdog| watchdog.report());
        let uses_kernel_lease = node.kernel_lease.handle().is_some();
        readiness.record(
            Check::Fencing,
            check_fencing(&fencing_report(node), uses_kernel_lease, watchdog.as_ref()),
        );
        for hook in &self.config.hooks {
            let verdict = check_program(&hook.program).map_err(|error| {
                Problem::failed(
                    format!("could not run hook \"{}\": {error}", hook.program.display()),
                    "Install the program and its interpreter, and make it executable for the agent's account.",
                )
            });
            readiness.record(Check::Hooks, verdict);
        }
        if let Some(addresses) = &self.config.addresses {
            let verdict = VirtualIp(addresses.clone()).check().map_err(|error| {
                let cause = format!("could not take the virtual IP {addresses}: {error}");
                Problem::failed(cause, remedy(Check::VirtualIp))
            });
            readiness.record(Check::VirtualIp, verdict);
        }
        readiness
    }
}

/// Returns the blocked check if the agent's systemd unit is not enabled.
fn disabled_unit_risk() -> Option<Reason> {
    let unit = agent_ports::service_manager::disabled_unit()?;
    let hint = format!("Run \"sudo systemctl enable {unit}\".");
    Some(check::AGENT_STARTS_AT_BOOT.blocked(format!("unit {unit} is not enabled"), hint))
}

/// Returns the blocked check if the agent would not start with the file at `path`, or has not.
fn node_file_risk(path: &Path, rejection: Option<&Rejection>) -> Option<Reason> {
    let check = || {
        let (source, loaded) = Source::read(path)?;
        if let Some(rejection) = rejection.filter(|it| it.text.as_ref() == Some(&source.text)) {
            anyhow::bail!(rejection.why.clone());
        }
        Ok(agent_consensus::check_node_name(
            &loaded.config.node.state_dir,
            &loaded.config.node.name,
        )?)
    };
    let error = check().err()?.to_string();
    let error = limits::one_line(&Vec::from_iter(error.lines().map(str::trim)).join(" "));
    Some(check::NODE_FILE_IS_VALID.blocked(
        format!(
            "the agent cannot use file \"{}\", and keeps its last valid version: {error}",
            path.display()
        ),
        "Correct the file, and run \"sudo systemctl reload pgctl-agent\".",
    ))
}

fn write_and_remove(path: &Path) -> io::Result<()> {
    let mut file = File::options()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(path)?;
    std::fs::remove_file(path)?;
    file.write_all(&[0; 512])?;
    file.sync_data()
}

/// Loads the secret and the certificates as a starting agent does, and checks that the certificates are valid now.
fn load_credentials(config: &NodeConfig) -> anyhow::Result<()> {
    crate::credentials::trust(&config.security)?;
    if let Some([certificate, key]) = &config.http_tls {
        OptionalTlsAcceptor::open(certificate, key)?;
    }
    let pki = config.security.pki.iter().map(|pki| &pki.certificate);
    for file in pki.chain(config.http_tls.iter().map(|[certificate, _]| certificate)) {
        trust::check_validity(&limits::read(file)?, agent_ports::wall_time::stamp().0)
            .map_err(|why| anyhow::anyhow!("certificate \"{}\" {why}", file.display()))?;
    }
    Ok(())
}

/// Checks that the agent could execute `program` and, for a script, its interpreter.
fn check_program(program: &Path) -> io::Result<()> {
    check_executable(program)?;
    let mut header = Vec::new();
    // A binary need not be readable.
    let _ = File::open(program).and_then(|file| file.take(SCRIPT_HEADER_BYTES).read_to_end(&mut header));
    let header = String::from_utf8_lossy(&header);
    let first_line = header.strip_prefix("#!").and_then(|rest| rest.split('\n').next());
    let mut words = first_line
        .unwrap_or_default()
        .split([' ', '\t'])
        .filter(|word| !word.is_empty());
    let Some(interpreter) = words.next() else {
        return Ok(());
    };
    let unusable = |name: &str, error: io::Error| io::Error::other(format!("interpreter {name:?}: {error}"));
    check_executable(Path::new(interpreter)).map_err(|error| unusable(interpreter, error))?;
    // `env` runs the program that its first operand names.
    let operand = words.find(|word| !word.starts_with('-') && !word.contains('='));
    let Some(name) = operand.filter(|_| interpreter.ends_with("/env")) else {
        return Ok(());
    };
    let search_path = std::env::var_os("PATH").unwrap_or_else(|| "/bin:/usr/bin".into());
    match std::env::split_paths(&search_path).any(|dir| check_executable(&dir.join(name)).is_ok()) {
        true => Ok(()),
        false => Err(unusable(name, io::Error::other("not found in PATH"))),
    }
}

fn check_executable(path: &Path) -> io::Result<()> {
    if !std::fs::metadata(path)?.is_file() {
        return Err(io::Error::other("not a regular file"));
    }
    Ok(access(path, AccessFlags::X_OK)?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn a_hook_needs_its_interpreter_and_the_execute_permission() {
        let dir = tempfile::tempdir().expect("a directory");
        let hook = dir.path().join("hook");
        assert!(check_program(&hook).is_err() && check_program(dir.path()).is_err());
        for (text, mode, is_usable) in [
            ("#!/bin/sh -e\n", 0o755, true),
            ("#!/usr/bin/env sh\n", 0o755, true),
            ("#!/bin/sh\n", 0o644, false),
            ("#!/bin/sh\r\n", 0o755, false),
            ("#!/no/such/shell\n", 0o755, false),
            ("#!/usr/bin/env no-such-shell\n", 0o755, false),
        ] {
            std::fs::write(&hook, text).expect("writable");
            std::fs::set_permissions(&hook, std::fs::Permissions::from_mode(mode)).expect("a new mode");
            assert_eq!(
                check_program(&hook).is_ok(),
                is_usable,
                "{text:?} with mode {mode:o}"
            );
        }
    }
}
