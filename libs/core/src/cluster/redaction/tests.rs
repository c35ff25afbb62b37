//! Tests that the secrets in settings are redacted from all output, and that placeholders are restored correctly.
//!
//! `RedactedSettings::show` uses numbered placeholders instead. `<redacted:1.2>` stands for the secret in entry 2 of a
//! setting, as of settings version 1. When a client sends it back, the stored secret is put in its place.

use super::*;
use redact::{json, setting, setting_error};

/// Settings whose values contain a secret. `MARKER` is part of each secret, and must never appear in the output.
const SECRET_SETTINGS: [(&str, &str); 20] = [
    ("postgres.parameters.app.dsn", "https://MARKER@sentry.example/4"),
    ("postgres.parameters.app.git", "git+https://MARKER:x@a/b@c"),
    ("postgres.parameters.archive_command", "curl -u a:MARKER -T %p a"),
    (
        "postgres.parameters.archive_command",
        "curl -H 'Authorization: Bearer MARKER' a",
    ),
    (
        "postgres.parameters.archive_command",
        "gpg --passphrase MARKER -c %p",
    ),
    (HBA, "host all all all ldap ldapbindpasswd=MARKER ldapserver=a"),
    (HBA, "host all all all ldap ldapbindpasswd=\"a \"\" MARKER\""),
    (HBA, "host all all all ldap \"ldapbindpasswd=a MARKER\""),
    (
        HBA,
        "host all all all radius radiussecrets=\"\"\"a MARKER\"\",\"\"MARKER\"\"\"",
    ),
    (HBA, "host all all all ldap ldapurl=\"ldap://u:MARKER@a/dc=x\""),
    (
        "postgres.parameters.primary_conninfo",
        "host=a password = 'a\\' MARKER'",
    ),
    (
        "postgres.parameters.app.source",
        "postgres://u:a@MARKER@a/db?sslpassword=MARKER",
    ),
    (
        "postgres.parameters.app.source",
        "postgres://a:1/db?password=a@MARKER",
    ),
    ("postgres.parameters.app.options", "{\"token\": \"a MARKER\"}"),
    ("postgres.parameters.app.jwt_secret", "MARKER; a -> MARKER"),
    (
        "postgres.parameters.archive_command",
        "sshpass -p /MARKER scp %p a:; echo MARKER",
    ),
    (
        "postgres.parameters.restore_command",
        "AWS_SECRET_ACCESS_KEY=MARKER fetch %f %p",
    ),
    ("postgres.parameters.ssl_passphrase_command", "echo MARKER"),
    ("drill_sql", "SELECT dblink('password=''a MARKER''', 'SELECT 1')"),
    ("drill_sql", "ALTER ROLE a PASSWORD /* new */ $x$MARKER$x$"),
];

/// Returns default settings with the given version number, in which `key` is set to `value`.
fn version(version: u64, key: &str, value: &str) -> Settings {
    let mut settings = Settings {
        version,
        ..Settings::default()
    };
    settings.assign(key, value).unwrap();
    settings
}

/// Returns `value` with its placeholders replaced by the stored secrets; `None` if that is rejected.
fn with_secrets_restored(view: &RedactedSettings, key: &str, value: &str) -> Option<String> {
    let mut settings = version(0, key, value);
    view.restore(&mut settings).ok()?;
    settings.to_map().remove(key)
}

#[test]
fn secrets_are_hidden_and_survive_round_trip() {
    for (key, value) in SECRET_SETTINGS {
        let settings = version(1, key, value);
        let view = RedactedSettings::new([&settings]);
        // Pass the value through each kind of output. None of them may contain the secret.
        let redacted = view.show(1, key, value);
        let mut request = serde_json::json!([{ "key": key, "value": value }, settings]);
        json(&mut request);
        // Older versions stored changes in this cleartext form.
        let stored_event = redact_record(&format!(
            "version 1, by a: {key}: not set -> {value}; sync_mode: quorum -> strict"
        ));
        assert!(
            stored_event.ends_with("; sync_mode: quorum -> strict"),
            "{stored_event}"
        );
        let change = Settings::default().changes_to(&settings).remove(0);
        let error = setting_error(key, value, "invalid value \"MARKER\"");
        let all = format!(
            "{redacted} {request} {stored_event} {change} {error} {:?}",
            settings.postgres
        );
        assert!(!all.contains("MARKER"), "{all}");
        // Both the numbered placeholder and the plain mask are restored to the original value.
        assert_eq!(
            with_secrets_restored(&view, key, &redacted).as_deref(),
            Some(value)
        );
        assert_eq!(
            with_secrets_restored(&view, key, &setting(key, value)).as_deref(),
            Some(value)
        );
    }
}

#[test]
fn placeholders_follow_reordering_and_rollback_but_cannot_be_moved() {
    let entry = |password: &str| format!("host all all all ldap ldapserver=a ldapbindpasswd={password}");
    let pair = |first: &str, second: &str| format!("{}\n{}", entry(first), entry(second));

    // Version 1 has the passwords a and b, and version 2 has b and c. The placeholder of b keeps referring to
    // version 1, although its entry has moved.
    let view = RedactedSettings::new([
        &version(1, HBA, &pair("a", "b")),
        &version(2, HBA, &pair("b", "c")),
    ]);
    assert_eq!(
        view.show(2, HBA, &pair("b", "c")),
        pair("<redacted:1.2>", "<redacted:2.2>")
    );
    // A client may reorder entries, and bring back one from an older version.
    assert_eq!(
        with_secrets_restored(&view, HBA, &pair("<redacted:2.2>", "<redacted:1.1>")),
        Some(pair("c", "a"))
    );
    // A client may also change which connections an entry matches.
    let redacted = entry("<redacted:2.2>");
    let narrow = |entry: &str| entry.replace("host all", "hostssl shop");
    assert_eq!(
        with_secrets_restored(&view, HBA, &narrow(&redacted)),
        Some(narrow(&entry("c")))
    );
    // An ambiguous placeholder is rejected, as is any edit that could disclose the secret.
    for edited in [
        entry(MASK),
        redacted.replace("ldapserver=a", "ldapserver=b"),
        redacted.replace("ldapbindpasswd", "ldapprefix"),
        redacted.replace("host ", "host \""),
        format!("{redacted} ldapserver=b"),
        format!("host \\\n# comment\n{redacted}"),
    ] {
        assert_eq!(with_secrets_restored(&view, HBA, &edited), None, "{edited}");
    }
    // A placeholder cannot be moved to another setting.
    assert_eq!(with_secrets_restored(&view, "postgres.ident", &redacted), None);
}

#[test]
fn a_stored_placeholder_does_not_block_other_changes() {
    let mut settings = version(9, "postgres.parameters.app.secret", "<redacted:1.1>");
    let view = RedactedSettings::new([&settings]);
    assert_eq!(view.restore(&mut settings), Ok(()));
}
