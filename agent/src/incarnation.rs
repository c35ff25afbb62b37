//! A durable counter of the agent's starts. Its value, the incarnation, distinguishes this start's lease messages from
//! those of earlier starts.

use agent_ports::checksummed::{self, Checksummed};
use agent_ports::{durable, reserve};
use std::fs;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

/// Increments the counter durably and returns the new value.
///
/// # Errors
///
/// Fails if the file in `state_dir` cannot be read or written, or is damaged.
pub fn next(state_dir: &Path) -> io::Result<u64> {
    let path = state_dir.join("incarnation");
    let last = match fs::read(&path) {
        Ok(bytes) => parse(&bytes),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Some(0),
        Err(error) => return Err(error),
    };
    let next = last.and_then(|last| last.checked_add(1)).ok_or_else(|| {
        io::Error::new(
            io::ErrorKind::InvalidData,
            format!(
                "file \"{}\" is damaged; stop the agent, move its state directory aside, and restart it \
                 to rejoin with a new identity",
                path.display()
            ),
        )
    })?;
    let text = checksummed::encode(&next.to_string());
    match durable::replace(&path, text.as_bytes()) {
        Err(error) if reserve::is_out_of_space(&error) && next > 1 => overwrite(state_dir, &path, &text)?,
        replaced => replaced?,
    }
    Ok(next)
}

/// Writes the file in place, which needs neither a free block nor an inode on most file systems. The text never gets
/// shorter and fits one sector, and the checksum would reveal a torn write.
fn overwrite(state_dir: &Path, path: &Path, text: &str) -> io::Result<()> {
    let file = fs::OpenOptions::new().write(true).open(path)?;
    file.write_all_at(text.as_bytes(), 0)?;
    file.sync_all()?;
    // Like a replacement, this makes the previous agent's renames durable.
    fs::File::open(state_dir)?.sync_all()
}

fn parse(bytes: &[u8]) -> Option<u64> {
    match checksummed::decode(bytes) {
        Checksummed::Valid(text) => text.parse().ok(),
        // An older agent wrote this without a checksum.
        Checksummed::Plain(bytes) => std::str::from_utf8(bytes).ok()?.parse().ok(),
        Checksummed::Damaged => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn no_number_is_repeated_after_a_power_loss() {
        let start = |dir: &Path, expected| assert_eq!(next(dir).expect("a number"), expected);
        test_support::across_power_loss(|dir| start(dir, 1), |dir| start(dir, 2));
        test_support::across_power_loss(
            |dir| {
                start(dir, 1);
                overwrite(dir, &dir.join("incarnation"), &checksummed::encode("2")).expect("written");
            },
            |dir| start(dir, 3),
        );
    }

    #[test]
    fn each_start_gets_a_higher_number() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        assert_eq!(next(dir.path()).expect("first"), 1);
        assert_eq!(next(dir.path()).expect("second"), 2);
    }

    #[test]
    fn overwriting_in_place_can_add_a_digit() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let path = dir.path().join("incarnation");
        fs::write(&path, checksummed::encode("9")).expect("writable");
        overwrite(dir.path(), &path, &checksummed::encode("10")).expect("written");
        assert_eq!(next(dir.path()).expect("read"), 11);
    }

    #[test]
    fn a_file_without_a_number_is_refused() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        fs::write(dir.path().join("incarnation"), "x").expect("writable");
        assert!(next(dir.path()).is_err());
    }

    #[test]
    fn reads_files_without_a_checksum() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        fs::write(dir.path().join("incarnation"), "41").expect("writable");
        assert_eq!(next(dir.path()).expect("read"), 42);
        assert_eq!(next(dir.path()).expect("read"), 43);
    }

    #[test]
    fn fails_instead_of_wrapping_around() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        fs::write(dir.path().join("incarnation"), u64::MAX.to_string()).expect("writable");
        let error = next(dir.path())
            .expect_err("the counter is exhausted")
            .to_string();
        assert!(
            error.contains("incarnation") && error.contains("state directory"),
            "{error}"
        );
    }

    proptest! {
        #[test]
        fn damage_never_yields_a_different_number(
            (written, found) in any::<u64>().prop_flat_map(|number| {
                (Just(number), mangled::bytes_once(checksummed::encode(&number.to_string()).as_bytes()))
            }),
        ) {
            prop_assert!(parse(&found).is_none_or(|number| number == written));
        }

        #[test]
        fn rejects_garbage(bytes in proptest::collection::vec(any::<u8>(), 0..40)) {
            let digits = std::str::from_utf8(&bytes)
                .is_ok_and(|text| text.trim_start_matches('+').chars().all(|c| c.is_ascii_digit()));
            prop_assert!(digits || parse(&bytes).is_none());
        }
    }
}
