//! Registry of the bean types that the `type` key of a `[beans.NAME]` configuration table can refer
//! to.

use std::marker::PhantomData;
use std::sync::Arc;

use corriere_templates::MessageConverter;

use super::instance::UpcastFn;
use super::{BeanArgument, BeanBuildError, BeanConstructor, BeanRequest, BeanSettings};

/// A bean type that `#[corriere::bean]` registers for use in `[beans.NAME] type = "…"`.
///
/// Message converter types can also be used in `[message_converters.NAME]`.
#[derive(Debug)]
pub struct BeanType {
    /// The type name used in the configuration.
    pub name: &'static str,
    /// Identifies the bean's Rust type. An argument that requests this type can be injected with
    /// the bean.
    pub bean: BeanRequest,
    /// The trait objects that the bean can be injected as. There is one entry per framework trait,
    /// such as `MessageConverter`. An entry is `None` if the bean type does not implement that
    /// trait.
    pub interfaces: &'static [Option<BeanRequest>],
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
        std::iter::once(self.bean)
            .chain(self.interfaces.iter().flatten().copied())
            .collect()
    }

    pub(crate) fn is_converter(&self) -> bool {
        self.interfaces
            .contains(&Some(BeanRequest::of::<dyn MessageConverter>()))
    }
}

/// Converts a bean to the trait object type `I`, such as `dyn MessageConverter`.
pub trait Upcast<I: ?Sized>: Send + Sync + 'static {
    /// Returns the bean as a trait object.
    fn upcast(this: Arc<Self>) -> Arc<I>;
}

impl<T: MessageConverter> Upcast<dyn MessageConverter> for T {
    fn upcast(this: Arc<Self>) -> Arc<dyn MessageConverter> {
        this
    }
}

/// Detects at compile time whether `T` can be converted to the trait object type `I`.
#[derive(Debug)]
pub struct InterfaceProbe<T, I: ?Sized>(PhantomData<UpcastFn<T, I>>);

impl<T: Upcast<I>, I: ?Sized + 'static> InterfaceProbe<T, I> {
    /// The `BeanRequest` for the trait object type `I`, which the bean can be injected as.
    pub const REQUEST: Option<BeanRequest> = Some(BeanRequest::of::<I>());

    /// The function that converts the bean to the trait object `I`.
    pub const UPCAST: Option<UpcastFn<T, I>> = Some(T::upcast);
}

/// Provides fallback values for the constants of [`InterfaceProbe`] when `T` cannot be converted to
/// the trait object type `I`.
pub trait NoInterface<T, I: ?Sized> {
    /// Always `None`, because the bean cannot be injected as `I`.
    const REQUEST: Option<BeanRequest> = None;

    /// Always `None`, because the bean cannot be converted to `I`.
    const UPCAST: Option<UpcastFn<T, I>> = None;
}

impl<T, I: ?Sized> NoInterface<T, I> for InterfaceProbe<T, I> {}
