//! Compares connections that pgctl and libpq make to real servers: whether they succeed, to which host, and whether
//! they are encrypted.

use crate::{Libpq, libpq_18};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use pg_client::conninfo::{Environment, Options};
use pg_client::{Client, Ping, Target};
use std::ffi::{CStr, CString};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

/// One connection string per line, appended to `DEFAULTS`. `+` expects a connection, `-` a failure.
///
/// The primary has TLS and the standby has none. `$P521` is the port of a server with a P-521 key, and `$CLOSED` a port
/// without a listener. `servers.sh` creates the users and files.
const CASES: &str = "\
+ sslmode=disable
+ sslmode=allow
+ sslmode=prefer
+ sslmode=require
+ sslmode=require ssl_max_protocol_version=TLSv1.2
+ sslmode=require sslnegotiation=direct
+ sslmode=allow user=only_tls
- sslmode=disable user=only_tls
+ sslmode=prefer user=no_tls
- sslmode=require user=no_tls
+ sslmode=prefer port=$STANDBY
- sslmode=require port=$STANDBY
+ sslmode=prefer port=$P521 user=by_scram
+ sslmode=require port=$P521
- sslmode=verify-ca
- sslmode=require sslrootcert=$DIR/other.crt
+ sslmode=verify-full sslrootcert=$DIR/root.crt
- sslmode=verify-full sslrootcert=$DIR/other.crt
- sslmode=verify-full sslrootcert=$DIR/root.crt host=other.test
+ sslmode=verify-ca sslrootcert=$DIR/root.crt host=other.test
+ $CERT sslkey=$DIR/client.key sslcertmode=require
- $CERT sslkey=$DIR/client.key sslcertmode=disable
+ $CERT sslkey=$DIR/aes.key sslpassword=phrase
+ $CERT sslkey=$DIR/des.key sslpassword=phrase
- $CERT sslkey=$DIR/aes.key sslpassword=wrong
- sslcertmode=require
+ require_auth=none
+ require_auth=!password
- require_auth=!none
- require_auth=scram-sha-256
+ user=by_scram require_auth=scram-sha-256 channel_binding=require
+ user=by_scram channel_binding=disable
- user=by_scram channel_binding=require sslmode=disable
- user=by_scram password=wrong
- user=by_scram require_auth=md5,none
+ user=by_md5 require_auth=md5
- user=by_md5 channel_binding=require
+ user=by_password
- user=by_password require_auth=!password,!md5
+ replication=database
+ replication=FALSE
- replication=true
- replication=database user=by_scram
- dbname=missing
+ $TWO port=$STANDBY,$PRIMARY
+ $TWO port=$CLOSED,$PRIMARY
- $TWO port=$STANDBY,$PRIMARY user=only_tls
+ $TWO port=$STANDBY,$PRIMARY target_session_attrs=read-write
+ $TWO port=$STANDBY,$PRIMARY target_session_attrs=primary load_balance_hosts=random
+ $TWO port=$PRIMARY,$STANDBY target_session_attrs=read-only
+ $TWO port=$PRIMARY,$STANDBY target_session_attrs=prefer-standby
+ $TWO port=$CLOSED,$PRIMARY target_session_attrs=prefer-standby
- target_session_attrs=standby
- target_session_attrs=read-write options=-cdefault_transaction_read_only=on";

/// The options that all cases share. They name missing TLS files, so that libpq reads none from the home directory.
const DEFAULTS: &str = "host=db.test hostaddr=127.0.0.1 port=$PRIMARY user=postgres dbname=postgres password=p \
    gssencmode=disable sslrootcert=$DIR/none sslcert=$DIR/none sslcrl=$DIR/none";

/// The server's port and whether TLS is in use, or the error.
type Outcome = Result<(String, bool), String>;

fn by_libpq(libpq: &Libpq, text: &str) -> Outcome {
    let text = CString::new(text).expect("the string should contain no NUL");
    // SAFETY: the strings are copied before their connection is freed.
    unsafe {
        let connection = (libpq.connect)(text.as_ptr());
        let copy = |text| CStr::from_ptr(text).to_string_lossy().into_owned();
        let outcome = match (libpq.status)(connection) {
            0 => Ok((
                copy((libpq.port)(connection)),
                (libpq.ssl_in_use)(connection) == 1,
            )),
            _ => Err(copy((libpq.message)(connection))),
        };
        (libpq.finish)(connection);
        outcome
    }
}

