//! Reads a server's configuration files as PostgreSQL does, with the permissions of the server's account.

mod copy;
mod existing;
pub mod publisher_block;

pub use copy::{Activity, COPY_FILE, CopySetting, PRELOADED, copy_settings, other_libraries};
pub use existing::{DEBIAN_CONFIG_DIR, existing_port, find_external_file, operator_settings};

use pg_formats::parse_setting;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// Returns the lines of `postgresql.conf` and `postgresql.auto.conf`, with their includes.
#[must_use]
pub fn server_lines(data_dir: &Path) -> Vec<SettingLine> {
    ["postgresql.conf", "postgresql.auto.conf"]
        .map(|name| setting_lines(&data_dir.join(name)))
        .concat()
}

/// Returns the values that a server's files give it.
#[must_use]
pub fn file_settings(data_dir: &Path) -> BTreeMap<String, String> {
    let lines = server_lines(data_dir).into_iter();
    lines.map(|line| (line.name, line.value)).collect()
}

/// A line of a configuration file that sets a parameter.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SettingLine {
    pub file: PathBuf,
    /// The line number, starting at 1.
    pub number: usize,
    /// The parameter name, in lowercase.
    pub name: String,
    pub value: String,
}

/// Returns the settings in `main` and its includes, in the order in which the server reads them. The last line for a
/// name wins. Like PostgreSQL, this follows includes ten levels deep.
#[must_use]
pub fn setting_lines(main: &Path) -> Vec<SettingLine> {
    fn follow(file: &Path, levels_left: usize, lines: &mut Vec<SettingLine>) {
        let content = os_account::read(file).unwrap_or_default();
        let dir = file.parent().unwrap_or(Path::new("/"));
        for (at, line) in String::from_utf8_lossy(&content).split('\n').enumerate() {
            let Some((name, value)) = parse_setting(line) else {
                continue;
            };
            match name.as_str() {
                "include" | "include_if_exists" if levels_left > 0 => {
                    follow(&dir.join(value), levels_left - 1, lines)
                }
                "include_dir" if levels_left > 0 => {
                    for path in included_files(&dir.join(value)) {
                        follow(&path, levels_left - 1, lines);
                    }
                }
                "include" | "include_if_exists" | "include_dir" => {}
                _ => lines.push(SettingLine {
                    file: file.to_owned(),
                    number: at + 1,
                    name,
                    value,
                }),
            }
        }
    }
    let mut lines = Vec::new();
    follow(main, 10, &mut lines);
    lines
}

fn included_files(dir: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let mut files: Vec<PathBuf> = entries
        .filter(|entry| {
            let name = entry.file_name();
            let name = name.to_string_lossy();
            name.ends_with(".conf") && !name.starts_with('.')
        })
        .map(|entry| entry.path())
        .collect();
    files.sort();
    files
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn follows_includes_like_the_server() {
        let dir = tempfile::tempdir().expect("a directory");
        let put = |name: &str, text: &str| std::fs::write(dir.path().join(name), text).expect("writable");
        std::fs::create_dir(dir.path().join("conf.d")).expect("the directory can be created");
        put(
            "main.conf",
            "a = 1\nInclude_Dir = 'conf.d'\n# b = 2\nb 3\ninclude 'last.conf'\ninclude_if_exists 'gone.conf'\n",
        );
        put("last.conf", "c = 1\n");
        put("conf.d/b.conf", "a = 3\n");
        put("conf.d/a.conf", "a = 2\n");
        put("conf.d/a.conf.bak", "a = 4\n");
        let lines = setting_lines(&dir.path().join("main.conf"));
        let read: Vec<String> = lines
            .iter()
            .map(|line| {
                let file = line
                    .file
                    .strip_prefix(dir.path())
                    .expect("the file is inside the temporary directory")
                    .display();
                format!("{file}:{} {}={}", line.number, line.name, line.value)
            })
            .collect();
        let expected = [
            "main.conf:1 a=1",
            "conf.d/a.conf:1 a=2",
            "conf.d/b.conf:1 a=3",
            "main.conf:4 b=3",
            "last.conf:1 c=1",
        ];
        assert_eq!(read, expected);
    }
}
