//! Tests of the commands that operate a running broker.

use corriere::listener::ListenerDef;
use corriere::prelude::*;
use serde_json::json;
use tempfile::tempdir;

use crate::support::{Server, corriere, finish, wait_until};

#[test]
fn messages_can_be_sent_browsed_moved_and_received() {
    let directory = tempdir().unwrap();
    let server = Server::start(directory.path(), "--in-memory");
    finish(
        &mut server.command("send orders --lines -p total:=5"),
        "first\nsecond\n",
        0,
    );
    server.run("send orders bulk -n 600 -p total:=50", 0);
    assert_eq!(
        server
            .json("browse orders -n 1000 -s total>10")
            .as_array()
            .unwrap()
            .len(),
        600
    );
    assert_eq!(
        server.json("move orders small/eu -s total<10 --yes")["done"],
        2
    );
    assert!(server.run("browse orders", 0).contains("Raise --limit"));
    assert!(server.run("receive ordres", 2).contains("does not exist"));
    assert!(server.run("browse small/eu", 0).contains("second"));
    assert_eq!(server.run("receive small/eu -n 2", 0), "first\nsecond\n");
    assert!(
        server
            .run("receive small/eu --timeout 0", 1)
            .contains("0 of 1")
    );
}

#[test]
fn scheduled_messages_can_be_listed_and_cancelled() {
    let directory = tempdir().unwrap();
    let server = Server::start(directory.path(), "--in-memory");
    server.run("send topic://news later --delay 1h30m -p region=eu", 0);
    server.run("send topic://news greetings --cron @yearly", 0);
    assert_eq!(
        server.json("scheduled"),
        json!([{ "destination": "topic://news", "messages": 2 }])
    );
    assert_eq!(
        server.json("scheduled cancel topic://news -s region='eu' --yes")["done"],
        1
    );
    let table = server.run("scheduled browse topic://news", 0);
    assert!(
        table.contains("-01-01T00:00:00Z") && table.contains("cron @yearly"),
        "{table}"
    );
}

#[test]
fn destructive_commands_require_confirmation() {
    let directory = tempdir().unwrap();
    let server = Server::start(directory.path(), "--in-memory");
    server.run("send orders hello", 0);
    for command in ["purge orders", "move orders other", "queues delete orders"] {
        assert!(server.run(command, 2).contains("pass --yes"));
    }
    assert!(
        server
            .run("purge orders --id ID:mistyped --yes", 1)
            .contains("1 message(s) named with --id")
    );
    assert_eq!(server.json("purge orders --yes")["done"], 1);
    server.run("queues delete orders --yes", 0);
    assert_eq!(server.json("queues list"), json!([]));
}

#[test]
fn messages_that_share_an_id_are_selected_by_their_entries() {
    let directory = tempdir().unwrap();
    let server = Server::start(directory.path(), "--in-memory");
    let letter = |subscription| {
        let properties = json!({ "dlqSubscription": subscription, "dlqOriginalDestination": "q" });
        json!({ "message": { "id": "ID:p:1:1:1", "properties": properties } })
    };
    let records = [
        json!({ "header": { "version": 1, "broker": "", "time": 0 } }),
        json!({ "queue": { "name": "DLQ" } }),
        letter("billing"),
        letter("shipping"),
        letter("audit"),
        json!({ "end": { "messages": 3 } }),
    ];
    let export = records.map(|it| it.to_string()).join("\n");
    finish(&mut server.command("import -"), &export, 0);

    let refusal = server.run("purge DLQ --id ID:p:1:1:1 --yes", 2);
    let table = server.run("browse DLQ", 0);
    let listed = server.json("browse DLQ");
    let [shipping, audit] = [1, 2].map(|index| listed[index]["entry"].as_str().unwrap());
    for output in [refusal, table] {
        let is_shipping = |line: &str| line.contains(shipping) && line.contains("shipping");
        assert!(output.lines().any(is_shipping), "{output}");
    }

    let purge = format!("purge DLQ --entry {shipping} --yes");
    server.run(&purge, 0);
    assert!(server.run(&purge, 1).contains("not found"));
    server.run(&format!("retry DLQ --entry {audit} --body edited"), 0);
    assert_eq!(server.json("browse DLQ"), json!([listed[0]]));
}

#[test]
fn send_refuses_a_misspelt_prefix_unless_the_queue_is_named_in_full() {
    let directory = tempdir().unwrap();
    let server = Server::start(directory.path(), "--in-memory");
    let refusal = server.run("send topic:/prices 42", 2);
    assert!(refusal.contains("write `topic://prices`"), "{refusal}");
    assert_eq!(server.json("queues"), json!([]));
    server.run("send queue:///queue/a 42", 0);
    server.run("move /queue/a queue:///queue/b --yes", 0);
    assert_eq!(server.run("receive /queue/b --timeout 1m", 0), "42\n");
}

