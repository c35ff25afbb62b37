//! Tests which logins and sessions a server ends when it rejects clients.

use crate::fixture::{Node, conf, on_each_version};
use agent_core::cluster::OtherCluster;
use agent_postgres::{LOGIN_BLOCK_FILE, ServerConf, Session};
use pg_client::{Target, login_block};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;

/// Returns a connection that has a backend, which waits for the startup packet.
async fn begin_login(node: &Node) -> UnixStream {
    const SSL_REQUEST: [u8; 8] = [0, 0, 0, 8, 0x04, 0xd2, 0x16, 0x2f];
    let path = node
        .config
        .socket_dir
        .join(format!(".s.PGSQL.{}", node.config.port));
    let mut socket = UnixStream::connect(path).await.unwrap();
    socket.write_all(&SSL_REQUEST).await.unwrap();
    assert_eq!(socket.read_u8().await.unwrap(), b'N');
    socket
}

async fn backend_answers(mut socket: UnixStream) -> bool {
    const GSS_REQUEST: [u8; 8] = [0, 0, 0, 8, 0x04, 0xd2, 0x16, 0x30];
    socket.write_all(&GSS_REQUEST).await.is_ok() && socket.read_u8().await.is_ok_and(|answer| answer == b'N')
}

#[test]
fn only_logins_that_began_under_the_old_rules_are_ended() {
    on_each_version(|fixture| async move {
        let primary = fixture.primary("n1", 2).await;
        let refusing = |slot_budget_bytes| ServerConf {
            refuse_clients: true,
            slot_budget_bytes,
            ..conf(None)
        };
        let login = begin_login(&primary).await;
        primary
            .pg
            .reloader()
            .reconfigure(&refusing(1 << 30))
            .await
            .unwrap();
        assert!(!backend_answers(login).await);

        let login = begin_login(&primary).await;
        assert!(
            primary
                .pg
                .reloader()
                .reconfigure(&refusing(2 << 30))
                .await
                .unwrap()
        );
        assert!(backend_answers(login).await);
    });
}

/// Logs in as an administrator's psql does, without overrides.
async fn administrator(node: &Node) -> Result<Session, agent_postgres::PgError> {
    let target =
        Target::socket(&node.config.socket_dir, node.config.port, "postgres").with("dbname", "postgres");
    Session::open(&target.for_pooler(), "the server".to_owned(), TIMEOUT).await
}

const TIMEOUT: Duration = Duration::from_secs(30);

#[test]
fn the_login_block_stops_superusers_but_not_replication() {
    on_each_version(|fixture| async move {
        let primary = fixture.primary("n1", 2).await;
        let blocking = |upstream| ServerConf {
            refuse_clients: true,
            login_block: Some(OtherCluster::New { port_offset: 1 }),
            ..conf(upstream)
        };
        let write = async |session: &Session| {
            session
                .execute("write", "INSERT INTO public.t VALUES (1)", TIMEOUT)
                .await
        };
        let earlier = administrator(&primary).await.unwrap();
        primary.pg.reloader().reconfigure(&blocking(None)).await.unwrap();
        assert!(write(&earlier).await.is_err());
        let error = administrator(&primary).await.err().unwrap().to_string();
        assert_eq!(
            login_block::named_port(&error),
            Some(primary.config.port + 1),
            "{error}"
        );

        // A base backup passes the block, and does not contain it. The copy streams, and can be read.
        let standby = fixture.node("n2");
        let upstream = primary.upstream("n2");
        standby
            .pg
            .data_copy()
            .base_backup(&upstream, |_, _| {})
            .await
            .unwrap();
        assert!(primary.config.data_dir.join(LOGIN_BLOCK_FILE).exists());
        assert!(!standby.config.data_dir.join(LOGIN_BLOCK_FILE).exists());
        standby
            .pg
            .lifecycle()
            .start(&blocking(Some(upstream)))
            .await
            .unwrap();
        standby.until_streaming().await;
        let reader = administrator(&standby).await.unwrap();

        // Its sessions end when it is detached for a promotion, as do logins in progress.
        let login = begin_login(&standby).await;
        standby.pg.reloader().reconfigure(&blocking(None)).await.unwrap();
        assert!(reader.execute("read", "SELECT 1", TIMEOUT).await.is_err());
        assert!(!backend_answers(login).await);
        assert!(administrator(&standby).await.is_err());

        primary.pg.reloader().reconfigure(&conf(None)).await.unwrap();
        write(&administrator(&primary).await.unwrap()).await.unwrap();
        assert_eq!(primary.value("SELECT count(*) FROM public.t").await, "1");
        assert!(!primary.config.data_dir.join(LOGIN_BLOCK_FILE).exists());
    });
}
