//! Damages a store that has every kind of record, and runs everything that reads it. Nothing may
//! report success on a wrong result, and a repair must keep whatever the damaged record does not
//! hold.
//!
//! `CORRIERE_SEED` repeats a long run, and `CORRIERE_FLIPS` sets its length.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, mpsc};
use std::time::SystemTime;

use corriere_broker_journal::inspect::{self, RepairReport};
use corriere_broker_journal::{JournalOptions, JournalStore, OpenError, restore};
use corriere_broker_simulation::{CrashMode, SimFileSystem};
use corriere_broker_store::fs::{Disk, FileSystem};
use corriere_broker_store::{
    Completion, DeliveryState, Fact, MessageStore, Recipient, ScanRange, StoreOperation, StoredId,
};
use corriere_core::Message;
use corriere_tests::random::{Random, env_u64};

use crate::conformance::contents::{ROUNDS, dispatch, round};
use crate::conformance::operations::{ack, delete, publish, send, send_message};

const STORE: &str = "/data/store";
const CHECKPOINT: &str = "/data/store/kr-store/state";
const COPY: &str = "/data/copy";

fn shared(disk: &SimFileSystem) -> Arc<dyn FileSystem> {
    Arc::new(disk.clone())
}

fn open_on(
    files: Arc<dyn FileSystem>,
    directory: impl Into<PathBuf>,
) -> Result<JournalStore, OpenError> {
    let mut options = JournalOptions::new(directory);
    (options.max_file_length, options.resident_messages) = (256 << 10, 32);
    JournalStore::open_stepwise(files, options)
}

fn open(disk: &SimFileSystem, directory: &str) -> Result<JournalStore, OpenError> {
    open_on(shared(disk), directory)
}

/// Writes a batch, and makes it durable.
fn write(store: &JournalStore, batch: Vec<StoreOperation>) {
    let (sender, result) = mpsc::channel();
    store.write(
        batch.into(),
        Completion::new(move |outcome| _ = sender.send(outcome)),
    );
    store.step();
    store.step();
    result.try_recv().unwrap().unwrap();
}

/// Returns the disk of a broker that has stopped or crashed. The records of the first round have
/// been reclaimed or relocated, so only the checkpoint has its subscriptions and facts.
fn filled(is_closed: bool) -> SimFileSystem {
    let disk = SimFileSystem::new();
    let store = open(&disk, STORE).unwrap();
    let opened = store.open(Box::new(drop)).unwrap();
    let maintain = || {
        store.housekeep();
        store.compact();
        store.step();
    };
    for batch in round(ROUNDS[0]) {
        write(&store, batch);
    }

    write(&store, vec![publish(70)]);
    for id in 80..85 {
        write(
            &store,
            vec![
                send_message(id, Arc::new(Message::from_bytes(vec![0; 60_000]))),
                ack(id),
            ],
        );
    }

    for _ in 0..3 {
        maintain();
        store.checkpoint().unwrap();
    }
    assert!(
        !disk
            .paths()
            .iter()
            .any(|path| path.ends_with("0000000000000000.journal"))
    );

    for batch in round(ROUNDS[1]) {
        write(&store, batch);
    }
    maintain();
    dispatch(&opened);
    if is_closed {
        write(
            &store,
            vec![send_message(
                200,
                Arc::new(Message::from_text("the last word")),
            )],
        );
        store.close().unwrap();
    } else {
        // Damage to the last write before a crash cannot be told from a torn write, so that write
        // holds nothing.
        write(&store, vec![delete("absent")]);
        write(&store, vec![delete("absent")]);
    }
    disk.crash(CrashMode::Process)
}

/// Everything that a broker, or an export, can read from a store.
#[derive(Debug, Default, PartialEq)]
struct Contents {
    messages: BTreeMap<u64, (Recipient, Arc<Message>)>,
    order: Vec<u64>,
    states: BTreeMap<u64, DeliveryState>,
    subscriptions: BTreeSet<String>,
    /// The subscriptions whose next subscriber would discard the backlog if the settings were
    /// wrong.
    trusted: BTreeSet<String>,
    facts: Vec<Fact>,
    /// Each prepared branch, with the messages that it has acknowledged.
    prepared: Vec<(String, Vec<StoredId>)>,
    producers: Vec<String>,
    /// The number of reads that failed.
    errors: usize,
}

