//! Packs and unpacks the files in `tests/store/fixtures`.
//!
//! A fixture is a compressed directory. Each file has a line with its length and its path, which is
//! followed by its contents.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{Read, Write};
use std::path::{Path, PathBuf};

use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;

/// The contents of files by their relative paths.
type Files = BTreeMap<String, Vec<u8>>;

pub(crate) fn read_tree(root: &Path) -> Files {
    let (mut files, mut directories) = (Files::new(), vec![root.to_owned()]);
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(directory).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                directories.push(path);
            } else {
                let name = path
                    .strip_prefix(root)
                    .unwrap()
                    .to_str()
                    .unwrap()
                    .to_owned();
                files.insert(name, fs::read(path).unwrap());
            }
        }
    }
    files
}

fn fixture(kind: &str, generation: u32) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("store/fixtures/{kind}-{generation}.gz"))
}

/// Creates a missing fixture from the directory that `write` fills, if that was asked for. An
/// existing fixture is never replaced, because it stands for what users have stored.
pub(crate) fn write_if_missing(kind: &str, generation: u32, write: impl FnOnce(&Path)) {
    let path = fixture(kind, generation);
    if path.exists() || !std::env::var("CONFIG_DOCS").is_ok_and(|value| value == "overwrite") {
        return;
    }
    let directory = tempfile::tempdir().unwrap();
    write(directory.path());
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    let mut output = GzEncoder::new(File::create(path).unwrap(), Compression::best());
    for (name, contents) in read_tree(directory.path()) {
        // A lock file names the machine.
        if !name.ends_with("lock") && !name.contains("spare-") {
            writeln!(output, "{} {name}", contents.len()).unwrap();
            output.write_all(&contents).unwrap();
        }
    }
    output.finish().unwrap();
}

pub(crate) fn unpack(kind: &str, generation: u32, root: &Path) {
    let (source, mut bytes) = (fixture(kind, generation), Vec::new());
    assert!(
        source.exists(),
        "{} is missing; run this test with CONFIG_DOCS=overwrite",
        source.display()
    );

    GzDecoder::new(File::open(source).unwrap())
        .read_to_end(&mut bytes)
        .unwrap();
    let mut rest = &bytes[..];
    while let Some(end) = rest.iter().position(|byte| *byte == b'\n') {
        let (length, name) = str::from_utf8(&rest[..end])
            .unwrap()
            .split_once(' ')
            .unwrap();
        let (contents, following) = rest[end + 1..].split_at(length.parse().unwrap());
        let path = root.join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, contents).unwrap();
        rest = following;
    }
}
