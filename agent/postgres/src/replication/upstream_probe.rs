//! Diagnoses why a standby is not streaming, by repeating its WAL receiver's requests to the upstream (the server that
//! it replicates from) and classifying the response. No system view shows the cause, and the server log cannot be
//! parsed because it may be translated.

use crate::configuration::owned_settings::{RESTORE_COMMAND_RELOAD_VERSION, STANDBY_CLUSTER_PARAMETER};
use crate::processes::binaries::Binaries;
use crate::replication::walsender::{WalSenderError, Walsender};
use crate::{StreamInspector, wal::wal_files};
use agent_core::streaming_diagnosis::{OutdatedBinaries, UpstreamAnswer, UpstreamSlotState};
use agent_core::view::Upstream;
use pg_client::catalog::{SLOTS, Slot};
use pg_formats::{Lsn, Position, TimelineHistory, TimelineId};
use std::process::Stdio;
use std::time::Duration;

/// The SQLSTATE for a segment that has been removed.
const UNDEFINED_FILE: &str = "58P01";
/// How long to wait for an archive lookup. The archive's own timeout is one minute.
const ARCHIVE_TIMEOUT: Duration = Duration::from_secs(75);
const SQL_TIMEOUT: Duration = Duration::from_secs(3);

/// The standby's upstream and, if known, the position from which it needs WAL.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct DiagnosisRequest {
    pub upstream: Upstream,
    pub slot: Option<String>,
    pub from: Option<Position>,
    /// `server_version_num` of the running server.
    pub server_version: Option<u32>,
}

/// The result of a diagnosis.
#[derive(Debug, Clone, Default)]
pub(crate) struct Findings {
    /// The upstream's response to the WAL receiver's requests.
    pub answer: Option<UpstreamAnswer>,
    /// The state of this standby's replication slot on the upstream.
    pub slot: Option<UpstreamSlotState>,
    /// Set if the installed binaries have another version than the running server.
    pub outdated: Option<OutdatedBinaries>,
    /// The upstream's end of WAL, if it belongs to a source cluster that has become a standby cluster.
    pub demoted_source_end: Option<Lsn>,
}

