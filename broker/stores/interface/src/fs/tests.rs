//! Checks the behaviour that only the real file system has.

use super::{Disk, FileSystem};

#[cfg(unix)]
#[test]
fn special_files_are_rejected() {
    use super::{FileEntry, OpenMode};

    let directory = tempfile::tempdir().unwrap();
    let root = directory.path();
    std::os::unix::fs::symlink(root.join("loop"), root.join("loop")).unwrap();
    let _socket = std::os::unix::net::UnixListener::bind(root.join("socket")).unwrap();
    std::fs::write(root.join("plain"), "").unwrap();
    assert_eq!(
        Disk.list(root).unwrap(),
        [FileEntry {
            name: "plain".into(),
            length: 0
        }]
    );
    let others = Disk.list_non_files(root).unwrap();
    let others: Vec<_> = others
        .iter()
        .map(|other| (&*other.name, other.kind))
        .collect();
    assert_eq!(
        others,
        [
            ("loop", "a symbolic link"),
            ("socket", "a pipe, a socket or a device")
        ]
    );
    for name in ["loop", "socket"] {
        let path = root.join(name);
        for mode in [
            OpenMode::Existing,
            OpenMode::ReadOnly,
            OpenMode::CreateNew,
            OpenMode::OpenOrCreate,
        ] {
            assert!(Disk.open(&path, mode).is_err(), "{name} {mode:?}");
        }
        assert!(
            Disk.lock(&path, "holder").is_err() && Disk.lock_read_only(&path).is_err(),
            "{name}"
        );
        assert!(
            Disk.create_directory(&path.join("below")).is_err(),
            "{name}"
        );
    }
}

#[cfg(windows)]
#[test]
fn locked_file_cannot_be_deleted_or_replaced() {
    use super::LockError;

    let directory = tempfile::tempdir().unwrap();
    let (lock, copy) = (directory.path().join("lock"), directory.path().join("copy"));
    let _guard = Disk.lock(&lock, "the first").unwrap();
    std::fs::write(&copy, "").unwrap();
    assert!(Disk.remove(&lock).is_err());
    assert!(Disk.rename(&copy, &lock).is_err());
    assert!(Disk.rename(&lock, &copy).is_err());
    assert!(
        matches!(Disk.lock(&lock, "another"), Err(LockError::Held { holder }) if holder == "the first")
    );
}