impl Contents {
    fn of(store: &JournalStore) -> Self {
        let (recovered, mut contents) = (store.contents().unwrap(), Self::default());
        let mut recipients = Vec::from_iter(
            recovered
                .queues
                .iter()
                .map(|it| Recipient::from(it.destination.clone())),
        );
        for it in &recovered.subscriptions {
            recipients.push(Recipient::Subscription(it.subscription.clone()));
            let definition = (
                &it.subscription,
                &it.topic,
                it.no_local,
                &it.selector,
                it.shared,
            );
            contents.subscriptions.insert(format!("{definition:?}"));
            if !it.is_rescued {
                contents.trusted.insert(format!("{definition:?}"));
            }
        }

        let mut listed = Vec::new();
        for recipient in recipients {
            let (sender, result) = mpsc::channel();
            let range = ScanRange {
                recipient: recipient.clone(),
                priority: None,
                sequences: 0..=u64::MAX,
            };
            store.scan(range, Box::new(move |found| _ = sender.send(found)));
            store.step();
            match result.try_recv().unwrap() {
                Ok(found) => listed.extend(
                    found
                        .into_iter()
                        .map(|message| (recipient.clone(), message)),
                ),
                Err(_) => contents.errors += 1,
            }
        }

        for branch in recovered.prepared {
            contents
                .prepared
                .push((format!("{:?}", branch.xid), branch.acknowledged));
            listed.extend(branch.sends);
        }

        let (sender, result) = mpsc::channel();
        let ids = listed.iter().map(|(_, message)| message.stored).collect();
        store.load(ids, Box::new(move |loaded| _ = sender.send(loaded)));
        store.step();
        for ((recipient, listed), (StoredId(id), loaded)) in
            listed.into_iter().zip(result.try_recv().unwrap())
        {
            let Ok(message) = loaded else {
                contents.errors += 1;
                continue;
            };
            contents.messages.insert(id, (recipient, message));
            contents.states.insert(id, listed.state);
            contents.order.push(id);
        }

        contents.facts = recovered.facts;
        contents.producers = recovered
            .producers
            .iter()
            .map(|producer| format!("{producer:?}"))
            .collect();
        contents
    }

    /// Starts a store on a copy of the disk.
    fn after_start(disk: &SimFileSystem, directory: &str) -> Result<Self, OpenError> {
        open(&disk.crash(CrashMode::Process), directory).map(|store| Self::of(&store))
    }

    /// Returns the messages of `self` that `found` lacks. Panics if it has one in another form.
    fn missing_from(&self, found: &Self) -> Vec<u64> {
        let mut missing = Vec::new();
        for (id, expected) in &self.messages {
            match found.messages.get(id) {
                Some(message) => assert!(message == expected, "message {id} has changed"),
                None => missing.push(*id),
            }
        }
        missing
    }

    /// Asserts that `found` is the same as `self`, apart from messages whose read reported an
    /// error.
    fn assert_matches(&self, found: &Self, damage: &Damage) {
        let missing = self.missing_from(found);
        assert_eq!(
            missing.is_empty(),
            found.errors == 0,
            "missing: {missing:?}"
        );
        assert_eq!(
            found.order,
            Vec::from_iter(
                self.order
                    .iter()
                    .copied()
                    .filter(|id| !missing.contains(id))
            )
        );
        assert_eq!(
            (&found.subscriptions, &found.facts),
            (&self.subscriptions, &self.facts)
        );
        assert_eq!(
            (&found.prepared, &found.producers),
            (&self.prepared, &self.producers)
        );

        let changed = found
            .states
            .iter()
            .filter(|(id, state)| self.states[*id] != **state)
            .count();

        // These slots are written without an fsync, so a damaged one counts as torn.
        assert!(
            changed <= usize::from(damage.file.ends_with("attempts")),
            "{changed} delivery states differ"
        );
    }
}

#[derive(Debug)]
struct Damage {
    file: PathBuf,
    offset: u64,
    bit: u8,
    /// The number of consecutive bytes in which the bit is flipped.
    bytes: u64,
}

