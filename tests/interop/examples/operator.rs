//! Works in the console of `order_pipeline` while the pipeline runs.

use std::thread::sleep;
use std::time::Duration;

use corriere_tests::admin_client::AdminClient;
use corriere_tests::free_port;
use serde_json::{Value, json};

use super::program::Program;

#[test]
#[ignore = "builds the examples; run `cargo xtask interop`"]
fn pipeline_survives_a_long_pause_and_the_deletion_of_its_dead_letters_and_its_cursor() {
    // No mail server runs, so the e-mails wait until the pause.
    let smtp = format!("--smtp=smtp://127.0.0.1:{}", free_port());
    let arguments = [
        "--data=shop",
        "--console=127.0.0.1:0",
        "--stall-timeout=1",
        &smtp,
    ];
    let mut program = Program::start("order_pipeline", arguments);
    let link = program.wait_for_line("The console is at ");
    let console = AdminClient::from_link(link.split(' ').next().unwrap());

    console.ok("POST listeners/on_email/pause", "{}");
    let count = |state: &str, place: &str| {
        let (_, answer) = console.call(&format!("GET messages/{state}/count?{place}"), "");
        serde_json::from_str::<Value>(&answer).unwrap()["count"].as_u64()
    };
    let (letters, cursor) = ("listener=on_order", "queue=queue://shop.cursor");
    // The last batch of orders leaves the cursor for good.
    program.wait_until(|_| count("dead", letters) == Some(20));
    program.wait_until(|_| {
        console
            .get("listeners/on_order")
            .to_string()
            .contains("\"handled\":300")
    });
    sleep(Duration::from_secs(3));

    let all_letters = json!({ "listener": "on_order", "all": true });
    console.ok("POST messages/dead/delete", &all_letters.to_string());
    let the_cursor = json!({ "queue": "queue://shop.cursor", "all": true });
    console.ok("POST messages/waiting/delete", &the_cursor.to_string());
    program.wait_until(|_| count("dead", letters) == Some(0));
    program.wait_until(|_| count("waiting", cursor).is_none_or(|count| count == 0));
    program.signal("TERM");
    let stopped = program.wait();
    assert!(stopped.stderr.contains("interrupted by"), "{stopped:?}");

    let other_input = ["--data=shop", "--outbox=outbox", "--repeat=2"];
    let refused = Program::start_in(stopped.directory, "order_pipeline", other_input).wait();
    assert!(
        refused.stderr.contains("for different input"),
        "{refused:?}"
    );

    let same_input = ["--data=shop", "--outbox=outbox", "--json"];
    let resumed = Program::start_in(refused.directory, "order_pipeline", same_input).wait();
    assert_eq!(resumed.code, Some(0), "{resumed:?}");
    let summary: Value = serde_json::from_str(&resumed.stdout).unwrap();
    let counts = ["orders", "emails", "dead_letters", "removed_letters"].map(|it| &summary[it]);
    assert_eq!(counts, [320, 300, 0, 20]);
    assert_eq!(resumed.files("outbox").len(), 300);
}
