//! Lists and reads the files that the shared keys of `node.toml` name.
//!
//! A *shared key*, such as `hooks.run`, should have the same value on several nodes. `pgctl join` copies it to a new
//! node together with these files, such as a hook's script or a repository's key.

use super::{FenceMethod, NodeConfig, Postgres};
use agent_core::shared_config::SharedFile;
use nix::unistd::{Group, User};
use std::fs::File;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

/// The size limit of a copied file.
const MAX_BYTES: u64 = 256 << 10;
/// Files in these directories belong to the operating system's packages.
const PACKAGE_DIRS: [&str; 8] = [
    "/bin",
    "/sbin",
    "/lib",
    "/usr/bin",
    "/usr/sbin",
    "/usr/lib",
    "/usr/libexec",
    "/usr/share",
];
/// The programs, without a version suffix, whose first argument is a script.
const INTERPRETERS: [&str; 7] = ["sh", "bash", "dash", "env", "perl", "python", "ruby"];

/// A file that the value of `key` names.
pub(super) struct NamedFile {
    pub key: &'static str,
    pub path: PathBuf,
    /// The file identifies one host, so each node needs its own.
    is_per_host: bool,
}

impl NamedFile {
    /// Whether the content must be equal on all nodes. Keys and credentials are verified by using them instead.
    pub(super) fn is_compared(&self) -> bool {
        matches!(self.key, "hooks.run" | "postgres.environment_file")
    }

    /// Returns the file if it can be copied to another node.
    pub(super) fn read(&self) -> Option<SharedFile> {
        if self.is_per_host || PACKAGE_DIRS.iter().any(|dir| self.path.starts_with(dir)) {
            return None;
        }
        // The flag keeps a named pipe from blocking.
        let file = File::options()
            .read(true)
            .custom_flags(libc::O_NONBLOCK)
            .open(&self.path)
            .ok()?;
        let metadata = file
            .metadata()
            .ok()
            .filter(|it| it.is_file() && it.len() <= MAX_BYTES)?;
        Some(SharedFile {
            content: String::from_utf8(limits::read_from(file).ok()?).ok()?.into(),
            mode: metadata.mode() & 0o777,
            user: User::from_uid(metadata.uid().into()).ok()??.name,
            group: Group::from_gid(metadata.gid().into()).ok()??.name,
        })
    }
}

impl NodeConfig {
    /// Returns the files whose contents enter [`NodeConfig::digests`].
    #[must_use]
    pub fn compared_files(&self) -> Vec<PathBuf> {
        let files = list(self).into_iter().filter(NamedFile::is_compared);
        files.map(|file| file.path).collect()
    }
}

/// Returns the named files outside the data directory. Those inside it are copied with the database.
pub(super) fn list(config: &NodeConfig) -> Vec<NamedFile> {
    let mut files = FileList::default();
    for hook in &config.hooks {
        files.add_command("hooks.run", &hook.program, &hook.arguments);
    }
    for device in &config.fencing.devices {
        files.add_fence_method(&device.method);
    }
    for repository in &config.repositories {
        const KEY: &str = "archive.repositories";
        files.add(KEY, &repository.key_file);
        files.add(
            KEY,
            repository.gcs.iter().flat_map(|gcs| &gcs.service_account_file),
        );
        files.add(
            KEY,
            repository.azure.iter().flat_map(|azure| &azure.access_key_file),
        );
        if let Some((program, arguments)) = repository.key_command.split_first() {
            files.add_command(KEY, Path::new(program), arguments);
        }
    }
    for pooler in &config.poolers {
        let options = ["passfile", "sslcert", "sslcrl", "sslkey", "sslrootcert"];
        let paths = options.into_iter().filter_map(|name| pooler.get(name));
        files.add("poolers.pgbouncer", paths.filter(|path| Path::new(path).exists()));
    }
    if let Some(postgres) = &config.postgres {
        files.add_server_files(postgres);
        files.0.retain(|file| !file.path.starts_with(&postgres.data_dir));
    }
    files.0.retain(|file| file.path.is_absolute());
    files.0
}

#[derive(Default)]
struct FileList(Vec<NamedFile>);

impl FileList {
    fn add(&mut self, key: &'static str, paths: impl IntoIterator<Item = impl AsRef<Path>>) {
        self.0.extend(paths.into_iter().map(|path| NamedFile {
            key,
            path: path.as_ref().to_owned(),
            is_per_host: false,
        }));
    }

    fn add_fence_method(&mut self, method: &FenceMethod) {
        const KEY: &str = "fencing.devices";
        match method {
            FenceMethod::Agent { program, options } => {
                // These options of a fence agent begin with a path, which arguments can follow.
                let named = options
                    .iter()
                    .filter(|(name, _)| *name == "identity_file" || name.ends_with("_script"));
                self.add(KEY, named.filter_map(|(_, value)| value.split(' ').next()));
                self.add(KEY, [program]);
            }
            FenceMethod::Command { program, arguments } => self.add_command(KEY, program, arguments),
            FenceMethod::Http(call) => self.add(KEY, &call.ca_file),
        }
    }

    /// Adds `program` and, if that is an interpreter, its script.
    fn add_command(&mut self, key: &'static str, program: &Path, arguments: &[String]) {
        let name = program.file_name().unwrap_or_default().to_string_lossy();
        let is_interpreter =
            INTERPRETERS.contains(&name.trim_end_matches(|c: char| c.is_ascii_digit() || c == '.'));
        self.add(key, [program]);
        self.add(key, arguments.first().filter(|_| is_interpreter));
    }

    /// Adds the environment file, the files that `pg_hba.conf` entries include, and the TLS and Kerberos files.
    fn add_server_files(&mut self, postgres: &Postgres) {
        self.add("postgres.environment_file", &postgres.environment_file);
        for line in &postgres.hba {
            let words = line
                .split([' ', '\t', ','])
                .take_while(|word| !word.starts_with('#'));
            self.add("postgres.hba", words.filter_map(|word| word.strip_prefix('@')));
            let included = line.trim().strip_prefix("include ");
            self.add("postgres.hba", included.map(|path| path.trim_matches([' ', '"'])));
        }
        for (name, value) in &postgres.parameters {
            let is_per_host = match name.to_ascii_lowercase().as_str() {
                "ssl_ca_file" | "ssl_crl_file" | "ssl_dh_params_file" => false,
                "ssl_cert_file" | "ssl_key_file" | "krb_server_keyfile" => true,
                _ => continue,
            };
            self.0.push(NamedFile {
                key: "postgres.parameters",
                path: value.into(),
                is_per_host,
            });
        }
    }
}
