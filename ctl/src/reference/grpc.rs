//! Generates `docs/grpc.md` from the `.proto` files, which have one declaration per line.

use super::{check_page, root, sources, wrap};

const INTRODUCTION: &str = "\
Agents serve gRPC on port 7432 by default. See [Authentication and TLS](security.md) for credentials and roles, and the
[glossary](glossary.md#names-in-json-ids-and-options) for unusual field names.
";
/// Protocols between agents. Only their methods are listed.
const INTERNAL: [&str; 2] = ["peer.proto", "supervision.proto"];

#[test]
fn page_is_current() {
    let mut files = sources(&root().join("proto/proto"), "proto");
    // Put `control.proto` first and the internal protocols last.
    files.sort_by_key(|(path, _)| {
        (
            INTERNAL.iter().any(|name| path.ends_with(name)),
            !path.ends_with("control.proto"),
        )
    });
    let mut page = INTRODUCTION.to_owned();
    for (path, source) in files {
        page += &package(&path.file_name().expect("a file name").to_string_lossy(), &source);
    }
    check_page("grpc.md", "gRPC reference", &page.replace("\n\n\n", "\n\n"));
}

/// Renders one `.proto` file as Markdown. Comment lines accumulate until the declaration that they describe.
fn package(file: &str, source: &str) -> String {
    let internal = INTERNAL.contains(&file);
    let mut text = String::new();
    let mut comment = String::new();
    for line in source.lines().map(str::trim) {
        let declaration = line.trim_end_matches([';', '{', '}', ' ']);
        let (keyword, rest) = declaration.split_once(' ').unwrap_or((declaration, ""));
        match keyword {
            "//" => {
                comment += if rest.is_empty() { "\n" } else { &line[2..] };
                continue;
            }
            // The comment at the top of a file describes its package.
            "syntax" => continue,
            "" | "import" | "option" | "reserved" => {}
            "package" => {
                text += &heading(&format!("## {rest}"), &comment);
                text += &format!("Defined in [{file}](../proto/proto/{file}).\n");
                if internal {
                    text += "This protocol is internal. See the file for its messages.\n";
                }
            }
            "service" => text += &heading(&format!("### Service {rest}"), &comment),
            "rpc" => {
                assert!(!comment.is_empty(), "{file}: method has no comment: {line}");
                text += &item(rest, &comment);
            }
            _ if internal => {}
            "message" | "enum" => {
                assert!(!rest.contains('{'), "{file}: unsupported declaration: {line}");
                text += &heading(&format!("### {rest}"), &comment);
                if line.ends_with('}') {
                    text += "No fields.\n";
                }
            }
            _ => {
                assert!(line.ends_with(';'), "{file}: unsupported declaration: {line}");
                text += &item(declaration, &comment);
            }
        }
        comment.clear();
    }
    text
}

fn heading(title: &str, comment: &str) -> String {
    let paragraphs: String = comment.lines().map(|line| wrap("", line) + "\n").collect();
    format!("\n{title}\n\n{paragraphs}")
}

fn item(declaration: &str, comment: &str) -> String {
    let separator = if comment.is_empty() { "" } else { ":" };
    wrap("- ", &format!("`{declaration}`{separator}{comment}"))
}
