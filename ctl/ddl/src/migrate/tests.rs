use super::*;
use serde_json::{Value, json};

fn numbered(tool: Tool) -> layout::Directory {
    let files = [1, 2, 3].map(|version| (format!("{version}_a.up.sql"), format!("SELECT {version};")));
    let files = Vec::from_iter(files.iter().map(|(name, text)| (name.as_str(), text.as_str())));
    layout::tests::tree(&files)
        .read(tool)
        .expect("read the directory")
}

/// Returns the states of the files 1 to 3, given the rows of the version table and the versions in the history.
fn states(tool: Tool, rows: &Value, recorded: &[u32]) -> Result<String, Error> {
    let table = VersionTable {
        name: "t".to_owned(),
        columns: rows[0]
            .as_object()
            .map(|row| row.keys().cloned().collect())
            .unwrap_or_default(),
        rows: Some(rows.to_string()),
    };
    let entries = recorded.iter().map(|version| Entry {
        series: "t".to_owned(),
        version: version.to_string(),
        file: format!("{version}_a.up.sql"),
        checksum: checksum(&format!("SELECT {version};")),
        complete: true,
    });
    let history = History {
        revision: String::new(),
        files: entries.collect(),
    };
    let series = Series::new(&numbered(tool), Some(&table), history, None)?;
    let names: Vec<&str> = series
        .statuses()
        .iter()
        .map(|status| status.state.name())
        .collect();
    Ok(names.join(" "))
}

#[test]
fn golang_migrate_version_implies_lower_versions_except_gaps() {
    for (version, dirty, recorded, expected) in [
        (2, false, &[][..], "applied applied pending"),
        (2, true, &[], "applied dirty pending"),
        (3, false, &[1], "applied applied applied"),
        (3, false, &[1, 3], "applied out-of-order applied"),
        (1, false, &[1, 2, 3], "applied pending pending"),
        (4, false, &[], "applied applied applied missing"),
        (-1, true, &[], "pending pending pending dirty"),
    ] {
        let rows = json!([{ "version": version, "dirty": dirty }]);
        assert_eq!(
            states(Tool::GolangMigrate, &rows, recorded).as_deref(),
            Ok(expected)
        );
    }
}

#[test]
fn reads_the_version_tables() {
    let goose = [(4, 2, false), (1, 0, true), (2, 1, true), (3, 2, true)]
        .map(|(id, version, applied)| json!({ "id": id, "version_id": version, "is_applied": applied }));
    let sqlx = [(1, true), (2, true), (3, false)]
        .map(|(version, success)| json!({ "version": version, "success": success, "checksum": numbered(Tool::Sqlx).migrations[0].file.tool_checksum }));
    for (tool, rows, expected) in [
        (Tool::Goose, json!(goose), "applied pending pending"),
        (Tool::Sqlx, json!(sqlx), "applied edited dirty"),
        (
            Tool::Dbmate,
            json!([{ "version": "2" }]),
            "out-of-order applied pending",
        ),
        (Tool::Dbmate, Value::Null, "repeated pending pending"),
    ] {
        assert_eq!(states(tool, &rows, &[1]).as_deref(), Ok(expected));
    }
    let other = states(Tool::GolangMigrate, &json!([{ "version": "2" }]), &[]);
    assert!(matches!(other, Err(Error::WrongTable(..))));
}

#[test]
fn a_flyway_baseline_implies_the_lower_versions() -> Result<(), Error> {
    let directory = layout::tests::tree(&[("V1__a.sql", ""), ("V1_2__b.sql", ""), ("V2__c.sql", "")])
        .read(Tool::Flyway)?;
    let table = VersionTable {
        name: "t".to_owned(),
        columns: ["installed_rank", "script", "success"].map(str::to_owned).into(),
        rows: Some(json!([{ "version": "1.5", "type": "BASELINE", "success": true }]).to_string()),
    };
    let series = Series::new(&directory, Some(&table), History::default(), None)?;
    assert_eq!(
        Vec::from_iter(series.statuses().iter().map(|it| it.state.name())),
        ["applied", "applied", "pending"]
    );
    assert_eq!(series.position("V1.02"), Some(1));
    Ok(())
}
