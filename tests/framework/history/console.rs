//! Tests that the console's history applies the redactors.

use corriere::console::Redactor;
use corriere::prelude::*;
use corriere_tests::admin_client::{AdminClient, with_console};
use serde_json::{Value, json};

use super::{history, wait_for_attempts};

const SECRET: &str = "DE89370400";

/// Pays for `count` orders, whose receipts become dead letters. Returns the key of the last order.
async fn bank(redactor: Option<Redactor>, count: usize) -> (Application, String) {
    let pay = ListenerDef::new("pay", async |payment: Value| payment);
    let file = async |_: Value| Err::<(), _>(ListenerError::dead_letter("the archive is closed"));
    let mut builder = Application::without_config()
        .set("listener_containers.default.history", "1h")
        .listeners([
            pay.queue("payments").set("send_to", "receipts"),
            ListenerDef::new("file", file).queue("receipts"),
        ]);
    if let Some(redactor) = redactor {
        builder = builder.bean(redactor);
    }
    let app = with_console(builder).start().await.unwrap();

    let template = app.template().unwrap();
    let mut key = String::new();
    for number in 0..count {
        let payment = json!({ "order": format!("order-{number}"), "iban": SECRET });
        let sent = template.to("payments").property("iban", SECRET);
        key = sent.convert_and_send(&payment).await.unwrap().to_string();
    }
    for listener in ["pay", "file"] {
        wait_for_attempts(&history(&app, listener), count).await;
    }
    (app, key)
}

#[tokio::test(flavor = "multi_thread")]
async fn redactor_hides_a_secret_from_each_search_timeline_and_download() {
    for is_redacted in [true, false] {
        let (app, key) = bank(is_redacted.then(|| Redactor::fields(["iban"])), 1).await;
        let client = AdminClient::console(&app);
        let letters = client.get("messages/dead?listener=file");
        let letter = letters["messages"][0]["id"].as_str().unwrap();

        for path in [
            "history/pay".to_owned(),
            "history/pay?search=order-0".to_owned(),
            "history/pay/attempt?id=1".to_owned(),
            format!("timeline?key={key}"),
            format!("messages/dead/file?listener=file&id={letter}"),
        ] {
            let answer = client.get(&path).to_string();
            assert!(answer.contains("order-0"), "{path}: {answer}");
            assert_eq!(answer.contains(SECRET), !is_redacted, "{path}: {answer}");
        }

        // A search that matched would confirm a guess.
        for guess in [
            "search=DE893".to_owned(),
            format!(r#"conditions=[{{"field":{{"pointer":"/iban","json":"\"{SECRET}\""}}}}]"#),
            format!(r#"conditions=[{{"property":{{"name":"iban","text":"{SECRET}"}}}}]"#),
        ] {
            let guess = guess.replace('"', "%22").replace('\\', "%5C");
            let answer = client.get(&format!("history/pay?{guess}"));
            assert_eq!(answer["attempts"] == json!([]), is_redacted, "{guess}");
        }
        app.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn pages_of_a_redacted_search_have_each_match_once() {
    let (app, _) = bank(Some(Redactor::fields(["iban"])), 15).await;
    let client = AdminClient::console(&app);

    let mut ids = Vec::new();
    let mut page = client.get("history/pay?search=order-1&limit=4");
    loop {
        ids.extend(
            page["attempts"]
                .as_array()
                .unwrap()
                .iter()
                .map(|it| it["id"].clone()),
        );
        let Some(cursor) = page["next"].as_str() else {
            break;
        };
        page = client.get(&format!(
            "history/pay?search=order-1&limit=4&cursor={cursor}"
        ));
    }
    assert_eq!(ids, ["15", "14", "13", "12", "11", "2"]);
    app.stop().await;
}
