//! Tests a cluster whose only repository is a bucket on a third-party S3 server (moto).

use crate::archive::{Rescue, archived_up_to_now};
use crate::scene::{RECOVERY, Scene, check, written};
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
        let address = SocketAddr::from((lab.our_address(), lab::free_port()?));
        let mut command = children::command(&program, Lifetime::WithUs);
        let (host, port) = (address.ip().to_string(), address.port().to_string());
        command.args(["-H", &host, "-p", &port]);
        command.stdout(Stdio::null()).stderr(Stdio::null());
        let moto = Moto {
            child: children::spawn(command)?,
            address,
        };
        wait_until("moto makes a bucket", RECOVERY, || async {
            let mut asks = TcpStream::connect(address)?;
            write!(
                asks,
                "PUT /pgctl HTTP/1.1\r\nHost: {address}\r\nContent-Length: 0\r\nConnection: close\r\n\r\n"
            )?;
            let mut answer = String::new();
            asks.read_to_string(&mut answer)?;
            ensure!(answer.starts_with("HTTP/1.1 200"), "{answer}");
            Ok(())
        })
        .await?;
        Ok(Some(moto))
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_a_failover_everything_comes_back_from_a_bucket() -> Result<()> {
    let lab = Lab::new()?;
    let Some(moto) = Moto::start(&lab).await? else {
        return Ok(());
    };
    let cluster = Cluster::builder(&lab, "bucket")
        .timing("default")
        .bucket("far", &format!("http://{}", moto.address))
        .build()?;
    let mut scene = Scene::of(cluster).await?;
    scene.cluster.pgctl_ok(&["backup", "create"]).await?;
    scene.writer.wait_for_acks(50, DEADLINE).await?;
    let first = scene.first.clone();
    let off = scene.cluster.node_mut(&first).power_off()?;
    scene.writable_after(off).await?;
    scene.writer.wait_for_acks(50, DEADLINE).await?;
    scene.cluster.node_mut(&first).start().await?;
    let primary = scene.cluster.wait_all_in_sync(RECOVERY).await?;
    let history = written(scene.writer).await?;
    check(&scene.cluster, &primary, &history).await?;
    archived_up_to_now(&scene.cluster, &primary).await?;
    let rescue = Rescue::new(&lab, &scene.cluster, "bare").await?;
    rescue
        .restores_all_of(scene.cluster.node(&primary).pg_address()?)
        .await
}
