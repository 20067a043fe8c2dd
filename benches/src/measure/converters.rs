//! Compares each converter with its bare library.

use std::collections::BTreeMap;
use std::hint::black_box;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use apache_avro::Schema;
use apache_avro::reader::datum::GenericDatumReader;
use apache_avro::writer::datum::GenericDatumWriter;
use bytes::Bytes;
use corriere_core::message::MapBody;
use corriere_core::{Body, Message};
use corriere_templates::converter::avro::{
    AvroConverter, AvroSchema, Incoming, Outgoing, Registry,
};
use corriere_templates::converter::{
    BytesConverter, CompositeConverter, ConversionError, JsonConverter, MapConverter,
    MessageConverter, MessagePackConverter, ObjectConverter, SchemaFetch, SchemaSource,
    SoapConverter, TextConverter, TypeIdConverter, TypeIds, XmlConverter,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

/// The approximate sizes of the payloads. An order has that size as JSON.
const SIZES: [(&str, usize); 3] = [("200 B", 200), ("20 kB", 20_000), ("2 MB", 2_000_000)];
const LINE_BYTES: usize = 100;
const ROUNDS: usize = 15;
const ROUND_TIME: Duration = Duration::from_millis(4);

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Order {
    id: i64,
    customer: String,
    note: Option<String>,
    lines: Vec<Line>,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Line {
    product: String,
    quantity: i32,
    price: f64,
    discount: Option<f64>,
    is_gift: bool,
}

const ORDER_SCHEMA: &str = r#"{"type": "record", "name": "Order", "fields": [
    {"name": "id", "type": "long"},
    {"name": "customer", "type": "string"},
    {"name": "note", "type": ["null", "string"]},
    {"name": "lines", "type": {"type": "array", "items": {
        "type": "record", "name": "Line", "fields": [
            {"name": "product", "type": "string"},
            {"name": "quantity", "type": "int"},
            {"name": "price", "type": "double"},
            {"name": "discount", "type": ["null", "double"]},
            {"name": "is_gift", "type": "boolean"}
        ]
    }}}
]}"#;

fn order(bytes: usize) -> Order {
    let line = |number: u32| Line {
        product: format!("Rössle Sauerkraut no. {number}"),
        quantity: (number % 120).cast_signed(),
        price: f64::from(number % 9_000) / 100.0,
        discount: Some(f64::from(number % 5) / 20.0),
        is_gift: number.is_multiple_of(7),
    };
    Order {
        id: 10_248,
        customer: "Vins et alcools Chevalier".to_owned(),
        note: Some("Ring twice & wait".to_owned()),
        lines: (1..).map(line).take(bytes / LINE_BYTES - 1).collect(),
    }
}

/// Returns, for each size and converter, how many times as long it takes as its library. The floor
/// of `text` and `bytes` is one copy.
pub(super) fn measure() -> Result<Value> {
    let type_ids = TypeIdConverter::new(Arc::new(JsonConverter::new()), TypeIds::default());
    let mut sizes = Map::new();
    for (size, bytes) in SIZES {
        let order = order(bytes);
        let json = |converter: &dyn MessageConverter| {
            compare(
                converter,
                &order,
                |it| Ok(serde_json::to_string(it)?),
                |it| Ok(serde_json::from_str(it)?),
            )
        };
        let xml = |converter: &dyn MessageConverter| {
            compare(
                converter,
                &order,
                |it| Ok(quick_xml::se::to_string(it)?),
                |it| Ok(quick_xml::de::from_str(it)?),
            )
        };
        let msgpack = compare(
            &MessagePackConverter,
            &order,
            |it| Ok(rmp_serde::to_vec_named(it)?),
            |it| Ok(rmp_serde::from_slice(it)?),
        );
        let rows = json!({
            "json": json(&JsonConverter::new())?,
            "json with type ids": json(&type_ids)?,
            "object": json(&ObjectConverter::new())?,
            "composite": json(&CompositeConverter::default())?,
            "msgpack": msgpack?,
            "avro": compare_avro(&order)?,
            "xml": xml(&XmlConverter)?,
            "soap": xml(&SoapConverter::SOAP_11)?,
            "map": compare_map(bytes)?,
            "text": compare_with_copy(&TextConverter, &"x".repeat(bytes))?,
            "bytes": compare_with_copy(&BytesConverter, &vec![7_u8; bytes])?,
        });
        sizes.insert(size.to_owned(), rows);
    }
    Ok(sizes.into())
}

