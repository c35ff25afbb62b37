use super::*;
use crate::migrate::Entry;

/// Checks a directory. In `files`, `+` marks an applied file, `-` a file that pgctl does not read, and `?` one that is
/// applied and no longer exists.
fn check(files: &str) -> Result<(), (String, Difference)> {
    let marked = |marks: &'static [char]| files.split(' ').filter_map(move |file| file.strip_prefix(marks));
    let scripts = files.split(' ').filter(|file| !file.starts_with(['-', '?']));
    let scripts = scripts.map(|file| Script {
        path: file.trim_start_matches('+'),
        text: "SELECT 1;",
        configuration: None,
        is_pending: !file.starts_with('+'),
    });
    let entries = marked(&['+', '?']).map(|file| Entry {
        series: "none".to_owned(),
        version: file.to_owned(),
        file: file.to_owned(),
        checksum: String::new(),
        complete: true,
    });
    let history = History {
        files: entries.collect(),
        ..History::default()
    };
    let unread: Vec<String> = marked(&['-']).map(str::to_owned).collect();
    check_directory(&scripts.collect::<Vec<_>>(), &unread, &history).map_err(|it| (it.path, it.difference))
}

#[test]
fn directories_with_the_result_of_flyway_are_accepted() {
    for files in [
        "V1__a.sql V1_1__b.sql V1.2__c.SQL V1.10.sql V20260101000000000000001__d.sql R__a.sql R__b.sql",
        "2025/V1__a.sql 2026/V2__b.sql -U1__a.sql -README.md -V3__c.sql.bak -V2__b.sql.conf",
        "B2__all.sql V3__c.sql",
        "+B2__all.sql +V3__c.sql V4__d.sql",
        "+a/R__view.sql b/V2__b.sql",
        "+V1__a.sql +V3__c.sql V4__d.sql -V2__program.java",
        // Release 0.5.0 ran such files.
        "+B1__all.sql +V1__a.sql +V1__b.sql V2__c.sql +beforeClean.sql +seed.sql",
        "+data/V2__b.sql +schema/V1__a.sql schema/V3__c.sql",
        // These are not for Flyway.
        "V1.sql createSchema.sql seed.sql",
        "1_a.sql after_import.sql beforehand.sql Views__all.sql",
    ] {
        assert_eq!(check(files), Ok(()), "{files}");
    }
}

#[test]
fn directories_with_another_result_are_refused() {
    let (same, order) = (Difference::SameVersion, Difference::Order);
    for (files, path, difference) in [
        ("V1__a.sql testdata.sql", "testdata.sql", Difference::Stray),
        (
            "+V1__a.sql createSchema.sql",
            "createSchema.sql",
            Difference::Stray,
        ),
        ("V1__a.sql V2_b.sql", "V2_b.sql", Difference::Stray),
        ("V1__a.sql v2__b.sql", "v2__b.sql", Difference::Stray),
        ("U1.sql V1__a.sql", "U1.sql", Difference::Stray),
        (
            "B2__all.sql V2__b.sql V3__c.sql",
            "B2__all.sql",
            Difference::Baseline,
        ),
        ("B1__all.sql B2__all.sql", "B2__all.sql", Difference::Baseline),
        ("?V1__a.sql B2__all.sql", "B2__all.sql", Difference::Baseline),
        ("+B2__all.sql V1__a.sql", "B2__all.sql", Difference::Baseline),
        (
            "+V1__a.sql V01.0__b.sql",
            "V01.0__b.sql",
            same("V1__a.sql".into()),
        ),
        (
            "a/V1_1__a.sql b/V1.1__a.sql",
            "a/V1_1__a.sql",
            same("b/V1.1__a.sql".into()),
        ),
        (
            "data/V10__b.sql schema/V9__a.sql",
            "schema/V9__a.sql",
            order("data/V10__b.sql".into()),
        ),
        (
            "+a/V3__c.sql b/V2__b.sql",
            "b/V2__b.sql",
            order("a/V3__c.sql".into()),
        ),
        (
            "a/R__view.sql b/V1__a.sql",
            "b/V1__a.sql",
            order("a/R__view.sql".into()),
        ),
        ("R__2.sql R__10.sql", "R__10.sql", order("R__2.sql".into())),
        ("+V1__a.sql -V2__b.py", "V2__b.py", Difference::Omitted),
        (
            "V1__a.sql -rollback/V2__b.sql",
            "rollback/V2__b.sql",
            Difference::Omitted,
        ),
    ] {
        assert_eq!(check(files), Err((path.to_owned(), difference)), "{files}");
    }
}

#[test]
fn callbacks_are_refused_in_any_directory() {
    let events = "beforeClean afterCleanError beforeMigrate beforeEachMigrateStatement afterEachMigrateError \
        beforeRepeatables afterVersioned afterMigrateApplied beforeUndo afterEachUndo beforeValidate afterBaseline \
        beforeRepair afterInfoOperationFinish beforeCreateSchema afterConnect";
    for event in events.split(' ') {
        for (others, path) in [
            ("V1__a.sql ", format!("{event}.sql")),
            ("", format!("sub/{event}__x.sql")),
        ] {
            assert_eq!(
                check(&format!("{others}{path}")),
                Err((path, Difference::Callback))
            );
        }
    }
}

#[test]
fn contents_that_flyway_reads_differently_are_refused() {
    let placeholder = |name: &str| Some(Difference::Placeholder(name.to_owned()));
    let setting = |line: &str| Some(Difference::Setting(line.to_owned()));
    for (text, configuration, expected) in [
        ("SELECT '${env}';", "", placeholder("${env}")),
        (
            "SELECT $${1,2}$$, $$${flyway:user}$$;",
            "",
            placeholder("${flyway:user}"),
        ),
        ("SELECT '${env}';", "placeholderReplacement = false\r\n", None),
        (
            "-- Was ${env}.\nSELECT $${\"a\": 1}$$, $${}$$, $${a,b}$$;",
            "",
            None,
        ),
        (
            "SELECT 1;",
            "# Why\n\nexecuteInTransaction=false\nencoding=UTF-8",
            None,
        ),
        (
            "SELECT 1;",
            "shouldExecute=${env}==test",
            setting("shouldExecute=${env}==test"),
        ),
        ("SELECT 1;", "encoding=ISO-8859-1", setting("encoding=ISO-8859-1")),
        (
            "SELECT 1;",
            "executeInTransaction: false",
            setting("executeInTransaction: false"),
        ),
        (
            "-- A\n-- down migration is not needed.\nSELECT 1;",
            "",
            Some(Difference::DownMarker(2)),
        ),
        ("SELECT 1;\n-- down migration is not needed.\n", "", None),
    ] {
        let script = Script {
            path: "V1__a.sql",
            text,
            configuration: Some(configuration.to_owned()),
            is_pending: true,
        };
        let found = check_directory(&[script], &[], &History::default()).err();
        assert_eq!(found.map(|it| it.difference), expected, "{text} {configuration}");
    }
}

#[test]
fn a_named_callback_runs_only_without_migrations() {
    let script = |path| Script {
        path,
        text: "SELECT 1;",
        configuration: None,
        is_pending: true,
    };
    assert_eq!(check_named(&["beforeClean.sql", "seed.sql"].map(script)), Ok(()));
    let refusal = check_named(&["V1__a.sql", "beforeClean.sql"].map(script));
    assert_eq!(refusal.map_err(|it| it.difference), Err(Difference::Callback));
}
