//! The gRPC control service that `pgctl` calls. Reads use this node's replicated state, in which `holder` is the
//! primary, and the nodes' reports (`overview`). Writes go to the Raft leader: `propose` commits a command, and
//! `change` also waits until it is visible (all running nodes have acted on it) and builds the reply. Each write has
//! the client's request ID (the field `request`), so a retry on any agent executes only once.

pub use super::control_service::ControlService;

use super::control_service::require_upgrade_level;
use super::explain::{self, EventStream};
use super::request_state::AuditDetail;
use super::switchover_progress::{Kind, ProgressStream, WatchedRequest, stream_progress};
use super::validate_request::{
    cancels_preparation, check_failover_allowed, check_failover_keeps_slots, check_removable, member,
    previous_result, switchover_target, validate_new_member,
};
use super::{access, cluster_status, errors, fence, local_server, restarts, settings, site};
use agent_core::cluster::{
    Command, CredentialChange, EventKind, Member, MemberKind, PlannedSwitchover, UPGRADE_LEVEL, normalize_tag,
};
use agent_core::ids::RequestId;
use agent_core::time::WallTime;
use agent_ports::connections::ClientIdentity;
use agent_ports::grpc_error::request_id;
use agent_ports::secrets::new_secrets;
use agent_ports::wall_time::stamp as now;
use proto::control as wire;
use proto::control::control_server::Control;
use tonic::{Request, Response, Status};

#[tonic::async_trait]
impl Control for ControlService {
    type EventsStream = EventStream;
    type SwitchoverStream = ProgressStream;
    type FailoverStream = ProgressStream;

    async fn get_cluster(
        &self,
        _: Request<wire::GetClusterRequest>,
    ) -> Result<Response<wire::Cluster>, Status> {
        Ok(Response::new(cluster_status::cluster(
            self.consensus.as_ref(),
            self.overview.as_ref(),
        )))
    }

    async fn explain(&self, _: Request<wire::ExplainRequest>) -> Result<Response<wire::Explanation>, Status> {
        let explanation = explain::explanation(self.consensus.as_ref(), self.overview.as_ref());
        Ok(Response::new(explanation.await))
    }

    async fn events(
        &self,
        request: Request<wire::EventsRequest>,
    ) -> Result<Response<Self::EventsStream>, Status> {
        let wire::EventsRequest { from, follow } = request.into_inner();
        let events = explain::events(self.consensus.watch(), from, follow);
        Ok(Response::new(events))
    }

    async fn switchover(
        &self,
        request: Request<wire::SwitchoverRequest>,
    ) -> Result<Response<ProgressStream>, Status> {
        let wire::SwitchoverRequest {
            request,
            to,
            lose_slots,
        } = request.into_inner();
        let request = request_id(request)?;
        let state = self.consensus.state();
        // A retried request attaches to the switchover that it has already started, whether running or finished.
        let running = state
            .switchover
            .as_ref()
            .filter(|running| running.request == request);
        let finished = state
            .last_switchover
            .as_ref()
            .filter(|last| last.request == request);
        let existing = running
            .map(|it| (it.from, it.to))
            .or(finished.map(|it| (it.from, it.to)));
        let (from, to) = match existing {
            Some((from, to)) => (Some(from), to),
            None => {
                let to = switchover_target(self.consensus.as_ref(), self.overview.as_ref(), &to, lose_slots)
                    .await?;
                self.propose(to.start_switchover(request.clone(), now())).await?;
                (state.holder, to.node())
            }
        };
        let watched = WatchedRequest {
            request,
            kind: Kind::Switchover,
            from,
            to,
            epoch: state.epoch,
        };
        Ok(Response::new(stream_progress(self, watched)))
    }

