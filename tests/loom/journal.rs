//! Loom tests of the hand-off between clients, the journal's writer thread and its ack thread.

use std::sync::Arc;

use loom::thread;

use crate::sync::{Condvar, Mutex};
use crate::write_queue::{ShutdownMode, Waiter, WriteGroup, WriteQueue, WriterTask};

pub type Completion = &'static str;
pub type Submission = Vec<u8>;
pub type StoreError = ();
pub type StoreTransaction = ();

#[derive(Debug, PartialEq)]
pub enum Durability {
    Staged,
    Durable,
}

#[derive(Default)]
struct Journal {
    queue: WriteQueue,
    /// The records in write order. This mutex stands in for the real journal's committer lock.
    written: Mutex<Vec<Completion>>,
    changed: Condvar,
}

impl Journal {
    fn write(&self, take: impl FnOnce() -> Option<WriteGroup>) {
        let mut written = self.written.lock();
        written.extend(
            take()
                .into_iter()
                .flat_map(|group| group.waiters)
                .map(|waiter| waiter.completion),
        );
        self.changed.notify_all();
    }

    fn wait_for(&self, records: usize) {
        let mut written = self.written.lock();
        while written.len() < records {
            self.changed.wait(&mut written);
        }
    }

    fn run_writer(&self, fsync: fn(&Self)) {
        loop {
            let task = self.queue.next();
            if let WriterTask::WriteAcks = task {
                self.write(|| self.queue.take_fast_path(false, |_| true));
                continue;
            }
            let group = self.queue.take(WriteGroup::default());
            self.write(|| Some(group));
            self.queue.while_syncing(|| fsync(self));
            if let WriterTask::DrainAndExit = task {
                return;
            }
        }
    }
}

/// Submits one send and two acks that all require durability, calls `before_shutdown`, and checks
/// what was written. The writer thread calls `fsync` in place of a real fsync.
fn check(fsync: fn(&Journal), before_shutdown: fn(&Journal)) {
    let mut model = loom::model::Builder::new();
    model.preemption_bound = Some(3);
    model.check(move || {
        let journal = Arc::new(Journal::default());
        let (writer, acks) = (Arc::clone(&journal), Arc::clone(&journal));
        let writer = thread::spawn(move || writer.run_writer(fsync));
        let acks = thread::spawn(move || {
            while acks.queue.wait_for_acks() {
                acks.write(|| acks.queue.take_fast_path(true, |_| true));
            }
        });
        let waiter = |completion| Waiter {
            durability: Durability::Durable,
            completion,
            rejection: None,
        };
        journal.queue.push(waiter("send"), None).unwrap();
        for ack in ["ack 1", "ack 2"] {
            journal
                .queue
                .push_fast_path(waiter(ack), Vec::new(), true)
                .unwrap();
        }
        before_shutdown(&journal);
        journal.queue.shut_down(ShutdownMode::Graceful);
        writer.join().unwrap();
        acks.join().unwrap();
        let mut written = journal.written.lock();
        // Acks may overtake a send, but not each other.
        written.sort_by_key(|record| *record == "send");
        assert_eq!(*written, ["ack 1", "ack 2", "send"]);
    });
}

#[test]
fn durable_records_are_written_exactly_once_without_waiting_for_a_timeout() {
    check(|_| {}, |journal| journal.wait_for(3));
}

#[test]
fn synchronous_acks_are_written_while_an_fsync_is_stalled() {
    check(|journal| journal.wait_for(3), |journal| journal.wait_for(3));
}

#[test]
fn graceful_shutdown_writes_all_accepted_submissions() {
    check(|_| {}, |_| {});
}
