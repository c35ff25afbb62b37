//! Tests STONITH, which powers off another node's machine, against working and faulty devices. The fence agents are
//! shell scripts, and the HTTP devices are local listeners.
//!
//! For a status query, a fence agent exits with 0 if the machine is on and with 2 if it is off.

use super::{DeviceError, Power, Stonith};
use crate::{FenceDevice, FenceMethod, HttpCall};
use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

/// A timeout that no test should reach.
const LONG_TIMEOUT: Duration = Duration::from_secs(60);
/// A timeout for operations that never finish.
const SHORT_TIMEOUT: Duration = Duration::from_millis(1_500);

fn script(dir: &Path, body: &str) -> PathBuf {
    let path = dir.join("device");
    std::fs::write(&path, format!("#!/bin/sh\n{body}\n")).expect("a script");
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755)).expect("executable");
    path
}

/// Returns the script of a working fence agent. It records its input, and reports the machine as off after a power-off
/// request.
fn working_agent_script(dir: &Path) -> String {
    let dir = dir.display();
    format!(
        "cat > {dir}/read.$$; cat {dir}/read.$$ >> {dir}/read
         if grep -q '^action=off$' {dir}/read.$$; then touch {dir}/off; echo Success: Powered OFF; exit 0; fi
         if grep -q '^action=status$' {dir}/read.$$; then
           if [ -e {dir}/off ]; then echo 'Status: OFF'; exit 2; fi
           echo 'Status: ON'; exit 0
         fi
         exit 1"
    )
}

fn stonith_with_agent(program: PathBuf) -> Stonith {
    let options = [("ip", "10.0.0.9"), ("password", "hunter2")];
    Stonith::new(vec![device(FenceMethod::Agent {
        program,
        options: options
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .into(),
    })])
}

fn device(method: FenceMethod) -> FenceDevice {
    FenceDevice {
        node: "n1".to_owned(),
        delay: Duration::ZERO,
        method,
    }
}

#[tokio::test]
async fn fence_agent_powers_off_and_confirms() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let stonith = stonith_with_agent(script(dir.path(), &working_agent_script(dir.path())));
    let (power, _) = stonith
        .status("n1", LONG_TIMEOUT)
        .await
        .expect("the status query succeeds");
    assert_eq!(power, Power::On);
    assert!(
        !dir.path().join("off").exists(),
        "a status query must not power off the machine"
    );
    let proof = stonith
        .power_off("n1", LONG_TIMEOUT)
        .await
        .expect("the power-off succeeds");
    assert_eq!((proof.exit_code, proof.output.as_str()), (Some(2), "Status: OFF"));
    let again = stonith
        .power_off("n1", LONG_TIMEOUT)
        .await
        .expect("a repeated power-off succeeds");
    assert_eq!(again, proof);
    let read = std::fs::read_to_string(dir.path().join("read")).expect("the fence agent recorded its input");
    for line in [
        "ip=10.0.0.9",
        "password=hunter2",
        "nodename=n1",
        "action=off",
        "action=status",
    ] {
        assert!(read.lines().any(|found| found == line), "{line} is not in {read}");
    }
}

#[tokio::test]
async fn missing_device_error_has_hint() {
    let error = Stonith::default()
        .power_off("n1", LONG_TIMEOUT)
        .await
        .expect_err("no device");
    assert!(error.to_string().contains("fencing.devices"), "{error}");
}

#[tokio::test]
async fn unconfirmed_power_off_is_an_error() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let stonith = stonith_with_agent(script(dir.path(), "exit 0"));
    let error = stonith
        .power_off("n1", SHORT_TIMEOUT)
        .await
        .expect_err("the machine is on");
    assert!(
        matches!(error, DeviceError::StaysOn { .. } | DeviceError::Timeout { .. }),
        "{error}"
    );
}

#[tokio::test]
async fn bad_exit_code_fails_with_secrets_masked() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    for code in [1, 2, 3, 127] {
        let stonith = stonith_with_agent(script(
            dir.path(),
            &format!("echo login with hunter2 refused >&2; exit {code}"),
        ));
        let error = stonith
            .power_off("n1", LONG_TIMEOUT)
            .await
            .expect_err("the fence agent exits with an error")
            .to_string();
        assert!(error.contains("login with *** refused"), "{error}");
        assert!(error.contains(&code.to_string()), "{error}");
    }
    for code in [1, 3, 127] {
        let stonith = stonith_with_agent(script(dir.path(), &format!("exit {code}")));
        let error = stonith.status("n1", LONG_TIMEOUT).await;
        assert!(error.is_err(), "exit code {code} must not count as a power state");
    }
}

