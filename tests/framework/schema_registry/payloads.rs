//! A payload arrives as it was sent, or its send fails and names the field.

use std::collections::BTreeMap;
use std::fmt::Debug;

use corriere::prelude::*;
use corriere_tests::payload_check::check;
use corriere_tests::payloads::Oddity::{BeyondLong, NestedNull};
use corriere_tests::payloads::{Oddity, Parcel, Payload, Shipment};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::formats::record;
use super::stand_in::StandIn;
use super::{builder, bytes_of, send, take, take_value};

pub(super) fn array(items: impl Into<Value>) -> Value {
    json!({ "type": "array", "items": items.into() })
}

fn map(values: impl Into<Value>) -> Value {
    json!({ "type": "map", "values": values.into() })
}

pub(super) fn optional(schema: impl Into<Value>) -> Value {
    json!(["null", schema.into()])
}

pub(super) fn decimal(precision: u8, scale: u8) -> Value {
    json!({ "type": "bytes", "logicalType": "decimal", "precision": precision, "scale": scale })
}

fn parcel(serial: Value) -> Value {
    let carrier = json!({ "type": "enum", "name": "Carrier", "symbols": ["Courier", "Post"] });
    let fields = [
        ("author", optional("string")),
        ("id", json!("long")),
        ("serial", serial),
        ("weight", json!("float")),
        ("ratio", optional("double")),
        ("grade", json!("string")),
        ("name", json!("string")),
        ("control", json!("string")),
        ("note", json!(["string", "null"])),
        ("patch", optional("int")),
        ("carrier", carrier),
        ("label", json!("bytes")),
        ("revision", json!("int")),
        ("is_final", json!("boolean")),
        ("stamp", json!("bytes")),
    ];
    record("Parcel", &fields)
}

fn shipment() -> Value {
    let address = [("street", optional("string")), ("floors", array("int"))];
    let events = json!([
        record("Placed", &[]),
        record("Noted", &[("Noted", json!("string"))]),
        record(
            "Moved",
            &[("Moved", array(json!(["null", "int", "string"])))]
        ),
        record("Shipped", &[("to", optional("Address"))]),
    ]);
    let card = [
        ("kind", json!("string")),
        ("digits", json!("string")),
        ("months", optional("int")),
    ];
    let payment = json!([record("Cash", &card[..1]), record("Card", &card)]);
    let fields = [
        ("parcel", parcel(decimal(20, 0))),
        ("wide", decimal(39, 0)),
        ("address", optional(record("Address", &address))),
        ("stops", array("Address")),
        ("grid", array(array("int"))),
        ("gaps", array(optional("string"))),
        ("tags", optional(array("string"))),
        ("labels", map("string")),
        ("counts", map(array("boolean"))),
        ("last_event", events),
        (
            "events",
            array(json!(["Placed", "Noted", "Moved", "Shipped"])),
        ),
        ("payment", payment),
    ];
    record("Shipment", &fields)
}

async fn check_with<T: Payload>(schema: &Value, cannot_hold: &[Oddity]) {
    let registry = StandIn::start();
    registry.add("payloads-value", schema);
    let settings = format!(
        "type = 'schema_registry'\nurl = '{}'\nwrite.Shipment.subject = 'payloads-value'",
        registry.url
    );
    check::<T>(&settings, cannot_hold).await;
}

#[tokio::test]
async fn nested_payload_arrives_equal_or_is_refused() {
    check_with::<Shipment>(&shipment(), &[NestedNull]).await;
}

#[tokio::test]
async fn flat_payload_arrives_equal_or_is_refused() {
    check_with::<Parcel>(&parcel(json!("long")), &[NestedNull, BeyondLong]).await;
}

#[tokio::test]
async fn scalar_arrives_equal() {
    check_with::<Option<String>>(&json!("string"), &[]).await;
    check_with::<Option<Vec<u8>>>(&json!("bytes"), &[]).await;
    check_with::<u128>(&decimal(39, 0), &[]).await;
    check_with::<f32>(&json!("float"), &[]).await;
    check_with::<f32>(&json!("double"), &[]).await;
}

#[derive(Debug, Serialize, Deserialize)]
struct Holder<T> {
    field: T,
}

/// Sends `field` in a record, and checks that it arrives. Returns its bytes, or the send's error.
pub(super) async fn pass<T>(schema: Value, field: T) -> Result<Vec<u8>, String>
where
    T: Debug + Serialize + DeserializeOwned + Sync,
{
    let (bytes, arrived): (_, T) = pass_as(schema, &field).await?;
    assert_eq!(format!("{arrived:?}"), format!("{field:?}"));
    Ok(bytes)
}

/// Sends `field` in a record. Returns its bytes and what arrives as a `U`, or the send's error.
pub(super) async fn pass_as<T, U>(schema: Value, field: &T) -> Result<(Vec<u8>, U), String>
where
    T: Serialize + Sync,
    U: DeserializeOwned,
{
    let registry = StandIn::start();
    let sent = Holder { field };
    registry.add("held", &record("Holder", &[("field", schema)]));
    let builder = builder(&registry.url, "write.Holder.subject = 'held'");
    let app = builder.start().await.unwrap();
    let template = app.template().unwrap();
    let outcome = template.convert_and_send_to("held", &sent).await;
    outcome.map_err(|error| error.to_string())?;

    let message = take(&app, "held").await;
    send(&app, "held", &message).await;
    let arrived: Holder<U> = take_value(&app, "held").await;
    Ok((bytes_of(&message).split_off(5), arrived.field))
}

#[derive(Debug, Serialize, Deserialize)]
struct Ping;

#[derive(Debug, Serialize, Deserialize)]
struct Empty {}

