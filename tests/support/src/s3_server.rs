//! A real S3-compatible server: SeaweedFS, named by `PGCTL_TEST_SEAWEEDFS`. It checks signatures and checksums.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

const START_TIMEOUT: Duration = Duration::from_secs(120);
const PORT_OPTIONS: [&str; 8] = [
    "s3.port",
    "s3.port.grpc",
    "master.port",
    "master.port.grpc",
    "volume.port",
    "volume.port.grpc",
    "filer.port",
    "filer.port.grpc",
];

/// A running server with the empty bucket `pgctl`. It is killed when dropped.
pub struct S3Server {
    child: Child,
    endpoint: String,
    /// The server creates these outside its directory.
    sockets: Vec<PathBuf>,
}

impl S3Server {
    pub const ACCESS_KEY: &str = "id";
    pub const SECRET_KEY: &str = "secret";

    /// Starts the server with its data in the empty directory `dir`, or skips the test. `bucket_headers` are those of the
    /// request that creates the bucket.
    ///
    /// # Errors
    /// Fails if the server does not start.
    pub fn start(
        ip: IpAddr,
        ports: [u16; 8],
        dir: &Path,
        bucket_headers: &[&str],
    ) -> std::io::Result<Option<S3Server>> {
        let Ok(program) = std::env::var("PGCTL_TEST_SEAWEEDFS") else {
            crate::skip("PGCTL_TEST_SEAWEEDFS", "the variable is not set");
            return Ok(None);
        };
        let (id, secret) = (Self::ACCESS_KEY, Self::SECRET_KEY);
        let identities = format!(
            r#"{{"identities": [{{"name": "test", "actions": ["Admin"], "credentials": [{{"accessKey": "{id}", "secretKey": "{secret}"}}]}}]}}"#
        );
        std::fs::write(dir.join("s3.json"), identities)?;
        let options = "server -dir=. -s3 -s3.config=s3.json -s3.port.iceberg=0 -s3.localSocket=s3.sock \
            -filer.localSocket=filer.sock -master.telemetry=false -master.peers=none -master.volumeSizeLimitMB=200 \
            -volume.max=30 -volume.minFreeSpace=0";
        let child = Command::new("setpriv")
            .args(["--pdeathsig", "KILL", "--", &program])
            .args(options.split_whitespace())
            .args([format!("-ip={ip}"), format!("-ip.bind={ip}")])
            .args(
                PORT_OPTIONS
                    .iter()
                    .zip(ports)
                    .map(|(option, port)| format!("-{option}={port}")),
            )
            .current_dir(dir)
            .env("HOME", dir)
            .stdout(Stdio::null())
            .stderr(std::fs::File::create(dir.join("log"))?)
            .spawn()?;
        let sockets = PORT_OPTIONS.iter().zip(ports).map(|(option, port)| {
            let service = option.split('.').next().unwrap_or_default();
            PathBuf::from(format!("/tmp/seaweedfs-{service}-grpc-{port}.sock"))
        });
        let mut server = S3Server {
            child,
            endpoint: format!("http://{ip}:{}", ports[0]),
            sockets: sockets.collect(),
        };
        let begun = Instant::now();
        while let Err(error) = server.request("PUT", "", bucket_headers, "") {
            if begun.elapsed() > START_TIMEOUT || server.child.try_wait()?.is_some() {
                let log = std::fs::read_to_string(dir.join("log"))?;
                return Err(std::io::Error::other(format!(
                    "SeaweedFS did not start: {error}\n{log}"
                )));
            }
            std::thread::sleep(Duration::from_millis(200));
        }
        Ok(Some(server))
    }

    #[must_use]
    pub fn endpoint(&self) -> &str {
        &self.endpoint
    }

    /// Sends a signed request about the bucket, and returns the response's body. `query` is empty or starts with `?`.
    ///
    /// # Errors
    /// Fails unless the request succeeds.
    pub fn request(
        &self,
        method: &str,
        query: &str,
        headers: &[&str],
        body: &str,
    ) -> std::io::Result<String> {
        let output = Command::new("curl")
            .args([
                "--silent",
                "--show-error",
                "--fail-with-body",
                "--noproxy",
                "*",
                "--max-time",
                "30",
            ])
            .args([
                "--aws-sigv4",
                "aws:amz:us-east-1:s3",
                "--request",
                method,
                "--data-binary",
                body,
            ])
            .args(["--user", &format!("{}:{}", Self::ACCESS_KEY, Self::SECRET_KEY)])
            .args([
                "--header",
                "x-amz-content-sha256: UNSIGNED-PAYLOAD",
                "--header",
                "content-type: application/xml",
            ])
            .args(headers.iter().flat_map(|header| ["--header", header]))
            .arg(format!("{}/pgctl{query}", self.endpoint))
            .output()?;
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        match output.status.success() {
            true => Ok(text),
            false => Err(std::io::Error::other(text)),
        }
    }
}

impl Drop for S3Server {
    fn drop(&mut self) {
        // The server may already have exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
        for socket in &self.sockets {
            let _ = std::fs::remove_file(socket);
        }
    }
}
