//! Tests the offline tools on read-only data directories.

use super::*;

fn run_all_tools(files: &SimFileSystem) -> (String, Vec<Json>, String, RepairReport) {
    let verification = verify(&as_dyn(files), Path::new(DIRECTORY)).unwrap();
    let mut explained = Vec::new();
    explain(&as_dyn(files), Path::new(DIRECTORY), &mut explained).unwrap();
    let report = repair(&as_dyn(files), Path::new(DIRECTORY), Path::new(DEST)).unwrap();
    (
        format!("{verification:?}"),
        run_dump(files).1,
        String::from_utf8(explained).unwrap(),
        report,
    )
}

#[test]
fn read_only_directory_can_be_inspected_and_repaired() {
    let expected = run_all_tools(&mixed_store());
    for with_lock in [true, false] {
        let files = mixed_store();
        if !with_lock {
            files.remove_now(file("lock"));
        }
        files.make_read_only(DIRECTORY);
        let before = files.paths();
        assert_eq!(run_all_tools(&files), expected);
        let new = files
            .paths()
            .into_iter()
            .filter(|path| !path.starts_with(DEST))
            .collect::<Vec<_>>();
        assert_eq!(new, before);
        let error = open(&files, DIRECTORY).map(drop).unwrap_err().to_string();
        assert!(error.contains("is read-only"), "{error}");
    }
}

#[test]
fn read_only_directory_cannot_be_inspected_while_locked_by_a_broker() {
    let files = SimFileSystem::new();
    let store = open(&files, DIRECTORY).unwrap();
    run(&store, vec![append(1, 10, None)]);
    files.make_read_only(DIRECTORY);
    let error = verify(&as_dyn(&files), Path::new(DIRECTORY))
        .unwrap_err()
        .to_string();
    assert!(error.contains("is in use: locked by process"), "{error}");
    drop(store);
    assert_eq!(
        verify(&as_dyn(&files), Path::new(DIRECTORY))
            .unwrap()
            .messages,
        1
    );
}
