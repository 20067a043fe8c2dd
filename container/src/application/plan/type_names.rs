//! Resolves the bean and converter type names used in the configuration.

use corriere_config::internal::{ConfigErrorInternals, LocationErrorInternals};
use corriere_templates::ConverterType;

use crate::beans::BeanType;
use crate::config::{ConfigError, Setting, unknown_name};

/// Checks that exactly one Rust type is registered under the type name in `named`. `registered`
/// yields (registered name, Rust type) pairs.
pub(super) fn check_type_name(
    kind: &'static str,
    named: &Setting<String>,
    registered: impl Iterator<Item = (&'static str, &'static str)>,
) -> Result<(), ConfigError> {
    let registered: Vec<_> = registered.collect();
    let mut rust_types: Vec<_> = registered
        .iter()
        .filter(|(name, _)| *name == named.value)
        .map(|(_, rust_type)| format!("`{rust_type}`"))
        .collect();
    // Sort for a stable error message, because types are registered in unspecified link order.
    rust_types.sort();

    match rust_types.len() {
        1 => Ok(()),
        0 => {
            let mut known: Vec<_> = registered
                .iter()
                .map(|(name, _)| (*name).to_owned())
                .collect();
            known.sort();
            known.dedup();
            Err(unknown_name(kind, named, known))
        }
        _ => {
            let expected = || {
                format!(
                    "an unambiguous {kind}; the name is shared by {}",
                    rust_types.join(" and ")
                )
            };
            Err(named.location.error(expected, |location| {
                ConfigError::duplicate_type_name(
                    location,
                    kind,
                    named.value.clone(),
                    rust_types.clone(),
                )
            }))
        }
    }
}

/// Returns the configuration name and the Rust type name of every registered message converter
/// type.
pub(super) fn converter_types() -> impl Iterator<Item = (&'static str, &'static str)> {
    let plain = ConverterType::all().map(|found| (found.name, (found.rust_type)()));
    let beans = BeanType::all().filter(|found| found.is_converter());
    plain.chain(beans.map(|found| (found.name, (found.bean.type_name)())))
}