impl Damage {
    /// Chooses any bit of any file, but prefers those that hold data.
    fn random(disk: &SimFileSystem, random: &mut Random) -> Self {
        let mut files = disk.paths();
        files.retain(|file| !file.ends_with("format-2"));
        match random.below(10) {
            0..4 => files = vec![CHECKPOINT.into()],
            4..9 => files.retain(|file| file.to_string_lossy().ends_with("000.journal")),
            _ => {}
        }

        let file = random.pick(&files).clone();
        let contents = disk.contents(&file);
        let (blocks, _) = contents.as_chunks::<32>();
        let used = Vec::from_iter(
            (0..blocks.len()).filter(|block| blocks[*block] != [blocks[*block][0]; 32]),
        );
        let offset = if used.is_empty() || random.one_in(10) {
            random.below(contents.len() as u64)
        } else {
            32 * *random.pick(&used) as u64 + random.below(32)
        };
        let bytes = if file == Path::new(CHECKPOINT) && random.one_in(4) {
            16
        } else {
            1
        };
        Self {
            file,
            offset,
            bit: random.below(8) as u8,
            bytes: bytes.min(contents.len() as u64 - offset),
        }
    }

    fn apply(&self, disk: &SimFileSystem) {
        println!("{self:?}");
        (self.offset..self.offset + self.bytes)
            .for_each(|offset| disk.flip(&self.file, offset, self.bit));
    }
}

/// Returns one flipped bit for each copy of `text` in the checkpoint.
fn flips_in(disk: &SimFileSystem, text: &str) -> Vec<Damage> {
    let contents = disk.contents(CHECKPOINT);
    let mut flips = Vec::new();
    for (page, bytes) in contents
        .chunks(4_096)
        .enumerate()
        .filter(|(_, page)| page.contains(&text.as_bytes()[0]))
    {
        for (offset, _) in bytes
            .windows(text.len())
            .enumerate()
            .filter(|(_, it)| *it == text.as_bytes())
        {
            let offset = (4_096 * page + offset + text.len() - 1) as u64;
            flips.push(Damage {
                file: CHECKPOINT.into(),
                offset,
                bit: 0,
                bytes: 1,
            });
        }
    }

    assert!(
        !flips.is_empty(),
        "the checkpoint does not contain {text:?}"
    );
    flips
}

/// Verifies, starts and repairs a stopped store. Returns the report of the repair.
fn check_stopped(disk: &SimFileSystem, expected: &Contents, damage: &Damage) -> RepairReport {
    let verified = inspect::verify(&shared(disk), STORE.as_ref()).unwrap();
    let report = inspect::repair(&shared(disk), STORE.as_ref(), COPY.as_ref()).unwrap();
    println!("{report:?}");
    let disk = disk.crash(CrashMode::Process);
    let repaired = open(&disk, COPY).map(|store| Contents::of(&store)).unwrap();
    check_repaired(expected, &repaired, &report, damage);
    match Contents::after_start(&disk, STORE) {
        Ok(found) => {
            expected.assert_matches(&found, damage);
            assert!(
                found.errors == 0 || !verified.findings.is_empty(),
                "`verify` missed the damage"
            );
        }
        Err(error) => {
            assert!(
                error.to_string().contains("corriere store repair"),
                "{error}"
            );
            assert!(
                !verified.findings.is_empty(),
                "`verify` missed the damage: {error}"
            );
        }
    }
    report
}

fn check_repaired(expected: &Contents, found: &Contents, report: &RepairReport, damage: &Damage) {
    assert_eq!(
        (found.errors, found.messages.len() as u64),
        (0, report.messages)
    );
    assert!(
        found.trusted.is_subset(&expected.subscriptions),
        "{:?}",
        found.trusted
    );

    let is_noted = |text: &str| {
        report
            .notes
            .iter()
            .any(|note| note.description.contains(text))
    };
    if report.lost.is_empty() && !is_noted("index page") {
        return expected.assert_matches(found, damage);
    }

    let missing = expected.missing_from(found);
    if damage.file == Path::new(CHECKPOINT) {
        assert!(
            missing.is_empty(),
            "the checkpoint holds no message, but {missing:?} are lost"
        );
        assert!(damage.bytes > 1 || found.subscriptions.is_superset(&expected.subscriptions));
        return;
    }

    // One record has up to three recipients.
    assert!(missing.iter().all(|id| id - missing[0] < 3), "{missing:?}");
    assert!(
        missing.is_empty() || !report.lost.is_empty(),
        "the loss of {missing:?} was not reported"
    );

    let mut prepared = expected.prepared.clone();
    for (_, acknowledged) in &mut prepared {
        acknowledged.retain(|id| !missing.contains(&id.0));
    }
    assert_eq!(
        (&found.subscriptions, &found.prepared),
        (&expected.subscriptions, &prepared)
    );

    let facts = expected
        .facts
        .iter()
        .filter(|it| it.message.is_none_or(|id| !missing.contains(&id.0)));
    assert_eq!(found.facts, Vec::from_iter(facts.cloned()));

    if !is_noted("index page") {
        let (kept, extra): (Vec<u64>, Vec<u64>) = found
            .order
            .iter()
            .partition(|id| expected.order.contains(id));
        assert_eq!(
            kept,
            Vec::from_iter(
                expected
                    .order
                    .iter()
                    .copied()
                    .filter(|id| !missing.contains(id))
            )
        );
        assert!(
            extra.iter().all(|id| is_noted(&format!("message {id} of"))),
            "{extra:?}"
        );
    }
}

