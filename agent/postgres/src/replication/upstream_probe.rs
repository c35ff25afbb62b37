//! Diagnoses why a standby is not streaming, by repeating its WAL receiver's requests to the upstream. No view shows
//! the cause, and the log is in the server's locale.

use crate::configuration::conf_text::sql_literal;
use crate::configuration::owned_settings::RELOADS_RESTORE_COMMAND;
use crate::processes::binaries::Binaries;
use crate::replication::walsender::{Refusal, Walsender};
use crate::{Instance, wal::wal_files};
use agent_core::not_streaming::{Answer, Outdated, Slot};
use agent_core::pg::{Lsn, Position, SystemId, TimelineHistory, TimelineId};
use agent_core::view::Upstream;
use std::process::Stdio;
use std::time::Duration;

/// The SQLSTATE for a segment that has been removed.
const NO_SUCH_FILE: &str = "58P01";
/// How long to wait for an archive lookup. The archive's own timeout is one minute.
const ARCHIVE: Duration = Duration::from_secs(75);
const SQL_WITHIN: Duration = Duration::from_secs(3);

/// The standby's upstream and, if known, the position from which it needs WAL.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Question {
    pub upstream: Upstream,
    pub slot: Option<String>,
    pub from: Option<Position>,
    /// `server_version_num` of the running server.
    pub runs: Option<u32>,
}

/// The result of a diagnosis.
#[derive(Debug, Clone, Default)]
pub(crate) struct Findings {
    pub answer: Option<Answer>,
    pub slot: Option<Slot>,
    pub outdated: Option<Outdated>,
}

impl Instance {
    /// Runs the diagnosis. It takes seconds, or longer if the archive has to be searched.
    pub(crate) async fn enquire(&self, question: Question) -> Findings {
        let answer = match self.ask_upstream(&question).await {
            Ok(answer) | Err(answer) => answer,
        };
        let mut findings = Findings::default();
        if answer == Answer::Streams {
            findings.slot = match &question.slot {
                Some(slot) => self.slot_on(&question.upstream, slot).await,
                None => None,
            };
            findings.outdated = match question.runs {
                Some(runs) => self.outdated(runs).await,
                None => None,
            };
        }
        findings.answer = Some(answer);
        findings
    }

    async fn ask_upstream(&self, question: &Question) -> Result<Answer, Answer> {
        let credentials = self.credentials();
        let target = self
            .upstream_target(&question.upstream, &credentials.replication_user)
            .await
            .map_err(|error| Answer::Unreachable {
                why: error.to_string(),
            })?;
        let mut upstream = Walsender::connect(target, credentials.replication_password.expose())
            .await
            .map_err(refused)?;
        let told = upstream.row("IDENTIFY_SYSTEM").await.map_err(refused)?;
        let column = |at: usize| told.get(at).cloned().flatten().unwrap_or_default();
        let odd = || Answer::Unreachable {
            why: format!(
                "invalid response to IDENTIFY_SYSTEM: system identifier \"{}\", timeline \"{}\"",
                column(0),
                column(1)
            ),
        };
        let system_id = SystemId(column(0).parse().map_err(|_| odd())?);
        let timeline = TimelineId(column(1).parse().map_err(|_| odd())?);
        let end: Lsn = column(2).parse().map_err(|_| odd())?;
        let Some((control, from)) = self.control_data().ok().flatten().zip(question.from) else {
            return Ok(Answer::Other);
        };
        if control.file.system_id != system_id {
            return Ok(Answer::Foreign { system_id });
        }
        let history = if timeline.0 > 1 {
            let row = upstream.row(&format!("TIMELINE_HISTORY {timeline}")).await;
            let content = row.map_err(unwilling)?.into_iter().nth(1).flatten();
            TimelineHistory::parse(timeline, &content.unwrap_or_default()).ok_or_else(odd)?
        } else {
            TimelineHistory {
                timeline,
                switches: Vec::new(),
            }
        };
        match history.end_of(from.timeline) {
            Some(end) if from.lsn <= end => {}
            left => {
                let at = left.unwrap_or_default();
                return Ok(Answer::Left { at });
            }
        }
        // A walreceiver asks for whole segments.
        let start = Lsn(from.lsn.0 - from.lsn.0 % control.segment_size);
        let asked = upstream
            .streams_from(start, line_at(&history, from.lsn), start < end)
            .await;
        match asked {
            Ok(()) => Ok(Answer::Streams),
            Err(Refusal::Answered { sqlstate, .. }) if sqlstate == NO_SUCH_FILE => {
                let files = files_with(&history, start, control.segment_size);
                Ok(Answer::WalRemoved {
                    file: files.first().cloned().unwrap_or_default(),
                    elsewhere: self.is_elsewhere(&files).await,
                })
            }
            Err(refusal) => Err(unwilling(refusal)),
        }
    }

    /// Returns whether the server could restore one of `files` from the archive, or `None` if that is unknown.
    async fn is_elsewhere(&self, files: &[String]) -> Option<bool> {
        let commands = match &self.config().wal_commands {
            Some(commands) if self.major() >= RELOADS_RESTORE_COMMAND => commands,
            // On this version, a standby has no `restore_command` while it follows an upstream.
            Some(_) => return Some(false),
            // Only the server runs the operator's command, and its failure does not prove that the file is missing.
            None if self.last_operators().parameters.contains_key("restore_command") => return None,
            None => return Some(false),
        };
        let place = self.config().state_dir.join("sought.wal");
        let mut known = Some(false);
        for file in files {
            let line = expanded(&commands.exact, file, &place.display().to_string());
            let mut command = tokio::process::Command::new("/bin/sh");
            command
                .args(["-c", &line])
                .stdin(Stdio::null())
                .stdout(Stdio::null())
                .stderr(Stdio::null())
                .kill_on_drop(true);
            let ended = tokio::time::timeout(ARCHIVE, command.status()).await;
            // A leftover file is harmless, and the next lookup overwrites it.
            let _ = std::fs::remove_file(&place);
            match ended.ok().and_then(Result::ok).and_then(|status| status.code()) {
                Some(0) => return Some(true),
                // `pgctl-wal` exits with 1 if the file is known to be missing.
                Some(1) => {}
                _ => known = None,
            }
        }
        known
    }

