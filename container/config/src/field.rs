//! The types that the fields of a table can have.

use std::path::PathBuf;
use std::time::Duration;

use config::Value;
use corriere_core::provider::Password;
use corriere_core::{
    DeliveryMode, Destination, DestinationKind, DestinationPattern, Priority, Selector,
};
use corriere_templates::ReceiveTimeout;

use crate::internal::LocationErrorInternals;
use crate::reader::TableReader;
use crate::schema::{KeyKind, KeySchema};
use crate::table::Table;
use crate::{AckMode, Concurrency, ConfigError, Named, Preset, Setting, value};

/// A type that a configuration key can have.
///
/// A key holds a single value, a nested [`trait@Table`], or [`Named`] tables. Wrap the type in
/// `Option` to make the key optional, or in [`Setting`] to record where the key was set.
pub trait Field: Sized {
    const KIND: KeyKind;
    const IS_OPTIONAL: bool = false;

    /// Reads `key` and reports its errors. Returns `None` if there is neither a valid value nor a
    /// default.
    fn read(table: &TableReader<'_>, key: &KeySchema) -> Option<Self>;
}

/// Returns the schema of a key of type `T`, before the options in `#[key(…)]` are applied.
pub const fn key<T: Field>(name: &'static str, description: &'static str) -> KeySchema {
    KeySchema::new(name, description, T::KIND, T::IS_OPTIONAL)
}

impl<T: Field> Field for Option<T> {
    const KIND: KeyKind = T::KIND;
    const IS_OPTIONAL: bool = true;

    fn read(table: &TableReader<'_>, key: &KeySchema) -> Option<Self> {
        Some(T::read(table, key))
    }
}

impl<T: Field> Field for Setting<T> {
    const KIND: KeyKind = T::KIND;

    fn read(table: &TableReader<'_>, key: &KeySchema) -> Option<Self> {
        Some(Self {
            value: T::read(table, key)?,
            location: table.location(key.name),
        })
    }
}

impl<T: Table> Field for T {
    const KIND: KeyKind = KeyKind::Table(T::KEYS);

    fn read(table: &TableReader<'_>, key: &KeySchema) -> Option<Self> {
        match table.table(key.name) {
            Some(nested) => <T as Table>::read(&nested),
            None if key.is_optional => None,
            None => <T as Table>::read(&table.empty_table(key.name)),
        }
    }
}

impl<T: Table> Field for Named<T> {
    const KIND: KeyKind = KeyKind::Tables(T::KEYS);