    async fn plan_switchover(
        &self,
        request: Request<wire::PlanSwitchoverRequest>,
    ) -> Result<Response<wire::Change>, Status> {
        let wire::PlanSwitchoverRequest {
            request,
            to,
            due_unix_ms,
        } = request.into_inner();
        let request = request_id(request)?;
        let state = self.consensus.state();
        // A due time of zero cancels a switchover that is still preparing, or otherwise the scheduled one.
        if due_unix_ms == 0 && cancels_preparation(&state) {
            return self
                .change(Command::CancelSwitchover { request, at: now() })
                .await;
        }
        require_upgrade_level(&state, "scheduled switchovers")?;
        let to = Some(to).filter(|to| !to.is_empty());
        let planned = PlannedSwitchover {
            request: request.clone(),
            to: to.map(|to| member(&state, &to)).transpose()?,
            due: WallTime(due_unix_ms),
        };
        self.change(Command::PlanSwitchover {
            request: Some(request),
            planned: (due_unix_ms > 0).then_some(planned),
            why: "canceled by an operator".to_owned(),
            at: now(),
        })
        .await
    }

    async fn preview_failover(
        &self,
        request: Request<wire::PreviewFailoverRequest>,
    ) -> Result<Response<wire::FailoverRisk>, Status> {
        let state = self.consensus.state();
        let to = member(&state, &request.into_inner().to)?;
        Ok(Response::new(cluster_status::risk(
            &state,
            &self.assess_failover(&state, to),
        )))
    }

    async fn failover(
        &self,
        request: Request<wire::FailoverRequest>,
    ) -> Result<Response<ProgressStream>, Status> {
        let wire::FailoverRequest {
            request,
            to,
            accept_data_loss,
            lose_slots,
        } = request.into_inner();
        let request = request_id(request)?;
        let state = self.consensus.state();
        let to = member(&state, &to)?;
        if previous_result(&state, &request)?.is_none() {
            let risk = self.assess_failover(&state, to);
            check_failover_allowed(&state, &risk, accept_data_loss)?;
            if !lose_slots && !accept_data_loss {
                check_failover_keeps_slots(&state, self.overview.as_ref(), to)?;
            }
            self.propose(Command::RequestFailover {
                request: request.clone(),
                to,
                accept_data_loss,
                at: now(),
            })
            .await?;
        }
        let watched = WatchedRequest {
            request,
            kind: Kind::Failover,
            from: state.holder,
            to,
            epoch: state.epoch,
        };
        Ok(Response::new(stream_progress(self, watched)))
    }

    async fn pause(&self, request: Request<wire::PauseRequest>) -> Result<Response<wire::Change>, Status> {
        let wire::PauseRequest {
            request,
            reason,
            until_unix_ms,
        } = request.into_inner();
        let reason = if reason.is_empty() {
            "no reason was given".to_owned()
        } else {
            reason
        };
        self.change(Command::Pause {
            request: request_id(request)?,
            reason,
            at: now(),
            until: self.parse_end_time(until_unix_ms)?,
        })
        .await
    }

    async fn resume(&self, request: Request<wire::ResumeRequest>) -> Result<Response<wire::Change>, Status> {
        let request = request_id(request.into_inner().request)?;
        self.change(Command::Resume { request, at: now() }).await
    }

    async fn get_settings(
        &self,
        _: Request<wire::GetSettingsRequest>,
    ) -> Result<Response<wire::Settings>, Status> {
        let state = self.consensus.state();
        Ok(Response::new(settings::to_proto(&state, &state.settings)))
    }

    async fn get_effective_setting(
        &self,
        request: Request<wire::GetEffectiveSettingRequest>,
    ) -> Result<Response<wire::EffectiveSetting>, Status> {
        local_server::effective_setting(self, &request.into_inner().name).await
    }

    async fn get_past_settings(
        &self,
        _: Request<wire::GetPastSettingsRequest>,
    ) -> Result<Response<wire::PastSettings>, Status> {
        Ok(Response::new(settings::past_settings(&self.consensus.state())))
    }

