//! Tests for reading and assigning cluster settings by name.

use super::*;

#[test]
fn every_setting_accepts_its_displayed_value() {
    for setting in SETTING_KEYS {
        let mut settings = Settings::default();
        let value = setting.value(&settings);
        assert_eq!(settings.assign(setting.name, &value), Ok(()), "{}", setting.name);
        assert_eq!(
            settings,
            Settings::default(),
            "assigning {} = {value} changed the default settings",
            setting.name
        );
    }
}

#[test]
fn every_field_has_a_key() {
    let json = serde_json::to_value(Settings::default()).expect("the settings serialize to JSON");
    let fields = json.as_object().expect("the settings are a JSON object");
    // Fields that are not serialized at their default are covered by `changes_are_listed_and_reversible`.
    for field in fields.keys().filter(|field| *field != "version") {
        assert!(
            SETTING_KEYS.iter().any(|key| key.name == field),
            "{field} is missing from SETTING_KEYS"
        );
    }
    for field in fields["timing"]
        .as_object()
        .expect("timing is a JSON object")
        .keys()
    {
        let name = format!("timing.{field}");
        assert!(
            SETTING_KEYS.iter().any(|key| key.name == name),
            "{name} is missing from SETTING_KEYS"
        );
    }
}

#[test]
fn profile_sets_all_timing_parameters() {
    let mut settings = Settings::default();
    settings
        .assign("timing", "lan-fast")
        .expect("lan-fast is a valid profile");
    assert_eq!(settings.timing, TimingProfile::LanFast.timing());
    settings
        .assign("timing.promise_ms", "1100")
        .expect("1100 is a valid duration");
    assert_eq!(SETTING_KEYS[0].value(&settings), "custom");
}

#[test]
fn changes_are_listed_and_reversible() {
    let before = Settings::default();
    let mut after = before.clone();
    for (key, value) in [
        ("sync_site", "other"),
        ("postgres.Work_Mem", "64MB"),
        ("postgres.parameters.auto_explain.log_min_duration", "1s"),
        (
            "postgres.hba",
            "# readers\nhost all reader 10.0.0.0/8 scram-sha-256\n\n",
        ),
    ] {
        after.assign(key, value).expect("the assignment is valid");
    }
    after.validate().expect("the changed settings are valid");
    let changes = before.changes_to(&after);
    let descriptions: Vec<String> = changes.iter().map(ToString::to_string).collect();
    assert_eq!(
        descriptions,
        [
            "postgres.hba: not set -> host all reader 10.0.0.0/8 scram-sha-256",
            "postgres.parameters.auto_explain.log_min_duration: not set -> 1s",
            "postgres.parameters.work_mem: not set -> 64MB",
            "sync_site: any -> other",
        ]
    );
    for change in changes {
        match change.before {
            Some(value) => after
                .assign(&change.key, &value)
                .expect("the old value can be restored"),
            None => after.unassign(&change.key).expect("the setting can be removed"),
        }
    }
    assert_eq!(after, before);
    after
        .assign("postgres.a b", "1")
        .expect("names are validated later");
    assert!(after.validate().is_err());
}

#[test]
fn invalid_assignments_leave_settings_unchanged() {
    let mut settings = Settings::default();
    for (key, value) in [
        ("sync_mode", "sometimes"),
        ("sync_standbys", "-1"),
        ("timing", "fast"),
        ("max_lag_bytes", "1XB"),
        ("x", "1"),
    ] {
        assert!(
            settings.assign(key, value).is_err(),
            "{key} = {value} was accepted"
        );
    }
    assert_eq!(settings, Settings::default());
}

#[test]
fn values_are_stored_in_the_form_that_released_agents_read() {
    let mut settings = Settings::default();
    for (key, text, stored) in [
        ("slot_budget_bytes", "30GB", "32212254720"),
        ("timing.lease_ms", "1.5s", "1500"),
        ("backup_window_minutes", "2h", "120"),
        ("backup_jitter_minutes", "5", "5"),
        ("backup_rate_mb", "50MB/s", "50"),
        ("backup_schedule", "@daily UTC", "0 0 * * *"),
        ("dump_schedule", "every 30min", "every 30m"),
    ] {
        settings.assign(key, text).expect(key);
        assert_eq!(settings.to_map()[key], stored);
    }
    assert!(!settings.uses_time_zones());
    settings.restart_schedule = "0 2 * * * Europe/Paris".to_owned();
    assert!(settings.uses_time_zones());
}

#[test]
fn an_unknown_key_suggests_the_postgres_prefix() {
    let error = Settings::default()
        .assign("work_mem", "64MB")
        .expect_err("work_mem is not a cluster setting");
    assert!(error.to_string().contains("postgres.work_mem"), "{error}");
}

#[test]
fn a_stored_schedule_is_accepted_although_this_host_lacks_its_time_zone() {
    let (mut settings, stored) = (Settings::default(), "0 3 * * * Mars/Olympus");
    assert!(settings.assign("backup_schedule", stored).is_err());
    assert_eq!(settings.assign_stored("backup_schedule", stored), Ok(()));
    assert_eq!(settings.backup_schedule, stored);
}
