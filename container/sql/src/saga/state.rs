//! Converts the state of a saga to and from its stored form.

use std::fmt::Display;
use std::str::FromStr;

use super::store::SagaInstance;
use super::unknown_fields;
use corriere_core::text::without_value;
use serde::de::value::Error as ProbeError;
use serde::de::{DeserializeOwned, Error, IgnoredAny, Visitor};
use serde::{Deserializer, Serialize};

use corriere_container::listener::{IntoListenerError, ListenerError, returned};

/// The beginnings of serde's errors for a variant or a field that the type does not have.
const UNKNOWN_NAME_ERRORS: [&str; 4] = [
    "unknown variant `",
    "unknown field `",
    "no variant of enum ",
    "data did not match any variant of untagged enum ",
];

/// The stored state of a saga.
///
/// `#[corriere::saga]` implements this trait for you. The type must implement `Serialize` and
/// `Deserialize`.
pub trait SagaState: JsonState + Send + 'static {
    /// The type of the key that identifies an instance. It is set with `key_type`, and defaults to
    /// `String`.
    type Key: Display + FromStr;

    /// The name under which the instances are stored.
    const NAME: &'static str;

    /// The version under which the state is stored: 1, plus the number of types in `upgrades_from`.
    const VERSION: u32;

    /// Reads a state that was stored under `version`, which is at most [`Self::VERSION`].
    #[doc(hidden)]
    fn read(version: u32, json: &[u8]) -> Result<Self, ListenerError>;
}

/// A type that implements `Serialize` and `Deserialize`.
///
/// These two traits are not supertraits, because the compiler would then report a separate error
/// for each missing trait.
#[diagnostic::on_unimplemented(
    message = "`{Self}` cannot be stored as the state of a saga",
    label = "add `#[derive(Serialize, Deserialize)]` to this type"
)]
pub trait JsonState: Sized {
    /// Serializes the state.
    fn state_to_json(&self) -> serde_json::Result<Vec<u8>>;

    /// Deserializes the state.
    fn deserialize_state<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error>;
}

#[diagnostic::do_not_recommend]
impl<S: Serialize + DeserializeOwned> JsonState for S {
    fn state_to_json(&self) -> serde_json::Result<Vec<u8>> {
        serde_json::to_vec(self)
    }

    fn deserialize_state<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        S::deserialize(deserializer)
    }
}

/// Reads JSON as the saga's type.
///
/// # Errors
/// Fails if the JSON is not an `S`.
pub fn current_state<S: SagaState>(json: &[u8]) -> Result<S, ListenerError> {
    let mut deserializer = serde_json::Deserializer::from_slice(json);
    let state = S::deserialize_state(&mut deserializer)?;
    deserializer.end()?;
    Ok(state)
}

/// Reads JSON as `Stored`, which is one of the saga's former types.
///
/// # Errors
/// Fails if the JSON is not a `Stored`.
pub fn upgrade_state<Stored: DeserializeOwned + Into<S>, S>(
    json: &[u8],
) -> Result<S, ListenerError> {
    Ok(serde_json::from_slice::<Stored>(json)?.into())
}

/// A type that the `#[start]` method of the saga `S` can return.
#[diagnostic::on_unimplemented(
    message = "a `#[start]` method must return the first state, but this one returns `{Self}`",
    label = "return `Self`, `(Self, REPLY)` or a `Result` of either"
)]
pub trait StartOutput<S, Kind> {
    /// Returns the first state.
    ///
    /// # Errors
    /// Returns the method's error.
    fn into_state(self) -> Result<S, ListenerError>;
}

#[diagnostic::do_not_recommend]
impl<S> StartOutput<S, returned::Value> for S {
    fn into_state(self) -> Result<S, ListenerError> {
        Ok(self)
    }
}

#[diagnostic::do_not_recommend]
impl<S, E: IntoListenerError<IS_SEND>, const IS_SEND: bool> StartOutput<S, returned::Error<IS_SEND>>
    for Result<S, E>
{
    fn into_state(self) -> Result<S, ListenerError> {
        self.map_err(IntoListenerError::into_listener_error)
    }
}