#[test]
fn receive_command_takes_exactly_its_count_in_order() {
    let directory = tempdir().unwrap();
    let server = Server::start(directory.path(), "--in-memory");
    let lines = |numbers: std::ops::Range<u32>| numbers.map(|it| it.to_string() + "\n");
    let all = String::from_iter(lines(0..500));
    finish(&mut server.command("send orders --lines"), &all, 0);
    let first = String::from_iter(lines(0..499));
    assert_eq!(server.run("receive orders -n 499", 0), first);
    assert_eq!(server.run("receive orders", 0), "499\n");
}

#[test]
#[cfg(target_os = "linux")]
fn message_stays_in_the_queue_if_the_receive_command_cannot_print_it() {
    let directory = tempdir().unwrap();
    let server = Server::start(directory.path(), "--in-memory");
    server.run("send orders hello", 0);
    finish(
        server
            .command("receive orders")
            .stdout(std::fs::File::create("/dev/full").unwrap()),
        "",
        2,
    );
    assert_eq!(server.run("receive orders --timeout 60", 0), "hello\n");
}

#[test]
fn dead_letter_can_be_retried() {
    let directory = tempdir().unwrap();
    let server = Server::start(directory.path(), "--in-memory");
    server.run("send orders expires --ttl 1", 0);
    wait_until(|| {
        server
            .command("retry DLQ.orders")
            .output()
            .unwrap()
            .stdout
            .starts_with(b"Retried 1 ")
    });
    assert_eq!(server.run("receive orders", 0), "expires\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn exported_queues_and_subscriptions_can_be_imported_into_another_broker() {
    let directory = tempdir().unwrap();
    let source = Server::start(directory.path(), "--in-memory");
    let listener = ListenerDef::new("audit", async |_: Message| {}).topic("prices");
    let listener = listener
        .set("client_id", "shop")
        .set("subscription", "audit");
    let app = Application::without_config()
        .url(&source.url)
        .add_listener(listener)
        .start()
        .await
        .unwrap();
    // A listener connects to a remote broker in the background.
    wait_until(|| source.json("subscriptions")[0]["active"] == true);
    source.run(
        &format!(
            "connections delete {} --yes",
            source.json("connections")[0]["id"]
        ),
        0,
    );
    app.stop().await;
    source.run("send topic://prices 42", 0);
    source.run("send orders binary --bytes -n 3 --priority 7", 0);
    assert_eq!(source.json("export backup.jsonl")["messages"], 4);

    let target = Server::start(directory.path(), "--in-memory");
    let export = std::fs::read_to_string(directory.path().join("backup.jsonl")).unwrap();
    std::fs::write(
        directory.path().join("cut.jsonl"),
        export.trim_end().rsplit_once('\n').unwrap().0,
    )
    .unwrap();
    assert!(target.run("import cut.jsonl", 2).contains("truncated"));
    finish(
        &mut target.command("import -"),
        &source.run("export -", 0),
        0,
    );
    let without_entries = |server: &Server| {
        let mut listed = server.json("browse orders");
        for message in listed.as_array_mut().unwrap() {
            message["entry"].take();
        }
        listed
    };
    assert_eq!(without_entries(&target), without_entries(&source));
    assert_eq!(target.json("subscriptions")[0]["counts"]["pending"], 1);
    target.run("subscriptions delete shop audit --yes", 0);
    assert_eq!(target.json("subscriptions"), json!([]));
}

#[test]
fn error_suggests_checking_the_port_if_the_admin_url_uses_the_openwire_port() {
    let directory = tempdir().unwrap();
    let server = Server::start(directory.path(), "--in-memory");
    let error = server.run(
        &format!("queues --admin {}", server.url.replace("tcp:", "http:")),
        2,
    );
    assert!(error.contains("check the port"), "{error}");
}

#[test]
fn audit_log_can_be_searched_for_a_queue_name() {
    let directory = tempdir().unwrap();
    let server = Server::start(directory.path(), "--in-memory");
    server.run("send new_orders.eu-west hello", 0);
    assert!(
        server
            .terminate()
            .contains("queues/new_orders.eu-west/messages")
    );
}

#[test]
fn subscription_can_be_assigned_and_the_assignment_survives_a_kill() {
    let directory = tempdir().unwrap();
    let export = [
        json!({ "header": { "version": 1, "broker": "", "time": 0 } }),
        json!({ "subscription": { "client_id": "shop", "name": "audit", "topic": "news", "no_local": false } }),
        json!({ "end": { "messages": 0 } }),
    ];
    std::fs::write(
        directory.path().join("in.jsonl"),
        export.map(|it| it.to_string()).join("\n"),
    )
    .unwrap();
    let config = "[broker]\nusers.ada = { password = 'secret', groups = ['admins'] }";
    std::fs::write(directory.path().join("users.toml"), config).unwrap();
    let run = |server: &Server, arguments: &str| {
        finish(
            server
                .command(&format!("{arguments} --user ada"))
                .env("CORRIERE_PASSWORD", "secret"),
            "",
            0,
        )
    };
    let server = Server::start(directory.path(), "--config users.toml");
    run(&server, "import in.jsonl");
    run(&server, "send topic://news hello");
    assert!(run(&server, "subscriptions assign shop audit --to ada").contains("ada/shop:audit"));
    drop(server);

    let server = Server::start(directory.path(), "--config users.toml");
    run(&server, "export out.jsonl");
    let path = directory.path().join("out.jsonl");
    let exported = std::fs::read_to_string(&path).unwrap();
    assert!(
        exported.contains("ada/shop") && exported.contains("hello"),
        "{exported}"
    );
    #[cfg(unix)]
    assert_eq!(
        std::os::unix::fs::MetadataExt::mode(&path.metadata().unwrap()) & 0o777,
        0o600
    );
}

#[test]
fn binary_file_is_received_as_it_was_sent() {
    let directory = tempdir().unwrap();
    let server = Server::start(directory.path(), "--in-memory");
    let content: Vec<u8> = (0..=255).collect();
    std::fs::write(directory.path().join("blob"), &content).unwrap();
    server.run("send files --bytes --file blob", 0);
    assert_eq!(
        server.command("receive files").output().unwrap().stdout,
        content
    );
}

#[test]
fn paused_queue_and_disk_use_are_shown_after_a_kill() {
    let directory = tempdir().unwrap();
    let server = Server::start(directory.path(), "");
    server.run("queues create orders", 0);
    server.run("queues pause orders", 0);
    server.run("send orders hello", 0);
    drop(server);

    let server = Server::start(directory.path(), "");
    assert!(
        server
            .run("queues show orders", 0)
            .contains("paused: An operator")
    );
    assert_eq!(server.json("consumers orders"), json!([]));
    let status = server.json("status");
    assert_eq!(
        status["stalled"],
        json!([{ "destination": "queue://orders", "reasons": ["paused"] }])
    );
    for key in ["store_used", "temp_limit", "disk_size"] {
        assert!(status["storage"][key].as_u64() > Some(0), "{key}: {status}");
    }
    server.run("receive orders --timeout 0", 1);
    server.run("queues resume orders", 0);
    assert_eq!(server.run("receive orders --timeout 1m", 0), "hello\n");
}

#[test]
fn dead_letter_can_be_edited_and_the_audit_log_omits_the_content() {
    let directory = tempdir().unwrap();
    let server = Server::start(directory.path(), "--in-memory");
    server.run("send orders broken --ttl 1s -p kept=1 -p stale=1", 0);
    wait_until(|| server.json("status")["dead_letters"] == 1);
    let id = server.json("browse DLQ.orders")[0]["message"]["id"]
        .as_str()
        .unwrap()
        .to_owned();
    assert!(
        server
            .run("retry DLQ.orders --body repaired", 2)
            .contains("--id")
    );
    let edit = format!("retry DLQ.orders --id {id} --body repaired");
    assert!(
        server
            .run(&format!("{edit} -p dlqOriginalDestination=other"), 2)
            .contains("cannot be edited")
    );
    let output = server.run(&format!("{edit} -p total:=5 --remove-property stale"), 0);
    assert!(
        output.contains(r#""text":"broken""#) && output.contains(r#""stale":"1""#),
        "{output}"
    );

    assert_eq!(server.json("browse DLQ.orders"), json!([]));
    let message = server.json("receive orders --timeout 1m");
    assert_eq!(
        (&message["id"], &message["body"]),
        (&json!(id), &json!({ "text": "repaired" }))
    );
    let properties = &message["properties"];
    assert!(
        properties["kept"] == "1" && properties["total"] == 5 && properties["stale"].is_null(),
        "{message}"
    );
    let log = server.terminate();
    assert!(
        log.contains("retry-edited") && log.contains("body_replaced") && !log.contains("repaired"),
        "{log}"
    );
}

#[test]
fn modifying_command_gives_up_on_a_frozen_broker() {
    let directory = tempdir().unwrap();
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let arguments = format!(
        "send orders first --admin {} --admin-timeout 1",
        silent.local_addr().unwrap()
    );
    let report = finish(&mut corriere(directory.path(), &arguments), "", 2);
    assert!(report.contains("raise --admin-timeout"), "{report}");
}
