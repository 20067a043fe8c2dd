//! Tests how the SQL store handles fencing, rejected writes, and connections that fail during a
//! commit.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use corriere_broker_store::StoreOperation::{self, Commit};
use corriere_broker_store::{DeliveryState, StoredId};
use corriere_core::{Message, MessageId};
use corriere_tests::databases::Database;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use crate::conformance::harness::{Backend, RUNTIME, Store, assert_fails};
use crate::conformance::operations::*;

#[test]
fn stale_master_commits_nothing_after_a_takeover() {
    let backend = Backend::sqlite();
    let stale = backend.open();
    stale.write([send(1)]);
    backend.expire_lease();
    let master = backend.open();
    assert_fails(stale.try_write([ack(1), send(2)]), "has taken over");
    master.write([send(3)]);
    assert_eq!(backend.recover(master).ids(orders()), [1, 3]);
}

#[test]
fn old_master_commits_nothing_after_the_lease_row_is_reset_or_deleted() {
    for statement in [
        "UPDATE corriere_store SET fencing_token = 0, lease_expires = 0",
        "DELETE FROM corriere_store",
    ] {
        let backend = Backend::sqlite();
        let stale = backend.open();
        stale.write([send(1)]);
        backend.query(statement);
        let mut options = backend.options();
        options.lease_duration = Duration::from_secs(1);
        let master = Store::connect(options).unwrap();
        assert_fails(stale.try_write([send(2)]), "has taken over");
        master.write([send(3)]);
        backend.query(statement);
        assert_fails(master.try_write([send(4)]), "was deleted or reset");
        assert_eq!(
            backend.query("SELECT id FROM corriere_messages ORDER BY id"),
            [1, 3]
        );
    }
}

#[test]
fn store_confirms_nothing_after_an_sqlite_file_is_deleted_or_replaced() {
    for command in [
        "rm store.db",
        "rm store.db-wal",
        "rm store.db-shm",
        "cp store.db copy && mv copy store.db",
    ] {
        let backend = Backend::sqlite();
        let store = backend.open();
        store.write([send(1)]);
        let shell = std::process::Command::new("sh")
            .args(["-c", command])
            .current_dir(&backend.directory)
            .status();
        assert!(shell.unwrap().success());
        assert_fails(
            store.try_write([send(2)]),
            "was removed or replaced while in use",
        );
    }
}

#[test]
fn journaled_store_confirms_nothing_after_its_directory_is_renamed() {
    let backend = Backend::sqlite().journaled();
    let store = backend.open();
    store.write([send(1)]);
    std::fs::rename(
        backend.directory.path().join("journal"),
        backend.directory.path().join("old"),
    )
    .unwrap();
    // A checkpoint in progress may still confirm a write, which is then in the database.
    let mut next = 1;
    crate::conformance::harness::wait_until(|| {
        next += 1;
        store.try_write([send(next)]).is_err()
    });
    drop(store);
    let stored = backend.query("SELECT id FROM corriere_messages");
    assert!(
        (2..next).all(|id| stored.contains(&id.cast_signed())),
        "{next} {stored:?}"
    );
}

#[test]
fn second_broker_fails_to_start_while_the_lease_is_being_renewed() {
    let backend = Backend::sqlite();
    let master = backend.open();
    std::thread::scope(|scope| {
        let second =
            scope.spawn(|| assert_fails(Store::connect(backend.options()), "is in use by process"));
        crate::conformance::harness::wait_until(|| {
            master.write([subscribe(0)]);
            second.is_finished()
        });
    });
}

#[test]
fn store_fails_if_the_database_has_lost_a_commit() {
    let backend = Backend::sqlite();
    let store = backend.open();
    backend.query("UPDATE corriere_store SET revision = revision - 1");
    assert_fails(
        store.try_write([send(1)]),
        "has lost committed transactions",
    );
}

#[test]
fn startup_reads_only_the_messages_of_pages_that_have_delivery_state() {
    let backend = Backend::sqlite();
    let store = backend.open();
    store.write((1..=3_000).map(send));
    let state = DeliveryState {
        failed_deliveries: 1,
        ..DeliveryState::default()
    };
    store.write([StoreOperation::DeliveryState {
        stored: StoredId(2_000),
        state,
    }]);
    store.close();

    // Startup would list these rows, or leave them out of the summaries, if it read them.
    backend.query("UPDATE corriere_messages SET failures = 9 WHERE seq NOT BETWEEN 1025 AND 2048");
    let queue = backend.open().opened.recovered.queues.remove(0);
    assert_eq!(
        queue.pages.iter().map(|page| page.count).sum::<u32>(),
        2_999
    );
    assert_eq!(
        Vec::from_iter(queue.messages.iter().map(|message| message.stored.0)),
        [2_000]
    );
}