/// A registry with one schema. Its messages have no framing.
#[derive(Debug)]
struct OneSchema(Arc<AvroSchema>);

impl Registry for OneSchema {
    fn outgoing(&self, _: Option<&str>) -> Result<Outgoing<'_>, ConversionError> {
        Ok(Outgoing::Avro(Vec::new(), &self.0))
    }

    fn incoming<'a>(&self, message: &'a Message) -> Result<Incoming<'a>, ConversionError> {
        match message.body() {
            Body::Bytes(body) => Ok(Incoming::Avro(1, Arc::clone(&self.0), body.as_bytes())),
            _ => Err(ConversionError::unexpected_body(message, "Avro")),
        }
    }

    fn is_framed(&self, _: &Message) -> bool {
        false
    }
}

impl SchemaSource for OneSchema {
    fn fetch<'a>(&'a self, _: &'a Message) -> SchemaFetch<'a> {
        Box::pin(async { Ok(()) })
    }

    fn check_writable(&self) -> Result<(), ConversionError> {
        Ok(())
    }

    fn protobuf_body(&self, message: &Message) -> Result<Bytes, ConversionError> {
        Err(ConversionError::unexpected_body(message, "Avro"))
    }
}

fn compare_avro(order: &Order) -> Result<Value> {
    let ours = AvroSchema::parse(ORDER_SCHEMA, &[]).map_err(anyhow::Error::msg)?;
    let schema = Schema::parse_str(ORDER_SCHEMA)?;
    let writer = GenericDatumWriter::builder(&schema).build()?;
    let reader = GenericDatumReader::builder(&schema).build()?;
    compare(
        &AvroConverter(Arc::new(OneSchema(Arc::new(ours)))),
        order,
        |it| Ok(writer.write_ser_to_vec(it)?),
        |it| Ok(reader.read_deser(&mut &it[..])?),
    )
}

fn compare_with_copy<T>(converter: &dyn MessageConverter, value: &T) -> Result<Value>
where
    T: Clone + PartialEq + Serialize + DeserializeOwned,
{
    compare(converter, value, |it| Ok(it.clone()), |it| Ok(it.clone()))
}

fn compare_map(bytes: usize) -> Result<Value> {
    let entries: BTreeMap<_, _> = (0..bytes / LINE_BYTES)
        .map(|number| (format!("field {number}"), "x".repeat(LINE_BYTES - 10)))
        .collect();
    let write = |entries: &BTreeMap<String, String>| {
        let mut body = MapBody::new();
        for (name, value) in entries {
            body.set(name, value.as_str())?;
        }
        Ok(body)
    };
    compare(&MapConverter, &entries, write, |body| {
        let mut entries = BTreeMap::new();
        for (name, value) in body.iter() {
            entries.insert(
                name.to_owned(),
                value.as_str().unwrap_or_default().to_owned(),
            );
        }
        Ok(entries)
    })
}

fn compare<T: PartialEq + Serialize + DeserializeOwned, Encoded>(
    converter: &dyn MessageConverter,
    value: &T,
    write: impl Fn(&T) -> Result<Encoded>,
    read: impl Fn(&Encoded) -> Result<T>,
) -> Result<Value> {
    let converter = black_box(converter);
    let (message, encoded) = (converter.encode(value)?, write(value)?);
    ensure!(
        converter.decode::<T>(&message)? == *value && read(&encoded)? == *value,
        "{converter:?} or its library has changed the payload"
    );
    Ok(json!({
        "write": ratio(|| converter.encode(black_box(value)), || write(black_box(value))),
        "read": ratio(|| converter.decode::<T>(black_box(&message)), || read(black_box(&encoded))),
    }))
}

/// Runs both sides in turns, and compares their fastest rounds, which were disturbed least.
fn ratio<A, B>(ours: impl Fn() -> A, bare: impl Fn() -> B) -> f64 {
    let once = time(1, &bare).max(Duration::from_nanos(100));
    let calls = (ROUND_TIME.as_nanos() / once.as_nanos()).max(1);
    let (mut ours_fastest, mut bare_fastest) = (Duration::MAX, Duration::MAX);
    for _ in 0..ROUNDS {
        ours_fastest = ours_fastest.min(time(calls, &ours));
        bare_fastest = bare_fastest.min(time(calls, &bare));
    }
    (ours_fastest.div_duration_f64(bare_fastest) * 100.0).round() / 100.0
}

fn time<T>(calls: u128, call: impl Fn() -> T) -> Duration {
    let start = Instant::now();
    for _ in 0..calls {
        black_box(call());
    }
    start.elapsed()
}
