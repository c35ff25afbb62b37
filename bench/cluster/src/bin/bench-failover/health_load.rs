//! Load-tests the primary's HTTP health endpoint for the failover benchmark.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

use crate::sample::Samples;
use crate::system::System;

/// The duration of the test at each connection count.
const STEP_DURATION: Duration = Duration::from_secs(4);
/// A request that takes longer is counted as failed.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Sends requests back to back over 1, 16 and 64 connections.
///
/// # Errors
///
/// Fails if the endpoint answers no request.
pub async fn measure<S: System>(address: SocketAddr, system: &S, samples: &mut Samples) -> Result<()> {
    for connections in [1_usize, 16, 64] {
        let end = Instant::now() + STEP_DURATION;
        let clients = (0..connections).map(|_| tokio::spawn(client(address, system.health_path(), end)));
        let (mut latencies, mut failed) = (Vec::new(), 0);
        for client in futures::future::join_all(clients).await {
            let (mut client_latencies, client_failures) = client.context("a load client panicked")?;
            latencies.append(&mut client_latencies);
            failed += client_failures;
        }
        if latencies.is_empty() {
            bail!("{address} answered none of {failed} requests");
        }
        latencies.sort_unstable();
        let p99 = latencies[(latencies.len() - 1) * 99 / 100];
        let name = |what: &str| format!("health endpoint, {connections} connections: {what}");
        samples.add(
            &name("requests/s"),
            "1/s",
            latencies.len() as f64 / STEP_DURATION.as_secs_f64(),
        );
        samples.add(&name("p99"), "ms", p99.as_secs_f64() * 1000.0);
        if failed > 0 {
            samples.add(&name("failed"), "requests", failed as f64);
        }
    }
    Ok(())
}

/// Sends requests on one connection, and returns their latencies and the number of failures. The connection is reused
/// if the server allows it. Otherwise reconnecting counts toward the latency.
async fn client(address: SocketAddr, path: &'static str, end: Instant) -> (Vec<Duration>, u64) {
    let (mut latencies, mut failed) = (Vec::new(), 0);
    let mut connection = None;
    while Instant::now() < end {
        let started = Instant::now();
        match tokio::time::timeout(REQUEST_TIMEOUT, exchange(&mut connection, address, path)).await {
            Ok(Ok(200)) => latencies.push(started.elapsed()),
            _ => {
                failed += 1;
                connection = None;
                // Avoid a busy loop against a server that refuses connections immediately.
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        }
    }
    (latencies, failed)
}

/// Sends one GET request, reads the whole response, and returns its status code. Leaves the stream in `connection` if
/// it can be reused.
async fn exchange(
    connection: &mut Option<BufReader<TcpStream>>,
    address: SocketAddr,
    path: &str,
) -> Result<u16> {
    let mut stream = match connection.take() {
        Some(stream) => stream,
        None => {
            let stream = TcpStream::connect(address).await?;
            stream.set_nodelay(true)?;
            BufReader::new(stream)
        }
    };
    stream
        .get_mut()
        .write_all(format!("GET {path} HTTP/1.1\r\nHost: {address}\r\n\r\n").as_bytes())
        .await?;
    let (mut line, mut status, mut length, mut keep_alive) = (String::new(), None, None, true);
    loop {
        line.clear();
        if stream.read_line(&mut line).await? == 0 {
            bail!("the connection closed before the end of the response");
        }
        let text = line.trim_end().to_ascii_lowercase();
        if text.is_empty() {
            break;
        }
        if status.is_none() {
            keep_alive = text.starts_with("http/1.1");
            status = text.split(' ').nth(1).and_then(|code| code.parse().ok());
        } else if let Some(value) = text.strip_prefix("content-length:") {
            length = value.trim().parse::<usize>().ok();
        } else if text.starts_with("connection:") && text.contains("close") {
            keep_alive = false;
        }
    }
    let mut body = Vec::new();
    match length {
        Some(length) => {
            body.resize(length, 0);
            stream.read_exact(&mut body).await?;
        }
        None => {
            keep_alive = false;
            stream.read_to_end(&mut body).await?;
        }
    }
    if keep_alive {
        *connection = Some(stream);
    }
    status.context("the response has no status line")
}
