//! Asking an upstream what this server's walreceiver asks it: why nothing is streamed stands in no view, and in the log in the
//! words of its locale.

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

/// `undefined_file`: the segment has been removed.
const NO_SUCH_FILE: &str = "58P01";
/// How long the archive may take to say whether it has a file. Its own patience is a minute.
const ARCHIVE: Duration = Duration::from_secs(75);
const SQL_WITHIN: Duration = Duration::from_secs(3);

/// Whom the server follows, and from where on it needs WAL, as far as that is known.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Question {
    pub upstream: Upstream,
    pub slot: Option<String>,
    pub from: Option<Position>,
    /// `server_version_num` of the running server.
    pub runs: Option<u32>,
}

/// What was found out.
#[derive(Debug, Clone, Default)]
pub(crate) struct Findings {
    pub answer: Option<Answer>,
    pub slot: Option<Slot>,
    pub outdated: Option<Outdated>,
}

impl Instance {
    /// Takes seconds, and more where the archive has to be asked.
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

    /// Whether the server could restore one of `files`; `None` while that is not known.
    async fn is_elsewhere(&self, files: &[String]) -> Option<bool> {
        let commands = match &self.config().wal_commands {
            Some(commands) if self.major() >= RELOADS_RESTORE_COMMAND => commands,
            // Nothing is restored while it follows.
            Some(_) => return Some(false),
            // The operator's command is the server's to run; that it gives nothing is no proof that there is nothing.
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
            // Nothing is lost with it, and the next one is written over it.
            let _ = std::fs::remove_file(&place);
            match ended.ok().and_then(Result::ok).and_then(|status| status.code()) {
                Some(0) => return Some(true),
                // See `pgctl-wal`: it is known not to be there.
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

    /// A server whose programs were replaced loads the libraries of another version than its own.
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

/// The timeline that WAL from `lsn` on is on.
fn line_at(history: &TimelineHistory, lsn: Lsn) -> TimelineId {
    let left = history.switches.iter().find(|switch| lsn < switch.end);
    left.map_or(history.timeline, |switch| switch.timeline)
}

/// The names that the segment from `start` on may have, in the order in which a server looks for it: WAL from before a switch
/// is in the first segment of the next timeline as well.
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

/// A command of the server's with `%f` and `%p` in their places.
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
