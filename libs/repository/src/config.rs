//! The configuration of a repository (a directory or bucket that holds backups and WAL): one `[[repository]]` entry.

use crate::error::ConfigError;
use crate::format::codec::Codec;
use crate::retention::RetentionPolicy;
use crate::store::bucket::{Azure, Gcs, S3};
use serde::{Deserialize, Serialize};
use std::path::PathBuf;

/// The configuration of one repository.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RepositoryConfig {
    /// A unique name of 1 to 40 characters from `a-z 0-9 _ -`.
    pub name: String,
    /// A directory, which must already exist. An empty mount point is not mistaken for a repository.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub path: Option<PathBuf>,
    /// An S3 bucket.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub s3: Option<S3>,
    /// A Google Cloud Storage bucket.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gcs: Option<Gcs>,
    /// An Azure Blob Storage container.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub azure: Option<Azure>,
    #[serde(default)]
    pub compression: Codec,
    /// The Zstandard level, from 1 to 19.
    #[serde(default = "level")]
    pub compression_level: i32,
    /// A file that contains the repository key as 64 hexadecimal digits.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key_file: Option<PathBuf>,
    /// An environment variable that contains the repository key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key_variable: Option<String>,
    /// A command, with its arguments, that prints the repository key.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub key_command: Vec<String>,
    /// The unencrypted objects that a reader with a key accepts. Each name is a component of their paths.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub accept_unencrypted: Vec<String>,
    /// The policy for `pgctl backup expire`. Without one, nothing is deleted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retention: Option<RetentionPolicy>,
    /// Not a configuration key. In a directory, new files get the owner and mode of the existing ones. `pgctl` sets
    /// this when root runs it, because the agent may have another account or umask.
    #[serde(skip)]
    pub inherit_permissions: bool,
}