#[tokio::test]
async fn an_agent_killed_by_a_signal_is_a_failure() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let stonith = stonith_with_agent(script(dir.path(), "kill -9 $$"));
    let error = stonith
        .power_off("n1", LONG_TIMEOUT)
        .await
        .expect_err("the fence agent was killed");
    assert!(matches!(error, DeviceError::Failed { .. }), "{error}");
}

#[tokio::test]
async fn garbage_output_is_truncated() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let stonith = stonith_with_agent(script(dir.path(), "head -c 3000000 /dev/urandom; exit 2"));
    let (power, proof) = stonith
        .status("n1", LONG_TIMEOUT)
        .await
        .expect("exit code 2 is valid whatever the output");
    assert_eq!(power, Power::Off);
    assert!(proof.output.chars().count() <= 500, "{}", proof.output.len());
}

#[tokio::test]
async fn hung_agent_is_killed_with_its_children() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let pid_file = dir.path().join("pid");
    let body = format!("sh -c 'echo $$ > {}; exec sleep 600' & wait", pid_file.display());
    let stonith = stonith_with_agent(script(dir.path(), &body));
    let error = stonith
        .power_off("n1", SHORT_TIMEOUT)
        .await
        .expect_err("the fence agent hangs");
    assert!(matches!(error, DeviceError::Timeout { .. }), "{error}");
    let pid: i32 = std::fs::read_to_string(pid_file)
        .expect("the child wrote its PID file")
        .trim()
        .parse()
        .expect("a number");
    let begun = std::time::Instant::now();
    // The child is an orphan, and may stay a zombie until it is reaped.
    let gone = || {
        let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
        stat.is_empty() || stat.contains(") Z ")
    };
    while !gone() {
        assert!(
            begun.elapsed() < LONG_TIMEOUT,
            "the fence agent's child is still running"
        );
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test]
async fn missing_program_is_an_error() {
    let stonith = stonith_with_agent(PathBuf::from("/nowhere/fence_nothing"));
    let error = stonith
        .status("n1", LONG_TIMEOUT)
        .await
        .expect_err("the program does not exist");
    assert!(matches!(error, DeviceError::NotStarted { .. }), "{error}");
}

#[tokio::test]
async fn falls_back_to_second_device() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let good = script(dir.path(), &working_agent_script(dir.path()));
    let method = |program: PathBuf| FenceMethod::Agent {
        program,
        options: BTreeMap::new(),
    };
    let broken = device(method(PathBuf::from("/nowhere/fence_nothing")));
    let stonith = Stonith::new(vec![broken, device(method(good.clone()))]);
    let proof = stonith
        .power_off("n1", LONG_TIMEOUT)
        .await
        .expect("the second device works");
    assert_eq!(proof.device, good.display().to_string());
}

#[tokio::test]
async fn command_gets_node_and_action_in_environment() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let state = dir.path().display().to_string();
    let body = format!(
        "case $PGCTL_FENCE_ACTION-$1 in
           off-now) echo $PGCTL_FENCE_NODE > {state}/off; exit 0;;
           status-now) test -e {state}/off && exit 2; exit 0;;
         esac; exit 1"
    );
    let program = script(dir.path(), &body);
    let arguments = vec!["now".to_owned()];
    let stonith = Stonith::new(vec![device(FenceMethod::Command { program, arguments })]);
    let proof = stonith
        .power_off("n1", LONG_TIMEOUT)
        .await
        .expect("the power-off succeeds");
    assert_eq!(proof.exit_code, Some(2));
    assert_eq!(
        std::fs::read_to_string(dir.path().join("off")).expect("written"),
        "n1\n"
    );
}

/// Starts a device that sends `responses` in order, and then repeats the last. Returns its URL.
async fn http_device(responses: Vec<&'static str>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("an address");
    tokio::spawn(async move {
        let mut responses = responses.into_iter().peekable();
        loop {
            let Ok((mut stream, _)) = listener.accept().await else {
                return;
            };
            let mut request = [0; 4096];
            let _ = stream.read(&mut request).await;
            let Some(response) = responses.peek().copied() else {
                return;
            };
            if responses.len() > 1 {
                responses.next();
            }
            let _ = stream.write_all(response.as_bytes()).await;
        }
    });
    format!("http://{address}")
}

const ACCEPTED: &str = "HTTP/1.1 202 Accepted\r\ncontent-length: 0\r\n\r\n";
const IS_ON: &str = "HTTP/1.1 200 OK\r\ncontent-length: 8\r\n\r\npower=on";
const IS_OFF: &str = "HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\npower=off";
const BROKEN: &str = "HTTP/1.1 500 No\r\ncontent-length: 9\r\n\r\npower=off";

fn stonith_with_http(base: &str) -> Stonith {
    stonith_with_http_and_ca(base, None)
}

