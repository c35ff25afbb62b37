//! Checks that every parameter that a user can set is either overridden or known to be harmless.

use super::on_all_versions;
use pg_client::settings::overrides;

/// The parameters in the other categories change only speed, resource use or logging.
const SETTABLE: &str = "SELECT name FROM pg_settings WHERE context = 'user' \
    AND category !~ '^(Query Tuning|Resource Usage|Vacuuming|Statistics|Reporting|Developer)'";

/// The parameters that are not in the table, by reason.
const LEFT_ALONE: [&str; 7] = [
    // The connector, the program or the caller sets these.
    "client_encoding check_function_bodies password_encryption row_security synchronous_commit",
    // These belong to one transaction.
    "transaction_deferrable transaction_isolation transaction_read_only",
    // The owner of the data has chosen these, and they define its values or its storage.
    "default_text_search_config default_toast_compression lc_monetary lc_numeric lc_time temp_tablespaces",
    // pgctl writes no backslash before a quote, no zone abbreviation and no GIN search, and creates roles as a superuser.
    "backslash_quote timezone_abbreviations gin_fuzzy_search_limit createrole_self_grant scram_iterations",
    // Older minor versions would reject a login that sets this. It causes only errors.
    "restrict_nonsystem_relation_kind",
    // These cause warnings.
    "escape_string_warning icu_validation_level md5_password_warnings operator_precedence_warning",
    // These change speed, or how a dead connection is noticed.
    "client_connection_check_interval commit_siblings gin_pending_list_limit synchronize_seqscans tcp_keepalives_count \
     tcp_keepalives_idle tcp_keepalives_interval tcp_user_timeout wal_receiver_timeout wal_sender_shutdown_timeout \
     wal_sender_timeout wal_skip_threshold",
];

#[test]
fn every_parameter_that_users_can_set_is_classified() {
    on_all_versions(async |major, _, node| {
        let names = overrides(major, &[])
            .into_iter()
            .filter_map(|it| it.split('=').next());
        let known = Vec::from_iter(names.chain(LEFT_ALONE.iter().flat_map(|it| it.split(' '))));
        let settable = node.pg.sessions().run_sql(SETTABLE).await.unwrap();
        let mut settable: Vec<String> = settable.values().unwrap();
        assert!(settable.len() > 40);
        settable.retain(|name| !known.contains(&name.as_str()) && !name.starts_with("vacuum_"));
        assert!(settable.is_empty(), "{settable:?}");
    });
}
