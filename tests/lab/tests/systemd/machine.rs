//! A test machine that boots systemd in a `systemd-nspawn` container.

use super::manual::repository;
use super::testbed::{Testbed, children_of};
use anyhow::{Context, Result, bail};
use lab::{children, wait_until};
use std::fs::{self, File};
use std::io::{Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

/// The timeout for any operation on a machine. It allows for three machines booting on two busy cores.
pub const MACHINE_TIMEOUT: Duration = Duration::from_secs(120);
/// A directory that all machines share, as with NFS.
pub const SHARED: &str = "/mnt/shared";
const PATH: &str = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// A stand-in for `sudo`, since the tests already run as root. It sets the same `PATH` as Debian's sudo, which excludes
/// cargo.
const SUDO: &str = "#!/bin/sh\nPATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin\nexport PATH\n\
                    if [ \"$1\" = -u ]; then user=$2; shift 2; exec runuser -u \"$user\" -- \"$@\"; fi\nexec \"$@\"\n";
/// A stand-in for `sudoedit`, which runs `$EDITOR` directly.
const SUDOEDIT: &str = "#!/bin/sh\nexec $EDITOR \"$@\"\n";
/// A unit that assigns the machine's address before any service needs the network.
const ADDRESS_UNIT: &str = "[Unit]\nDefaultDependencies=no\nBefore=network-online.target network.target\n\
    [Service]\nType=oneshot\nRemainAfterExit=yes\nExecStart=/bin/sh -c 'ip address replace 10.0.0.NUMBER/24 dev host0 && ip link set host0 up'\n\
    [Install]\nWantedBy=multi-user.target network-online.target\n";

/// A machine called `n1`, `n2` and so on, with the address 10.0.0.`number`. `root` is its root file system.
pub struct Machine<'a> {
    testbed: &'a Testbed,
    pub name: String,
    /// The time limit of a script that runs in a terminal.
    pub command_timeout: Duration,
    number: u8,
    root: PathBuf,
    running: Option<Running>,
}

struct Running {
    nspawn: Child,
    /// The PID of the machine's systemd, in this process's namespace. It is 0 until `boot` has found that process.
    systemd: i32,
}