    async fn change_settings(
        &self,
        request: Request<wire::ChangeSettingsRequest>,
    ) -> Result<Response<wire::Settings>, Status> {
        let author = request
            .extensions()
            .get::<ClientIdentity>()
            .map(ToString::to_string);
        let wire::ChangeSettingsRequest {
            request,
            version,
            assignments,
        } = request.into_inner();
        let request = request_id(request)?;
        let state = self.consensus.state();
        if previous_result(&state, &request)?.is_some() {
            return Ok(Response::new(settings::to_proto(&state, &state.settings)));
        }
        if version != state.settings.version {
            return Err(errors::refuse(
                tonic::Code::Aborted,
                "settings-changed",
                format!(
                    "settings were changed concurrently: the current version is {}, but the change is \
                     based on version {version}",
                    state.settings.version
                ),
                "Review the current settings, then retry the change.",
            ));
        }
        let watchdogs = settings::Watchdogs::from_reports(&state, &self.overview.view());
        let mut new_settings = settings::validated_settings(&state, &assignments, &watchdogs)?;
        settings::validate_on_server(self.server.as_ref(), &state.settings, &new_settings).await?;
        self.propose(Command::ChangeSettings {
            request,
            settings: Box::new(new_settings.clone()),
            at: now(),
            // Older agents would drop this field, and a log entry must be identical on every node.
            by: author
                .filter(|_| state.level >= UPGRADE_LEVEL)
                .unwrap_or_default(),
        })
        .await?;
        self.wait_until_visible().await;
        // This node may not have applied the change yet, so the reply uses the proposed settings and the next version.
        new_settings.version += 1;
        let reply = settings::to_proto(&state, &new_settings);
        let audit_detail = AuditDetail::settings(&settings::to_proto(&state, &state.settings), &reply);
        let mut response = Response::new(reply);
        response.extensions_mut().insert(audit_detail);
        Ok(response)
    }

    async fn check_settings(
        &self,
        request: Request<wire::CheckSettingsRequest>,
    ) -> Result<Response<wire::SettingsCheck>, Status> {
        let is_admin = agent_ports::connections::ClientIdentity::is_admin(&request);
        let assignments = request.into_inner().assignments;
        let state = self.consensus.state();
        let mut check = settings::check_report(&state, &assignments, &*self.consensus, &*self.overview);
        let (proposed, _) = settings::apply_assignments(&state, &assignments);
        if check.problems.is_empty() {
            let problem =
                super::settings_check::problem(self.server.as_ref(), &state.settings, &proposed, is_admin);
            check.problems.extend(problem.await?);
        }
        Ok(Response::new(check))
    }

    async fn add_member(
        &self,
        request: Request<wire::AddMemberRequest>,
    ) -> Result<Response<wire::MemberAdded>, Status> {
        let wire::AddMemberRequest {
            request,
            name,
            peer,
            witness,
            nofailover,
            tags,
        } = request.into_inner();
        let request = request_id(request)?;
        let peer = validate_new_member(&self.consensus.state(), &name, &peer)?;
        let kind = if witness {
            MemberKind::Witness
        } else {
            MemberKind::Data
        };
        let member = Member {
            name,
            kind,
            peer,
            http: String::new(),
            postgres: String::new(),
            tags,
            nofailover,
        };
        let node = self
            .consensus
            .add_member(request, member)
            .await
            .map_err(errors::from_propose_error)?;
        self.wait_until_visible().await;
        Ok(Response::new(wire::MemberAdded { id: node.0 }))
    }

    async fn remove_member(
        &self,
        request: Request<wire::RemoveMemberRequest>,
    ) -> Result<Response<wire::Change>, Status> {
        let wire::RemoveMemberRequest { request, name } = request.into_inner();
        let request = request_id(request)?;
        let state = self.consensus.state();
        if previous_result(&state, &request)?.is_some() {
            return Ok(Response::new(wire::Change { changed: true }));
        }
        self.wait_until_left_sync_set(member(&state, &name)?).await;
        let node = check_removable(&self.consensus.state(), &name, self.overview.as_ref())?;
        self.consensus
            .remove_member(request, node)
            .await
            .map_err(errors::from_propose_error)?;
        super::visibility::wait_until_settled(self.consensus.as_ref(), self.overview.as_ref()).await;
        self.wait_until_visible().await;
        Ok(Response::new(wire::Change { changed: true }))
    }