async fn by_pgctl(text: &str) -> Outcome {
    let options = Options::parse(text).expect(text);
    let target = Target::resolve(&options, &Environment::isolated()).expect(text);
    let connection = target.connect().await.map_err(|error| error.to_string())?;
    let client = Client::new(connection).await.expect(text);
    let sql = "SELECT inet_server_port() AS port, ssl FROM pg_stat_ssl WHERE pid = pg_backend_pid()";
    let row = client.rows(sql).await.expect(text).one().expect(text);
    Ok((row.get("port").expect(text), row.get("ssl").expect(text)))
}

/// A running PostgreSQL server, which is stopped on drop.
struct Server {
    process: Child,
    port: u16,
}

impl Server {
    /// Starts the server in the data directory `data`, without fsync or a Unix socket, and waits until it accepts
    /// connections.
    async fn start(mut postgres: Command, data: &str) -> Server {
        let port = lab::free_port().expect("a free port should be found");
        postgres.args([
            "-F",
            "-D",
            data,
            "-h",
            "127.0.0.1",
            "-k",
            "",
            "-p",
            &port.to_string(),
        ]);
        let server = Server {
            process: postgres
                .stdout(Stdio::null())
                .spawn()
                .expect("postgres should start"),
            port,
        };
        let begun = Instant::now();
        while Target::tcp("127.0.0.1", port, "postgres").ping().await != Ping::Accepting {
            assert!(begun.elapsed() < lab::DEADLINE, "the {data} server did not start");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        server
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = kill(Pid::from_raw(self.process.id().cast_signed()), Signal::SIGQUIT);
        let _ = self.process.wait();
    }
}

#[tokio::test]
async fn connections_have_the_same_outcome_as_with_libpq() {
    let Some(libpq) = libpq_18() else { return };
    let bin_dir = lab::binaries::newest_postgres().expect("the PostgreSQL binaries should be found");
    let user = lab::OsUser::for_servers().expect("an operating system user for the server should exist");
    let parent = tempfile::tempdir().expect("the directory should be created");
    std::fs::set_permissions(parent.path(), std::fs::Permissions::from_mode(0o755)).expect("chmod");
    let directory = parent.path().join("servers");
    user.make_dir(&directory)
        .expect("the directory should be created");
    let command = |program: &Path| {
        let mut command = Command::new(program);
        command
            .uid(user.uid.as_raw())
            .gid(user.gid.as_raw())
            .current_dir(&directory);
        command
    };
    let setup = command(Path::new("/bin/sh"))
        .args(["-c", include_str!("servers.sh"), "sh"])
        .arg(&bin_dir)
        .output()
        .expect("servers.sh should run");
    assert!(setup.status.success(), "{setup:?}");
    let primary = Server::start(command(&bin_dir.join("postgres")), "primary").await;
    let standby = Server::start(command(&bin_dir.join("postgres")), "standby").await;
    let p521 = Server::start(command(&bin_dir.join("postgres")), "p521").await;
    // A bound socket that does not listen rejects connections.
    let closed = tokio::net::TcpSocket::new_v4().expect("the socket should be created");
    closed
        .bind(std::net::SocketAddr::from(([127, 0, 0, 1], 0)))
        .expect("the socket should be bound");

    let mut differences = Vec::new();
    for case in CASES.lines() {
        let text = format!("{DEFAULTS}{}", &case[1..])
            .replace("$CERT", "user=by_cert sslcert=$DIR/client.crt")
            .replace("$TWO", "host=db.test,db.test hostaddr=127.0.0.1,127.0.0.1")
            .replace("$PRIMARY", &primary.port.to_string())
            .replace("$STANDBY", &standby.port.to_string())
            .replace("$P521", &p521.port.to_string())
            .replace(
                "$CLOSED",
                &closed
                    .local_addr()
                    .expect("the socket should have an address")
                    .port()
                    .to_string(),
            )
            .replace("$DIR", &directory.to_string_lossy());
        let (ours, theirs) = (by_pgctl(&text).await, by_libpq(libpq, &text));
        if ours.as_ref().ok() != theirs.as_ref().ok() || ours.is_ok() != case.starts_with('+') {
            differences.push(format!("{case}: pgctl {ours:?}, libpq {theirs:?}"));
        }
    }
    assert!(differences.is_empty(), "{differences:#?}");

    // Unlike libpq, pgctl cannot check a P-521 signature, so it must not treat the server as authenticated.
    let pinned = format!(
        "sslmode=verify-ca sslrootcert={}/p521/server.crt",
        directory.display()
    );
    for requirement in ["channel_binding=require", pinned.as_str()] {
        let text = format!(
            "host=127.0.0.1 port={} user=by_scram password=p dbname=postgres {requirement}",
            p521.port
        );
        assert!(by_pgctl(&text).await.is_err(), "{requirement}");
    }
}