/// Configures an HTTP device at the URL `base`. It must accept a power-off request with status 202, and the machine
/// counts as off once a status query returns 200 with `power=off`.
fn stonith_with_http_and_ca(base: &str, ca_file: Option<std::path::PathBuf>) -> Stonith {
    Stonith::new(vec![device(FenceMethod::Http(Box::new(HttpCall {
        method: "POST".to_owned(),
        url: format!("{base}/n1/off"),
        expect: 202,
        status_url: format!("{base}/n1"),
        status_expect: 200,
        status_contains: Some("power=off".to_owned()),
        ca_file,
        headers: [("Authorization".to_owned(), "Bearer abc".to_owned())].into(),
    })))])
}

#[tokio::test]
async fn http_device_is_polled_until_off() {
    let base = http_device(vec![ACCEPTED, IS_ON, IS_OFF]).await;
    let proof = stonith_with_http(&base)
        .power_off("n1", LONG_TIMEOUT)
        .await
        .expect("the power-off succeeds");
    assert_eq!(
        (proof.exit_code, proof.output.as_str()),
        (None, "HTTP 200 power=off")
    );
}

#[tokio::test]
async fn failing_http_device_gives_no_proof() {
    let refused = http_device(vec![BROKEN]).await;
    assert!(
        stonith_with_http(&refused)
            .power_off("n1", LONG_TIMEOUT)
            .await
            .is_err(),
        "the power-off request was rejected"
    );
    let status_fails = http_device(vec![ACCEPTED, BROKEN]).await;
    assert!(
        stonith_with_http(&status_fails)
            .power_off("n1", LONG_TIMEOUT)
            .await
            .is_err(),
        "the status query failed"
    );
    let garbage = http_device(vec!["power=off"]).await;
    assert!(
        stonith_with_http(&garbage)
            .status("n1", LONG_TIMEOUT)
            .await
            .is_err(),
        "a response that is not HTTP must be an error"
    );
    let silent = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let silent = format!("http://{}", silent.local_addr().expect("an address"));
    assert!(
        stonith_with_http(&silent)
            .status("n1", SHORT_TIMEOUT)
            .await
            .is_err(),
        "the device does not respond"
    );
}

#[tokio::test]
async fn a_redirect_is_not_followed() {
    let moved = "HTTP/1.1 302 Found\r\nlocation: /n2\r\nconnection: close\r\ncontent-length: 0\r\n\r\n";
    let base = http_device(vec![moved, IS_OFF]).await;
    let (power, _) = stonith_with_http(&base)
        .status("n1", LONG_TIMEOUT)
        .await
        .expect("a response");
    assert_eq!(power, Power::On);
}

/// Starts a device with a self-signed certificate for `host`. Returns its URL and the certificate.
async fn https_device(host: &str, is_ca: rcgen::IsCa) -> (String, String) {
    let mut params = rcgen::CertificateParams::new([host.to_owned()]).unwrap();
    params.is_ca = is_ca;
    let key = rcgen::KeyPair::generate().unwrap();
    let certificate = params.self_signed(&key).unwrap();
    let key = rustls::pki_types::PrivatePkcs8KeyDer::from(key.serialize_der());
    let config = rustls::ServerConfig::builder_with_provider(tls_provider::provider().into())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![certificate.der().clone()], key.into())
        .unwrap();
    let acceptor = tokio_rustls::TlsAcceptor::from(std::sync::Arc::new(config));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let base = format!("https://{}", listener.local_addr().unwrap());
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            if let Ok(mut stream) = acceptor.accept(stream).await {
                let _ = stream.read(&mut [0; 4096]).await;
                let _ = stream.write_all(IS_OFF.as_bytes()).await;
                let _ = stream.shutdown().await;
            }
        }
    });
    (base, certificate.pem())
}

#[tokio::test]
async fn an_https_device_is_verified_against_the_ca_file() {
    let ca = || rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let (plain, plain_pem) = https_device("127.0.0.1", rcgen::IsCa::NoCa).await;
    let (with_ca, with_ca_pem) = https_device("127.0.0.1", ca()).await;
    let (misnamed, misnamed_pem) = https_device("other.example", ca()).await;
    assert!(
        stonith_with_http(&plain)
            .status("n1", LONG_TIMEOUT)
            .await
            .is_err()
    );
    let file = tempfile::NamedTempFile::new().unwrap();
    for (base, pem, trusted) in [
        (&plain, "", false),
        (&plain, with_ca_pem.as_str(), false),
        (&plain, plain_pem.as_str(), true),
        (&with_ca, plain_pem.as_str(), false),
        (&with_ca, with_ca_pem.as_str(), true),
        (&misnamed, misnamed_pem.as_str(), false),
    ] {
        std::fs::write(file.path(), pem).unwrap();
        let stonith = stonith_with_http_and_ca(base, Some(file.path().to_owned()));
        let result = stonith.status("n1", LONG_TIMEOUT).await;
        assert_eq!(result.is_ok(), trusted, "{result:?}");
    }
}