/// The storage location of a repository.
#[derive(Debug, Clone, Copy)]
pub enum StoreLocation<'a> {
    Directory(&'a PathBuf),
    S3(&'a S3),
    Gcs(&'a Gcs),
    Azure(&'a Azure),
}

/// The default Zstandard level.
fn level() -> i32 {
    3
}

impl RepositoryConfig {
    /// Returns whether both name the same directory, or the same prefix of a bucket.
    #[must_use]
    pub fn has_location_of(&self, other: &RepositoryConfig) -> bool {
        let location = |it: &RepositoryConfig| {
            let s3 = it.s3.iter().map(|it| (format!("{it:?}"), it.endpoint.clone()));
            let gcs = it.gcs.iter().map(|it| (format!("{it:?}"), it.endpoint.clone()));
            let azure = it.azure.iter().map(|it| (format!("{it:?}"), it.endpoint.clone()));
            (it.path.clone(), Vec::from_iter(s3.chain(gcs).chain(azure)))
        };
        location(self) == location(other)
    }

    /// Returns the configuration of a directory repository with default settings.
    #[must_use]
    pub fn directory(name: &str, path: impl Into<PathBuf>) -> RepositoryConfig {
        RepositoryConfig {
            name: name.to_owned(),
            path: Some(path.into()),
            s3: None,
            gcs: None,
            azure: None,
            compression: Codec::default(),
            compression_level: level(),
            key_file: None,
            key_variable: None,
            key_command: Vec::new(),
            accept_unencrypted: Vec::new(),
            retention: None,
            inherit_permissions: false,
        }
    }

    /// Returns the storage location.
    ///
    /// # Errors
    /// Fails unless exactly one of `path`, `s3`, `gcs` and `azure` is set.
    pub fn location(&self) -> Result<StoreLocation<'_>, ConfigError> {
        let configured = [
            self.path.as_ref().map(StoreLocation::Directory),
            self.s3.as_ref().map(StoreLocation::S3),
            self.gcs.as_ref().map(StoreLocation::Gcs),
            self.azure.as_ref().map(StoreLocation::Azure),
        ];
        match configured.into_iter().flatten().collect::<Vec<_>>().as_slice() {
            [one] => Ok(*one),
            _ => Err(ConfigError::Location),
        }
    }

    /// Validates the configuration.
    ///
    /// # Errors
    /// Describes the first invalid setting and its allowed values.
    pub fn check(&self) -> Result<(), ConfigError> {
        let is_allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_' || c == '-';
        if !(1..=40).contains(&self.name.len()) || !self.name.chars().all(is_allowed) {
            return Err(ConfigError::Name(self.name.clone()));
        }
        match self.location()? {
            StoreLocation::Directory(path) => {
                if !path.is_absolute() {
                    return Err(ConfigError::RelativePath(path.clone()));
                }
            }
            StoreLocation::S3(s3) => s3.check()?,
            StoreLocation::Gcs(gcs) => gcs.check()?,
            StoreLocation::Azure(azure) => azure.check()?,
        }
        if !(1..=19).contains(&self.compression_level) {
            return Err(ConfigError::CompressionLevel(self.compression_level));
        }
        let sources = [
            self.key_file.is_some(),
            self.key_variable.is_some(),
            !self.key_command.is_empty(),
        ];
        if sources.iter().filter(|configured| **configured).count() > 1 {
            return Err(ConfigError::Exclusive("key_file, key_variable and key_command"));
        }
        if let Some(retention) = &self.retention {
            retention.check()?;
        }
        Ok(())
    }

    /// Returns whether new objects are encrypted.
    #[must_use]
    pub fn encrypts(&self) -> bool {
        self.key_file.is_some() || self.key_variable.is_some() || !self.key_command.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_invalid_configuration() {
        let good = RepositoryConfig::directory("main", "/srv/pgctl");
        assert_eq!(good.check(), Ok(()));
        let s3 = S3 {
            bucket: "b".to_owned(),
            prefix: String::new(),
            region: None,
            endpoint: None,
            access_key_id: None,
            secret_access_key: None,
        };
        let gcs = Gcs {
            bucket: "b".to_owned(),
            prefix: String::new(),
            service_account_file: Some("/k".into()),
            endpoint: None,
            anonymous: true,
        };
        let azure = Azure {
            container: "c".to_owned(),
            prefix: String::new(),
            account: String::new(),
            access_key_file: None,
            endpoint: None,
        };
        type Change = Box<dyn Fn(&mut RepositoryConfig)>;
        let invalid: [(ConfigError, Change); 10] = [
            (
                ConfigError::Exclusive("gcs.service_account_file and gcs.anonymous"),
                {
                    Box::new(move |c| {
                        c.path = None;
                        c.gcs = Some(gcs.clone());
                    })
                },
            ),
            (
                ConfigError::Empty {
                    key: "azure.account",
                    what: "a storage account",
                },
                {
                    Box::new(move |c| {
                        c.path = None;
                        c.azure = Some(azure.clone());
                    })
                },
            ),
            (
                ConfigError::Name("Main".to_owned()),
                Box::new(|c| c.name = "Main".to_owned()),
            ),
            (
                ConfigError::RelativePath("srv".into()),
                Box::new(|c| c.path = Some("srv".into())),
            ),
            (ConfigError::Location, Box::new(|c| c.path = None)),
            (ConfigError::Location, {
                let s3 = s3.clone();
                Box::new(move |c| c.s3 = Some(s3.clone()))
            }),
            (
                ConfigError::CompressionLevel(20),
                Box::new(|c| c.compression_level = 20),
            ),
            (
                ConfigError::Exclusive("key_file, key_variable and key_command"),
                {
                    Box::new(|c| {
                        c.key_file = Some("/k".into());
                        c.key_variable = Some("K".to_owned());
                    })
                },
            ),
            (ConfigError::UrlScheme { key: "s3.endpoint" }, {
                let s3 = S3 {
                    endpoint: Some("minio:9000".to_owned()),
                    ..s3.clone()
                };
                Box::new(move |c| {
                    c.path = None;
                    c.s3 = Some(s3.clone());
                })
            }),
            (ConfigError::PartialCredentials, {
                let s3 = S3 {
                    access_key_id: Some("x".to_owned()),
                    ..s3.clone()
                };
                Box::new(move |c| {
                    c.path = None;
                    c.s3 = Some(s3.clone());
                })
            }),
        ];
        for (expected, change) in invalid {
            let mut config = good.clone();
            change(&mut config);
            assert_eq!(config.check(), Err(expected));
        }
    }
}
