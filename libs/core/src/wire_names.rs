//! Converts between enum values and their names in the API, with one table for both directions.

/// Defines `name` and `from_name`. A variant with fields lists the values that `from_name` gives them.
macro_rules! wire_names {
    ($type:ident { $($variant:ident $({ $($field:ident: $value:expr),+ })? => $name:literal,)+ }) => {
        impl $type {
            #[cfg(test)]
            pub(crate) const NAMED: &'static [Self] = &[$(Self::$variant $({ $($field: $value),+ })?),+];

            /// The name in the API. A released name never changes.
            #[must_use]
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$variant { .. } => $name,)+
                }
            }

            /// Returns `None` for a name that this version does not know, such as one from a newer agent.
            #[must_use]
            pub fn from_name(name: &str) -> Option<Self> {
                match name {
                    $($name => Some(Self::$variant $({ $($field: $value),+ })?),)+
                    _ => None,
                }
            }
        }
    };
}

pub(crate) use wire_names;

#[cfg(test)]
mod tests {
    use crate::api_states::{
        BackupPhase, CheckVerdict, ComparisonOutcome, DrillPhase, Power, StepKind, StepProgress,
    };
    use crate::cluster::{
        Cause, JobKind, MemberKind, RestorePhase, RolloutPhase, SitePhase, SyncMode, UpgradePhase,
        UpgradeRequest,
    };
    use crate::view::{FenceLayerState, MemberRole, MemberState, WatchdogState};

    #[test]
    fn every_name_parses_to_its_value_and_an_unknown_name_to_none() {
        macro_rules! check {
            ($($type:ident),+) => {$(
                for value in $type::NAMED {
                    assert_eq!($type::from_name(value.name()), Some(*value));
                }
                assert_eq!($type::from_name("from-a-newer-agent"), None);
                assert_eq!($type::from_name(""), None);
            )+};
        }
        check!(
            MemberKind,
            MemberRole,
            MemberState,
            FenceLayerState,
            WatchdogState
        );
        check!(BackupPhase, CheckVerdict, DrillPhase, Power, StepProgress);
        check!(Cause, ComparisonOutcome, StepKind);
        check!(
            JobKind,
            RestorePhase,
            RolloutPhase,
            SitePhase,
            SyncMode,
            UpgradePhase,
            UpgradeRequest
        );
    }
}
