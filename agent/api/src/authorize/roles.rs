//! Defines the role that each gRPC method requires.
//!
//! In ascending order, the roles are joiner (a node that is joining the cluster), viewer, operator, admin and agent.

use trust::Role;

/// Returns whether `role` satisfies `needed`. Roles are ordered, except that only a joiner may fetch the cluster
/// secret.
pub(super) fn role_permits(role: Role, needed: Role) -> bool {
    match needed {
        Role::Joiner => role == Role::Joiner,
        _ => role >= needed,
    }
}

pub(super) fn service_and_method(path: &str) -> (&str, &str) {
    path.trim_start_matches('/').rsplit_once('/').unwrap_or_default()
}

/// Returns the role that an RPC requires, and its method name. RPCs that are not listed are restricted to agents.
pub(crate) fn required_role(path: &str) -> (Role, String) {
    let (service, method) = service_and_method(path);
    let role = match (service, method) {
        ("pgctl.control.v1.Control", "Join") => Role::Joiner,
        (
            "pgctl.control.v1.Control",
            "GetCluster"
            | "Explain"
            | "Events"
            | "PreviewFailover"
            | "GetSettings"
            | "GetPastSettings"
            | "CheckSettings"
            | "GetAccesses"
            | "GetAudit"
            | "GetServerAuthorities",
        )
        | ("pgctl.control.v1.Recovery", "GetRecovery")
        | ("pgctl.control.v1.Departure", "GetDeparture")
        | ("pgctl.archive.v1.Archive", "Status" | "Schedule" | "ListBackups")
        | ("pgctl.procedure.v1.Procedures", "List" | "Get" | "Watch" | "PlanRestart")
        | ("pgctl.rollout.v1.Rollout", "GetStatus" | "History")
        | ("pgctl.upgrade.v1.Upgrade", "GetStatus") => Role::Viewer,
        (
            "pgctl.control.v1.Control",
            "Switchover" | "PlanSwitchover" | "Failover" | "Pause" | "Resume" | "Maintenance" | "FenceNode"
            | "UnfenceNode" | "TestFence" | "RestartServers" | "ReloadServer" | "CopyAnew" | "CheckReinit"
            | "GetEffectiveSetting",
        )
        | ("pgctl.archive.v1.Archive", "CreateBackup" | "Drill" | "CompareStandby" | "CreateDump" | "ArchiveCurrentWal" | "RecordMaintenance")
        // The service requires an administrator for the kinds that only an administrator can start.
        | ("pgctl.procedure.v1.Procedures", "Pause" | "Resume" | "Cancel")
        | ("pgctl.rollout.v1.Rollout", "Schema" | "Versions")
        | ("pgctl.upgrade.v1.Upgrade", "Plan" | "Compare") => Role::Operator,
        (
            "pgctl.control.v1.Control",
            "ChangeSettings" | "AddMember" | "RemoveMember" | "TagMember" | "ConfirmOff" | "ChangeAccess"
            | "ChangePasswords" | "DirectSite" | "CheckReachability",
        )
        | ("pgctl.control.v1.Diagnostics", "GetDiagnostics")
        | ("pgctl.control.v1.Departure", "Leave")
        | ("pgctl.control.v1.Recovery", "PlanRecovery" | "Recover")
        | ("pgctl.archive.v1.Archive", "RestoreCluster")
        | ("pgctl.rollout.v1.Rollout", "Trace" | "Start" | "Direct" | "Janitor" | "Migrations" | "StoreStatements")
        | ("pgctl.upgrade.v1.Upgrade", "Start" | "Direct") => Role::Admin,
        _ => Role::Agent,
    };
    // The method name comes from the client, so its length is limited.
    (role, limits::truncate(method, 100))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the RPC paths in a `.proto` service definition.
    fn rpc_paths(definition: &str) -> Vec<String> {
        let after = |line: &str, word: &str| line.trim().strip_prefix(word).map(str::to_owned);
        let package = definition
            .lines()
            .find_map(|line| after(line, "package "))
            .expect("a package");
        let (mut service, mut paths) = (String::new(), Vec::new());
        for line in definition.lines() {
            service = after(line, "service ").unwrap_or(service);
            if let Some(method) = after(line, "rpc ") {
                let (package, service) = (package.trim_end_matches(';'), service.trim_end_matches(" {"));
                let method = method.split('(').next().unwrap_or_default();
                paths.push(format!("/{package}.{service}/{method}"));
            }
        }
        paths
    }

    #[test]
    fn only_internal_rpcs_require_agent_role() {
        let proto = |name: &str| {
            let path = format!("{}/../../proto/proto/{name}.proto", env!("CARGO_MANIFEST_DIR"));
            rpc_paths(&std::fs::read_to_string(path).expect("a definition"))
        };
        let agent_only = ["SwitchWal", "FetchWal", "ReadDigests", "Admit", "Inherit"];
        for path in ["control", "archive", "procedure", "rollout", "upgrade"]
            .into_iter()
            .flat_map(proto)
        {
            let (role, method) = required_role(&path);
            let expected = agent_only.contains(&method.as_str());
            assert_eq!(role == Role::Agent, expected, "{path} needs {role}");
            assert!(expected || proto::decode_request(&path, &[]).is_some(), "{path}");
        }
        for path in ["peer", "supervision"].into_iter().flat_map(proto) {
            assert_eq!(required_role(&path).0, Role::Agent, "{path}");
        }
        for malformed in ["", "/", "GetCluster", "/GetCluster", "/pgctl.control.v1.Control/"] {
            assert_eq!(required_role(malformed).0, Role::Agent, "{malformed:?}");
        }
    }
}