#[derive(Debug, Serialize, Deserialize)]
enum Change {
    Priced { price: f64 },
    Named(String),
}

#[derive(Debug, Serialize, Deserialize)]
struct Chain {
    next: Option<Box<Self>>,
}

fn chain(links: usize) -> Option<Box<Chain>> {
    (0..links).fold(None, |next, _| Some(Box::new(Chain { next })))
}

fn chain_schema() -> Value {
    optional(record("Chain", &[("next", optional("Chain"))]))
}

#[tokio::test]
async fn value_arrives_through_each_schema_that_holds_it() {
    let ping = || record("Ping", &[]);
    let keys = BTreeMap::from([(true, BTreeMap::from([(-1_i8, ())]))]);
    let raw = serde_json::value::RawValue::from_string("[1]".to_owned()).unwrap();
    for (written, expected) in [
        (pass(json!("float"), 2_u8).await, &[0, 0, 0, 64][..]),
        (pass(json!("float"), f64::INFINITY).await, &[0, 0, 128, 127]),
        (pass(decimal(4, 2), 1_u8).await, &[2, 100]),
        (pass(decimal(4, 2), 0.1_f32).await, &[2, 10]),
        (pass(json!(["double", "long"]), json!(1)).await, &[2, 2]),
        (pass(optional(ping()), Some(Ping)).await, &[2]),
        (
            pass(json!([ping(), "string"]), "Ping".to_owned()).await,
            b"\x02\x08Ping",
        ),
        (
            pass(map(map("null")), keys).await,
            b"\x02\x08true\x02\x04-1\0\0",
        ),
        (
            pass(map("string"), Change::Named(String::new())).await,
            b"\x02\x0aNamed\0\0",
        ),
    ] {
        assert_eq!(written.as_deref(), Ok(expected));
    }
    pass(chain_schema(), chain(127)).await.unwrap();

    let registry = StandIn::start();
    registry.add("raw", &record("Holder", &[("field", array("int"))]));
    let builder = builder(&registry.url, "write.Holder.subject = 'raw'");
    let template = builder.start().await.unwrap().template().unwrap();
    let message = template.message_converter().encode(&Holder { field: raw });
    assert_eq!(bytes_of(&message.unwrap())[5..], [2, 2, 0]);
}

#[tokio::test]
async fn value_that_would_change_is_refused_without_being_quoted() {
    let price = || Change::Priced { price: 7_654.321 };
    let changes = json!([
        record("Named", &[]),
        record("Priced", &[("price", json!("float"))])
    ]);
    let renamed = json!({ "type": "record", "name": "Renamed", "fields": [
        { "name": "new", "aliases": ["field"], "type": "int", "default": 0 },
    ] });
    let other = record("Other", &[("Named", json!("string"))]);
    let secret_key = BTreeMap::from([("7654".to_owned(), u64::MAX)]);
    for (written, expected) in [
        (
            pass(json!("float"), 7_654.321).await,
            "`field` does not fit",
        ),
        (
            pass(optional("double"), 7_654_000_000_000_000_001_u64).await,
            "`field` does not fit",
        ),
        (pass(changes, price()).await, "`field.price` does not fit"),
        (
            pass(renamed, Holder { field: 7_654 }).await,
            "has no field `field`",
        ),
        (
            pass(other, Change::Named("7654".to_owned())).await,
            "`field` does not fit",
        ),
        (
            pass(optional("int"), Some(())).await,
            "`field` does not fit",
        ),
        (
            pass(record("Ping", &[]), None::<Ping>).await,
            "`field` does not fit",
        ),
        (
            pass(map("long"), secret_key).await,
            "`field.*` does not fit",
        ),
        (pass(chain_schema(), chain(128)).await, "next` does not fit"),
        (pass(array("null"), vec![(); 20_000]).await, "`field["),
    ] {
        let error = written.unwrap_err();
        assert!(
            error.contains(expected) && !error.contains("7654"),
            "{error}"
        );
    }
}

#[tokio::test]
async fn default_is_written_as_the_specification_defines_it() {
    let fixed = json!({ "type": "fixed", "name": "Flag", "size": 1 });
    let mut amount = decimal(4, 0);
    amount["type"] = "fixed".into();
    amount["name"] = "Amount".into();
    amount["size"] = 2.into();
    let inner = json!({ "type": "record", "name": "Inner", "fields": [
        { "name": "mask", "type": "bytes", "default": "\u{80}" },
    ] });
    for (schema, default, expected) in [
        (fixed.clone(), json!("\u{ff}"), Some(&[255][..])),
        (fixed, json!("ab"), None),
        (json!("bytes"), json!("\u{ff}a"), Some(&[4, 255, 97])),
        (json!("bytes"), json!("€"), None),
        (
            array(optional("bytes")),
            json!(["\u{ff}"]),
            Some(&[2, 2, 2, 255, 0]),
        ),
        (json!(["long", "int"]), json!(1), Some(&[2, 2])),
        (inner, json!({}), Some(&[2, 128])),
        (amount, json!("\u{fe}"), Some(&[255, 254])),
        (json!("float"), json!(0.1), Some(&[205, 204, 204, 61])),
        (json!("float"), json!("-Infinity"), Some(&[0, 0, 128, 255])),
    ] {
        let outer = json!({ "type": "record", "name": "Outer", "fields": [
            { "name": "absent", "type": schema, "default": default },
        ] });
        match (pass(outer, Empty {}).await, expected) {
            (Ok(written), Some(expected)) => assert_eq!(written, expected, "{default}"),
            (Err(error), None) => assert!(error.contains("its default is invalid"), "{error}"),
            (written, _) => panic!("{default} in {schema}: {written:?}"),
        }
    }
}
