//! A decimal that arrives as a JSON number is exact with `serde_json`'s feature
//! `arbitrary_precision`, which `cargo xtask release-check features` enables for this test.

use corriere::prelude::*;
use corriere_tests::application_helpers::application_builder;
use corriere_tests::client_helpers::or_timeout;
use serde_json::Number;

const EXACT: &str = r#"{"amount":12345678901234567.891}"#;
const ROUNDED: &str = r#"{"amount":1.2345678901234568e+16}"#;

#[derive(Serialize, Deserialize)]
struct Price {
    amount: Number,
}

#[tokio::test]
async fn json_number_is_as_exact_as_serde_json_keeps_it() {
    let echo = ListenerDef::new("echo", async |price: Price| price);
    let builder = application_builder("").add_listener(echo.queue("in"));
    let app = builder.start().await.unwrap();
    let template = app.template().unwrap();

    let request = Message::from_text(EXACT);
    let reply = or_timeout(template.to("in").send_and_receive(&request))
        .await
        .unwrap();

    let has_feature = "0.10".parse::<Number>().unwrap().to_string() == "0.10";
    let expected = if has_feature { EXACT } else { ROUNDED };
    assert_eq!(reply.as_text().unwrap(), Some(expected));
}
