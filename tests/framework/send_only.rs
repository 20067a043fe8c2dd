//! Tests a process that only sends, in a program that also has the workers' listeners, jobs and
//! beans.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use corriere::prelude::*;
use corriere_tests::application_helpers::application_builder;
use corriere_tests::client_helpers::wait_until;

#[derive(Deserialize)]
struct Smtp {
    #[serde(rename = "password")]
    _password: String,
}

#[corriere::bean(type = "worker_smtp")]
fn smtp(settings: Smtp) -> Smtp {
    settings
}

struct Prices;

#[corriere::bean(type = "shared_prices")]
fn prices() -> Prices {
    Prices
}

struct Mailer;

#[corriere::bean(type = "worker_mailer")]
fn mailer(_smtp: Bean<Smtp>, _prices: Bean<Prices>) -> Mailer {
    Mailer
}

struct Pages;

#[corriere::bean(type = "web_pages")]
fn pages(_prices: Bean<Prices>) -> Pages {
    Pages
}

const CONFIG: &str = "
    beans.smtp = { type = 'worker_smtp', password = '${env:SMTP_PASSWORD}' }
    beans.prices.type = 'shared_prices'
    beans.mailer.type = 'worker_mailer'
    beans.pages.type = 'web_pages'
";

#[tokio::test]
async fn it_needs_only_the_beans_that_something_other_than_a_listener_takes() {
    let on_email = ListenerDef::new(
        "on_email",
        async |_: u64, _: Bean<Mailer>, _: Bean<String>| {},
    );
    let on_email = on_email.queue("emails").set("error_handler", "alerts");
    let builder = || application_builder(CONFIG).listeners([on_email.clone()]);
    let error = builder().start().await.unwrap_err().to_string();
    assert!(error.contains("SMTP_PASSWORD"), "{error}");

    let app = builder().send_only().start().await.unwrap();
    app.bean::<Bean<Prices>>("prices").unwrap();
    for error in [
        app.bean::<Bean<Mailer>>("mailer").err(),
        app.bean_by_type::<Bean<Smtp>>().err(),
    ] {
        assert!(
            error
                .unwrap()
                .to_string()
                .contains("only listeners take it")
        );
    }
    let error = app
        .listener_registry()
        .start("on_email")
        .await
        .unwrap_err()
        .to_string();
    assert!(error.contains("application.send_only"), "{error}");
    app.stop().await;
}

#[tokio::test]
async fn it_leaves_messages_and_jobs_to_the_workers() {
    let directory = tempfile::tempdir().unwrap();
    let (emails, runs) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicU64::new(0)));
    let count = |counter: &Arc<AtomicU64>| {
        let counter = Arc::clone(counter);
        move || async move { _ = counter.fetch_add(1, Ordering::SeqCst) }
    };
    let listeners = [
        ListenerDef::new("on_email", count(&emails)).queue("emails"),
        ListenerDef::new("clean_up", count(&runs)).set("every", "1s"),
    ];
    let builder = || {
        let builder = Application::without_config().set("broker.name", "send-only");
        builder
            .data_directory(&directory)
            .listeners(listeners.clone())
    };

    let command = builder().send_only().start().await.unwrap();
    command
        .template()
        .unwrap()
        .convert_and_send_to("emails", &1)
        .await
        .unwrap();
    // An occurrence of the job comes due meanwhile.
    tokio::time::sleep(std::time::Duration::from_millis(1_200)).await;
    command.stop().await;
    assert_eq!(
        [emails.load(Ordering::SeqCst), runs.load(Ordering::SeqCst)],
        [0, 0]
    );

    let worker = builder().start().await.unwrap();
    wait_until("both have run", || {
        emails.load(Ordering::SeqCst) == 1 && runs.load(Ordering::SeqCst) > 0
    })
    .await;
    worker.stop().await;
}
