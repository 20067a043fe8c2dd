//! States that another release of the application has stored.

use std::collections::{BTreeMap, BTreeSet};

use corriere::prelude::*;
use corriere::testing::RunningTestApp;
use corriere_sql::saga::SagaStore;
use sqlx::AnyPool;

use super::hard_cases::count;

const DATABASE: &str = "data_sources.db.url = 'sqlite:unused'";
const EDITS: Queue<Edit> = Queue::new("cart.edits");

#[derive(Serialize, Deserialize)]
struct Edit {
    id: String,
    action: String,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Cart {
    #[serde(alias = "count")]
    steps: u128,
    /// A former field, which each step adds to `steps`.
    #[serde(skip_serializing)]
    old_steps: u128,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    list: Vec<Line>,
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    set: BTreeSet<Line>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    map: BTreeMap<String, Line>,
    #[serde(skip_serializing_if = "Option::is_none")]
    stage: Option<Stage>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Line {
    n: u32,
}

#[derive(Serialize, Deserialize)]
enum Stage {
    Open { n: u32 },
    Paid { n: u32 },
}

#[corriere::saga(queue = EDITS, key = id)]
impl Cart {
    #[start]
    async fn edited(&mut self, edit: Edit) {
        self.steps += 1 + self.old_steps;
        for action in edit.action.split(' ') {
            match action {
                "shift" => _ = self.list.remove(0),
                "push" => self.list.push(Line { n: 9 }),
                "raise_first" => self.list[0].n += 10,
                "raise_last" => self.list.last_mut().unwrap().n += 10,
                "remove" => _ = self.map.remove("a"),
                "pay" => self.stage = Some(Stage::Paid { n: 1 }),
                _ => assert_eq!(action, ""),
            }
        }
    }
}

async fn edit(app: &RunningTestApp, id: &str, action: &str) {
    let edit = Edit {
        id: id.to_owned(),
        action: action.to_owned(),
    };
    app.send(EDITS, &edit).await;
    app.idle().await;
}

async fn set_state(app: &RunningTestApp, id: &str, json: &str) {
    sqlx::query("UPDATE corriere_saga SET state = ? WHERE instance_key = ?")
        .bind(json.as_bytes())
        .bind(id)
        .execute(&app.bean::<AnyPool>("db"))
        .await
        .unwrap();
}

async fn state(app: &RunningTestApp, id: &str) -> String {
    let store = app.idle().await.bean::<Bean<SagaStore>>("db");
    String::from_utf8(store.find("cart", id).await.unwrap().unwrap().state).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn step_keeps_the_fields_that_it_does_not_know() {
    const LIST: &str = r#"{"list":[{"n":1,"x":"a"},{"n":2,"x":"b"},{"n":3,"x":"c"}]}"#;
    let app = TestApp::new()
        .listeners(Cart::DEFS)
        .config(DATABASE)
        .start()
        .await;
    let cases = [
        (
            r#"{"deposit":{"b":1.10,"a":[]},"steps":100000000000000000000000}"#,
            "",
            r#"{"steps":100000000000000000000001,"deposit":{"b":1.10,"a":[]}}"#,
        ),
        (
            r#"{"count":4,"old_steps":2,"x":1}"#,
            "",
            r#"{"steps":7,"x":1}"#,
        ),
        (
            LIST,
            "shift push",
            r#"{"steps":1,"list":[{"n":2,"x":"b"},{"n":3,"x":"c"},{"n":9}]}"#,
        ),
        (
            LIST,
            "shift raise_last",
            r#"{"steps":1,"list":[{"n":2,"x":"b"},{"n":13,"x":"c"}]}"#,
        ),
        (
            r#"{"list":[{"n":1,"x":"a"},{"n":1,"x":"b"}]}"#,
            "raise_first",
            r#"{"steps":1,"list":[{"n":11,"x":"a"},{"n":1,"x":"b"}]}"#,
        ),
        (
            r#"{"set":[{"n":2,"x":"b"},{"n":1,"x":"a"}]}"#,
            "",
            r#"{"steps":1,"set":[{"n":1,"x":"a"},{"n":2,"x":"b"}]}"#,
        ),
        (
            r#"{"map":{"a":{"n":1,"x":"a"},"b":{"n":2,"x":"b"}}}"#,
            "remove",
            r#"{"steps":1,"map":{"b":{"n":2,"x":"b"}}}"#,
        ),
        (
            r#"{"stage":{"Open":{"n":1,"x":"a"}}}"#,
            "",
            r#"{"steps":1,"stage":{"Open":{"n":1,"x":"a"}}}"#,
        ),
        (
            r#"{"stage":{"Open":{"n":1,"x":"a"}}}"#,
            "pay",
            r#"{"steps":1,"stage":{"Paid":{"n":1}}}"#,
        ),
    ];
    edit(&app, "a", "").await;
    for (stored, action, expected) in cases {
        set_state(&app, "a", stored).await;
        edit(&app, "a", action).await;
        assert_eq!(state(&app, "a").await, expected, "{action}: {stored}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unknown_variant_waits_for_another_release_but_a_damaged_state_does_not() {
    let app = TestApp::new()
        .listeners(Cart::DEFS)
        .config(DATABASE)
        .start()
        .await;
    for (id, stored) in [
        ("newer", r#"{"stage":{"Shipped":{}}}"#),
        ("cut", r#"{"stage":{"Shipped":"#),
        ("mistyped", r#"{"steps":"one"}"#),
    ] {
        edit(&app, id, "").await;
        set_state(&app, id, stored).await;
        edit(&app, id, "").await;
    }
    assert_eq!(app.dead_letters(EDITS).await.len(), 2);
    assert_eq!(
        count(&app, "corriere_saga WHERE status = 'failing'").await,
        3
    );

    // The other release has moved the instance on, to a variant that this program knows.
    set_state(&app, "newer", r#"{"steps":5}"#).await;
    app.advance(secs(60));
    assert_eq!(state(&app, "newer").await, r#"{"steps":6}"#);
}
