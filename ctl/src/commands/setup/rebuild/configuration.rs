//! Builds the `node.toml`, the secret and the other files of a rebuilt cluster's first node.
//!
//! The new cluster either replaces a lost one, or is an independent clone (`Mode`). The `Source` is the old cluster's
//! archive, and its *record* is the copy of that cluster's configuration in the repository. The `Selection` holds the
//! parts of the record that the new cluster gets. Its `omit` lists a part as not restored.

mod recorded_repositories;

use super::super::node_file::{self, NodeFile};
use super::super::repositories::{self, Expected};
use super::super::{InitArgs, NodeOptions, generate_secret, machine, new_secret_file, setup_error, shared};
use super::selection::{Machine, Mode, Selection};
use super::source::Source;
use crate::failure::Failure;
use crate::new_file::NewFile;
use crate::repositories::repository_failure;
use pg_formats::TimelineId;
use recorded_repositories::RestoreExtent;
use repository::{Repository, RepositoryConfig};
use std::path::{Path, PathBuf};

/// The configuration of the first node. Its files are removed on drop unless they are finished.
pub(super) struct Configuration {
    pub options: NodeOptions,
    pub file: NodeFile,
    pub selection: Selection,
    pub new_files: Vec<NewFile>,
    /// The highest timeline in any of the source cluster's repositories.
    pub highest_timeline: TimelineId,
}

impl Configuration {
    /// Builds the configuration for PostgreSQL version `major`, and has the agent check it.
    pub(super) async fn new(args: &InitArgs, source: &Source, major: u32) -> Result<Configuration, Failure> {
        let mode = args.rebuild.mode();
        let options = node_options(args, source, major)?;
        let source_name = source.opened.incarnation_key.cluster();
        let name = args.cluster_name.clone().unwrap_or_else(|| match mode {
            Mode::Replace => source_name.to_owned(),
            Mode::Clone => format!("{source_name}-clone"),
        });
        let mut file = new_node_file(args, &options, &name)?;
        let mut selection = select_from_record(source, mode, &file)?;
        args.rebuild.apply_overrides(&mut selection)?;
        let new_files = shared::apply(&mut file, &selection.config, &options)?;
        let mut configuration = Configuration {
            options,
            file,
            selection,
            new_files,
            highest_timeline: source.highest_timeline,
        };
        configuration.add_secret(source, mode)?;
        match mode {
            Mode::Replace => {
                let extent = RestoreExtent::of(&args.rebuild.target);
                configuration.add_repositories(source, extent).await?;
            }
            Mode::Clone => configuration.check_repository_is_separate(source).await?,
        }
        if args.rebuild.dry_run && !configuration.options.no_repository_check {
            configuration.skip_check_if_uninitialized().await?;
        }
        configuration.check(source)?;
        // A cluster that replaces its source under the same name takes the archive over.
        if mode == Mode::Clone || name != source_name {
            configuration.check_archive_is_unused(source).await?;
        }
        Ok(configuration)
    }

    /// Turns off the repository check if it would initialize the empty location of a clone's repository, which a dry
    /// run must not do.
    async fn skip_check_if_uninitialized(&mut self) -> Result<(), Failure> {
        for config in self.file.repositories()? {
            let exists = Repository::is_initialized(&config)
                .await
                .map_err(repository_failure)?;
            self.options.no_repository_check |= !exists;
        }
        Ok(())
    }

    /// Fails if an earlier copy of the same database has archived under this cluster name.
    async fn check_archive_is_unused(&self, source: &Source) -> Result<(), Failure> {
        let system_id = source.opened.incarnation_key.incarnation();
        match repositories::find_owned_archive(&self.file, &self.options, system_id).await? {
            Some(owned) => Err(setup_error(
                format!("the new cluster could not archive its WAL: {owned}"),
                "An earlier copy of this database had the same name. Choose another --cluster-name, or give a clone \
                 an empty --repository.",
            )),
            None => Ok(()),
        }
    }

    /// Has the agent check the file and open its repositories. Also requests a first backup if there is a repository.
    fn check(&mut self, source: &Source) -> Result<(), Failure> {
        // Writing a draft runs the agent's configuration check. The draft itself is not needed.
        self.file.write_draft()?;
        self.selection.initial.needs_backup = !self.file.repositories()?.is_empty();
        let expected = Expected {
            known: &self.selection.initial.state.repositories,
            system_id: Some(source.opened.incarnation_key.incarnation().to_owned()),
            may_initialize: true,
        };
        repositories::check(&self.file, &self.options, &expected)
    }

