//! Plans the restore for `pgctl init --from-repository`, and restores the backup's files into a private working
//! directory. The result is a `RestoredCopy`, which still needs recovery.

use super::{RestoredCopy, failed};
use crate::commands::restore::account::{Account, ChosenBy};
use crate::commands::restore::files::FileRestore;
use crate::commands::restore::incarnation::Sources;
use crate::commands::restore::planning::{PreparedPlan, plan_restore};
use crate::commands::restore::recovery_config::Purpose;
use crate::commands::restore::request::{TargetOptions, parse_target_time};
use crate::commands::restore::tablespaces;
use crate::failure::Failure;
use crate::repositories::OpenedRepository;
use pg_formats::{Lsn, TimelineId};
use pg_temp_server::TempServer;
use repository::{TablespaceMapping, TablespaceRemap};
use std::path::{Path, PathBuf};

/// The options that select the restored state.
#[derive(Debug, Clone, clap::Args)]
#[group(requires = "from_repository")]
pub struct TargetArgs {
    /// Recovery target time, with a time zone [default: the end of the archive]
    #[arg(long, value_name = "TIME", conflicts_with_all = ["to_lsn", "to_name", "to_immediate"])]
    to_time: Option<String>,
    /// Recovery target LSN
    #[arg(long, value_name = "LSN", conflicts_with_all = ["to_name", "to_immediate"])]
    to_lsn: Option<Lsn>,
    /// Recovery target name, created with pg_create_restore_point
    #[arg(long, value_name = "NAME", conflicts_with = "to_immediate")]
    to_name: Option<String>,
    /// Stop recovery at the end of the backup
    #[arg(long)]
    to_immediate: bool,
    /// Backup to restore, which must have ended before the target [default: the newest such backup]
    #[arg(long, value_name = "BACKUP")]
    backup: Option<String>,
    /// Recovery target timeline [default: the one that contains the target]
    #[arg(long, value_name = "NUMBER")]
    timeline: Option<u32>,
    /// Relocate the tablespace with path or OID OLD to NEW (repeatable)
    #[arg(long, value_name = "OLD=NEW")]
    tablespace_map: Vec<TablespaceRemap>,
}

impl TargetArgs {
    /// Whether recovery runs to the end of the archive.
    pub fn is_end(&self) -> bool {
        self.to_time.is_none()
            && self.to_lsn.is_none()
            && self.to_name.is_none()
            && !self.to_immediate
            && self.timeline.is_none()
    }

    /// Returns `--to-time` in microseconds since the Unix epoch.
    pub fn time(&self) -> Result<Option<i64>, Failure> {
        self.to_time.as_deref().map(parse_target_time).transpose()
    }
}

/// A restore whose backup and WAL have been chosen.
pub struct PlannedCopy {
    config: PathBuf,
    tablespace_map: Vec<TablespaceRemap>,
    /// Whether the operator has chosen the timeline.
    has_timeline: bool,
    planned: PreparedPlan,
}

impl PlannedCopy {
    /// Plans the restore. `config` is a file that lists the repository, for a server that runs as the caller.
    pub async fn new(target: &TargetArgs, source: &OpenedRepository, config: &Path) -> Result<Self, Failure> {
        let TargetArgs {
            to_time,
            to_lsn,
            to_name,
            to_immediate,
            backup,
            timeline,
            tablespace_map,
        } = target.clone();
        let options = TargetOptions {
            to_time,
            to_lsn,
            to_name,
            to_immediate,
            backup,
            timeline,
            ..TargetOptions::default()
        };
        let sources = Sources {
            first: source.clone(),
            others: Vec::new(),
        };
        let planned = plan_restore(&options.into_target()?, &sources, None).await?;
        Ok(PlannedCopy {
            config: config.to_owned(),
            tablespace_map,
            has_timeline: timeline.is_some(),
            planned,
        })
    }

    /// Shows that a working directory may be overwritten and deleted.
    const WORK_DIR_MARKER: &'static str = "created-by-pgctl";

    pub fn major_version(&self) -> u32 {
        self.planned.entry.server_version / 10_000
    }

    /// Returns the timeline that recovery follows, unless the operator has chosen it.
    pub fn default_timeline(&self) -> Option<TimelineId> {
        (!self.has_timeline).then_some(self.planned.plan.timeline)
    }

    pub fn describe(&self) -> Vec<String> {
        self.planned.describe()
    }

    /// Checks that the files can be restored into `work_dir/data`. Returns the tablespace locations.
    pub fn check(&self, work_dir: &Path) -> Result<Vec<TablespaceMapping>, Failure> {
        pg_temp_server::check_socket_dir(work_dir).map_err(failed("use the data directory's path"))?;
        let has_files = std::fs::read_dir(work_dir).is_ok_and(|mut it| it.next().is_some());
        if has_files && !work_dir.join(Self::WORK_DIR_MARKER).exists() {
            return Err(Failure::local(format!(
                "cannot restore into directory \"{}\": it has files that this command did not create; move it away",
                work_dir.display()
            )));
        }
        let server = TempServer::in_dir(work_dir);
        let mappings = tablespaces::map_locations(&self.tablespace_map, &self.planned)?;
        tablespaces::check(
            server.data_dir(),
            has_earlier_attempt(&server),
            &self.tablespace_map,
            &self.planned,
            &mappings,
        )?;
        Ok(mappings)
    }

    /// Restores the files into `work_dir/data`, reusing those of an interrupted attempt.
    pub async fn restore(self, work_dir: &Path) -> Result<RestoredCopy, Failure> {
        let account = Account::resolve(None, None)?;
        let mappings = self.check(work_dir)?;
        match &account {
            Some(account) => account.provide_dir(work_dir, ChosenBy::User)?,
            None => std::fs::create_dir_all(work_dir).map_err(failed("create the working directory"))?,
        }
        let private = std::os::unix::fs::PermissionsExt::from_mode(0o700);
        os_account::set_permissions(work_dir, private).map_err(failed("protect the working directory"))?;
        os_account::write(work_dir.join(Self::WORK_DIR_MARKER), "")
            .map_err(failed("mark the working directory"))?;
        let server = TempServer::in_dir(work_dir);
        tablespaces::describe(&mappings).for_each(|line| eprintln!("{line}"));
        let restore = FileRestore {
            config: &self.config,
            planned: &self.planned,
            mappings: &mappings,
            account: account.as_ref(),
            purpose: Purpose::Node { socket_dir: work_dir },
            delta: has_earlier_attempt(&server),
        };
        restore.run(server.data_dir()).await?;
        Ok(RestoredCopy {
            work_dir: work_dir.to_owned(),
            server,
            account,
            plan: self.planned.plan,
        })
    }
}

fn has_earlier_attempt(server: &TempServer) -> bool {
    server.data_dir().join("global/pg_control").exists()
}