    fn read(table: &TableReader<'_>, key: &KeySchema) -> Option<Self> {
        Some(table.named(key.name))
    }
}

/// Implements [`Field`] for a single value, given its kind and a function that parses it.
#[doc(hidden)]
#[macro_export]
macro_rules! scalar {
    ($type:ty, $kind:expr, $parse:expr) => {
        impl $crate::field::Field for $type {
            const KIND: $crate::schema::KeyKind = $kind;

            fn read(
                table: &$crate::reader::TableReader<'_>,
                key: &$crate::schema::KeySchema,
            ) -> Option<Self> {
                table.value(key, $parse)
            }
        }
    };
}

/// Implements [`Field`] for an enum, given the word for each variant.
#[doc(hidden)]
#[macro_export]
macro_rules! choice {
    ($type:ty { $($word:literal => $variant:ident),+ $(,)? }) => {
        $crate::field::scalar!($type, $crate::schema::KeyKind::OneOf(&[$($word),+]), |found| {
            match $crate::value::string(found)?.as_str() {
                $($word => Some(Self::$variant),)+
                _ => None,
            }
        });
    };
}

pub use {choice, scalar};

scalar!(bool, KeyKind::Boolean, value::boolean);
scalar!(
    u8,
    KeyKind::Integer {
        min: 0,
        max: u8::MAX as i64
    },
    integer
);
scalar!(
    u32,
    KeyKind::Integer {
        min: 0,
        max: u32::MAX as i64
    },
    integer
);
scalar!(
    usize,
    KeyKind::Integer {
        min: 0,
        max: u32::MAX as i64
    },
    integer
);
scalar!(
    i32,
    KeyKind::Integer {
        min: i32::MIN as i64,
        max: i32::MAX as i64
    },
    integer
);
scalar!(
    i64,
    KeyKind::Integer {
        min: i64::MIN,
        max: i64::MAX
    },
    value::integer
);
// Every `u64` is a size in bytes.
scalar!(u64, KeyKind::Size { min: 0, max: None }, value::size);
scalar!(f64, KeyKind::Factor, value::number);
scalar!(
    Duration,
    KeyKind::Duration { may_be_zero: true },
    value::duration_or_milliseconds
);
scalar!(String, KeyKind::Text("a string"), value::string);
scalar!(Vec<String>, KeyKind::List("strings"), value::strings);
scalar!(PathBuf, KeyKind::Text("a file path"), path);
scalar!(Password, KeyKind::Text("a password"), |found| Some(Self(
    value::string(found)?.into()
)));
scalar!(Priority, KeyKind::Integer { min: 0, max: 9 }, |found| {
    Self::new(integer(found)?).ok()
});
scalar!(Concurrency, KeyKind::Concurrency, concurrency);
scalar!(
    ReceiveTimeout,
    KeyKind::DurationOrMilliseconds { min: -1 },
    receive_timeout
);
scalar!(
    Vec<Destination>,
    KeyKind::List("queues and topics such as [\"orders.>\", \"topic://prices.*\"]"),
    destinations
);
choice!(Preset { "activemq" => ActiveMq });
choice!(DeliveryMode { "persistent" => Persistent, "non_persistent" => NonPersistent });
choice!(AckMode {
    "auto" => Auto,
    "client" => Client,
    "dups_ok" => DupsOk,
    "individual" => Individual,
    "transacted" => Transacted,
    "manual" => Manual,
});

// A key of type `DestinationPattern` always matches topics. A table that can match queues too has
// the separate keys `queue` and `topic` instead.
scalar!(
    DestinationPattern,
    KeyKind::Text("a topic name, optionally with `*` or `>` wildcard segments"),
    |found| { Self::topic(&value::string(found)?).ok() }
);

impl Field for Selector {
    const KIND: KeyKind = KeyKind::Text("a message selector");

    fn read(table: &TableReader<'_>, key: &KeySchema) -> Option<Self> {
        match Self::parse(&<String as Field>::read(table, key)?) {
            Ok(selector) => Some(selector),
            Err(error) => {
                let location = table.location(key.name);
                let reason = error.to_string();
                let expected = || "a message selector".to_owned();
                table.report(location.error(expected, |location| ConfigError::Invalid {
                    location,
                    reason,
                }));
                None
            }
        }
    }
}

fn integer<T: TryFrom<i64>>(found: &Value) -> Option<T> {
    value::integer(found)?.try_into().ok()
}

fn path(found: &Value) -> Option<PathBuf> {
    value::string(found)
        .filter(|path| !path.is_empty())
        .map(PathBuf::from)
}

fn concurrency(found: &Value) -> Option<Concurrency> {
    match value::string(found) {
        Some(text) => text.parse().ok(),
        None => value::integer(found)?.to_string().parse().ok(),
    }
}

/// Parses a receive timeout. As in Spring, 0 (or `"0s"`) waits forever and -1 does not wait.
fn receive_timeout(found: &Value) -> Option<ReceiveTimeout> {
    if value::integer(found) == Some(-1) {
        return Some(ReceiveTimeout::NoWait);
    }
    let timeout = value::duration_or_milliseconds(found)?;
    Some(if timeout.is_zero() {
        ReceiveTimeout::Indefinite
    } else {
        ReceiveTimeout::After(timeout)
    })
}

fn destinations(found: &Value) -> Option<Vec<Destination>> {
    let parse = |name: &String| Destination::parse(name, DestinationKind::Queue).ok();
    value::strings(found)?
        .iter()
        .map(|name| parse(name).filter(|it| !it.is_temporary()))
        .collect()
}