    async fn maintenance(
        &self,
        request: Request<wire::MaintenanceRequest>,
    ) -> Result<Response<wire::Change>, Status> {
        let wire::MaintenanceRequest {
            request,
            name,
            on,
            until_unix_ms,
        } = request.into_inner();
        let request = request_id(request)?;
        let node = member(&self.consensus.state(), &name)?;
        self.change(Command::Maintenance {
            request,
            node,
            on,
            at: now(),
            until: self.parse_end_time(until_unix_ms)?,
        })
        .await
    }

    async fn tag_member(
        &self,
        request: Request<wire::TagMemberRequest>,
    ) -> Result<Response<wire::Change>, Status> {
        let wire::TagMemberRequest {
            request,
            name,
            set,
            unset,
        } = request.into_inner();
        let request = request_id(request)?;
        let state = self.consensus.state();
        require_upgrade_level(&state, "setting tags with pgctl")?;
        let set = set
            .into_iter()
            .map(normalize_tag)
            .map(|(name, value)| (name, Some(value)));
        self.change(Command::TagMember {
            request,
            node: member(&state, &name)?,
            tags: unset.into_iter().map(|name| (name, None)).chain(set).collect(),
            at: now(),
        })
        .await
    }

    /// Lists the user credentials, which the public API calls "accesses".
    async fn get_accesses(
        &self,
        _: Request<wire::GetAccessesRequest>,
    ) -> Result<Response<wire::Accesses>, Status> {
        Ok(Response::new(access::list(&self.consensus.state(), now())))
    }

    async fn change_access(
        &self,
        request: Request<wire::ChangeAccessRequest>,
    ) -> Result<Response<wire::Change>, Status> {
        let message = request.into_inner();
        require_upgrade_level(&self.consensus.state(), "listing and revoking credentials")?;
        self.change(Command::ChangeCredential {
            change: access::change(&message, self.request_state.secret_file().is_some())?,
            request: request_id(message.request)?,
            at: super::revocation::change_time(&self.consensus.state().credentials, &message.name, now()),
            name: message.name,
        })
        .await
    }

    async fn change_passwords(
        &self,
        request: Request<wire::ChangePasswordsRequest>,
    ) -> Result<Response<wire::Change>, Status> {
        let request = request_id(request.into_inner().request)?;
        require_upgrade_level(&self.consensus.state(), "password rotation")?;
        self.change(Command::ChangeSecrets {
            request,
            secrets: new_secrets(),
            at: now(),
        })
        .await
    }

    async fn join(&self, request: Request<wire::JoinRequest>) -> Result<Response<wire::Secret>, Status> {
        let client = request.extensions().get::<ClientIdentity>().cloned();
        let redeem_invitation = async |name, invited| {
            let change = CredentialChange::Joined { invited };
            // Use a fresh request ID, so that a retry is not deduplicated: the secret is handed out only once.
            let request = RequestId(format!("join-{:x}", rand::random::<u128>()));
            let at = now();
            let join = Command::ChangeCredential {
                request,
                name,
                change,
                at,
            };
            self.change(join).await.map(drop)
        };
        access::join(&self.request_state, client.as_ref(), redeem_invitation)
            .await
            .map(Response::new)
    }

    async fn check_reachability(
        &self,
        request: Request<wire::CheckReachabilityRequest>,
    ) -> Result<Response<wire::Reachability>, Status> {
        access::reachability(request.into_inner())
            .await
            .map(Response::new)
    }

    async fn get_audit(
        &self,
        request: Request<wire::GetAuditRequest>,
    ) -> Result<Response<wire::Audit>, Status> {
        access::audit(&self.request_state, request.into_inner())
            .await
            .map(Response::new)
    }

