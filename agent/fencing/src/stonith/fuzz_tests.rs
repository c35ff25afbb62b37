//! Fuzzes the responses of a fence device that powers machines off over HTTP. Garbage must never be taken to mean that
//! the machine is off.

use super::http;
use super::{DeviceError, Power};
use crate::HttpCall;
use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

const DEADLINE: Duration = Duration::from_secs(20);

/// The body text that means that the machine is off.
const OFF_TEXT: &str = "power=off";

const RESPONSES: &[&str] = &[
    "HTTP/1.1 200 OK\r\nContent-Length: 8\r\nConnection: close\r\n\r\npower=on",
    "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n8\r\npower=on\r\n0\r\n\r\n",
    "HTTP/1.0 200 OK\r\n\r\npower=on",
    "HTTP/1.1 503 Service Unavailable\r\nContent-Length: 9\r\n\r\npower=off",
    "HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n",
    "HTTP/1.1 301 Moved\r\nLocation: http://x/\r\nContent-Length: 0\r\n\r\n",
];

fn any_response() -> impl Strategy<Value = Vec<u8>> {
    let valid = || prop::sample::select(RESPONSES);
    prop_oneof![
        8 => valid().prop_flat_map(|response| mangled::bytes(response.as_bytes())),
        1 => prop::collection::vec(any::<u8>(), 0..300),
        1 => valid().prop_map(|response| {
            response.replacen("\r\n", &format!("\r\nX: {}\r\n", "y".repeat(200_000)), 1).into_bytes()
        }),
    ]
}

/// Starts a device that answers one request with `response`. Returns its URL.
async fn device(response: Vec<u8>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("an address");
    tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await.expect("the client connects");
        let mut request = [0; 4096];
        let _ = stream.read(&mut request).await;
        let _ = stream.write_all(&response).await;
    });
    format!("http://{address}/n1")
}

#[test]
fn garbage_response_never_means_power_off() {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .expect("a runtime");
    let config = mangled::cases(400);
    let cases = config.cases;
    let mut runner = TestRunner::new(config);
    let (mut on, mut failed) = (0, 0);
    for _ in 0..cases {
        let response = any_response().new_tree(&mut runner).expect("a case").current();
        let text = String::from_utf8_lossy(&response).into_owned();
        let result = runtime.block_on(async {
            let url = device(response).await;
            let call = HttpCall {
                method: "POST".to_owned(),
                url: url.clone(),
                expect: 202,
                status_url: url,
                status_expect: 200,
                status_contains: Some(OFF_TEXT.to_owned()),
                ca_file: None,
                headers: [].into(),
            };
            http::query_status(&call, DEADLINE).await
        });
        match result {
            // Corruption can turn a response into a valid "off", but only if the required status and text are really in
            // it.
            Ok((Power::Off, _)) => assert!(text.contains(" 200") && text.contains("off"), "{text}"),
            Ok((Power::On, _)) => on += 1,
            Err(DeviceError::Timeout { .. }) => {
                panic!("timed out although the device closed the connection: {text}")
            }
            Err(_) => failed += 1,
        }
    }
    assert!(on > 0 && failed > 0, "on {on}, failed {failed}");
}