/// The reason why this program cannot read a stored state.
pub(super) enum Unreadable {
    /// Another release of the application may be able to read the state.
    OtherRelease(String),
    Damaged(String),
}

impl Unreadable {
    pub(super) fn into_reason(self) -> String {
        let (Self::OtherRelease(reason) | Self::Damaged(reason)) = self;
        reason
    }
}

/// Fails if a newer version of the application has stored the state.
pub(super) fn check_version<S: SagaState>(instance: &SagaInstance) -> Result<(), Unreadable> {
    if instance.version <= S::VERSION {
        return Ok(());
    }
    Err(Unreadable::OtherRelease(format!(
        "the state of saga `{}` has version {}, but this program supports only version {}",
        S::NAME,
        instance.version,
        S::VERSION
    )))
}

/// Returns the state of an instance that has started.
pub(super) fn read_state<S: SagaState>(instance: &SagaInstance) -> Result<S, Unreadable> {
    check_version::<S>(instance)?;
    S::read(instance.version, &instance.state).map_err(|error| {
        let error = error.to_string();
        let is_json = serde_json::from_slice::<IgnoredAny>(&instance.state).is_ok();
        let is_unknown_name = is_json && UNKNOWN_NAME_ERRORS.iter().any(|it| error.starts_with(it));
        // An unknown name comes from another release's code. A value may come from a payload.
        let error = if is_unknown_name {
            error
        } else {
            without_value(&error)
        };
        let reason = format!(
            "cannot read the state of saga `{}`, version {}: {error}; if the type has changed, list its former \
             definition in `upgrades_from`",
            S::NAME,
            instance.version
        );
        if is_unknown_name {
            Unreadable::OtherRelease(reason)
        } else {
            Unreadable::Damaged(reason)
        }
    })
}

/// Replaces the state of `instance`. Unless the state `is_new`, it keeps the stored fields that `S`
/// does not have.
pub(super) fn write_state<S: SagaState>(
    instance: &mut SagaInstance,
    state: &S,
    is_new: bool,
) -> Result<(), ListenerError> {
    let json = state.state_to_json().map_err(|error| {
        ListenerError::dead_letter(format!(
            "cannot store the state of saga `{}`: {error}",
            S::NAME
        ))
    })?;

    // Check that the JSON can be read back. A NaN, for example, is written as `null`. Storing an
    // unreadable state would make every later message of the instance fail.
    S::read(S::VERSION, &json).map_err(|error| {
        let error = without_value(&error.to_string());
        ListenerError::dead_letter(format!(
            "cannot store the state of saga `{}`, because its JSON cannot be read back: {error}",
            S::NAME
        ))
    })?;

    let name = variant_name::<S>(&json);
    // The conversion from a former type drops fields on purpose.
    let json = if is_new || instance.version != S::VERSION {
        json
    } else {
        let rewrite = |json: &[u8]| S::read(S::VERSION, json).ok()?.state_to_json().ok();
        unknown_fields::restore(&instance.state, &json, rewrite).unwrap_or(json)
    };
    instance.set_state(S::VERSION, name, json);
    Ok(())
}

/// Returns the variant that `json` holds if `S` is an enum in serde's default representation, and
/// otherwise an empty string.
fn variant_name<S: JsonState>(json: &[u8]) -> String {
    let mut is_enum = false;
    _ = S::deserialize_state(EnumProbe(&mut is_enum));
    match json.split(|&byte| byte == b'"').nth(1) {
        Some(first_string) if is_enum => String::from_utf8_lossy(first_string).into_owned(),
        _ => String::new(),
    }
}

/// A deserializer without data, which records whether it was asked for an enum.
struct EnumProbe<'a>(&'a mut bool);

impl<'de> Deserializer<'de> for EnumProbe<'_> {
    type Error = ProbeError;

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, ProbeError> {
        Err(ProbeError::custom(""))
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        _: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, ProbeError> {
        *self.0 = true;
        self.deserialize_any(visitor)
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf option unit unit_struct
        newtype_struct seq tuple tuple_struct map struct identifier ignored_any
    }
}
