//! A copy of the guide's example, which rustdoc does not run.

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
    let app = app.listeners([confirm::DEF, deliver::DEF]).bean(Mailer::default()).start().await;

    app.send("orders", &7).await;
    app.idle().await;

    let sent = app.bean_by_type::<Bean<Mailer>>().sent.load(Ordering::Relaxed);
    assert!(sent == 1, "{sent} e-mails were sent, expected 1");
}

#[test]
fn guide_and_readme_show_this_example_and_its_report() {
    let guide = include_str!("../../../docs/guide/fault-tests.md");
    let source =
        include_str!("guide.rs").replacen("#[should_panic(expected = \"2 e-mails were sent\")]\n", "", 1);
    let example = &source[source.find("use std").unwrap()..source.find("\n#[test]").unwrap()];
    assert!(guide.contains(&format!("```rust\n{example}```")), "{example}");

    let report = super::report_of(confirms_each_order_once);
    assert!(guide.contains(&format!("```text\n{report}\n```")), "{report}");

    // The README leaves out the imports, the bean and the report's advice.
    let readme = include_str!("../../../README.md");
    assert!(readme.contains(&example[example.find("#[jms_listener").unwrap()..]), "{example}");
    assert!(readme.contains(report.split("\n\n").next().unwrap()), "{report}");
}
