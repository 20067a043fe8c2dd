//! Generated payloads, which use every part of serde's data model that an application is likely to.
//!
//! A value that some format cannot hold occurs only in a field of its own. [`Payload::oddities`]
//! names those fields, so that a test can tell a justified refusal from any other.

#![expect(missing_docs, reason = "the fields have no meaning")]
#![allow(
    clippy::unwrap_used,
    reason = "test helpers: a panic fails the calling test"
)]

use std::collections::BTreeMap;
use std::fmt::Debug;

use proptest::collection::{btree_map, vec};
use proptest::option;
use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// A kind of value that not every format can hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Oddity {
    /// NaN or an infinity.
    NotFinite,
    /// `Some(None)`.
    NestedNull,
    /// An integer above `i64::MAX`.
    BeyondLong,
    /// A character that XML 1.0 forbids.
    ControlCharacter,
}

pub trait Payload: Serialize + DeserializeOwned + Debug + Send + Sync + 'static {
    fn strategy() -> BoxedStrategy<Self>;

    /// Returns each oddity in this value, with the name of its field.
    fn oddities(&self) -> Vec<(Oddity, &'static str)> {
        Vec::new()
    }

    /// Returns `count` values, which are the same in each run with the same seed.
    #[must_use]
    fn samples(count: usize) -> Vec<Self> {
        let (strategy, mut runner) = (Self::strategy(), TestRunner::default());
        (0..count)
            .map(|_| strategy.new_tree(&mut runner).unwrap().current())
            .collect()
    }
}

/// Text that every format can hold, including what looks like another type or like markup.
fn text() -> BoxedStrategy<String> {
    let tricky = [
        "",
        " ",
        " a ",
        "null",
        "7",
        "true",
        "\"q\"",
        "\u{feff}a",
        "a\r\nb\r",
        "\t\n",
        "]]>",
        "&amp;<a b='c'/>",
        "\u{85}\u{2028}",
    ];
    prop_oneof![
        prop::sample::select(tricky.to_vec()).prop_map(str::to_owned),
        "[ -~ß-ÿа-я一-十ء-ي😀-😏]{0,8}",
    ]
    .boxed()
}

/// Mostly `usual` values, so that most payloads are free of oddities.
fn rarely<T: Clone + Debug + 'static>(
    odd: &[T],
    usual: impl Strategy<Value = T> + 'static,
) -> BoxedStrategy<T> {
    prop_oneof![1 => prop::sample::select(odd.to_vec()), 12 => usual].boxed()
}

