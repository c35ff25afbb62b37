//! Repairs the server's configuration files after an external tool, such as Ansible or Puppet, has replaced them. The
//! agent needs its block at the start of `pg_hba.conf` and `pg_ident.conf`, its include line in `postgresql.conf`, and
//! files that the server's OS user can read.

use crate::configuration::conf::INCLUDE_FILE;
use crate::{ConfigFiles, PgError, ServerConf, configuration::hba, data_directory::durable_file};
use std::io::ErrorKind;
use std::path::Path;
use std::time::Duration;

/// A file that changed more recently may still be half written.
const MIN_FILE_AGE: Duration = Duration::from_secs(1);

/// Replaces each standard configuration file that the server's account cannot read with a copy that it owns.
/// A failure is left for the file's next reader to report.
pub(crate) fn restore_ownership(data_dir: &Path) {
    for name in [
        "postgresql.conf",
        "postgresql.auto.conf",
        "pg_hba.conf",
        "pg_ident.conf",
    ] {
        let path = data_dir.join(name);
        if os_account::open(&path).is_err_and(|error| error.kind() == ErrorKind::PermissionDenied)
            && let Ok(content) = os_account::managed::read(&path)
            && durable_file::replace(&path, content, 0o600).is_ok()
        {
            tracing::warn!(
                file = name,
                "changed the owner of a configuration file that the server could not read"
            );
        }
    }
}

impl ConfigFiles<'_> {
    /// The first configuration file of the running server that has lost the agent's lines.
    pub async fn overwritten_file(self) -> Option<&'static str> {
        self.instance.process().pid()?;
        let data_dir = self.config.data_dir.as_path().to_owned();
        let check = move || {
            // Without `pgctl.conf`, the agent has not configured this server yet, so no lines can have been lost.
            let managed = data_dir.join(INCLUDE_FILE).exists();
            let overwritten = ["pg_hba.conf", "pg_ident.conf", "postgresql.conf"]
                .into_iter()
                .find(|name| lacks_agent_lines(&data_dir, name));
            if managed { overwritten } else { None }
        };
        tokio::task::spawn_blocking(check).await.ok().flatten()
    }

    /// Writes the agent's `pg_hba.conf` and `pg_ident.conf` entries and reloads the server. This needs no session.
    ///
    /// # Errors
    /// Fails if the files cannot be written, or if no server is running.
    pub async fn restore_agent_lines(self, conf: ServerConf) -> Result<(), PgError> {
        self.instance
            .run_blocking(move |instance| {
                restore_ownership(instance.data_dir());
                // Without the include line, the reload would reset `synchronous_standby_names`.
                instance.config_files().write_include_line()?;
                instance.config_files().write_hba_files(&conf)
            })
            .await?;
        self.instance.conf_state().set_confirmed(None);
        self.instance.reloader().signal_reload()
    }
}

/// Returns whether the file `name` is completely written, and lacks the agent's include line or block.
fn lacks_agent_lines(data_dir: &Path, name: &str) -> bool {
    let path = data_dir.join(name);
    if may_be_half_written(&path) {
        return false;
    }
    os_account::managed::read(&path).is_ok_and(|content| match name {
        "postgresql.conf" => !String::from_utf8_lossy(&content).contains(INCLUDE_FILE),
        _ => !hba::begins_with_block(&content),
    })
}

fn may_be_half_written(path: &Path) -> bool {
    let modified = path.metadata().and_then(|file| file.modified());
    modified.is_ok_and(|at| at.elapsed().is_ok_and(|age| age < MIN_FILE_AGE))
}