impl StreamInspector<'_> {
    /// Runs the diagnosis. It takes seconds, or longer if the archive has to be searched.
    pub(crate) async fn diagnose_streaming(self, request: DiagnosisRequest) -> Findings {
        let answer = match self.probe_upstream(&request).await {
            Ok(answer) | Err(answer) => answer,
        };
        let mut findings = Findings::default();
        // The upstream is able to stream, so look for the cause in the slot or in the local binaries.
        if answer == UpstreamAnswer::Streams {
            findings.slot = match &request.slot {
                Some(slot) => self.upstream_slot_state(&request.upstream, slot).await,
                None => None,
            };
            findings.outdated = match request.server_version {
                Some(server_version) => self.outdated_binaries(server_version).await,
                None => None,
            };
        }
        if request.upstream.outside
            && matches!(answer, UpstreamAnswer::Streams | UpstreamAnswer::Diverged { .. })
        {
            findings.demoted_source_end = Box::pin(self.demoted_source_end(&request.upstream)).await;
        }
        findings.answer = Some(answer);
        findings
    }

    /// Returns the end of WAL of `source`, if that server confirms that it belongs to a standby cluster.
    async fn demoted_source_end(self, source: &Upstream) -> Option<Lsn> {
        let credentials = self.instance.credentials();
        let target = self
            .instance
            .remote_servers()
            .upstream_target(source, &credentials.replication_user)
            .await
            .ok()?;
        let mut server = Walsender::connect(target, credentials.replication_password.expose())
            .await
            .ok()?;
        let end = server.identify().await.ok()?.wal_end;
        // This fails on a server that pgctl does not manage.
        let standby_cluster = server.show(STANDBY_CLUSTER_PARAMETER).await;
        server.close().await;
        (standby_cluster.ok()? == "on").then_some(end)
    }

    /// Logs in, compares the system identifier and the timeline history, and tries to stream. Both variants carry the
    /// answer: `Err` only lets `?` end the probe at the first failed request.
    async fn probe_upstream(self, request: &DiagnosisRequest) -> Result<UpstreamAnswer, UpstreamAnswer> {
        let credentials = self.instance.credentials();
        let target = self
            .instance
            .remote_servers()
            .upstream_target(&request.upstream, &credentials.replication_user)
            .await
            .map_err(|error| UpstreamAnswer::Unreachable {
                why: error.to_string(),
            })?;
        let mut upstream = Walsender::connect(target, credentials.replication_password.expose())
            .await
            .map_err(login_failure)?;
        let identity = upstream.identify().await.map_err(login_failure)?;
        // Without the standby's control file and WAL position, there is nothing to compare.
        let control = self.instance.data_directory().control_data().ok().flatten();
        let (Some(control), Some(standby_position)) = (control, request.from) else {
            return Ok(UpstreamAnswer::Other);
        };
        if control.file.system_id != identity.system_id {
            return Ok(UpstreamAnswer::OtherCluster {
                system_id: identity.system_id,
            });
        }
        let history = fetch_history(&mut upstream, identity.timeline)
            .await
            .map_err(streaming_failure)?;
        // The standby has diverged unless its position is part of that history.
        match history.end_of(standby_position.timeline) {
            Some(end) if standby_position.lsn <= end => {}
            // The upstream left that timeline earlier, or never had it, which is reported as LSN 0.
            switch_point => {
                let at = switch_point.unwrap_or_default();
                return Ok(UpstreamAnswer::Diverged { at });
            }
        }
        // A WAL receiver asks for whole segments, so round down to the segment's start. Only at its own end of WAL
        // does the upstream stay silent: before it, it sends WAL, and beyond it, an error.
        let start = Lsn(standby_position.lsn.0 - standby_position.lsn.0 % control.segment_size);
        let streamed = upstream
            .try_streaming(
                start,
                timeline_at(&history, standby_position.lsn),
                start != identity.wal_end,
            )
            .await;
        match streamed {
            Ok(()) => Ok(UpstreamAnswer::Streams),
            Err(WalSenderError::Rejected { sqlstate, .. }) if sqlstate == UNDEFINED_FILE => {
                // The upstream has removed the segment. `elsewhere` reports whether the archive still has it.
                let files = segment_names_for(&history, start, control.segment_size);
                Ok(UpstreamAnswer::WalRemoved {
                    file: files.first().cloned().unwrap_or_default(),
                    elsewhere: self.is_in_archive(&files).await,
                })
            }
            Err(error) => Err(streaming_failure(error)),
        }
    }

    /// Returns whether the server could restore one of `files` from the archive, or `None` if that is unknown.
    async fn is_in_archive(self, files: &[String]) -> Option<bool> {
        // `wal_commands` is set if the agent archives WAL itself.
        let commands = match &self.config.wal_commands {
            Some(commands) if self.instance.major() >= RESTORE_COMMAND_RELOAD_VERSION => commands,
            // On this version, a standby has no `restore_command` while it follows an upstream.
            Some(_) => return Some(false),
            // Only the server runs the operator's command, and its failure does not prove that the file is missing.
            None if self
                .instance
                .user_settings()
                .last_operator_settings()
                .parameters
                .contains_key("restore_command") =>
            {
                return None;
            }
            None => return Some(false),
        };
        let temp_path = self.config.state_dir.join("sought.wal");
        let mut available = Some(false);
        for file in files {
            // `exact` is the `restore_command` that fails if the requested file is missing.
            let command_line = expand_placeholders(&commands.exact, file, &temp_path.display().to_string());
            let mut command = tokio::process::Command::new("/bin/sh");
            command
                .args(["-c", &command_line])
                .stdin(Stdio::null())
                .stdout(Stdio::null())
                .stderr(Stdio::null())
                .kill_on_drop(true);
            let status = tokio::time::timeout(ARCHIVE_TIMEOUT, command.status()).await;
            // A leftover file is harmless, and the next lookup overwrites it.
            let _ = std::fs::remove_file(&temp_path);
            match status.ok().and_then(Result::ok).and_then(|status| status.code()) {
                Some(0) => return Some(true),
                // `pgctl-wal` exits with 1 if the file is known to be missing.
                Some(1) => {}
                // Any other status, a timeout or a failure to run the command leaves the answer unknown.
                _ => available = None,
            }
        }
        available
    }

    /// Returns `None` if the upstream cannot be queried.
    async fn upstream_slot_state(self, upstream: &Upstream, slot: &str) -> Option<UpstreamSlotState> {
        let session = self.instance.remote_servers().open_source(upstream).await.ok()?;
        let rows = session
            .rows("read the replication slot", SLOTS, SQL_TIMEOUT)
            .await
            .ok()?;
        let slots = rows.read(Slot::from_row).ok()?;
        Some(match slots.iter().find(|listed| listed.name == slot) {
            Some(found) if found.is_lost() => UpstreamSlotState::Lost,
            Some(found) if found.active => UpstreamSlotState::Active,
            Some(_) => UpstreamSlotState::Free,
            None => UpstreamSlotState::Missing,
        })
    }

    /// Detects replaced binaries. The running server would then load libraries of another version.
    async fn outdated_binaries(self, server_version: u32) -> Option<OutdatedBinaries> {
        let (dir, data_dir) = (
            self.instance.binaries().dir().to_owned(),
            self.config.data_dir.clone(),
        );
        let task = tokio::task::spawn_blocking(move || Binaries::find(Some(&dir), &data_dir));
        let installed = task.await.ok()?.ok()?.version_num();
        (installed != server_version).then_some(OutdatedBinaries {
            runs: server_version,
            installed,
        })
    }
}