fn float() -> BoxedStrategy<f64> {
    let extremes = [
        f64::MAX,
        f64::MIN_POSITIVE,
        5e-324,
        -0.0,
        f64::NAN,
        f64::NEG_INFINITY,
    ];
    prop_oneof![
        prop::sample::select(extremes.to_vec()),
        any::<f64>(),
        -1e3..1e3
    ]
    .boxed()
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Carrier {
    Post,
    Courier,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Audit {
    author: Option<String>,
    revision: i32,
    is_final: bool,
    stamp: Vec<u8>,
}

/// A payload without nesting.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Parcel {
    id: i64,
    serial: u64,
    weight: f32,
    ratio: Option<f64>,
    grade: char,
    name: String,
    control: String,
    note: Option<String>,
    #[expect(clippy::option_option, reason = "few formats can hold it")]
    patch: Option<Option<u8>>,
    carrier: Carrier,
    label: Vec<u8>,
    #[serde(flatten)]
    audit: Audit,
}

impl Payload for Parcel {
    fn strategy() -> BoxedStrategy<Self> {
        let audit = (
            option::of(text()),
            any::<i32>(),
            any::<bool>(),
            vec(any::<u8>(), 0..3),
        )
            .prop_map(|(author, revision, is_final, stamp)| Audit {
                author,
                revision,
                is_final,
                stamp,
            });
        let numbers = (
            rarely(&[i64::MIN, i64::MAX], any::<i64>()),
            rarely(&[u64::MAX], 0..=i64::MAX.cast_unsigned()),
            // Rounding this number to an `f64` first gives another `f32`.
            rarely(&[7.038_531e-26, f32::MAX], any::<f32>()),
            option::of(float()),
            rarely(&[Some(None)], option::of(any::<u8>().prop_map(Some))),
        );
        let texts = (
            prop::sample::select(vec!['a', ' ', '<', 'ß', '😀']),
            text(),
            rarely(&["a\0", "\u{1b}[0m", "\u{ffff}"].map(str::to_owned), text()),
            option::of(text()),
        );
        let carrier = prop_oneof![Just(Carrier::Post), Just(Carrier::Courier)];
        (numbers, texts, carrier, vec(any::<u8>(), 0..3), audit)
            .prop_map(|(numbers, texts, carrier, label, audit)| {
                let (id, serial, weight, ratio, patch) = numbers;
                let (grade, name, control, note) = texts;
                Self {
                    id,
                    serial,
                    weight,
                    ratio,
                    grade,
                    name,
                    control,
                    note,
                    patch,
                    carrier,
                    label,
                    audit,
                }
            })
            .boxed()
    }

    fn oddities(&self) -> Vec<(Oddity, &'static str)> {
        let has_control = self.control.contains(['\0', '\u{1b}', '\u{ffff}']);
        let checks = [
            (
                self.ratio.is_some_and(|it| !it.is_finite()),
                (Oddity::NotFinite, "ratio"),
            ),
            (self.patch == Some(None), (Oddity::NestedNull, "patch")),
            (
                i64::try_from(self.serial).is_err(),
                (Oddity::BeyondLong, "serial"),
            ),
            (has_control, (Oddity::ControlCharacter, "control")),
        ];
        checks
            .into_iter()
            .filter_map(|(is_odd, oddity)| is_odd.then_some(oddity))
            .collect()
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Address {
    street: Option<String>,
    floors: Vec<u8>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Event {
    Placed,
    Noted(String),
    Moved(i8, Option<String>),
    Shipped { to: Option<Address> },
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(tag = "kind")]
pub enum Payment {
    Cash,
    Card { digits: String, months: Option<u8> },
}

/// A payload with nested lists, maps and enums.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Shipment {
    parcel: Parcel,
    wide: i128,
    address: Option<Address>,
    stops: Vec<Address>,
    grid: Vec<Vec<i16>>,
    gaps: Vec<Option<String>>,
    tags: Option<Vec<String>>,
    labels: BTreeMap<String, String>,
    counts: BTreeMap<u32, Vec<bool>>,
    last_event: Event,
    events: Vec<Event>,
    payment: Payment,
}

impl Payload for Shipment {
    fn strategy() -> BoxedStrategy<Self> {
        let address = (option::of(text()), vec(any::<u8>(), 0..2))
            .prop_map(|(street, floors)| Address { street, floors })
            .boxed();
        let event = prop_oneof![
            Just(Event::Placed),
            text().prop_map(Event::Noted),
            (any::<i8>(), option::of(text())).prop_map(|(by, why)| Event::Moved(by, why)),
            option::of(address.clone()).prop_map(|to| Event::Shipped { to }),
        ]
        .boxed();
        let payment = prop_oneof![
            Just(Payment::Cash),
            (text(), any::<Option<u8>>())
                .prop_map(|(digits, months)| Payment::Card { digits, months }),
        ];
        let lists = (
            vec(address.clone(), 0..3),
            vec(vec(any::<i16>(), 0..3), 0..3),
            vec(option::of(text()), 0..3),
            option::of(vec(text(), 0..3)),
        );
        let maps = (
            btree_map(text(), text(), 0..3),
            btree_map(any::<u32>(), vec(any::<bool>(), 0..3), 0..3),
        );
        let enums = (event.clone(), vec(event, 0..3), payment);
        (
            Parcel::strategy(),
            any::<i128>(),
            option::of(address),
            lists,
            maps,
            enums,
        )
            .prop_map(|(parcel, wide, address, lists, (labels, counts), enums)| {
                let (stops, grid, gaps, tags) = lists;
                let (last_event, events, payment) = enums;
                Self {
                    parcel,
                    wide,
                    address,
                    stops,
                    grid,
                    gaps,
                    tags,
                    labels,
                    counts,
                    last_event,
                    events,
                    payment,
                }
            })
            .boxed()
    }

    fn oddities(&self) -> Vec<(Oddity, &'static str)> {
        self.parcel.oddities()
    }
}

impl Payload for Option<String> {
    fn strategy() -> BoxedStrategy<Self> {
        option::of(text()).boxed()
    }
}

impl Payload for Option<Vec<u8>> {
    fn strategy() -> BoxedStrategy<Self> {
        option::of(vec(any::<u8>(), 0..4)).boxed()
    }
}

impl Payload for u128 {
    fn strategy() -> BoxedStrategy<Self> {
        prop_oneof![any::<Self>(), any::<u64>().prop_map(Self::from), 0..10_u128].boxed()
    }
}

impl Payload for f32 {
    fn strategy() -> BoxedStrategy<Self> {
        rarely(&[7.038_531e-26, Self::MAX], any::<Self>())
    }
}
