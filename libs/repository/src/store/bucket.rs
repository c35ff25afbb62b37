//! Configuration of repositories in cloud object stores: S3, Google Cloud Storage and Azure Blob Storage.

use crate::error::ConfigError;
use redact::Secret;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::path::PathBuf;

/// A bucket in Amazon S3 or an S3-compatible store.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct S3 {
    pub bucket: String,
    /// The prefix of every object key.
    #[serde(default)]
    pub prefix: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub region: Option<String>,
    /// The endpoint URL, for stores other than Amazon S3.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub endpoint: Option<String>,
    /// If unset, credentials come from the environment (`AWS_ACCESS_KEY_ID`) or the instance role.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub access_key_id: Option<String>,
    #[serde(default, skip_serializing)]
    pub secret_access_key: Option<Secret>,
}

/// A bucket of Google Cloud Storage.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Gcs {
    pub bucket: String,
    /// The prefix of every object key.
    #[serde(default)]
    pub prefix: String,
    /// The service account's JSON key file. If unset, `GOOGLE_APPLICATION_CREDENTIALS` or the instance's account is
    /// used.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service_account_file: Option<PathBuf>,
    /// Overrides Google's endpoint URL.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub endpoint: Option<String>,
    /// Sends no credentials. Intended for emulators.
    #[serde(default)]
    pub anonymous: bool,
}

/// A container of Azure Blob Storage.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Azure {
    pub container: String,
    /// The prefix of every blob name.
    #[serde(default)]
    pub prefix: String,
    pub account: String,
    /// A file with the account key. If unset, `AZURE_STORAGE_ACCOUNT_KEY`, Azure's other environment variables or the
    /// managed identity is used.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub access_key_file: Option<PathBuf>,
    /// Overrides the default endpoint, `https://ACCOUNT.blob.core.windows.net`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub endpoint: Option<String>,
}

impl fmt::Debug for S3 {
    /// Omits the secret key.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "s3://{}/{}", self.bucket, self.prefix)
    }
}

impl fmt::Debug for Gcs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "gs://{}/{}", self.bucket, self.prefix)
    }
}

impl fmt::Debug for Azure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "az://{}/{}/{}", self.account, self.container, self.prefix)
    }
}

impl S3 {
    pub(crate) fn check(&self) -> Result<(), ConfigError> {
        require_name("s3.bucket", "a bucket", &self.bucket)?;
        validate_url("s3.endpoint", self.endpoint.as_deref())?;
        if self.access_key_id.is_some() != self.secret_access_key.is_some() {
            return Err(ConfigError::PartialCredentials);
        }
        Ok(())
    }
}

impl Gcs {
    pub(crate) fn check(&self) -> Result<(), ConfigError> {
        require_name("gcs.bucket", "a bucket", &self.bucket)?;
        validate_url("gcs.endpoint", self.endpoint.as_deref())?;
        if self.anonymous && self.service_account_file.is_some() {
            return Err(ConfigError::Exclusive(
                "gcs.service_account_file and gcs.anonymous",
            ));
        }
        Ok(())
    }
}

impl Azure {
    pub(crate) fn check(&self) -> Result<(), ConfigError> {
        require_name("azure.container", "a container", &self.container)?;
        require_name("azure.account", "a storage account", &self.account)?;
        validate_url("azure.endpoint", self.endpoint.as_deref())
    }
}

fn require_name(key: &'static str, what: &'static str, value: &str) -> Result<(), ConfigError> {
    if value.is_empty() {
        return Err(ConfigError::Empty { key, what });
    }
    Ok(())
}

fn validate_url(key: &'static str, value: Option<&str>) -> Result<(), ConfigError> {
    let has_scheme = |url: &str| url.starts_with("http://") || url.starts_with("https://");
    if value.is_some_and(|url| !has_scheme(url)) {
        return Err(ConfigError::UrlScheme { key });
    }
    Ok(())
}
