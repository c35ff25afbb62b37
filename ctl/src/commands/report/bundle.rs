//! The files of a support bundle, and their packing as a compressed tar archive.

use crate::failure::Failure;
use flate2::Compression;
use flate2::write::GzEncoder;
use serde::Serialize;
use std::collections::BTreeMap;
use std::io;

#[derive(Default)]
pub(super) struct Bundle {
    files: BTreeMap<String, String>,
    missing: Vec<String>,
}

impl Bundle {
    pub(super) fn add(&mut self, path: &str, text: String) {
        let text = crate::output::escape_control(&hide_url_users(text.trim_end())) + "\n";
        self.files.insert(path.to_owned(), text);
    }

    /// Adds an agent's response, or records why it is missing.
    pub(super) fn add_json(&mut self, path: &str, response: Result<impl Serialize, Failure>) {
        match response.map(|response| serde_json::to_string_pretty(&response)) {
            Ok(Ok(json)) => self.add(path, json),
            Ok(Err(error)) => self.lacks(path, &error.to_string()),
            Err(failure) => self.lacks(path, &failure.message()),
        }
    }

    pub(super) fn lacks(&mut self, part: &str, reason: &str) {
        self.missing.push(format!("{part}: {reason}"));
    }

    pub(super) fn missing(&self) -> &[String] {
        &self.missing
    }

    /// Returns the archive. Its files are below `directory`, and `README.txt` lists what is missing.
    pub(super) fn pack(&self, directory: &str, created: &str, unix_seconds: u64) -> io::Result<Vec<u8>> {
        let missing = self.missing.iter().map(|part| format!("Missing: {part}\n"));
        let readme = format!(
            "Support bundle, written by pgctl {} at {created}.\n\n\
             Begin with status.txt. Each directory in nodes/ has that node's own view of the cluster.\n\n{}",
            proto::version::text(),
            missing.collect::<String>()
        );
        let files = self.files.iter().map(|(path, text)| (path.as_str(), text));
        let mut archive = tar::Builder::new(GzEncoder::new(Vec::new(), Compression::default()));
        for (path, text) in std::iter::once(("README.txt", &readme)).chain(files) {
            let mut header = tar::Header::new_gnu();
            header.set_size(text.len() as u64);
            header.set_mode(0o600);
            header.set_uid(0);
            header.set_gid(0);
            header.set_mtime(unix_seconds);
            archive.append_data(&mut header, format!("{directory}/{path}"), text.as_bytes())?;
        }
        archive.into_inner()?.finish()
    }
}

/// Hides what precedes the host in each URL. It can be a token, which agents of 0.3 do not redact.
fn hide_url_users(text: &str) -> String {
    let mut pieces = text.split("://");
    let mut hidden = pieces.next().unwrap_or_default().to_owned();
    for piece in pieces {
        let end = piece.find(|c: char| c.is_whitespace() || "/\"'".contains(c));
        hidden += &match piece[..end.unwrap_or(piece.len())].rfind('@') {
            Some(at) => format!("://{}{}", redact::MASK, &piece[at..]),
            None => format!("://{piece}"),
        };
    }
    hidden
}