    /// Writes the cluster secret unless its file exists: the source's secret if it may be reused, or else a new one.
    fn add_secret(&mut self, source: &Source, mode: Mode) -> Result<(), Failure> {
        let path = node_file::secret_file(self.file.path());
        let stored = source
            .record()
            .and_then(|record| record.secret.as_ref())
            .map(|it| it.expose().trim());
        let existing = limits::read_to_string(&path).ok();
        let is_source_secret = existing.is_some() && existing.as_deref().map(str::trim) == stored;
        if mode == Mode::Clone && is_source_secret {
            let message = format!("file \"{}\" has the secret of the source cluster", path.display());
            return Err(setup_error(
                message,
                "Move it away, so that the clone gets its own.",
            ));
        }
        let restored = stored.filter(|_| may_reuse_secret(source, mode));
        let effect =
            "issue new credentials, and give clients that verify the server the CA from \"pgctl dsn\"";
        match (existing, restored) {
            (Some(_), _) if !is_source_secret => self.selection.omit(
                "cluster secret",
                format!(
                    "the existing \"{}\" is used; unless it is the old secret, {effect}",
                    path.display()
                ),
            ),
            (None, None) => self
                .selection
                .omit("cluster secret", format!("a new one was generated; {effect}")),
            _ => {}
        }
        let secret = restored.map_or_else(generate_secret, |secret| Ok(secret.to_owned()))?;
        self.new_files.extend(new_secret_file(self.file.path(), &secret)?);
        Ok(())
    }

    /// Fails if a clone's `--repository` is, or is inside, a repository of its source.
    async fn check_repository_is_separate(&mut self, source: &Source) -> Result<(), Failure> {
        let Some(own) = self.file.repositories()?.pop() else {
            self.selection.omit(
                repositories::KEY,
                "a clone has no repository unless you specify --repository",
            );
            return Ok(());
        };
        let is_inside = location(&own)
            .zip(location(&source.opened.config))
            .is_some_and(|(own, of_source)| own.starts_with(of_source));
        let mut known = source
            .record()
            .into_iter()
            .flat_map(|record| record.state.repositories.values());
        let is_of_source =
            |own: Repository| own.id() == source.opened.repository.id() || known.any(|it| it.id == own.id());
        if is_inside || Repository::open(&own).await.is_ok_and(is_of_source) {
            let message = "a clone cannot use a repository of its source".to_owned();
            return Err(setup_error(
                message,
                "Omit --repository, or specify another location.",
            ));
        }
        Ok(())
    }
}

/// The old secret makes old credentials valid again, so it is reused only together with all their revocations, and
/// never in a clone. Only an authentic and current record is known to have them all.
fn may_reuse_secret(source: &Source, mode: Mode) -> bool {
    let has_all_revocations = source.latest.is_authenticated && !source.latest.newer_is_damaged;
    has_all_revocations && mode == Mode::Replace
}

fn new_node_file(args: &InitArgs, options: &NodeOptions, cluster_name: &str) -> Result<NodeFile, Failure> {
    let address = machine::address(options, None)?;
    let mut file = NodeFile::new(&args.options.config, options, cluster_name, address, None)?;
    // Without the restored data, the agent must wait instead of running `initdb`.
    file.set("cluster.awaits_data", true.into());
    Ok(file)
}

fn select_from_record(source: &Source, mode: Mode, file: &NodeFile) -> Result<Selection, Failure> {
    let mut selection = Selection::new(mode);
    if let Some(record) = source.record() {
        let machine = Machine {
            node_name: file.name()?,
            has_file: &|path| Path::new(path).exists(),
            is_in_subnet: &|address| shared::interface_in_subnet(address).is_some(),
        };
        selection.add_record(record, source.latest.is_authenticated, &machine);
    }
    if source.latest.newer_is_damaged {
        selection.omit(
            "the latest changes of the configuration",
            "their record in the repository is damaged",
        );
    }
    Ok(selection)
}

/// Returns a repository's directory, or its bucket and prefix as a path.
fn location(config: &RepositoryConfig) -> Option<PathBuf> {
    if let Some(path) = &config.path {
        return path.canonicalize().ok();
    }
    let s3 = config.s3.as_ref()?;
    Some(Path::new(&s3.bucket).join(s3.prefix.trim_matches('/')))
}

/// Completes the options with the binaries of version `major`, and the ports that clients and load balancers know.
fn node_options(args: &InitArgs, source: &Source, major: u32) -> Result<NodeOptions, Failure> {
    let mut options = args.rebuild.own_options(&args.options.node);
    options.replaced_state_files = &super::STATE_FILES;
    options.bin_dir = Some(machine::binaries(options.bin_dir.as_deref(), Some(major))?);
    if let Some(primary) = source.record().and_then(|record| record.members.first()) {
        let port = |address: &str| address.rsplit_once(':')?.1.parse().ok();
        options.port = options.port.or(port(&primary.postgres));
        options.peer_port = options.peer_port.or(port(&primary.peer));
        options.http_port = options.http_port.or(port(&primary.http));
    }
    Ok(options)
}