    async fn fence_node(
        &self,
        request: Request<wire::FenceNodeRequest>,
    ) -> Result<Response<wire::Change>, Status> {
        fence::fence_node(self, request.into_inner()).await
    }

    async fn unfence_node(
        &self,
        request: Request<wire::UnfenceNodeRequest>,
    ) -> Result<Response<wire::Change>, Status> {
        let wire::UnfenceNodeRequest { request, name } = request.into_inner();
        let request = request_id(request)?;
        let node = member(&self.consensus.state(), &name)?;
        self.change(Command::UnfenceNode {
            request,
            node,
            at: now(),
        })
        .await
    }

    /// Records an operator's confirmation that the failed primary's machine is powered off.
    async fn confirm_off(
        &self,
        request: Request<wire::ConfirmOffRequest>,
    ) -> Result<Response<wire::Change>, Status> {
        let wire::ConfirmOffRequest { request, name } = request.into_inner();
        let request = Some(request_id(request)?);
        let state = self.consensus.state();
        let proof = fence::operator_proof(&state, self.overview.as_ref(), &name, now())?;
        let proof = Box::new(proof);
        self.change(Command::RecordStonith { request, proof }).await
    }

    async fn get_server_authorities(
        &self,
        _: Request<wire::GetServerAuthoritiesRequest>,
    ) -> Result<Response<wire::ServerAuthorities>, Status> {
        access::server_cas(&self.request_state).map(Response::new)
    }

    async fn restart_servers(
        &self,
        request: Request<wire::RestartServersRequest>,
    ) -> Result<Response<wire::Change>, Status> {
        let message = request.into_inner();
        let request = request_id(message.request.clone())?;
        let state = self.consensus.state();
        require_upgrade_level(&state, "rolling restarts")?;
        let command = restarts::command(&state, request, &message, now())?;
        self.change(command).await
    }

    async fn reload_server(
        &self,
        request: Request<wire::ReloadServerRequest>,
    ) -> Result<Response<wire::Change>, Status> {
        let wire::ReloadServerRequest { request, name } = request.into_inner();
        request_id(request)?;
        local_server::require_local_node(self.consensus.as_ref(), &name, "reload its server")?;
        let reply = local_server::to_response("not-reloaded", &name, self.server.reload().await)?;
        self.announce(
            EventKind::ServerReloaded,
            format!("{name}: the server reloaded its configuration"),
        )
        .await;
        Ok(reply)
    }

    /// Reinitializes this node's standby, which replaces its data directory with a new copy.
    async fn copy_anew(
        &self,
        request: Request<wire::CopyAnewRequest>,
    ) -> Result<Response<wire::Change>, Status> {
        local_server::reinit(self, request.into_inner()).await
    }

    async fn check_reinit(
        &self,
        request: Request<wire::CheckReinitRequest>,
    ) -> Result<Response<wire::ReinitPlan>, Status> {
        local_server::check_reinit(self, request.into_inner()).await
    }

    /// Controls a standby cluster (`pgctl site`), which replicates from another cluster.
    async fn direct_site(
        &self,
        request: Request<wire::DirectSiteRequest>,
    ) -> Result<Response<wire::Change>, Status> {
        let message = request.into_inner();
        let request = request_id(message.request.clone())?;
        site::handle_command(self, request, &message).await
    }

    /// Queries the fence device of a node, and powers the node off if `off` is set.
    async fn test_fence(
        &self,
        request: Request<wire::TestFenceRequest>,
    ) -> Result<Response<wire::FenceTest>, Status> {
        let wire::TestFenceRequest {
            name,
            off,
            even_primary,
        } = request.into_inner();
        let state = self.consensus.state();
        let node = fence::target(&state, &name, even_primary || !off, "power off")?;
        let leader = self.consensus.raft_leader();
        let test = fence::test(&state, self.devices.as_ref(), node, off, leader).await;
        Ok(Response::new(test))
    }
}
