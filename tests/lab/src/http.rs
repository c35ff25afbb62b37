//! A minimal HTTP client for health endpoints, with one request per connection.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use serde::de::DeserializeOwned;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// An HTTP response.
#[derive(Clone, Debug)]
pub struct Response {
    pub status: u16,
    /// The body, with any chunked encoding removed.
    pub body: String,
}

impl Response {
    /// Parses the body as JSON.
    pub fn json<T: DeserializeOwned>(&self) -> Result<T> {
        serde_json::from_str(&self.body).with_context(|| format!("unexpected body: {}", self.body))
    }
}

/// Sends a GET request for `path`.
///
/// # Errors
///
/// Fails if no valid HTTP response arrives within `deadline`.
pub async fn get(address: SocketAddr, path: &str, deadline: Duration) -> Result<Response> {
    request("GET", address, path, deadline).await
}

/// Like [`get`], with any method that has no request body.
pub async fn request(method: &str, address: SocketAddr, path: &str, deadline: Duration) -> Result<Response> {
    timeout(deadline, exchange(method, address, path))
        .await
        .with_context(|| format!("no answer from http://{address}{path} within {deadline:?}"))?
        .with_context(|| format!("{method} http://{address}{path}"))
}

async fn exchange(method: &str, address: SocketAddr, path: &str) -> Result<Response> {
    let mut stream = TcpStream::connect(address).await?;
    stream
        .write_all(
            format!("{method} {path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n").as_bytes(),
        )
        .await?;
    let mut raw_response = Vec::new();
    stream.read_to_end(&mut raw_response).await?;
    parse(&String::from_utf8_lossy(&raw_response))
}

fn parse(raw_response: &str) -> Result<Response> {
    let Some((head, body)) = raw_response.split_once("\r\n\r\n") else {
        bail!("not an HTTP answer: {raw_response:?}")
    };
    let mut lines = head.split("\r\n");
    let status = lines.next().unwrap_or_default();
    let status = status.split(' ').nth(1).and_then(|code| code.parse().ok());
    let status = status.with_context(|| format!("no status in {head:?}"))?;
    let chunked = lines.any(|line| line.to_ascii_lowercase().replace(' ', "") == "transfer-encoding:chunked");
    Ok(Response {
        status,
        body: if chunked { unchunk(body)? } else { body.to_owned() },
    })
}

/// Decodes a body in HTTP's chunked transfer encoding.
fn unchunk(mut rest: &str) -> Result<String> {
    let mut body = String::new();
    loop {
        let (size, after) = rest.split_once("\r\n").context("a chunk without a size")?;
        let size = usize::from_str_radix(size.split(';').next().unwrap_or("").trim(), 16)
            .context("a chunk's size")?;
        if size == 0 {
            return Ok(body);
        }
        body.push_str(after.get(..size).context("a chunk is cut short")?);
        rest = after.get(size + 2..).context("a chunk is cut short")?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_plain_and_chunked_responses() {
        let plain = parse("HTTP/1.1 503 Service Unavailable\r\nContent-Length: 2\r\n\r\nno").expect("plain");
        assert_eq!((plain.status, plain.body.as_str()), (503, "no"));
        let chunked = parse(
            "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n2;x=y\r\nde\r\n0\r\n\r\n",
        );
        assert_eq!(chunked.expect("chunked").body, "abcde");
    }

    #[test]
    fn refuses_garbage() {
        assert!(parse("SSH-2.0-x").is_err());
        assert!(parse("HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\nzz\r\nabc").is_err());
    }
}