impl<'a> Machine<'a> {
    /// Creates a machine from an overlay of the host's disk, and removes the host's enabled services, databases and
    /// agent from it.
    pub(super) fn new(testbed: &'a Testbed, number: u8, root: PathBuf) -> Result<Machine<'a>> {
        let machine = Machine {
            testbed,
            name: format!("n{number}"),
            command_timeout: MACHINE_TIMEOUT,
            number,
            root,
            running: None,
        };
        machine.prepare_disk()?;
        Ok(machine)
    }

    fn prepare_disk(&self) -> Result<()> {
        // Each machine needs its own machine ID. The constant is "pgctl" in ASCII.
        let id = format!("{:032x}", 0x7067_6374_6c00_0000_u128 + u128::from(self.number));
        let script = format!(
            "cd {root} && rm -rf etc/systemd/system/*.wants etc/systemd/system/pgctl* etc/pgctl usr/local/bin/pgctl* \
             var/lib/pgctl var/lib/postgresql var/log/journal && \
             install -d -o postgres -g postgres var/lib/postgresql && mkdir -p var/log/journal && \
             echo {name} > etc/hostname && rm -f etc/machine-id && echo {id} > etc/machine-id && \
             mkdir -p etc/systemd/system/multi-user.target.wants && \
             ln -s ../address.service etc/systemd/system/multi-user.target.wants/",
            root = self.root.display(),
            name = self.name
        );
        let output = self
            .testbed
            .command_in_namespaces()
            .args(["sh", "-c", &script])
            .output()?;
        if !output.status.success() {
            bail!(
                "{}: {}",
                self.name,
                String::from_utf8_lossy(&output.stderr).trim()
            );
        }
        self.write(
            "/etc/systemd/system/address.service",
            &ADDRESS_UNIT.replace("NUMBER", &self.number.to_string()),
            0o644,
        )?;
        self.write("/usr/local/bin/sudo", SUDO, 0o755)?;
        self.write("/usr/local/bin/sudoedit", SUDOEDIT, 0o755)
    }

    /// Writes a file to the machine's disk, whether it is on or off.
    pub fn write(&self, path: &str, text: &str, mode: u32) -> Result<()> {
        let mut source = tempfile::NamedTempFile::new()?;
        source.write_all(text.as_bytes())?;
        fs::set_permissions(source.path(), fs::Permissions::from_mode(mode))?;
        let destination = self.root.join(path.trim_start_matches('/'));
        let output = self
            .testbed
            .command_in_namespaces()
            .args(["install", "-D", "-m", &format!("{mode:o}")])
            .args([Path::new("/dev/stdin"), &destination])
            .stdin(File::open(source.path())?)
            .output()?;
        if !output.status.success() {
            bail!("{path}: {}", String::from_utf8_lossy(&output.stderr).trim());
        }
        Ok(())
    }

    /// Powers the machine on and waits until it has booted.
    pub async fn boot(&mut self) -> Result<()> {
        let groups = self.testbed.create_cgroups(&self.name)?;
        // The shell moves itself into the machine's control groups before it starts the container.
        let enter_cgroups: String = groups
            .iter()
            .map(|group| format!("echo 0 > {}/cgroup.procs && ", group.display()))
            .collect();
        let boot = format!(
            "{enter_cgroups}exec systemd-nspawn --quiet --register=no --keep-unit --link-journal=no --console=pipe \
             --kill-signal=SIGRTMIN+3 --machine={name} --directory={root} --network-bridge=br0 \
             --capability=CAP_IPC_LOCK,CAP_NET_ADMIN,CAP_NET_RAW,CAP_SYS_NICE,CAP_SYS_RESOURCE \
             --bind-ro={repository} --bind={shared}:{SHARED} --boot",
            shared = self.testbed.shared().display(),
            name = self.name,
            root = self.root.display(),
            repository = repository().display()
        );
        let mut command = self.testbed.command_in_namespaces();
        command.args(["sh", "-c", &boot]);
        command.stdin(Stdio::null()).stdout(Stdio::null());
        let nspawn = children::spawn(command)?;
        let nspawn_pid = nspawn.id() as i32;
        self.running = Some(Running { nspawn, systemd: 0 });
        let systemd = wait_until(&format!("{} has an init", self.name), MACHINE_TIMEOUT, || async {
            self.find_init(nspawn_pid)
        })
        .await?;
        if let Some(running) = &mut self.running {
            running.systemd = systemd;
        }
        wait_until(&format!("{} has booted", self.name), MACHINE_TIMEOUT, || async {
            // Ignore the exit code, which is 1 if unrelated units have failed.
            let state = self.command("systemctl is-system-running")?.output()?;
            let state = String::from_utf8_lossy(&state.stdout).trim().to_owned();
            match state.as_str() {
                "running" | "degraded" => Ok(()),
                _ => bail!("the system state is {state:?}"),
            }
        })
        .await
    }

    /// Returns the descendant of `pid` that is systemd as PID 1 of its namespace.
    fn find_init(&self, pid: i32) -> Result<i32> {
        let mut next = vec![pid];
        while let Some(pid) = next.pop() {
            let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
            // `NSpid` lists the process's ID in each nested namespace, with the innermost one last.
            let is_init = status
                .lines()
                .find_map(|line| line.strip_prefix("NSpid:"))
                .is_some_and(|ids| ids.split_whitespace().last() == Some("1"));
            if is_init && status.starts_with("Name:\tsystemd\n") {
                return Ok(pid);
            }
            next.extend(children_of(pid));
        }
        bail!("{} has no process 1", self.name)
    }

    /// Returns a command that runs a shell script on the machine, in the root of the source tree.
    fn command(&self, script: &str) -> Result<Command> {
        let systemd = self
            .running
            .as_ref()
            .with_context(|| format!("{} is off", self.name))?
            .systemd;
        let built = lab::binaries::pgctl_binary("pgctl")?;
        let mut command = Command::new("nsenter");
        command.arg("--target").arg(systemd.to_string());
        command.args([
            "--mount", "--uts", "--ipc", "--net", "--pid", "--cgroup", "--root", "--",
        ]);
        command.args(["env", "-i", PATH, "HOME=/root", "USER=root", "LANG=C.UTF-8"]);
        // The editor is a script that sets this node's name and addresses, as the manual instructs.
        command.arg("EDITOR=/usr/local/bin/edit-node").arg(format!(
            "BUILT={}",
            built.parent().context("no directory")?.display()
        ));
        command.args(["sh", "-ec", &format!("cd {}\n{script}", repository().display())]);
        Ok(command)
    }

    /// Runs a script on the machine and returns its standard output.
    pub fn run(&self, script: &str) -> Result<String> {
        let output = self.command(script)?.stdin(Stdio::null()).output()?;
        let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
        if !output.status.success() {
            bail!(
                "{}: {script}\n{} with\n{stdout}{}",
                self.name,
                output.status,
                String::from_utf8_lossy(&output.stderr)
            );
        }
        Ok(stdout)
    }

    /// Runs a script in a terminal and answers every prompt with yes. Returns what the terminal shows. The `script`
    /// program provides the terminal.
    pub fn run_in_terminal(&self, script: &str) -> Result<String> {
        self.write("/typed", script, 0o644)?;
        let terminal = format!(
            "PAGER=cat timeout {} script -qec 'bash -eo pipefail /typed' /dev/null",
            self.command_timeout.as_secs()
        );
        let mut child = self
            .command(&terminal)?
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        let mut keyboard = child.stdin.take().context("piped")?;
        let mut screen = Vec::new();
        for byte in std::io::BufReader::new(child.stdout.take().context("piped")?).bytes() {
            screen.push(byte?);
            if screen.ends_with(b"[y/N] ") {
                keyboard.write_all(b"y\n")?;
            }
        }
        let status = child.wait()?;
        let screen = String::from_utf8_lossy(&screen).replace("\r\n", "\n");
        if !status.success() {
            bail!("{}: {script}\n{status} with\n{screen}", self.name);
        }
        Ok(screen)
    }

    /// Waits until the machine has powered off.
    pub async fn wait_until_off(&mut self) -> Result<()> {
        let name = self.name.clone();
        let running = self
            .running
            .as_mut()
            .with_context(|| format!("{name} is off already"))?;
        let nspawn = &mut running.nspawn;
        wait_until(&format!("{name} is off"), MACHINE_TIMEOUT, || {
            let status = nspawn.try_wait();
            async move { status?.map(drop).context("the machine is still running") }
        })
        .await?;
        self.running = None;
        Ok(())
    }

    /// Replaces a machine that is off with a new one that has the same name and address, and boots it.
    pub async fn replace(&mut self) -> Result<()> {
        anyhow::ensure!(self.running.is_none(), "{} is running", self.name);
        *self = self.testbed.machine(self.number)?;
        self.boot().await
    }

    /// Simulates a power failure by killing systemd.
    pub async fn cut_power(&mut self) -> Result<()> {
        let running = self
            .running
            .as_ref()
            .with_context(|| format!("{} is off", self.name))?;
        // PID 0 would signal the test's own process group.
        anyhow::ensure!(running.systemd > 0, "{} has not booted", self.name);
        nix::sys::signal::kill(
            nix::unistd::Pid::from_raw(running.systemd),
            nix::sys::signal::Signal::SIGKILL,
        )?;
        self.wait_until_off().await
    }
}
