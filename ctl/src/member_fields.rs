//! Reads the text fields of a `Member` as enums.

use agent_core::cluster::MemberKind;
use agent_core::view::{MemberRole, MemberState};
use proto::control::Member;

/// Decisions use these methods, which return `None` for a value that a newer agent has added. Output uses the fields,
/// so that such a value is still displayed.
pub(crate) trait MemberFields {
    fn kind(&self) -> Option<MemberKind>;
    fn role(&self) -> Option<MemberRole>;
    fn state(&self) -> Option<MemberState>;
}

impl MemberFields for Member {
    fn kind(&self) -> Option<MemberKind> {
        MemberKind::from_name(&self.kind)
    }

    fn role(&self) -> Option<MemberRole> {
        MemberRole::from_name(&self.role)
    }

    fn state(&self) -> Option<MemberState> {
        MemberState::from_name(&self.state)
    }
}