    async fn slot_on(&self, upstream: &Upstream, slot: &str) -> Option<Slot> {
        let session = self.open_source(upstream).await.ok()?;
        let sql = format!(
            "SELECT active, coalesce(wal_status = 'lost', false) FROM pg_replication_slots WHERE slot_name = {}",
            sql_literal(slot)
        );
        let rows = session
            .rows("read the replication slot", &sql, SQL_WITHIN)
            .await
            .ok()?;
        let is = |column: &Option<String>| column.as_deref() == Some("t");
        Some(match rows.first().map(Vec::as_slice) {
            Some([_, lost]) if is(lost) => Slot::Lost,
            Some([active, _]) if is(active) => Slot::Active,
            Some(_) => Slot::Free,
            None => Slot::Missing,
        })
    }

    /// Detects replaced binaries. The running server would then load libraries of another version.
    async fn outdated(&self, runs: u32) -> Option<Outdated> {
        let (dir, data_dir) = (self.binaries().dir().to_owned(), self.config().data_dir.clone());
        let looking = tokio::task::spawn_blocking(move || Binaries::find(Some(&dir), &data_dir));
        let installed = looking.await.ok()?.ok()?.version_num();
        (installed != runs).then_some(Outdated { runs, installed })
    }
}

fn refused(refusal: Refusal) -> Answer {
    match refusal {
        Refusal::Answered { sqlstate, why } => Answer::Refused { sqlstate, why },
        Refusal::Silent(why) => Answer::Unreachable { why },
    }
}

fn unwilling(refusal: Refusal) -> Answer {
    match refusal {
        Refusal::Answered { sqlstate, why } => Answer::Unwilling { sqlstate, why },
        Refusal::Silent(why) => Answer::Unreachable { why },
    }
}

/// Returns the timeline that contains the WAL at `lsn`.
fn line_at(history: &TimelineHistory, lsn: Lsn) -> TimelineId {
    let left = history.switches.iter().find(|switch| lsn < switch.end);
    left.map_or(history.timeline, |switch| switch.timeline)
}

/// Returns the possible names of the segment at `start`, in the order in which a server tries them. The WAL before a
/// timeline switch is also in the first segment of the next timeline.
fn files_with(history: &TimelineHistory, start: Lsn, segment_size: u64) -> Vec<String> {
    let mut begun = Lsn(0);
    let mut lines = Vec::new();
    for switch in &history.switches {
        lines.push((switch.timeline, begun));
        begun = switch.end;
    }
    lines.push((history.timeline, begun));
    let has = |(_, begun): &&(TimelineId, Lsn)| begun.0 < start.0 + segment_size;
    let until = |timeline: TimelineId| history.end_of(timeline).is_some_and(|end| start < end);
    lines
        .iter()
        .filter(has)
        .filter(|(timeline, _)| until(*timeline))
        .rev()
        .map(|(timeline, _)| wal_files::segment_name(*timeline, start, segment_size))
        .collect()
}

/// Substitutes `%f` and `%p` in a `restore_command`.
fn expanded(command: &str, file: &str, path: &str) -> String {
    let mut line = String::new();
    let mut rest = command.chars();
    while let Some(c) = rest.next() {
        match (c, c == '%') {
            (_, false) => line.push(c),
            _ => match rest.next() {
                Some('f') => line.push_str(file),
                Some('p') => line.push_str(&pg_quote::shell_word(path)),
                Some('%') => line.push('%'),
                other => line.extend(std::iter::once('%').chain(other)),
            },
        }
    }
    line
}

#[cfg(test)]
mod tests {
    use super::*;

    fn history() -> TimelineHistory {
        TimelineHistory::parse(TimelineId(5), "2\t0/1800000\tx\n3\t0/3000000\tx\n").expect("a history")
    }

    #[test]
    fn wal_is_asked_for_on_the_line_that_has_it() {
        for (lsn, timeline) in [(0, 2), (0x17f_ffff, 2), (0x180_0000, 3), (0x300_0000, 5)] {
            assert_eq!(line_at(&history(), Lsn(lsn)), TimelineId(timeline), "{lsn:x}");
        }
    }

    #[test]
    fn a_segment_with_a_switch_in_it_is_looked_for_under_both_names() {
        let names = |start: u64| files_with(&history(), Lsn(start), 1 << 24);
        assert_eq!(
            names(0x100_0000),
            ["000000030000000000000001", "000000020000000000000001"]
        );
        assert_eq!(names(0x200_0000), ["000000030000000000000002"]);
        assert_eq!(names(0x300_0000), ["000000050000000000000003"]);
        assert_eq!(names(0), ["000000020000000000000000"]);
    }

    #[test]
    fn a_command_gets_its_names() {
        let line = expanded("'/a%%b' get %f %p", "0001", "/it's");
        assert_eq!(line, r"'/a%b' get 0001 '/it'\''s'");
    }
}
