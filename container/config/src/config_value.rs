//! The value of a key that is set in code.

use std::borrow::Cow;
use std::fmt;
use std::path::Path;

use config::ValueKind;

/// A configuration value that you pass to one of the `set` methods.
///
/// The value can be a string, a boolean, a number, a path, or a `Vec` of these types. Write a
/// duration or a size as a string with its unit, such as `"30s"`.
///
/// The `Debug` output omits the value, because it may be secret.
#[derive(Clone)]
pub struct ConfigValue(pub(crate) ValueKind);

macro_rules! from {
    ($($source:ty),* => $stored:ty) => {$(
        impl From<$source> for ConfigValue {
            fn from(value: $source) -> Self {
                Self(<$stored>::from(value).into())
            }
        }
    )*};
}

from!(&str, &String, String, Cow<'_, str> => String);
from!(bool => bool);
from!(i8, i16, i32, i64 => i64);
from!(u8, u16, u32, u64 => u64);
from!(f32, f64 => f64);

/// Startup fails if the path is not valid Unicode.
impl From<&Path> for ConfigValue {
    fn from(path: &Path) -> Self {
        Self(path.to_str().into())
    }
}

impl From<usize> for ConfigValue {
    fn from(value: usize) -> Self {
        Self::from(value as u64)
    }
}

impl<T: Into<Self>> From<Vec<T>> for ConfigValue {
    fn from(items: Vec<T>) -> Self {
        let items: Vec<ValueKind> = items.into_iter().map(|item| item.into().0).collect();
        Self(items.into())
    }
}

impl fmt::Debug for ConfigValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ConfigValue").finish_non_exhaustive()
    }
}

/// Converts `value` to the text that a listener's definition stores. A list becomes a JSON array.
#[must_use]
pub fn setting_text(value: ConfigValue) -> String {
    match value.0 {
        ValueKind::Array(items) => {
            serde_json::Value::from_iter(items.iter().map(ToString::to_string)).to_string()
        }
        scalar => scalar.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_booleans_and_lists_become_the_text_of_a_setting() {
        assert_eq!(setting_text("1-8".into()), "1-8");
        assert_eq!(setting_text(8.into()), "8");
        assert_eq!(setting_text(false.into()), "false");
        assert_eq!(setting_text(vec!["a,b", "c"].into()), r#"["a,b","c"]"#);
    }
}