async fn fetch_history(
    upstream: &mut Walsender,
    timeline: TimelineId,
) -> Result<TimelineHistory, WalSenderError> {
    // Timeline 1 has no history file.
    if timeline.0 <= 1 {
        return Ok(TimelineHistory::new(timeline, Vec::new()));
    }
    let row = upstream.row(&format!("TIMELINE_HISTORY {timeline}")).await?;
    let content: String = row.get("content")?;
    TimelineHistory::parse(timeline, &content)
        .ok_or_else(|| WalSenderError::NoResponse(format!("invalid history file of timeline {timeline}")))
}

fn login_failure(error: WalSenderError) -> UpstreamAnswer {
    match error {
        WalSenderError::Rejected { sqlstate, why } => UpstreamAnswer::Refused { sqlstate, why },
        WalSenderError::NoResponse(why) => UpstreamAnswer::Unreachable { why },
    }
}

fn streaming_failure(error: WalSenderError) -> UpstreamAnswer {
    match error {
        WalSenderError::Rejected { sqlstate, why } => UpstreamAnswer::StreamingRefused { sqlstate, why },
        WalSenderError::NoResponse(why) => UpstreamAnswer::Unreachable { why },
    }
}

/// Returns the timeline that contains the WAL at `lsn`.
fn timeline_at(history: &TimelineHistory, lsn: Lsn) -> TimelineId {
    let switch_point = history.switches.iter().find(|switch| lsn < switch.end);
    switch_point.map_or(history.timeline, |switch| switch.timeline)
}

/// Returns the possible names of the segment at `start`, in the order in which a server tries them. The WAL before a
/// timeline switch is also in the first segment of the next timeline.
fn segment_names_for(history: &TimelineHistory, start: Lsn, segment_size: u64) -> Vec<String> {
    let mut timeline_start = Lsn(0);
    let mut timelines = Vec::new();
    for switch in &history.switches {
        timelines.push((switch.timeline, timeline_start));
        timeline_start = switch.end;
    }
    timelines.push((history.timeline, timeline_start));
    // A timeline has a file for this segment if it starts before the segment's end, and ends after its start.
    let starts_before_segment_end =
        |(_, timeline_start): &&(TimelineId, Lsn)| timeline_start.0 < start.0 + segment_size;
    let ends_after_segment_start =
        |timeline: TimelineId| history.end_of(timeline).is_some_and(|end| start < end);
    timelines
        .iter()
        .filter(starts_before_segment_end)
        .filter(|(timeline, _)| ends_after_segment_start(*timeline))
        .rev()
        .map(|(timeline, _)| wal_files::segment_name(*timeline, start, segment_size))
        .collect()
}

/// Substitutes `%f` and `%p` in a `restore_command`.
fn expand_placeholders(command: &str, file: &str, path: &str) -> String {
    let mut command_line = String::new();
    let mut rest = command.chars();
    while let Some(c) = rest.next() {
        if c != '%' {
            command_line.push(c);
            continue;
        }
        match rest.next() {
            Some('f') => command_line.push_str(file),
            Some('p') => command_line.push_str(&pg_quote::shell_word(path)),
            Some('%') | None => command_line.push('%'),
            Some(other) => command_line.extend(['%', other]),
        }
    }
    command_line
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The history of timeline 5. Timeline 2 ended in the middle of segment 1, and timeline 3 at the start of segment
    /// 3.
    fn history() -> TimelineHistory {
        TimelineHistory::parse(TimelineId(5), "2\t0/1800000\tx\n3\t0/3000000\tx\n").expect("a history")
    }

    #[test]
    fn finds_the_timeline_of_an_lsn() {
        for (lsn, timeline) in [(0, 2), (0x17f_ffff, 2), (0x180_0000, 3), (0x300_0000, 5)] {
            assert_eq!(timeline_at(&history(), Lsn(lsn)), TimelineId(timeline), "{lsn:x}");
        }
    }

    #[test]
    fn segment_with_a_switch_has_two_names() {
        let names = |start: u64| segment_names_for(&history(), Lsn(start), 1 << 24);
        assert_eq!(
            names(0x100_0000),
            ["000000030000000000000001", "000000020000000000000001"]
        );
        assert_eq!(names(0x200_0000), ["000000030000000000000002"]);
        assert_eq!(names(0x300_0000), ["000000050000000000000003"]);
        assert_eq!(names(0), ["000000020000000000000000"]);
    }

    #[test]
    fn expands_command_placeholders() {
        let command_line = expand_placeholders("'/a%%b' get %f %p", "0001", "/it's");
        assert_eq!(command_line, r"'/a%b' get 0001 '/it'\''s'");
    }
}
