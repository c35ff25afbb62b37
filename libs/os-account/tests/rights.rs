//! Tests that a root process that acts for an unprivileged account (`nobody`) does not give that account access to
//! root's files.

use nix::unistd::{Uid, User, getgroups};
use os_account::managed;
use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

/// Runs `test` with a root-owned directory that contains a file `private`, and a subdirectory that the account owns.
fn with_directories(test: impl FnOnce(&Path, &Path) -> io::Result<()>) -> io::Result<()> {
    if !test_support::require("root", Uid::effective().is_root(), "only root can switch users") {
        return Ok(());
    }
    os_account::register(&User::from_name("nobody")?.expect("the user nobody should exist"))?;
    let directory = tempfile::Builder::new().prefix("rights").tempdir()?;
    let root = directory.path();
    fs::set_permissions(root, Permissions::from_mode(0o755))?;
    fs::write(root.join("private"), "marker")?;
    fs::set_permissions(root.join("private"), Permissions::from_mode(0o660))?;
    managed::create_dir(&root.join("data"), 0o700)?;
    test(root, &root.join("data"))
}

#[test]
fn links_do_not_lead_to_files_of_root() -> io::Result<()> {
    with_directories(|root, data| {
        let (private, link) = (root.join("private"), data.join("link"));
        os_account::symlink(&private, &link)?;
        os_account::symlink(root, data.join("up"))?;
        // A hard link to root's file is neither read nor transferred to the account.
        fs::hard_link(&private, data.join("hard"))?;
        assert!(managed::read(data.join("hard")).is_err());
        managed::transfer_tree(data)?;
        fs::remove_file(data.join("hard"))?;
        // Symbolic links of the account give no access to root's file or directory.
        for path in [&link, &data.join("up/private")] {
            assert!(os_account::read(path).is_err());
            assert!(os_account::write(path, "").is_err());
            assert!(managed::read(path).is_err());
        }
        assert!(managed::remove_file(data.join("up/private")).is_err());
        assert!(managed::rename(data.join("up/private"), data.join("moved")).is_err());
        assert!(managed::provide_dir(&data.join("up/new")).is_err());
        assert!(managed::transfer_socket(&link, (os_account::uid(), 0)).is_err());
        // These calls succeed, but must leave root's file and directory unchanged.
        managed::transfer_tree(&data.join("up"))?;
        managed::provide_dir(root)?;
        managed::remove_dir_all(data)?;
        assert_eq!((root.metadata()?.uid(), private.metadata()?.uid()), (0, 0));
        assert_eq!(fs::read_to_string(private)?, "marker");
        Ok(())
    })
}

#[test]
fn parents_and_leftovers_owned_by_root_keep_working() -> io::Result<()> {
    with_directories(|root, data| {
        // Files that root has left in the account's directory can still be opened.
        fs::create_dir(data.join("old"))?;
        fs::write(data.join("old/probe"), "")?;
        managed::open(&data.join("old/probe"), File::options().write(true), 0)?;
        fs::write(data.join("probe"), "")?;
        os_account::symlink(data, data.join("link"))?;
        managed::open(&data.join("link/probe"), File::options().write(true), 0)?;
        // The data directory can be moved and removed in root's directory, even through a link that root owns.
        std::os::unix::fs::symlink(root, root.join("alias"))?;
        managed::rename(data, root.join("alias/aside"))?;
        managed::remove_dir_all(root.join("aside"))?;
        // Root creates no directory that the server chose, but says how.
        let path = root.join("volume/space");
        let provide = || managed::at_untrusted_location(&path, || managed::provide_dir(&path));
        assert!(provide().is_err_and(|error| error.to_string().contains("install -d")));
        assert!(!root.join("volume").exists());
        managed::provide_dir(&path)?;
        provide()?;
        Ok(())
    })
}

#[test]
fn a_file_is_trusted_only_if_root_controls_its_whole_path() -> io::Result<()> {
    with_directories(|root, data| {
        fs::write(data.join("file"), "")?;
        os_account::symlink(root.join("private"), data.join("link"))?;
        std::os::unix::fs::symlink("private", root.join("direct"))?;
        std::os::unix::fs::symlink("data/link", root.join("indirect"))?;
        std::os::unix::fs::symlink("loop", root.join("loop"))?;
        for name in ["private", "direct"] {
            assert!(os_account::only_root_can_modify(&root.join(name)), "{name}");
        }
        for name in ["data/file", "data/link", "indirect", "loop", "missing"] {
            assert!(!os_account::only_root_can_modify(&root.join(name)), "{name}");
        }
        Ok(())
    })
}

#[test]
fn oversized_files_are_refused_and_logs_are_read_from_the_end() -> io::Result<()> {
    with_directories(|_, data| {
        let file = data.join("log");
        let content = "x".repeat(limits::FILE_BYTES) + "\nlast\n";
        os_account::write(&file, &content)?;
        for result in [os_account::read(&file), managed::read(&file)] {
            assert_eq!(
                result.err().map(|error| error.kind()),
                Some(io::ErrorKind::FileTooLarge)
            );
        }
        assert_eq!(os_account::read_large(&file)?.len(), content.len());
        assert_eq!(os_account::read_log(&file, 0)?, "last\n");
        assert_eq!(os_account::read_log(&file, content.len() as u64 - 3)?, "st\n");
        Ok(())
    })
}

#[test]
fn scopes_nest_and_restore_the_thread() -> io::Result<()> {
    with_directories(|root, data| {
        let groups = getgroups()?;
        os_account::scope(|| {
            os_account::write(data.join("new"), "")?;
            assert!(managed::read(root.join("private")).is_err());
            Ok(())
        })?;
        assert_eq!(data.join("new").metadata()?.uid(), os_account::uid());
        assert_eq!(getgroups()?, groups);
        fs::read(root.join("private")).map(drop)
    })
}

#[test]
fn programs_run_as_the_account() -> io::Result<()> {
    with_directories(|_, _| {
        let output = os_account::command(Path::new("id"), |_| {}).arg("-un").output()?;
        assert_eq!(output.stdout, b"nobody\n");
        Ok(())
    })
}

#[test]
fn fifos_are_rejected_without_blocking() -> io::Result<()> {
    with_directories(|_, data| {
        let fifo = data.join("fifo");
        os_account::scope(|| Ok(nix::unistd::mkfifo(&fifo, nix::sys::stat::Mode::S_IRWXU)?))?;
        assert!(os_account::read(&fifo).is_err());
        assert!(os_account::write(&fifo, "").is_err());
        assert!(os_account::copy(&fifo, data.join("copy")).is_err());
        assert!(managed::read(&fifo).is_err());
        Ok(())
    })
}

#[test]
fn the_server_cannot_claim_shared_or_foreign_directories() -> io::Result<()> {
    with_directories(|root, _| {
        for (name, owner, mode) in [("shared", 0, 0o1777), ("foreign", 1, 0o755)] {
            let path = root.join(name);
            fs::create_dir(&path)?;
            fs::set_permissions(&path, Permissions::from_mode(mode))?;
            std::os::unix::fs::chown(&path, Some(owner), None)?;
            managed::at_untrusted_location(&path, || managed::provide_dir(&path))?;
            assert_eq!(path.metadata()?.uid(), owner, "{name}");
        }
        Ok(())
    })
}
