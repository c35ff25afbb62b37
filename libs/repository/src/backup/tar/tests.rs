//! Tests the tar reader. Other modules' tests use the fixtures.

use super::*;

/// Encodes an entry as PostgreSQL does. `kind` is the tar type flag: `b'0'` for a file, `b'5'` for a directory.
pub(crate) fn entry(path: &str, kind: u8, content: &[u8]) -> Vec<u8> {
    encode_entry(path, kind, "", content)
}

pub(crate) fn link(path: &str, to: &str) -> Vec<u8> {
    encode_entry(path, b'2', to, b"")
}

fn encode_entry(path: &str, kind: u8, to: &str, content: &[u8]) -> Vec<u8> {
    let mut header = TarHeader::new(path, kind, content.len() as u64).expect("the name should fit");
    header.set_link_target(to).expect("the target should fit");
    let mut encoded = [&header.0, content].concat();
    encoded.resize(encoded.len().next_multiple_of(BLOCK_BYTES), 0);
    encoded
}

#[derive(Default)]
struct EntryRecorder(Vec<(String, Vec<u8>)>);

impl Visitor for EntryRecorder {
    fn begin(&mut self, entry: &Entry) -> Result<(), ArchiveError> {
        self.0.push((entry.path.clone(), Vec::new()));
        Ok(())
    }
    fn content(&mut self, _: &Entry, piece: &[u8]) -> Result<(), ArchiveError> {
        self.0
            .last_mut()
            .expect("an entry should have begun")
            .1
            .extend_from_slice(piece);
        Ok(())
    }
    fn end(&mut self, _: &Entry) -> Result<(), ArchiveError> {
        Ok(())
    }
}

fn parse_in_chunks(archive: &[u8], step: usize) -> Result<Vec<(String, Vec<u8>)>, ArchiveError> {
    let (mut parser, mut recorder) = (TarParser::default(), EntryRecorder::default());
    for piece in archive.chunks(step) {
        parser.feed(piece, &mut recorder)?;
    }
    parser.finish()?;
    Ok(recorder.0)
}

#[test]
fn parses_archive_in_chunks_of_any_size() {
    let content = vec![7; 1000];
    let archive = [
        entry("./base/", b'5', b""),
        entry("base/1", b'0', &content),
        entry("empty", b'0', b""),
        entry("global/pg_control", b'0', &content[..512]),
        vec![0; 1024],
    ]
    .concat();
    for step in [1, 7, 512, 513, archive.len()] {
        let found = parse_in_chunks(&archive, step).expect("parse the archive");
        let names: Vec<&str> = found.iter().map(|(path, _)| path.as_str()).collect();
        assert_eq!(
            names,
            ["base", "base/1", "empty", "global/pg_control"],
            "in steps of {step}"
        );
        assert_eq!(found[1].1, content);
        assert_eq!(found[3].1, content[..512]);
    }
    assert!(
        parse_in_chunks(&archive[..archive.len() - 1024], 512).is_err(),
        "an archive without an end marker must be rejected"
    );
    assert!(
        parse_in_chunks(&archive[..1500], 512).is_err(),
        "an archive that ends within a file must be rejected"
    );
    let mut bad = archive.clone();
    // Byte 520 is in the second header.
    bad[520] ^= 1;
    assert!(
        parse_in_chunks(&bad, 512).is_err(),
        "a corrupted header must be rejected"
    );
}

#[test]
fn accepts_the_unpadded_manifest_of_postgresql_13_and_14() {
    for length in [1, 379, 511, 512, 513] {
        let mut archive = entry("backup_manifest", b'0', &vec![7; length]);
        archive.truncate(BLOCK_BYTES + length);
        archive.extend([0; 2 * BLOCK_BYTES]);
        assert_eq!(
            parse_in_chunks(&archive, 100).expect("parse the complete archive")[0]
                .1
                .len(),
            length
        );
        assert!(
            parse_in_chunks(&archive[..BLOCK_BYTES + length + 511], 100).is_err(),
            "a truncated archive must be rejected"
        );
        archive.push(1);
        assert!(
            parse_in_chunks(&archive, 100).is_err(),
            "data after the end marker must be rejected"
        );
    }
}

#[test]
fn splits_large_file_into_bounded_chunks() {
    struct Longest(usize);
    impl Visitor for Longest {
        fn begin(&mut self, _: &Entry) -> Result<(), ArchiveError> {
            Ok(())
        }
        fn content(&mut self, _: &Entry, piece: &[u8]) -> Result<(), ArchiveError> {
            self.0 = self.0.max(piece.len());
            Ok(())
        }
        fn end(&mut self, _: &Entry) -> Result<(), ArchiveError> {
            Ok(())
        }
    }
    let mut longest = Longest(0);
    let file = entry("base/1", b'0', &vec![7; WRITE_MAX * 2]);
    TarParser::default()
        .feed(&file, &mut longest)
        .expect("parse the archive");
    assert_eq!(longest.0, WRITE_MAX);
}

#[test]
fn rejects_paths_outside_data_directory() {
    for path in ["../x", "/etc/passwd", "base/../../x"] {
        let archive = [entry(path, b'0', b"x"), vec![0; 1024]].concat();
        let parsed = parse_in_chunks(&archive, 512);
        assert!(
            matches!(parsed, Err(ArchiveError::UnsafePath(_))),
            "{path}: {parsed:?}"
        );
    }
}
