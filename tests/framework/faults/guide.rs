//! A copy of the guide's first example, which rustdoc does not run.

mod failed_call;

use std::sync::atomic::{AtomicU32, Ordering};

use corriere::prelude::*;

#[derive(Default)]
struct Mailer {
    sent: AtomicU32,
}

#[jms_listener(queue = "orders", ack = "transacted", send_to = "emails")]
async fn confirm(order: u64) -> String {
    format!("Order {order} is confirmed")
}

#[jms_listener(queue = "emails")]
async fn deliver(_text: String, mailer: Bean<Mailer>) {
    mailer.sent.fetch_add(1, Ordering::Relaxed);
}

#[corriere::test(faults)]
#[should_panic(expected = "2 e-mails were sent")]
async fn confirms_each_order_once(app: TestApp) {
    let app = app
        .listeners([confirm::DEF, deliver::DEF])
        .bean(Mailer::default())
        .start()
        .await;

    app.send("orders", &7).await;
    app.idle().await;

    let sent = app
        .bean_by_type::<Bean<Mailer>>()
        .sent
        .load(Ordering::Relaxed);
    assert!(sent == 1, "{sent} e-mails were sent, expected 1");
}

#[test]
fn guide_and_readme_show_this_example_and_its_report() {
    let (example, report) = assert_in_guide(include_str!("guide.rs"), confirms_each_order_once);

    // The README leaves out the imports, the bean and the report's advice.
    let readme = include_str!("../../../README.md");
    assert!(
        readme.contains(&example[example.find("#[jms_listener").unwrap()..]),
        "{example}"
    );
    assert!(
        readme.contains(report.split("\n\n").next().unwrap()),
        "{report}"
    );
}

/// Checks that the guide shows the example in the file `source`, and the report of its `test`.
/// Returns both.
fn assert_in_guide(source: &str, test: fn()) -> (String, String) {
    let guide = include_str!("../../../docs/reference/fault-tests.md");
    let example = &source[source.find("use std").unwrap()..source.find("\n#[test]").unwrap()];
    let lines = example
        .split_inclusive('\n')
        .filter(|line| !line.starts_with("#[should_panic"));
    let example = String::from_iter(lines);
    assert!(
        guide.contains(&format!("```rust\n{example}```")),
        "{example}"
    );

    let report = super::report_of(test);
    assert!(
        guide.contains(&format!("```text\n{report}\n```")),
        "{report}"
    );
    (example, report)
}
