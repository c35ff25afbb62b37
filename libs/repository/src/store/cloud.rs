//! Builds clients for the HTTP-based object stores: S3, Google Cloud Storage and Azure.

use crate::config::StoreLocation;
use crate::error::ConnectError;
use object_store::ObjectStore;
use std::sync::Arc;
use std::time::Duration;

#[cfg(feature = "cloud")]
use object_store::prefix::PrefixStore;
#[cfg(feature = "cloud")]
use object_store::{ClientOptions, RetryConfig};

/// The requests that a client sends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// Reading, listing and deleting.
    General,
    Upload,
}

/// Builds a client for a cloud store. Sends no request.
pub(crate) fn connect(
    location: StoreLocation<'_>,
    purpose: Purpose,
) -> Result<Arc<dyn ObjectStore>, ConnectError> {
    match location {
        #[cfg(feature = "s3")]
        StoreLocation::S3(s3) => s3_client(s3, purpose),
        #[cfg(feature = "gcs")]
        StoreLocation::Gcs(gcs) => gcs_client(gcs, purpose),
        #[cfg(feature = "azure")]
        StoreLocation::Azure(azure) => azure_client(azure, purpose),
        _ => Err(ConnectError::Unsupported),
    }
}

#[cfg(feature = "s3")]
fn s3_client(s3: &crate::store::bucket::S3, purpose: Purpose) -> Result<Arc<dyn ObjectStore>, ConnectError> {
    let mut options = client_options("AWS_", s3.endpoint.as_deref(), purpose);
    if purpose == Purpose::Upload {
        // Object Lock requires this header next to the checksum. S3 rejects it on requests without a checksum.
        let mut headers = object_store::HeaderMap::new();
        headers.insert(
            "x-amz-sdk-checksum-algorithm",
            object_store::HeaderValue::from_static("SHA256"),
        );
        options = options.with_default_headers(headers);
    }
    let mut builder = object_store::aws::AmazonS3Builder::from_env()
        .with_bucket_name(&s3.bucket)
        // With Object Lock, S3 rejects uploads without a checksum. The request signature needs SHA-256 anyway.
        .with_checksum_algorithm(object_store::aws::Checksum::SHA256)
        // Objects are deleted one at a time. A bulk request would report a denial with status 200, like an outage.
        .with_disable_bulk_delete(true)
        .with_client_options(options)
        .with_retry(retry_config());
    if let Some(region) = &s3.region {
        builder = builder.with_region(region);
    }
    if let Some(endpoint) = &s3.endpoint {
        // `with_endpoint` would yield to AWS_ENDPOINT_URL_S3.
        builder = builder.with_config(object_store::aws::AmazonS3ConfigKey::S3Endpoint, endpoint);
    }
    if let (Some(id), Some(secret)) = (&s3.access_key_id, &s3.secret_access_key) {
        builder = builder
            .with_access_key_id(id)
            .with_secret_access_key(secret.expose());
    }
    let store = builder.build().map_err(Box::new)?;
    Ok(with_prefix(store, &s3.prefix))
}

#[cfg(feature = "gcs")]
fn gcs_client(
    gcs: &crate::store::bucket::Gcs,
    purpose: Purpose,
) -> Result<Arc<dyn ObjectStore>, ConnectError> {
    let mut builder = object_store::gcp::GoogleCloudStorageBuilder::from_env()
        .with_bucket_name(&gcs.bucket)
        .with_client_options(client_options("GOOGLE_", gcs.endpoint.as_deref(), purpose))
        .with_retry(retry_config());
    if let Some(endpoint) = &gcs.endpoint {
        builder = builder.with_base_url(endpoint);
    }
    if let Some(file) = &gcs.service_account_file {
        builder = builder.with_service_account_path(file.display().to_string());
    }
    if gcs.anonymous {
        // Without a token, the client would still search for credentials, and wait for them on a machine outside Google
        // Cloud.
        builder = builder.with_bearer_token("").with_skip_signature(true);
    }
    let store = builder.build().map_err(Box::new)?;
    Ok(with_prefix(store, &gcs.prefix))
}

#[cfg(feature = "azure")]
fn azure_client(
    azure: &crate::store::bucket::Azure,
    purpose: Purpose,
) -> Result<Arc<dyn ObjectStore>, ConnectError> {
    let mut builder = object_store::azure::MicrosoftAzureBuilder::from_env()
        .with_container_name(&azure.container)
        .with_account(&azure.account)
        .with_client_options(client_options("AZURE_", azure.endpoint.as_deref(), purpose))
        .with_retry(retry_config());
    if let Some(endpoint) = &azure.endpoint {
        builder = builder.with_endpoint(endpoint.clone());
    }
    if let Some(file) = &azure.access_key_file {
        let key = limits::read_to_string(file)
            .map_err(crate::error::FileError::of("read azure.access_key_file", file))?;
        builder = builder.with_access_key(key.trim());
    }
    let store = builder.build().map_err(Box::new)?;
    Ok(with_prefix(store, &azure.prefix))
}

#[cfg(feature = "cloud")]
fn with_prefix<S: ObjectStore>(store: S, prefix: &str) -> Arc<dyn ObjectStore> {
    if prefix.is_empty() {
        Arc::new(store)
    } else {
        Arc::new(PrefixStore::new(store, prefix))
    }
}

#[cfg(feature = "cloud")]
fn client_options(variable_prefix: &str, endpoint: Option<&str>, purpose: Purpose) -> ClientOptions {
    tls_provider::install_as_default();
    let mut options = ClientOptions::new()
        .with_connect_timeout(Duration::from_secs(3))
        .with_allow_http(endpoint.is_some_and(|url| url.starts_with("http://")));
    // These options replace those that the builder has read from the environment, such as `AWS_PROXY_URL`.
    for (name, value) in std::env::vars_os() {
        let name = name.to_str().and_then(|name| name.strip_prefix(variable_prefix));
        if let Some((key, value)) = name
            .and_then(|name| name.to_ascii_lowercase().parse().ok())
            .zip(value.to_str())
        {
            options = options.with_config(key, value);
        }
    }
    match purpose {
        Purpose::General => options
            .with_timeout_disabled()
            .with_read_timeout(Duration::from_secs(30)),
        // A read timeout would include the upload.
        Purpose::Upload => options.with_timeout_disabled(),
    }
}

/// The client's own retries are quick, and resume a download. `retry` outlasts an outage.
#[cfg(feature = "cloud")]
fn retry_config() -> RetryConfig {
    RetryConfig {
        max_retries: 4,
        retry_timeout: Duration::from_secs(40),
        ..RetryConfig::default()
    }
}
