//! Records the upgrade's status message, which `pgctl upgrade status` shows. The cluster state calls it a *note*.

use super::UpgradeExecutor;
use agent_core::cluster::UpgradeCommand;

/// What a note changes besides the status message.
#[derive(Clone, Copy, PartialEq, Eq)]
enum NoteEffect {
    None,
    DropRequest,
    /// In milliseconds.
    RecordPause(u64),
}

impl UpgradeExecutor<'_> {
    /// Records the upgrade's status message for operators.
    pub(crate) async fn set_status(&self, text: &str) {
        self.record_note(text, NoteEffect::None).await;
    }

    /// Discards the operator's pending request, such as a cutover, and records `why` as the status message.
    pub(crate) async fn drop_request(&self, why: &str) {
        self.record_note(why, NoteEffect::DropRequest).await;
    }

    /// Records for how many milliseconds clients were paused, and `text` as the status message.
    pub(crate) async fn record_pause(&self, pause_ms: u64, text: &str) {
        self.record_note(text, NoteEffect::RecordPause(pause_ms)).await;
    }

    /// Proposes the note, unless it would change nothing.
    async fn record_note(&self, text: &str, effect: NoteEffect) {
        let text = redact::status_message(text);
        // This step may have changed the message since it began.
        let state = self.upgrades.consensus.state();
        let current_status = state
            .upgrade
            .as_ref()
            .and_then(|it| it.note.as_deref())
            .unwrap_or_default();
        if current_status == text && effect == NoteEffect::None {
            return;
        }
        let command = UpgradeCommand::Note {
            id: self.upgrade.id.clone(),
            text: text.clone(),
            request_dropped: effect == NoteEffect::DropRequest,
            pause_ms: match effect {
                NoteEffect::RecordPause(pause_ms) => Some(pause_ms),
                NoteEffect::None | NoteEffect::DropRequest => None,
            },
        };
        if let Err(error) = self.upgrades.propose(None, command).await {
            tracing::info!(%error, text, "could not record the upgrade's status message");
        }
    }
}