#[test]
fn oversized_operation_fails_only_its_own_transaction() {
    let (backend, mut oversized) = (Backend::sqlite(), Message::from_text("order"));
    oversized.headers_mut().message_id = Some(MessageId::new("p".repeat(40_000).into(), 1));
    let store = backend.open();
    store.write([within(1, send(1))]);
    for operation in [
        within(1, send_message(2, Arc::new(oversized))),
        Commit(transaction(1)),
    ] {
        assert_fails(store.try_write([operation]), "producer id has 40000 bytes");
    }
    store.write([send(3)]);
    assert_eq!(store.ids(orders()), [3]);
}

pub(crate) fn interrupted_commit_takes_effect_exactly_once(server: &Database) {
    let (backend, next_fault) = behind_proxy(server, &server.create("interrupted"));
    let store = backend.open();
    for (id, fault) in [(1, Fault::LoseRequest), (2, Fault::LoseResponse)] {
        *next_fault.lock().unwrap() = Some(fault);
        store.write([send(id)]);
        assert_eq!(*next_fault.lock().unwrap(), None);
    }
    assert_eq!(backend.recover(store).ids(orders()), [1, 2]);
}

pub(crate) fn standby_takes_over_from_a_master_that_is_cut_off_while_it_holds_the_lock(
    server: &Database,
) {
    let url = server.create("partitioned");
    let (backend, next_fault) = behind_proxy(server, &url);
    let mut options = backend.options();
    (options.has_standby, options.lease_duration) = (true, Duration::from_secs(4));
    let master = Store::connect(options).unwrap();
    master.write([send(1)]);
    *next_fault.lock().unwrap() = Some(Fault::Partition);
    assert_fails(master.try_write([send(2)]), "lost the database lease");
    assert_eq!(Backend::sql(url).open().ids(orders()), [1]);
}

/// A fault that the proxy injects at the next commit that changes data.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    LoseRequest,
    LoseResponse,
    /// A network partition. The proxy stops forwarding and refuses new connections, but keeps its
    /// connection to the database open.
    Partition,
}

type NextFault = Arc<Mutex<Option<Fault>>>;

fn behind_proxy(server: &Database, url: &str) -> (Backend, NextFault) {
    let (listener, port) = (
        RUNTIME.block_on(TcpListener::bind("127.0.0.1:0")).unwrap(),
        server.port(),
    );
    let url = url.replace(
        &format!("127.0.0.1:{port}"),
        &listener.local_addr().unwrap().to_string(),
    );
    let plain_text = if url.starts_with("postgres") {
        "?sslmode=disable"
    } else {
        "?ssl-mode=disabled"
    };
    let next_fault = NextFault::default();
    let shared = Arc::clone(&next_fault);
    RUNTIME.spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            if *shared.lock().unwrap() != Some(Fault::Partition) {
                tokio::spawn(relay(client, port, Arc::clone(&shared)));
            }
        }
    });
    (Backend::sql(url + plain_text), next_fault)
}

async fn relay(mut client: TcpStream, port: u16, next_fault: NextFault) -> std::io::Result<()> {
    let mut server = TcpStream::connect(("127.0.0.1", port)).await?;
    client.set_nodelay(true)?;
    let (mut request, mut response) = (Vec::with_capacity(1 << 16), Vec::new());
    while tokio::select! {
        read = client.read_buf(&mut request) => read? > 0,
        read = server.read_buf(&mut response) => read? > 0,
    } {
        let is_commit = String::from_utf8_lossy(&request).contains("; COMMIT");
        let fault = next_fault.lock().unwrap().filter(|_| is_commit);
        match fault {
            Some(Fault::Partition) => std::future::pending().await,
            Some(fault) => {
                *next_fault.lock().unwrap() = None;
                if fault == Fault::LoseResponse {
                    // The server completes the commit before it reads the end of the stream.
                    server.write_all(&request).await?;
                    server.shutdown().await?;
                    server.read_to_end(&mut response).await?;
                }
                break;
            }
            None => server.write_all(&request).await?,
        }
        client.write_all(&response).await?;
        request.clear();
        response.clear();
    }
    Ok(())
}
