//! Tests crash recovery by killing an application with SIGKILL after each step of the outbox and
//! the inbox.
//!
//! Three stages each insert a row into the `effects` table: the application places an order (row
//! 1), a listener processes the order (row 2), and a second listener processes the first listener's
//! reply (row 3).

use std::env;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::Command as Process;

use corriere::core::ConnectionFactory;
use corriere::prelude::*;
use corriere_core::provider::{Command, ProviderConnection, ProviderScheme, Receipt};
use corriere_tests::client_helpers::or_timeout;
use corriere_tests::interceptor::{Interceptor, intercepted_provider};
use nix::sys::signal::{Signal, raise};
use sqlx::Executor;

use crate::outbox::inbox::record;
use crate::outbox::support::{Fixture, add_effect};

/// The steps after which the process is killed, as `(name, order_is_committed)`.
const STEPS: &[(&str, bool)] = &[
    ("order inserted", false),
    ("outbox row inserted", false),
    ("order committed", true),
    ("claimed orders", true),
    ("published orders", true),
    ("inbox key inserted", true),
    ("effect inserted", true),
    ("inbox committed", true),
    ("acknowledged", true),
    ("claimed emails", true),
    ("published emails", true),
];

fn reach(step: &str) {
    if env::var("KILL_AT").is_ok_and(|at| at == step) {
        raise(Signal::SIGKILL).unwrap();
    }
}

/// An interceptor that adds kill points around the outbox relay's sends and the listener
/// container's acks.
#[derive(Debug)]
struct Steps;

inventory::submit! { ProviderScheme { scheme: "steps", open: |name| intercepted_provider(name, || Steps) } }

impl Interceptor for Steps {
    fn submit(&self, broker: &dyn ProviderConnection, command: Command) -> Receipt {
        let (before, after) = match &command {
            Command::Send(send) => {
                let queue = send.message.headers().destination.as_ref().unwrap().name();
                (format!("claimed {queue}"), format!("published {queue}"))
            }
            Command::Acknowledge(_) => ("inbox committed".to_owned(), "acknowledged".to_owned()),
            _ => return broker.submit(command),
        };
        reach(&before);
        let (inner, (confirmer, receipt)) = (broker.submit(command), Receipt::pending());
        tokio::spawn(async move {
            let result = inner.await;
            reach(&after);
            confirmer.confirm(result);
        });
        receipt
    }
}

async fn on_order(mut inbox: Inbox) -> sqlx::Result<i64> {
    reach("inbox key inserted");
    add_effect(&mut inbox, 2).await?;
    reach("effect inserted");
    Ok(3)
}

async fn start(url: &str, directory: &Path) -> Fixture {
    let name = url.split_once(':').unwrap().0;
    let app = Application::without_config()
        .listeners([])
        .data_directory(directory)
        .set("broker.name", name)
        // The application cannot know that `steps:` leads to its broker, and would not start an
        // unused one.
        .set("broker.listen", vec!["tcp://127.0.0.1:0"])
        .set("broker.store.max_file_length", "1MiB")
        .connection_factory(
            "broker",
            ConnectionFactory::from_url(&format!("steps://{name}")).unwrap(),
        )
        .set("data_sources.db.url", url)
        .set("data_sources.db.lease", "1s")
        .add_listener(
            ListenerDef::new("on_order", on_order)
                .queue("orders")
                .set("send_to", "emails"),
        )
        .add_listener(ListenerDef::new("on_email", record).queue("emails"));
    let app = app.start().await.unwrap();
    let broker = app.broker().unwrap().clone();
    Fixture::new(app, broker).await
}

/// In the child process, places one order and runs until killed. In the parent process, returns
/// immediately.
async fn run_if_child_process() {
    let Ok(url) = env::var("KILL_DATABASE") else {
        return;
    };
    let fixture = start(&url, Path::new(".")).await;
    let mut transaction = fixture.pool.begin().await.unwrap();
    add_effect(&mut transaction, 1).await.unwrap();
    reach("order inserted");
    fixture
        .template
        .to("orders")
        .convert_and_send_in(&mut transaction, "order")
        .await
        .unwrap();
    reach("outbox row inserted");
    transaction.commit().await.unwrap();
    reach("order committed");
    or_timeout(std::future::pending::<()>()).await;
}

pub(crate) async fn each_order_has_one_effect_after_a_kill_at_any_step(url: &str) {
    run_if_child_process().await;

    let directory = tempfile::tempdir().unwrap();
    for &(step, is_committed) in STEPS {
        let mut child = Process::new(env::current_exe().unwrap());
        child
            .args([
                "--exact",
                "outbox::on_sqlite::each_order_has_one_effect_after_a_kill_at_any_step",
            ])
            .envs([("KILL_AT", step), ("KILL_DATABASE", url)])
            // The child is killed before it can delete its temporary files.
            .env("TMPDIR", directory.path())
            .current_dir(&directory);
        let output = child.output().unwrap();
        assert_eq!(output.status.signal(), Some(9), "{step}: {output:?}");

        let fixture = start(url, directory.path()).await;
        for queue in ["orders", "emails"] {
            fixture.wait_for_count("corriere_outbox", 0).await;
            fixture.wait_until_consumed(queue).await;
        }
        assert_eq!(
            fixture.effects().await,
            if is_committed { vec![1, 2, 3] } else { vec![] },
            "{step}"
        );
        fixture.pool.execute("DELETE FROM effects").await.unwrap();
        fixture.app.stop().await;
    }
}
