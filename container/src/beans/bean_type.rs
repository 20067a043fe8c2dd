//! Registry of the bean types that the `type` key of a `[beans.NAME]` configuration table can refer to.

use std::marker::PhantomData;
use std::sync::Arc;

use corriere_templates::MessageConverter;

use super::{Bean, BeanArgument, BeanBuildError, BeanConstructor, BeanRequest, BeanSettings};

/// A bean type that `#[corriere::bean]` registers for use in `[beans.NAME] type = "…"`.
///
/// Message converter types can also be used in `[message_converters.NAME]`.
#[derive(Debug)]
pub struct BeanType {
    /// The type name used in the configuration.
    pub name: &'static str,
    /// The Rust type of the bean.
    pub bean: BeanRequest,
    /// Whether the type implements `MessageConverter`.
    pub is_converter: bool,
    /// The constructor's arguments.
    pub arguments: &'static [BeanArgument],
    /// Parses a bean's configuration and returns its constructor without calling it.
    pub prepare: fn(BeanSettings) -> Result<BeanConstructor, BeanBuildError>,
}

inventory::collect!(BeanType);

impl BeanType {
    /// Returns all bean types linked into the program, in unspecified order.
    pub(crate) fn all() -> impl Iterator<Item = &'static Self> {
        inventory::iter::<Self>.into_iter()
    }

    /// Returns the Rust types that a bean of this type can be injected as.
    pub(crate) fn provided_types(&self) -> Vec<BeanRequest> {
        let converter = self.is_converter.then(BeanRequest::of::<dyn MessageConverter>);
        std::iter::once(self.bean).chain(converter).collect()
    }
}

/// Function that casts a bean to a message converter.
pub type AsConverter<T> = fn(Bean<T>) -> Bean<dyn MessageConverter>;

/// Compile-time probe for whether `T` implements `MessageConverter`.
#[derive(Debug)]
pub struct ConverterProbe<T>(PhantomData<T>);

impl<T: MessageConverter> ConverterProbe<T> {
    /// The function that casts a `Bean<T>` to a `Bean<dyn MessageConverter>`.
    pub const AS_CONVERTER: Option<AsConverter<T>> =
        Some(|bean| Bean::from(bean.into_arc() as Arc<dyn MessageConverter>));
}

/// Fallback trait that supplies the result of [`ConverterProbe`] for types that do not implement
/// `MessageConverter`.
pub trait NoConverter {
    /// The probed type.
    type Value;

    /// Always `None`, because the type cannot be cast to a message converter.
    const AS_CONVERTER: Option<AsConverter<Self::Value>> = None;
}

impl<T> NoConverter for ConverterProbe<T> {
    type Value = T;
}
