//! A simulated machine, with its own PID, IPC and mount namespaces and optionally its own network.
//!
//! Its first process (init) is a shell that reaps orphans. Killing init makes the kernel kill all of the host's
//! processes at once, which simulates a power failure. The host's disk is a directory, which survives.

use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex};

use anyhow::{Context, Result, bail};
use nix::sys::signal::Signal;
use nix::unistd::Uid;

use crate::children::{self, Lifetime};
use crate::clock::Mono;
use crate::network::{Network, NetworkEndpoint, SwitchPort};
use crate::os_user::OsUser;
use crate::processes::{self, ProcessInfo};
use crate::program::{Program, lock};

/// The script that init runs. A private `/dev/shm` makes the server's shared memory disappear on power-off. `wait`
/// reaps adopted orphans, and `sleep` keeps it from returning.
const INIT: &str = "mount -t tmpfs -o mode=1777 tmpfs /dev/shm && echo up && exec >/dev/null && sleep infinity & \
                    wait";

/// A simulated machine in the lab.
#[derive(Debug)]
pub struct Host {
    name: String,
    dir: PathBuf,
    /// Whether the host's processes die with this process or keep running after it.
    lifetime: Lifetime,
    /// The virtual network and this host's port on its switch, if the host has its own network namespace.
    link: Option<(Arc<Network>, SwitchPort)>,
    /// The host's processes while it is powered on.
    running: Option<Running>,
}

#[derive(Debug)]
struct Running {
    /// The `unshare` process, which is init's parent outside the namespaces. Init dies with it.
    unshare: Child,
    /// The PID of init, as seen from outside the host.
    init: i32,
    /// The `nsenter` process of each program started on this host.
    parents: Mutex<Vec<Arc<Mutex<Child>>>>,
}

