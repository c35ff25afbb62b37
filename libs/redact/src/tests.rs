//! Tests that secrets are redacted from all output.
//!
//! The functions under test are named after what they redact: `setting` a setting's value, `json` a serialized request
//! (in place), `record` a stored event, and likewise `sql`, `server_log` and `schema_dump`. They replace a secret with
//! `MASK`.

use super::*;
use proptest::prelude::*;

const HBA: &str = "postgres.hba";
#[test]
fn ordinary_values_are_not_redacted() {
    for (key, value) in [
        (HBA, "host all all all password\nhost all all all md5"),
        ("password_encryption", "scram-sha-256"),
        ("ssl_key_file", "server.key"),
        ("archive_command", "test ! -f /wal/%f && cp %p /wal/%f"),
        ("archive_command", "wal-g wal-push %p"),
        ("archive_command", "mkdir -p /a && cp -p \"%p\" /a/%f"),
        ("archive_command", "pgbackrest --stanza=x archive-push %p"),
        ("restore_command", "AWS_PROFILE=a aws s3 cp s3://b/%f %p"),
        ("ssl_passphrase_command", "cat /etc/passphrase"),
        ("sql", "UPDATE t SET url = 'https://example.com'"),
        ("sql", "CREATE TABLE t (a text PRIMARY KEY DEFAULT 'a')"),
    ] {
        assert_eq!(setting(key, value), value);
    }
}

#[test]
fn schema_dump_redacts_only_credentials() {
    let dump = "-- Name: it's\nCREATE FUNCTION f() RETURNS text AS $_$ ' $1 $_$;\n\
        CREATE USER MAPPING FOR \"a'\" SERVER s OPTIONS (\n    password 'a'';b'\n);\n\
        CREATE SERVER s FOREIGN DATA WRAPPER w OPTIONS (host 'a', fetch_size '10');\n\
        CREATE SUBSCRIPTION s CONNECTION 'a'';b' PUBLICATION p;\n\
        CREATE TABLE t (password text DEFAULT 'none');\n";
    // Only the user mapping's password and the subscription's connection string, both `a'';b`, are masked.
    assert_eq!(schema_dump(dump), dump.replace("a'';b", MASK));
}

#[test]
fn messages_do_not_repeat_secrets() {
    let log = "DETAIL:  The failed archive command was: push MARKER\n\
        LOG:  parameter \"app.jwt_secret\" changed to \"MARKER\"\n\
        FATAL:  command \"echo MARKER\" failed";
    for output in [
        server_log(log),
        record(
            "step 1 (ALTER ROLE a PASSWORD 'a MARKER...) cannot be reverted",
            |_| false,
        ),
        program_output(
            "MARKER was refused",
            Path::new("/bin/off"),
            &["--token=MARKER".to_owned()],
        ),
        format!(
            "{:?}",
            rejected_line("app.secret = a MARKER", "syntax error near token \"MARKER\"")
        ),
        format!("{:?}", Secret::from("MARKER")),
    ] {
        assert!(output.contains(MASK) && !output.contains("MARKER"), "{output}");
    }
}

proptest! {
    #[test]
    fn no_text_causes_a_panic(input in "(password|postgres.hba: |<redacted|a://|[ =:;@$'\"\\\\>é\n-]){0,24}") {
        let _ = (record(&input, |key| key.starts_with("postgres.")), server_log(&input), schema_dump(&input), sql(&input));
        let _ = (rejected_line(&input, &input), setting("archive_command", &input));
    }
}

#[test]
fn psql_errors_are_redacted() {
    for detail in [
        "DETAIL:  host=a password=MARKER",
        "LINE 1: ALTER ROLE r PASSWORD 'MARKER'",
        "LINE 1: ...rd 'MARKER', port 'x')",
    ] {
        let message = super::status_message(&format!("psql failed\n{detail}"));
        assert!(
            message.starts_with("psql failed") && !message.contains("MARKER"),
            "{message}"
        );
    }
}