fn back_up(store: &JournalStore) -> Result<Vec<u8>, String> {
    let backup = store.backup().map_err(|error| error.to_string())?;
    Ok(backup
        .collect::<Result<Vec<_>, _>>()
        .map_err(|error| error.to_string())?
        .concat())
}

/// Scrubs, reads, backs up and checkpoints a running store, and then stops it.
fn check_running(store: &JournalStore, disk: &SimFileSystem, expected: &Contents, damage: &Damage) {
    let scrubbed = store.scrub().damage;
    let found = Contents::of(store);
    expected.assert_matches(&found, damage);
    assert!(
        found.errors == 0 || scrubbed.is_some(),
        "the scrubber missed the damage"
    );

    match back_up(store) {
        Ok(backup) => {
            let target = SimFileSystem::new();
            restore(&shared(&target), &backup[..], STORE.as_ref()).unwrap();
            assert!(
                Contents::after_start(&target, STORE).unwrap() == *expected,
                "the backup is wrong"
            );
        }
        Err(error) => assert!(
            scrubbed.is_some(),
            "the scrubber missed the damage: {error}"
        ),
    }

    write(
        store,
        vec![
            send_message(500, Arc::new(Message::from_text("later"))),
            ack(500),
        ],
    );
    store.checkpoint().unwrap();
    let is_sound = store.scrub().damage.is_none();
    let disk = disk.crash(CrashMode::Process);
    let report = check_stopped(&disk, expected, damage);
    assert!(
        !is_sound || report.lost.is_empty(),
        "the scrubber missed the damage after a checkpoint"
    );
}

/// Returns an independent copy of a disk. A crash ends the original, but can be repeated.
fn copy(disk: &SimFileSystem) -> SimFileSystem {
    disk.crash(CrashMode::Process)
}

fn run(seed: u64, flips: u64) {
    println!("CORRIERE_SEED={seed}");
    let mut random = Random::new(seed);
    let disks = [filled(false), filled(true)]
        .map(|disk| (Contents::after_start(&disk, STORE).unwrap(), disk));
    let backup = back_up(&open(&copy(&disks[0].1), STORE).unwrap()).unwrap();
    for flip in 0..flips {
        let (expected, original) = random.pick(&disks);
        let disk = copy(original);
        let running = if flip % 2 == 0 {
            Some(open(&disk, STORE).unwrap())
        } else {
            None
        };
        let damage = Damage::random(&disk, &mut random);
        damage.apply(&disk);
        match running {
            Some(store) => check_running(&store, &disk, expected, &damage),
            None => drop(check_stopped(&disk, expected, &damage)),
        }
        let (mut backup, offset) = (backup.clone(), random.below(backup.len() as u64));
        backup[offset as usize] ^= 1 << damage.bit;
        let restored = restore(&shared(&SimFileSystem::new()), &backup[..], STORE.as_ref());
        assert!(
            restored.is_err(),
            "a backup with a flipped bit at {offset} was restored"
        );
    }
}

#[test]
fn one_damaged_record_costs_one_record() {
    run(1, 16);
}

#[test]
#[ignore = "repeats a smaller test at scale"]
fn one_damaged_record_costs_one_record_in_many_places() {
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs();
    run(
        env_u64("CORRIERE_SEED").unwrap_or(now),
        env_u64("CORRIERE_FLIPS").unwrap_or(600),
    );
}

