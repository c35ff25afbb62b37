//! Describes the impact of a lint finding on users, for messages that state only what the server does. Rule IDs such as
//! `H02` are described in `docs/ddl-rules.md`.

/// Returns the sentence to append to the rule's message, or an empty string if there is none.
#[must_use]
pub fn user_impact(rule: &str) -> &'static str {
    match rule {
        "H02" | "H03" | "H04" | "H05" | "H07" | "H08" | "H10" | "H11" | "H17" | "H21" | "H24" | "H25"
        | "H26" | "H27" | "H28" | "H29" | "H30" | "H31" | "H33" | "H41" | "H43" | "H44" | "H49" | "H50"
        | "H51" | "H56" | "H57" => {
            "Queries wait until the statement completes, and can time out if the table is large."
        }
        "H36" | "H45" | "H66" => {
            "Writes wait until the statement completes, and can time out if the table is large."
        }
        "H39" | "H48" | "H53" | "H54" | "H55" | "H58" | "H59" | "H60" | "H61" | "H72" => {
            "Queries can stall even though the change itself is instant."
        }
        "H13" | "H14" | "H63" | "H65" => {
            "Users get errors until the application no longer depends on the object."
        }
        "H68" => "Queries on the view wait or fail in the meantime.",
        "H34" | "H40" => "Invalid rows are accepted without an error.",
        "H62" => "The rows can be recovered only from a backup.",
        "H69" => "Otherwise, replication stops and subscribers serve stale data.",
        "H73" => "Writes to the same rows wait and can time out.",
        "H76" => "This can cause an outage even though the change itself is instant.",
        "H78" => "Clients of the standbys see stale data or get errors.",
        "H80" => "Writes get slower as the table grows.",
        _ => "",
    }
}
