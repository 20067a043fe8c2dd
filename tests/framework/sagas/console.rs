//! Actions of the console that must not do more, or wait longer, than the operator expects.

use std::sync::atomic::{AtomicBool, Ordering};

use corriere::prelude::*;
use corriere_tests::admin_client::{AdminClient, admin_application, with_console};
use corriere_tests::client_helpers::wait_until;
use serde_json::{Value, json};

const KEY: &str = r#"{"key": "7"}"#;

#[derive(Default)]
struct Bank {
    is_open: AtomicBool,
    has_caller: AtomicBool,
}

#[derive(Serialize, Deserialize)]
struct Purchase {}

#[corriere::saga(header = "order")]
impl Purchase {
    #[start(queue = "placed")]
    async fn placed() -> Self {
        Self {}
    }

    #[on(queue = "closed")]
    async fn closed(&self, saga: &mut Saga<Self>) {
        saga.complete();
    }

    #[on(queue = "refunds", after_completion)]
    async fn refunded(&self, bank: Bean<Bank>) -> Result<(), ListenerError> {
        if bank.is_open.load(Ordering::SeqCst) {
            return Ok(());
        }
        Err(ListenerError::dead_letter("the bank is closed"))
    }

    #[on(queue = "calls")]
    async fn called(&self, bank: Bean<Bank>) {
        bank.has_caller.store(true, Ordering::SeqCst);
        std::future::pending::<()>().await;
    }
}

struct Shop {
    app: Application,
    console: AdminClient,
    bank: Bean<Bank>,
}

impl Shop {
    /// Starts the application, and the instance `7`.
    async fn start(url: &str) -> Self {
        let builder = admin_application("persistent = false")
            .listeners(Purchase::DEFS)
            .bean(Bank::default())
            .set("data_sources.db.url", url);
        let app = with_console(builder).start().await.unwrap();
        let shop = Self {
            console: AdminClient::console(&app),
            bank: app.bean_by_type().unwrap(),
            app,
        };
        shop.send("placed", "7").await;
        shop.wait_for("7", "running").await;
        shop
    }

    async fn send(&self, queue: &str, key: &str) -> String {
        let template = self.app.template().unwrap();
        let send = template.to(queue).property("order", key);
        send.convert_and_send(&0).await.unwrap().to_string()
    }

    /// Returns the instance, or the error. `key` is percent-encoded.
    fn instance(&self, key: &str) -> Value {
        let line = format!("GET sagas/purchase/instance?key={key}");
        serde_json::from_str(&self.console.call(&line, "").1).unwrap()
    }

    async fn wait_for(&self, key: &str, status: &str) {
        let description = format!("`{key}` is {status}");
        wait_until(&description, || self.instance(key)["status"] == status).await;
    }
}

pub(super) async fn abort_leaves_a_completed_instance_and_its_failed_message(url: &str) {
    let shop = Shop::start(url).await;
    let post = |action: &str| {
        shop.console
            .call(&format!("POST sagas/purchase/{action}"), KEY)
    };
    shop.send("closed", "7").await;
    shop.wait_for("7", "completed").await;
    shop.send("refunds", "7").await;
    shop.wait_for("7", "failing").await;

    let (status, answer) = post("abort");
    assert!(
        status == 409 && answer.contains("already ended"),
        "{status} {answer}"
    );
    let shown = shop.instance("7");
    assert_eq!(
        json!([shown["status"], shown["ending"], shown["failed"]]),
        json!(["failing", "completed", 1])
    );

    assert_eq!(post("dismiss").0, 204);
    assert_eq!(shop.instance("7")["status"], "completed");
    assert_eq!(post("dismiss").0, 409);

    shop.bank.is_open.store(true, Ordering::SeqCst);
    shop.send("refunds", "7").await;
    wait_until("a later refund is handled", || {
        let history = shop.instance("7")["history"].clone();
        history.as_array().unwrap().last().unwrap()["outcome"] == "handled"
    })
    .await;
    shop.app.stop().await;
}

pub(super) async fn abort_is_refused_while_a_step_hangs_and_works_after_its_cancellation(
    url: &str,
) {
    let shop = Shop::start(url).await;
    let id = shop.send("calls", "7").await;
    wait_until("the step hangs", || {
        shop.bank.has_caller.load(Ordering::SeqCst)
    })
    .await;

    let (status, answer) = shop.console.call("POST sagas/purchase/abort", KEY);
    assert!(
        status == 409 && answer.contains("cancel"),
        "{status} {answer}"
    );

    shop.console.ok(
        "POST listeners/purchase_called/cancel",
        &json!({ "id": id }).to_string(),
    );
    shop.wait_for("7", "failing").await;
    shop.console.ok("POST sagas/purchase/abort", KEY);
    assert_eq!(shop.instance("7")["status"], "aborted");
    shop.app.stop().await;
}

pub(super) async fn pasted_space_hides_no_instance(url: &str) {
    let shop = Shop::start(url).await;
    assert_eq!(shop.instance("%207%09")["key"], "7");

    // A space can also be a part of a key.
    shop.send("placed", " 7").await;
    wait_until("the exact key wins", || {
        shop.instance("%207")["key"] == " 7"
    })
    .await;
    shop.app.stop().await;
}
