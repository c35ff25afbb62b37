//! Checks the authorization of every gRPC method for every role.

use anyhow::{Context, Result, ensure};
use http_body_util::Full;
use hyper::body::Bytes;
use hyper::client::conn::http2::{SendRequest, handshake};
use hyper_util::rt::{TokioExecutor, TokioIo};
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use tokio::net::TcpStream;
use trust::{Credentials, Principal, Trust};

/// The methods that a viewer may call. An operator may also call those in `OPERATOR`, and an admin those in `ADMIN` as
/// well. All other methods are reserved for agents.
///
/// Some released method names are unusual: `GetAccesses` lists credentials, `CopyAnew` reinitializes a standby,
/// `DirectSite` controls a standby cluster, and `Direct` controls a schema change or an upgrade in progress.
const VIEWER: &[&str] = &[
    "Control/GetCluster",
    "Control/Explain",
    "Control/Events",
    "Control/PreviewFailover",
    "Control/GetSettings",
    "Control/GetPastSettings",
    "Control/CheckSettings",
    "Control/GetAccesses",
    "Control/GetAudit",
    "Control/GetServerAuthorities",
    "Recovery/GetRecovery",
    "Departure/GetDeparture",
    "Archive/Status",
    "Archive/Schedule",
    "Archive/ListBackups",
    "Procedures/List",
    "Procedures/Get",
    "Procedures/Watch",
    "Procedures/PlanRestart",
    "Rollout/GetStatus",
    "Rollout/History",
    "Upgrade/GetStatus",
];
const OPERATOR: &[&str] = &[
    "Control/Switchover",
    "Control/PlanSwitchover",
    "Control/Failover",
    "Control/Pause",
    "Control/Resume",
    "Control/Maintenance",
    "Control/FenceNode",
    "Control/UnfenceNode",
    "Control/TestFence",
    "Control/RestartServers",
    "Control/ReloadServer",
    "Control/CopyAnew",
    "Control/CheckReinit",
    "Control/GetEffectiveSetting",
    "Archive/CreateBackup",
    "Archive/Drill",
    "Archive/CompareStandby",
    "Archive/CreateDump",
    "Archive/ArchiveCurrentWal",
    "Archive/RecordMaintenance",
    "Procedures/Pause",
    "Procedures/Resume",
    "Procedures/Cancel",
    "Rollout/Schema",
    "Rollout/Versions",
    "Upgrade/Plan",
    "Upgrade/Compare",
];
const ADMIN: &[&str] = &[
    "Control/CheckReachability",
    "Control/ChangeSettings",
    "Control/AddMember",
    "Control/RemoveMember",
    "Control/TagMember",
    "Control/ConfirmOff",
    "Control/ChangeAccess",
    "Control/ChangePasswords",
    "Control/DirectSite",
    "Diagnostics/GetDiagnostics",
    "Recovery/PlanRecovery",
    "Recovery/Recover",
    "Departure/Leave",
    "Archive/RestoreCluster",
    "Rollout/Trace",
    "Rollout/Start",
    "Rollout/Direct",
    "Rollout/Janitor",
    "Rollout/Migrations",
    "Rollout/StoreStatements",
    "Upgrade/Start",
    "Upgrade/Direct",
];

/// Returns the paths of all gRPC methods in the `.proto` files.
fn grpc_method_paths() -> Result<Vec<String>> {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../proto/proto");
    let mut methods = Vec::new();
    for file in std::fs::read_dir(dir)? {
        let text = std::fs::read_to_string(file?.path())?;
        let name_after = |line: &str, keyword: &str| {
            let rest = line.trim().strip_prefix(keyword)?;
            rest.split([' ', ';', '(']).next().map(str::to_owned)
        };
        let (mut package, mut service) = (String::new(), String::new());
        for line in text.lines() {
            package = name_after(line, "package ").unwrap_or(package);
            service = name_after(line, "service ").unwrap_or(service);
            methods.extend(name_after(line, "rpc ").map(|method| format!("/{package}.{service}/{method}")));
        }
    }
    Ok(methods)
}

type Client = SendRequest<Full<Bytes>>;

async fn connect(agent: SocketAddr, credential_file: &Path) -> Result<Client> {
    let credentials = Credentials::open(credential_file, Principal::Admin("a test".to_owned()))?;
    let trust = Trust {
        credentials: Some(Arc::new(credentials)),
        plaintext: false,
    };
    let stream = trust.connect(|| TcpStream::connect(agent)).await?;
    let (client, connection) = handshake(TokioExecutor::new(), TokioIo::new(stream)).await?;
    tokio::spawn(connection);
    Ok(client)
}

/// Returns whether a call with an empty message is rejected with `PERMISSION_DENIED`.
async fn is_denied(client: &mut Client, agent: SocketAddr, path: &str) -> Result<bool> {
    const PERMISSION_DENIED: &str = "7";
    // Five zero bytes are the gRPC frame of an empty, uncompressed message.
    let request = hyper::Request::post(format!("http://{agent}{path}"))
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .body(Full::new(Bytes::from_static(&[0; 5])))?;
    let response = client.send_request(request).await?;
    let status = response.headers().get("grpc-status");
    Ok(status.is_some_and(|status| status == PERMISSION_DENIED))
}

/// Calls every method with the credentials of a viewer, an operator and an admin. Skips the permitted calls that could
/// change the cluster.
pub async fn check_role_permissions(agent: SocketAddr, credential_files: [&Path; 3]) -> Result<()> {
    let methods = grpc_method_paths()?;
    ensure!(
        methods.len() > VIEWER.len() + OPERATOR.len() + ADMIN.len(),
        "{methods:?}"
    );
    for method in [VIEWER, OPERATOR, ADMIN].concat() {
        ensure!(
            methods.iter().any(|path| path.ends_with(&format!(".{method}"))),
            "there is no gRPC method {method}"
        );
    }
    // Roles are ranked by index: 0 is the viewer, 1 the operator and 2 the admin.
    for (role, credential_file) in credential_files.into_iter().enumerate() {
        let mut client = connect(agent, credential_file).await.context("no connection")?;
        for path in &methods {
            let allows = |role: &[&str]| role.iter().any(|method| path.ends_with(&format!(".{method}")));
            let lowest_allowed_role = [VIEWER, OPERATOR, ADMIN].into_iter().position(allows);
            let allowed = lowest_allowed_role.is_some_and(|lowest_allowed_role| lowest_allowed_role <= role);
            // Of the permitted methods, call only the viewer's, which change nothing.
            if allowed && lowest_allowed_role != Some(0) {
                continue;
            }
            let denied = is_denied(&mut client, agent, path).await?;
            ensure!(
                denied != allowed,
                "{path} by role {role}: denied {denied}, allowed {allowed}"
            );
        }
    }
    Ok(())
}