#[test]
fn flipped_bit_in_a_row_of_the_checkpoint_costs_nothing() {
    let original = filled(true);
    let expected = Contents::after_start(&original, STORE).unwrap();
    for text in ["queue://orders", "region = 'eu'", "kept 0"] {
        let disk = copy(&original);
        let flips = flips_in(&disk, text);
        // Only one of them is current.
        flips.iter().for_each(|damage| damage.apply(&disk));
        let report = check_stopped(&disk, &expected, &flips[0]);
        assert!(
            report.lost.is_empty() && report.notes.len() == 1,
            "{text}: {report:?}"
        );
    }
}

#[test]
fn unreadable_row_of_the_checkpoint_costs_only_that_row() {
    let original = filled(true);
    let mut expected = Contents::after_start(&original, STORE).unwrap();
    let disk = copy(&original);
    for damage in flips_in(&disk, "kept 0") {
        Damage {
            offset: damage.offset - 1,
            bytes: 2,
            ..damage
        }
        .apply(&disk);
    }
    let report = inspect::repair(&shared(&disk), STORE.as_ref(), COPY.as_ref()).unwrap();
    assert_eq!(report.lost.len(), 1, "{report:?}");
    let found = Contents::after_start(&disk, COPY).unwrap();
    expected.facts.remove(0);
    expected.trusted.clear();
    assert!(found == expected, "{report:?}");
}

/// The repair then replays the whole journal over the facts that the checkpoint still has.
#[test]
fn unreadable_position_of_the_checkpoint_costs_no_message() {
    let original = filled(true);
    let expected = Contents::after_start(&original, STORE).unwrap();
    let disk = copy(&original);
    for damage in flips_in(&disk, "position") {
        Damage {
            offset: damage.offset - 3,
            bytes: 4,
            ..damage
        }
        .apply(&disk);
    }

    let report = inspect::repair(&shared(&disk), STORE.as_ref(), COPY.as_ref()).unwrap();
    assert!(
        report.lost[0]
            .description
            .contains("rebuilding from the journal"),
        "{report:?}"
    );
    let missing = expected.missing_from(&Contents::after_start(&disk, COPY).unwrap());
    assert!(missing.is_empty(), "{missing:?}");
}

#[test]
fn damage_in_the_last_write_before_a_clean_stop_is_not_taken_for_a_torn_write() {
    let original = filled(true);
    let expected = Contents::after_start(&original, STORE).unwrap();
    let files = original.paths();
    let file = files
        .iter()
        .rfind(|file| file.to_string_lossy().ends_with("000.journal"))
        .unwrap();
    let offset = original
        .contents(file)
        .windows(13)
        .position(|it| it == b"the last word")
        .unwrap() as u64;
    let (disk, damage) = (
        copy(&original),
        Damage {
            file: file.clone(),
            offset,
            bit: 0,
            bytes: 1,
        },
    );
    damage.apply(&disk);
    let report = check_stopped(&disk, &expected, &damage);
    assert!(
        report.lost[0].description.contains("message 200 "),
        "{report:?}"
    );
    assert_eq!(Contents::after_start(&disk, STORE).unwrap().errors, 1);
}

#[test]
fn sector_that_the_disk_cannot_read_costs_only_the_messages_in_its_block() {
    let original = filled(false);
    let expected = Contents::after_start(&original, STORE).unwrap();
    let files = original.paths();
    let file = files
        .iter()
        .rfind(|file| file.to_string_lossy().ends_with("000.journal"))
        .unwrap();
    let contents = original.contents(file);
    let body = contents
        .windows(11)
        .position(|it| it == b"message 110")
        .unwrap();
    for (file, offset, costs_messages) in [
        (file.clone(), body, true),
        (file.clone(), contents.len() - 1, false),
        (Path::new(STORE).join("attempts"), 0, false),
    ] {
        let disk = copy(&original);
        disk.make_unreadable(&file, offset as u64);
        let report = inspect::repair(&shared(&disk), STORE.as_ref(), COPY.as_ref()).unwrap();
        assert!(report.lost.iter().any(|it| it.file == file), "{report:?}");
        let missing = expected.missing_from(&Contents::after_start(&disk, COPY).unwrap());
        assert_eq!(missing.contains(&110), costs_messages, "{report:?}");
        assert!(
            missing
                .iter()
                .all(|id| costs_messages && (100..=141).contains(id)),
            "{missing:?}"
        );
    }
}

