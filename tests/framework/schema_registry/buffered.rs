//! Values that serde reads without their types: in flattened fields, and in untagged or internally
//! tagged enums.

use std::fmt::Debug;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::formats::record;
use super::payloads::{array, decimal, optional, pass, pass_as};

#[derive(Debug, Serialize, Deserialize)]
struct Item<T> {
    item: T,
}

/// Serde hides an error inside a flattened `Option`, and reads `None`.
#[derive(Debug, Serialize, Deserialize)]
struct Flat<T> {
    #[serde(flatten)]
    part: Option<T>,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(tag = "kind")]
enum Tagged<T> {
    Only { item: T },
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(untagged)]
enum Untagged<A, B> {
    First(A),
    Second(B),
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Ping;

#[derive(Clone, Debug, Serialize, Deserialize)]
enum Event {
    Placed,
    Pinged(Ping),
    Counted(u8),
    Priced { price: f64 },
}

fn events() -> Value {
    json!([
        record("Placed", &[]),
        record("Pinged", &[]),
        record("Counted", &[("Counted", json!("double"))]),
        record("Priced", &[("price", decimal(4, 2))]),
    ])
}

async fn check<T>(schema: Value, item: T)
where
    T: Clone + Debug + Serialize + DeserializeOwned + Sync,
{
    let fields = [("kind", json!("string")), ("item", schema.clone())];
    let part = Some(Item { item: item.clone() });
    let flat = Flat { part };
    pass(record("Flat", &fields[1..]), flat).await.unwrap();
    let tagged = Tagged::Only { item: item.clone() };
    pass(record("Only", &fields), tagged).await.unwrap();
    let untagged = Untagged::<T, Value>::First(item);
    pass(schema, untagged).await.unwrap();
}

#[tokio::test]
async fn number_arrives_from_a_decimal() {
    check(decimal(20, 0), u64::MAX).await;
    check(decimal(4, 2), -7_i8).await;
    check(decimal(33, 32), 7.038_531e-26_f32).await;
    check(array(optional(decimal(4, 2))), vec![None, Some(2.0)]).await;
    let mixed = json!(["1.00", 1, 1.5, 2, 2.0, "2.50"]);
    check(array(decimal(4, 2)), mixed).await;
}

#[tokio::test]
async fn integer_arrives_from_a_float() {
    check(array("float"), vec![0_u8, 255]).await;
    let mixed = vec![Untagged::First(2_i64), Untagged::Second(2.0_f64)];
    check(array("double"), mixed).await;
}

#[tokio::test]
async fn variant_arrives_from_its_record() {
    let all = vec![
        Event::Placed,
        Event::Pinged(Ping),
        Event::Counted(3),
        Event::Priced { price: 1.5 },
    ];
    check(array(events()), all).await;
    let part = Some(Event::Priced { price: 1.5 });
    pass(events(), Flat { part }).await.unwrap();
}

#[tokio::test]
async fn abandoned_branch_of_a_union_leaves_no_trace() {
    let narrow = record("Narrow", &[("a", json!("double")), ("b", json!("null"))]);
    let wide = record("Wide", &[("a", decimal(4, 2)), ("b", decimal(4, 2))]);
    check(json!([narrow, wide]), json!({ "a": 1, "b": "2.00" })).await;
}

#[tokio::test]
async fn other_types_read_what_the_schema_says() {
    let event = Event::Priced { price: 1.5 };
    let (_, arrived): (_, Value) = pass_as(events(), &event).await.unwrap();
    assert_eq!(arrived, json!({ "price": "1.50" }));

    let schema = record(
        "Only",
        &[("kind", json!("string")), ("item", decimal(4, 2))],
    );
    let sent = Tagged::Only { item: 1.5 };
    let (_, arrived): (_, Tagged<String>) = pass_as(schema, &sent).await.unwrap();
    let Tagged::Only { item } = arrived;
    assert_eq!(item, "1.50");
}

#[tokio::test]
async fn only_a_long_list_whose_kinds_keep_changing_is_refused() {
    let numbers = || array(decimal(4, 2));
    check(numbers(), json!(vec![json!(1); 2_000])).await;
    let either = |second: Value| Value::from_iter(vec![[json!(1), second]; 1_000].concat());
    check(numbers(), either(json!(1.5))).await;
    let error = pass(numbers(), either(json!("1.00"))).await.unwrap_err();
    assert!(error.contains("`field[1000]`"), "{error}");
}