impl Host {
    /// Creates a powered-off host with `dir` as its disk. With `link`, it has its own network namespace.
    pub(crate) fn new(
        name: &str,
        dir: &Path,
        lifetime: Lifetime,
        link: Option<(Arc<Network>, SwitchPort)>,
    ) -> Host {
        Host {
            name: name.to_owned(),
            dir: dir.to_owned(),
            lifetime,
            link,
            running: None,
        }
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the directory that serves as the host's disk.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Powers the host on, without starting any program. Does nothing if it is already on.
    ///
    /// # Errors
    ///
    /// Fails if namespaces cannot be created, for example in an unprivileged container.
    pub async fn power_on(&mut self) -> Result<()> {
        if self.is_on() {
            return Ok(());
        }
        let mut command = children::command("unshare", self.lifetime);
        if !Uid::effective().is_root() {
            command.args(["--user", "--map-current-user", "--keep-caps"]);
        }
        command.args([
            "--pid",
            "--fork",
            "--kill-child",
            "--mount",
            "--mount-proc",
            "--ipc",
        ]);
        if self.link.is_some() {
            command.arg("--net");
        }
        command
            .args(["sh", "-c", INIT])
            // This extra argument identifies the host in the process table.
            .arg(&self.dir)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let mut unshare = children::spawn(command)?;
        // `INIT` prints "up" as soon as the namespaces are ready.
        let stdout = unshare.stdout.take().context("stdout is piped")?;
        let mut line = String::new();
        BufReader::new(stdout)
            .read_line(&mut line)
            .context("could not read the new host's output")?;
        if line.trim() != "up" {
            let output = unshare
                .wait_with_output()
                .context("the new host's first process vanished")?;
            bail!(
                "cannot make namespaces for host {}: {}; the lab needs root, or a kernel that lets users make \
                 namespaces",
                self.name,
                String::from_utf8_lossy(&output.stderr).trim()
            );
        }
        let unshare_pid = unshare.id() as i32;
        let init = processes::children_of(unshare_pid)
            .first()
            .map(|process| process.pid)
            .context("the new host has no init")?;
        self.running = Some(Running {
            unshare,
            init,
            parents: Mutex::default(),
        });
        if let Some((network, port)) = &self.link {
            network.plug_in(port, init)?;
        }
        Ok(())
    }

    pub fn is_on(&self) -> bool {
        self.running
            .as_ref()
            .is_some_and(|running| ProcessInfo::read(running.init).is_some_and(|p| p.alive()))
    }

    /// Cuts the power, and returns the time just before the cut. All of the host's processes are gone on return. Does
    /// nothing if the host is already off.
    pub fn power_off(&mut self) -> Result<Mono> {
        let Some(mut running) = self.running.take() else {
            return Ok(Mono::now());
        };
        let at = Mono::now();
        if ProcessInfo::read(running.init).is_some() {
            processes::signal(running.init, Signal::SIGKILL)?;
        }
        for parent in lock(&running.parents).drain(..) {
            let mut parent = lock(&parent);
            // `nsenter` stops itself when its child is stopped. It must run again to reap the child and exit.
            if let Ok(None) = parent.try_wait() {
                processes::signal(parent.id() as i32, Signal::SIGCONT)?;
                parent
                    .wait()
                    .with_context(|| format!("cannot wait for programs of host {}", self.name))?;
            }
        }
        // Init can be reaped only after the kernel has killed all other processes in its namespace.
        running
            .unshare
            .wait()
            .with_context(|| format!("cannot wait for the end of host {}", self.name))?;
        Ok(at)
    }

    /// Returns the path at which this process sees the host's `path`, including the host's own mounts.
    pub fn path_from_outside(&self, path: &Path) -> Result<PathBuf> {
        let running = self.running.as_ref().context("the host is off")?;
        Ok(format!("/proc/{}/root{}", running.init, path.display()).into())
    }

    /// Returns the PID to kill in order to power off a host that outlives this process.
    pub fn unshare_pid(&self) -> Option<u32> {
        self.running.as_ref().map(|running| running.unshare.id())
    }

    /// Starts a program on the host as `user`, and appends its output to `log`.
    pub fn run(&self, user: &OsUser, log: &Path, program: &Path, args: &[&str]) -> Result<Program> {
        let output = File::options().create(true).append(true).open(log);
        let output = output.with_context(|| format!("cannot write {}", log.display()))?;
        let mut command = self.enter(user, self.lifetime)?;
        // With root's home directory, libpq fails on its unreadable client certificate path.
        if let Some(account) = nix::unistd::User::from_uid(user.uid)? {
            command.env("HOME", account.dir);
        }
        command
            .arg(program)
            .args(args)
            .current_dir("/")
            .stdin(Stdio::null());
        command
            .stdout(output.try_clone().context("cannot share the log")?)
            .stderr(output);
        let nsenter = Arc::new(Mutex::new(children::spawn(command)?));
        if let Some(running) = &self.running {
            lock(&running.parents).push(Arc::clone(&nsenter));
        }
        Ok(Program::new(program.display().to_string(), nsenter))
    }

    /// Runs a program on the host and returns its standard output.
    ///
    /// # Errors
    ///
    /// Fails if the host is off, or with the program's standard error if it fails.
    pub fn output(&self, user: &OsUser, program: &Path, args: &[&str]) -> Result<String> {
        let mut command = self.enter(user, Lifetime::DiesWithParent)?;
        command
            .arg(program)
            .args(args)
            .current_dir("/")
            .stdin(Stdio::null());
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        let result = children::spawn(command)?.wait_with_output();
        let result = result.with_context(|| format!("cannot wait for {}", program.display()))?;
        if !result.status.success() {
            bail!(
                "{} {}: {}",
                program.display(),
                args.join(" "),
                String::from_utf8_lossy(&result.stderr).trim()
            );
        }
        Ok(String::from_utf8_lossy(&result.stdout).into_owned())
    }

    /// Returns a command that runs a program as `user` in the host's namespaces. The caller appends the program.
    fn enter(&self, user: &OsUser, lifetime: Lifetime) -> Result<Command> {
        let Some(running) = &self.running else {
            bail!("host {} is off; switch it on first", self.name)
        };
        let mut command = children::command("nsenter", lifetime);
        command
            .arg("--target")
            .arg(running.init.to_string())
            .args(["--pid", "--mount", "--ipc"]);
        if self.link.is_some() {
            command.arg("--net");
        }
        if !Uid::effective().is_root() {
            command.args(["--user", "--preserve-credentials"]);
        }
        command.arg("--");
        if Uid::effective().is_root() && user.uid != Uid::current() {
            let (uid, gid) = (user.uid.to_string(), user.gid.to_string());
            command.args(["setpriv", "--reuid", &uid, "--regid", &gid, "--init-groups"]);
            if self.link.is_some() {
                // The host has its own network, so allow it to change packet filters, like an agent under systemd.
                command.args(["--inh-caps", "+net_admin", "--ambient-caps", "+net_admin"]);
            }
            command.arg("--");
        }
        Ok(command)
    }

    /// Returns all of the host's processes, including init. Empty if the host is off.
    pub fn processes(&self) -> Vec<ProcessInfo> {
        self.running
            .as_ref()
            .map(|running| processes::in_namespace_of(running.init))
            .unwrap_or_default()
    }

    /// Translates a PID in the host's namespace to the PID in this process's namespace.
    pub fn outer_pid(&self, inner_pid: i32) -> Option<i32> {
        self.processes()
            .into_iter()
            .find(|process| process.inner_pid == inner_pid)
            .map(|process| process.pid)
    }

    /// Returns the outer PID of the data directory's running postmaster, based on `postmaster.pid`.
    pub fn postmaster_pid(&self, data_dir: &Path) -> Option<i32> {
        let file = fs::read_to_string(data_dir.join("postmaster.pid")).ok()?;
        let inner: i32 = file.lines().next()?.trim().parse().ok()?;
        let process = self
            .processes()
            .into_iter()
            .find(|process| process.inner_pid == inner)?;
        // A stale file may contain a PID that has been reused.
        (process.alive() && process.name.starts_with("postgres")).then_some(process.pid)
    }

    /// Stops all of the host's processes except init, like a hypervisor pause. The clock keeps running.
    pub fn freeze(&self) -> Result<Mono> {
        let at = Mono::now();
        self.signal_all(Signal::SIGSTOP)?;
        Ok(at)
    }

    /// Resumes all of the host's processes.
    pub fn thaw(&self) -> Result<()> {
        self.signal_all(Signal::SIGCONT)
    }

    fn signal_all(&self, signal: Signal) -> Result<()> {
        let Some(running) = &self.running else {
            bail!("host {} is off", self.name)
        };
        for process in self.processes() {
            if process.pid != running.init && process.alive() {
                // The process may have exited since it was listed.
                let _ = processes::signal(process.pid, signal);
            }
        }
        Ok(())
    }

    /// Returns the host's own address, or loopback if it has no network namespace.
    pub fn ip(&self) -> Ipv4Addr {
        self.link
            .as_ref()
            .map_or(Ipv4Addr::LOCALHOST, |(_, port)| port.address)
    }

    /// Returns this host as the endpoint of a network fault.
    ///
    /// # Errors
    ///
    /// Fails if the host has no network namespace.
    pub fn endpoint(&self) -> Result<NetworkEndpoint> {
        match &self.link {
            Some((_, port)) => Ok(NetworkEndpoint::Host(port.clone())),
            None => bail!(
                "{} has no network namespace; create the lab with Lab::with_hosts()",
                self.name
            ),
        }
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        if self.lifetime == Lifetime::DiesWithParent
            && let Err(e) = self.power_off()
        {
            eprintln!("lab: {e:#}");
        }
    }
}