#[test]
fn damaged_length_of_a_record_does_not_hide_the_next_ones() {
    let original = filled(false);
    let expected = Contents::after_start(&original, STORE).unwrap();
    let files = original.paths();
    let file = files
        .iter()
        .rfind(|file| file.to_string_lossy().ends_with("000.journal"))
        .unwrap();
    let contents = original.contents(file);
    let body = contents
        .windows(11)
        .position(|it| it == b"message 110")
        .unwrap();
    let record = contents[..body]
        .windows(4)
        .rposition(|it| it == b"r:\x01\0")
        .unwrap();
    for bit in 0..4 {
        let damage = Damage {
            file: file.clone(),
            offset: record as u64 + 5,
            bit,
            bytes: 1,
        };
        let disk = copy(&original);
        damage.apply(&disk);
        assert!(!check_stopped(&disk, &expected, &damage).lost.is_empty());
    }
}

#[test]
fn damage_is_found_after_the_next_checkpoint_has_rewritten_its_page() {
    let disk = filled(true);
    let store = open(&disk, STORE).unwrap();
    // These push the page with the queues out of redb's cache.
    for number in 0..200 {
        write(
            &store,
            vec![StoreOperation::PutFact(Fact::new(
                format!("filler {number}"),
                vec![0; 60_000],
            ))],
        );
    }
    store.close().unwrap();
    let disk = copy(&disk);
    let store = open(&disk, STORE).unwrap();
    let flips = flips_in(&disk, "queue://audit");
    flips.iter().for_each(|damage| damage.apply(&disk));
    write(&store, vec![send(500)]);
    store.checkpoint().unwrap();

    let damage = store.scrub().damage.unwrap();
    assert!(
        damage.contains("table `queues`: row checksum mismatch"),
        "{damage}"
    );
    assert!(back_up(&store).unwrap_err().contains("kr-store"));
    let expected = Contents::of(&store);
    store.close().unwrap();
    let disk = copy(&disk);
    inspect::repair(&shared(&disk), STORE.as_ref(), COPY.as_ref()).unwrap();
    assert!(Contents::after_start(&disk, STORE).is_err());
    assert!(Contents::after_start(&disk, COPY).unwrap() == expected);
}

#[test]
#[ignore = "needs root to mount a loop device"]
fn scrubber_finds_damage_that_the_page_cache_hides() {
    use std::os::unix::fs::FileExt;

    struct Mounted(PathBuf);
    impl Drop for Mounted {
        fn drop(&mut self) {
            _ = Command::new("umount").arg("--lazy").arg(&self.0).status();
        }
    }

    let directory = tempfile::tempdir().unwrap();
    let (image, mounted) = (
        directory.path().join("image"),
        Mounted(directory.path().join("mount")),
    );
    let medium = std::fs::File::create(&image).unwrap();
    medium.set_len(16 << 20).unwrap();
    std::fs::create_dir(&mounted.0).unwrap();
    assert!(
        Command::new("mkfs.ext4")
            .args(["-q", "-b", "4096"])
            .arg(&image)
            .status()
            .unwrap()
            .success()
    );
    assert!(
        Command::new("mount")
            .args(["-o", "loop"])
            .arg(&image)
            .arg(&mounted.0)
            .status()
            .unwrap()
            .success()
    );
    let store = open_on(Arc::new(Disk), mounted.0.join("store")).unwrap();
    let large = Message::from_text("in a large file".to_owned() + &" ".repeat(100_000));
    write(
        &store,
        vec![send_message(
            1,
            Arc::new(Message::from_text("in a segment")),
        )],
    );
    write(&store, vec![send_message(2, Arc::new(large))]);
    store.checkpoint().unwrap();

    let contents = std::fs::read(&image).unwrap();
    for (text, file) in [
        ("in a segment", ".journal"),
        ("in a large file", ".large"),
        ("queue://orders", "state"),
    ] {
        assert_eq!(store.scrub().damage, None);
        let copies = contents
            .windows(text.len())
            .enumerate()
            .filter(|(_, it)| *it == text.as_bytes());
        let offsets = Vec::from_iter(copies.map(|(offset, _)| offset as u64));
        let overwrite = |byte: u8| {
            offsets
                .iter()
                .for_each(|offset| medium.write_all_at(&[byte], *offset).unwrap());
        };
        overwrite(b'X');
        let damage = store
            .scrub()
            .damage
            .unwrap_or_else(|| panic!("the damage {text} was not found"));
        assert!(damage.contains(file), "{damage}");
        assert_eq!(
            Contents::of(&store).errors,
            0,
            "the cache should keep its good copy"
        );
        overwrite(text.as_bytes()[0]);
    }
}
