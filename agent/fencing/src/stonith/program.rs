//! Fence devices that are programs: fence agents of the ClusterLabs protocol, and custom commands.
//!
//! A fence agent reads `name=value` lines from its standard input, including `action=off` or `action=status`. Both
//! kinds exit with 0 after a successful power-off. For a status query, they exit with 0 if the machine is on and with 2
//! if it is off.

use super::{DeviceError, DeviceReply, Power, excerpt};
use crate::{FenceDevice, FenceMethod, is_secret};
use std::collections::BTreeMap;
use std::path::Path;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::process::Command;

/// The amount of a program's output that is kept. The rest is discarded.
const MAX_OUTPUT_BYTES: usize = 64 << 10;

pub(super) async fn request_power_off(
    device: &FenceDevice,
    deadline: Duration,
) -> Result<DeviceReply, DeviceError> {
    let (status, output) = run(device, "off", deadline).await?;
    match status.code() {
        Some(0) => Ok(DeviceReply {
            power: None,
            exit_code: status.code(),
            output,
        }),
        _ => Err(failed(device, "off", status, output)),
    }
}

pub(super) async fn query_status(
    device: &FenceDevice,
    deadline: Duration,
) -> Result<(Power, DeviceReply), DeviceError> {
    let (status, output) = run(device, "status", deadline).await?;
    let power = match status.code() {
        Some(0) => Power::On,
        Some(2) => Power::Off,
        _ => return Err(failed(device, "status", status, output)),
    };
    let reply = DeviceReply {
        power: Some(power),
        exit_code: status.code(),
        output,
    };
    Ok((power, reply))
}

fn failed(device: &FenceDevice, action: &'static str, status: ExitStatus, output: String) -> DeviceError {
    DeviceError::Failed {
        device: device.display_name(),
        action,
        cause: status.to_string(),
        output,
    }
}

/// Runs the device's program for `action`, and kills it after `deadline`. Returns its exit status and an excerpt of its
/// output, with secrets redacted.
async fn run(
    device: &FenceDevice,
    action: &'static str,
    deadline: Duration,
) -> Result<(ExitStatus, String), DeviceError> {
    let no_options = BTreeMap::new();
    let (program, arguments, options): (&Path, &[String], _) = match &device.method {
        FenceMethod::Agent { program, options } => (program, &[], options),
        FenceMethod::Command { program, arguments } => (program, arguments, &no_options),
        // An HTTP device has no program, so starting one would fail.
        FenceMethod::Http(_) => (Path::new(""), &[], &no_options),
    };
    let not_started = |error: std::io::Error| DeviceError::NotStarted {
        program: device.display_name(),
        detail: error.to_string(),
    };
    let mut command = fence_command(program, arguments, &device.node, action);
    let mut child = command.spawn().map_err(not_started)?;
    let process_group = child.id().and_then(|id| i32::try_from(id).ok());
    let stdin_text = standard_input(device, action);
    let (stdin, stdout, stderr) = (child.stdin.take(), child.stdout.take(), child.stderr.take());
    let work = async {
        if let Some(mut stdin) = stdin {
            // A program that does not read its input may still do its work.
            let _ = stdin.write_all(stdin_text.as_bytes()).await;
        }
        let (stdout_bytes, stderr_bytes) = tokio::join!(read_limited(stdout), read_limited(stderr));
        let status = child.wait().await.map_err(not_started)?;
        let output = [stdout_bytes, b" ".to_vec(), stderr_bytes].concat();
        Ok((status, output))
    };
    let finished = tokio::time::timeout(deadline, work).await;
    let Ok(finished) = finished else {
        kill_group(process_group);
        return Err(DeviceError::Timeout {
            device: device.display_name(),
            action,
            deadline,
        });
    };
    let (status, output) = finished?;
    // The program may have repeated secret options or its arguments, so redact both.
    let secrets = options
        .iter()
        .filter(|(name, _)| is_secret(name))
        .map(|(_, value)| value.as_str());
    let output = excerpt::excerpt(&output, secrets);
    Ok((status, redact::program_output(&output, program, arguments)))
}

/// Prepares `program` with a minimal environment, which names the node and the action.
fn fence_command(program: &Path, arguments: &[String], node: &str, action: &str) -> Command {
    let mut command = Command::new(program);
    command
        .args(arguments)
        .env_clear()
        .env(
            "PATH",
            "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
        )
        .env("PGCTL_FENCE_NODE", node)
        .env("PGCTL_FENCE_ACTION", action)
        .current_dir("/")
        // Use a separate process group, so that its children can be killed with it.
        .process_group(0)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true);
    command
}

/// Returns the program's input. A fence agent gets its options and the action, and a custom command gets nothing.
fn standard_input(device: &FenceDevice, action: &str) -> String {
    let mut text = String::new();
    if let FenceMethod::Agent { options, .. } = &device.method {
        for (name, value) in options {
            text.push_str(&format!("{name}={value}\n"));
        }
        text.push_str(&format!("nodename={}\naction={action}\n", device.node));
    }
    text
}

/// Reads to the end, so that the program never blocks on a full pipe, but keeps only about `MAX_OUTPUT_BYTES`.
async fn read_limited(from: Option<impl AsyncRead + Unpin>) -> Vec<u8> {
    let mut kept = Vec::new();
    let Some(mut from) = from else { return kept };
    let mut buffer = [0; 4096];
    while let Ok(count @ 1..) = from.read(&mut buffer).await {
        if kept.len() < MAX_OUTPUT_BYTES {
            kept.extend_from_slice(&buffer[..count]);
        }
    }
    kept
}

/// Kills a program that has timed out, together with its children.
fn kill_group(group: Option<i32>) {
    let Some(group) = group else { return };
    let group = nix::unistd::Pid::from_raw(group);
    if let Err(error) = nix::sys::signal::killpg(group, nix::sys::signal::Signal::SIGKILL) {
        tracing::debug!(%error, "fence program has already exited");
    }
}
