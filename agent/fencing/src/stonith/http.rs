//! Fence devices that are controlled over HTTP/1.1, with one call to power off and one to query the status.

use super::{DeviceError, DeviceReply, Power, excerpt};
use crate::{HttpCall, is_secret, load_ca_file};
use anyhow::ensure;
use reqwest::{Client, Method, redirect};
use std::path::Path;
use std::time::Duration;
use units::Size;

const MAX_RESPONSE_BYTES: usize = 64 << 10;

pub(super) async fn request_power_off(
    call: &HttpCall,
    deadline: Duration,
) -> Result<DeviceReply, DeviceError> {
    let (status, body) = call_with_timeout(call, &call.method, &call.url, "off", deadline).await?;
    let output = describe_response(call, status, &body);
    if status == call.expect {
        Ok(DeviceReply {
            power: None,
            exit_code: None,
            output,
        })
    } else {
        Err(DeviceError::Failed {
            device: redact::text(&call.url),
            action: "off",
            cause: format!("status {status} instead of {}", call.expect),
            output,
        })
    }
}

pub(super) async fn query_status(
    call: &HttpCall,
    deadline: Duration,
) -> Result<(Power, DeviceReply), DeviceError> {
    let (status, body) = call_with_timeout(call, "GET", &call.status_url, "status", deadline).await?;
    let output = describe_response(call, status, &body);
    // An error status is no information about the machine, unless it is configured to mean "off".
    if status != call.status_expect && status >= 400 {
        return Err(DeviceError::Failed {
            device: redact::text(&call.status_url),
            action: "status",
            cause: format!("status {status}"),
            output,
        });
    }
    let text = String::from_utf8_lossy(&body);
    let body_matches = call
        .status_contains
        .as_ref()
        .is_none_or(|expected| text.contains(expected));
    let power = if status == call.status_expect && body_matches {
        Power::Off
    } else {
        Power::On
    };
    let reply = DeviceReply {
        power: Some(power),
        exit_code: None,
        output,
    };
    Ok((power, reply))
}

fn describe_response(call: &HttpCall, status: u16, body: &[u8]) -> String {
    let secrets = call
        .headers
        .iter()
        .filter(|(name, _)| is_secret(name))
        .map(|(_, value)| value.as_str());
    let body = excerpt::excerpt(body, secrets);
    format!("HTTP {status} {body}").trim_end().to_owned()
}

async fn call_with_timeout(
    call: &HttpCall,
    method: &str,
    url: &str,
    action: &'static str,
    deadline: Duration,
) -> Result<(u16, Vec<u8>), DeviceError> {
    let reply = tokio::time::timeout(deadline, exchange(call, method, url)).await;
    let reply = reply.map_err(|_| DeviceError::Timeout {
        device: redact::text(url),
        action,
        deadline,
    })?;
    reply.map_err(|error| DeviceError::Failed {
        device: redact::text(url),
        action,
        cause: format!("{error:#}"),
        output: String::new(),
    })
}

async fn exchange(call: &HttpCall, method: &str, url: &str) -> anyhow::Result<(u16, Vec<u8>)> {
    let (https, ca_file) = (url.starts_with("https://"), call.ca_file.clone());
    let client = tokio::task::spawn_blocking(move || client(https, ca_file.as_deref())).await??;
    let mut request = client.request(Method::from_bytes(method.as_bytes())?, url);
    for (name, value) in &call.headers {
        request = request.header(name, value);
    }
    let mut response = request.send().await.map_err(reqwest::Error::without_url)?;
    let mut body = Vec::new();
    while let Some(chunk) = response.chunk().await.map_err(reqwest::Error::without_url)? {
        ensure!(
            body.len() + chunk.len() <= MAX_RESPONSE_BYTES,
            "response exceeds {}",
            Size(MAX_RESPONSE_BYTES as u64)
        );
        body.extend_from_slice(&chunk);
    }
    Ok((response.status().as_u16(), body))
}

/// Reads the CA certificates from disk, so a replaced file takes effect with the next request.
fn client(https: bool, ca_file: Option<&Path>) -> anyhow::Result<Client> {
    tls_provider::install_as_default();
    // Only the configured device may receive the credentials or report that a machine is off.
    let builder = Client::builder()
        .no_proxy()
        .redirect(redirect::Policy::none())
        .http1_only();
    let builder = match (https, ca_file) {
        // Plain HTTP must also work on a machine without CA certificates.
        (false, _) => builder.tls_certs_only([]),
        (true, None) => builder,
        // The default verifier rejects a self-signed certificate with CA:TRUE, which `openssl req -x509` creates.
        (true, Some(file)) => builder.tls_backend_preconfigured(load_ca_file(file)?.https_config()),
    };
    Ok(builder.build()?)
}
