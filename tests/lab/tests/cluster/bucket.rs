//! Tests a cluster whose only repository is a bucket on a third-party S3 server (moto).

use crate::archive::{RestoreHost, wait_until_archived};
use crate::fixture::{Fixture, RECOVERY_TIMEOUT, check_history, stop_writer};
use anyhow::{Result, ensure};
use lab::children::{self, Lifetime};
use lab::{Cluster, DEADLINE, Lab, wait_until};
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::process::{Child, Stdio};

/// A running moto server, which is killed when dropped.
struct Moto {
    child: Child,
    address: SocketAddr,
}

impl Drop for Moto {
    fn drop(&mut self) {
        // The server may already have exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Moto {
    /// Starts moto with an empty bucket `pgctl`. Returns `None` if `PGCTL_TEST_MOTO` does not name the program.
    async fn start(lab: &Lab) -> Result<Option<Moto>> {
        let Ok(program) = std::env::var("PGCTL_TEST_MOTO") else {
            lab::skip("PGCTL_TEST_MOTO", "the variable is not set");
            return Ok(None);
        };
        let address = SocketAddr::from((lab.client_address(), lab::free_port()?));
        let mut command = children::command(&program, Lifetime::DiesWithParent);
        let (host, port) = (address.ip().to_string(), address.port().to_string());
        command.args(["-H", &host, "-p", &port]);
        command.stdout(Stdio::null()).stderr(Stdio::null());
        let moto = Moto {
            child: children::spawn(command)?,
            address,
        };
        wait_until("moto makes a bucket", RECOVERY_TIMEOUT, || async {
            let mut stream = TcpStream::connect(address)?;
            write!(
                stream,
                "PUT /pgctl HTTP/1.1\r\nHost: {address}\r\nContent-Length: 0\r\nConnection: close\r\n\r\n"
            )?;
            let mut response = String::new();
            stream.read_to_string(&mut response)?;
            ensure!(response.starts_with("HTTP/1.1 200"), "{response}");
            Ok(())
        })
        .await?;
        Ok(Some(moto))
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restores_from_bucket_after_failover() -> Result<()> {
    let lab = Lab::new()?;
    let Some(moto) = Moto::start(&lab).await? else {
        return Ok(());
    };
    let cluster = Cluster::builder(&lab, "bucket")
        .timing("default")
        .bucket("far", &format!("http://{}", moto.address))
        .build()?;
    let mut fixture = Fixture::from_cluster(cluster).await?;
    fixture.cluster.pgctl_ok(&["backup", "create"]).await?;
    fixture.writer.wait_for_acks(50, DEADLINE).await?;
    // Fail over under load, so that the archive spans two timelines.
    let first_primary = fixture.first_primary.clone();
    let powered_off_at = fixture.cluster.node_mut(&first_primary).power_off()?;
    fixture.writable_after(powered_off_at).await?;
    fixture.writer.wait_for_acks(50, DEADLINE).await?;
    fixture.cluster.node_mut(&first_primary).start().await?;
    // Stop the clients, and check that a restore from the bucket has the same rows as the primary.
    let primary = fixture.cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    let history = stop_writer(fixture.writer).await?;
    check_history(&fixture.cluster, &primary, &history).await?;
    wait_until_archived(&fixture.cluster, &primary).await?;
    let restore_host = RestoreHost::new(&lab, &fixture.cluster, "bare").await?;
    restore_host
        .verify_full_restore(fixture.cluster.node(&primary).pg_address()?)
        .await
}
