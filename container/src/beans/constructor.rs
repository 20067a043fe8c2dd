//! Argument and return types of `#[corriere::bean]` constructors.
//!
//! The macro identifies these types through trait resolution rather than by name, so that it also
//! recognizes type aliases.

use std::collections::VecDeque;
use std::error::Error as StdError;
use std::marker::PhantomData;
use std::sync::Arc;

use futures_core::future::BoxFuture;
use serde::de::DeserializeOwned;

use super::{Bean, BeanBuildError, BeanError, BeanInstance, BeanRequest, BeanSettings};

/// A closure that creates a bean from its dependencies. The closure captures the bean's parsed
/// configuration.
pub type BeanConstructor = Box<
    dyn FnOnce(ArgumentBeans) -> BoxFuture<'static, Result<BeanInstance, BeanBuildError>> + Send,
>;

/// A constructor's dependencies, in argument order.
#[derive(Debug)]
pub struct ArgumentBeans(VecDeque<Arc<BeanInstance>>);

impl ArgumentBeans {
    pub(super) fn new(beans: impl IntoIterator<Item = Arc<BeanInstance>>) -> Self {
        Self(beans.into_iter().collect())
    }

    /// Removes and returns the next dependency.
    ///
    /// # Errors
    /// Fails if no dependency is left or the next dependency is not a `T`.
    pub fn take<T: ?Sized + 'static>(&mut self) -> Result<Bean<T>, BeanBuildError> {
        let bean = self.0.pop_front().and_then(|bean| bean.downcast::<T>());
        let type_name = std::any::type_name::<T>();
        Ok(bean.ok_or_else(|| BeanError::NoSuchType {
            type_name,
            known: Vec::new(),
            missing_file: None,
        })?)
    }
}

/// A bean constructor argument: another bean, or the bean's configuration. `Via` is a marker type
/// that distinguishes the two cases.
#[diagnostic::on_unimplemented(
    message = "`{Self}` cannot be used as a bean constructor argument",
    label = "expected a bean or a deserializable configuration type",
    note = "use `Bean<T>` to inject another bean",
    note = "a configuration type is read from `[beans.NAME]`; it must derive `serde::Deserialize` and be \
         `Send`"
)]
pub trait ConstructorArgument<Via>: Sized {
    /// Parses the configuration, if any, and returns a closure that builds the argument. The
    /// closure is called after the bean's dependencies have been created.
    ///
    /// # Errors
    /// Fails if the configuration is invalid.
    fn prepare(
        settings: BeanSettings,
    ) -> Result<
        impl FnOnce(&mut ArgumentBeans) -> Result<Self, BeanBuildError> + Send + 'static,
        BeanBuildError,
    >;
}

/// Marker types that select a [`ConstructorArgument`] implementation.
pub mod via {
    /// Marker type for a constructor argument that receives another bean.
    #[derive(Clone, Copy, Debug)]
    pub enum Bean {}

    /// Marker type for a constructor argument that receives the bean's configuration.
    #[derive(Clone, Copy, Debug)]
    pub enum Configuration {}

    /// Marks an argument that is neither a bean nor the bean's configuration. `ConstructorArgument`
    /// is deliberately not implemented for this marker, so that such an argument causes a clear
    /// compile error.
    #[derive(Clone, Copy, Debug)]
    pub enum Neither {}
}

#[diagnostic::do_not_recommend]
impl<T: DeserializeOwned + Send + 'static> ConstructorArgument<via::Configuration> for T {
    fn prepare(
        settings: BeanSettings,
    ) -> Result<
        impl FnOnce(&mut ArgumentBeans) -> Result<Self, BeanBuildError> + Send + 'static,
        BeanBuildError,
    > {
        let parsed = settings.read()?;
        Ok(move |_: &mut ArgumentBeans| Ok(parsed))
    }
}

impl<T: ?Sized + Send + Sync + 'static> ConstructorArgument<via::Bean> for Bean<T> {
    fn prepare(
        _settings: BeanSettings,
    ) -> Result<
        impl FnOnce(&mut ArgumentBeans) -> Result<Self, BeanBuildError> + Send + 'static,
        BeanBuildError,
    > {
        Ok(ArgumentBeans::take::<T>)
    }
}

/// Compile-time probe that determines whether a constructor argument is another bean or the bean's
/// configuration.
#[derive(Debug)]
pub struct ArgumentProbe<T>(PhantomData<T>);

impl<T: ?Sized + 'static> ArgumentProbe<Bean<T>> {
    /// Always `true`, because the argument is a bean.
    pub const IS_BEAN: bool = true;

    /// The requested bean type.
    pub const BEANS: &'static [BeanRequest] = &[BeanRequest::of::<T>()];
}

impl<T: DeserializeOwned + Send + 'static> ArgumentProbe<T> {
    /// `true`, because the argument is the bean's configuration.
    pub const IS_CONFIGURATION: bool = true;
}

/// Fallback trait that supplies the default constants of [`ArgumentProbe`] when the argument is not
/// a bean.
pub trait NoBean {
    /// Always `false`, because the argument is not a bean.
    const IS_BEAN: bool = false;

    /// Always empty, because the argument requests no beans.
    const BEANS: &'static [BeanRequest] = &[];
}

/// Fallback trait that supplies `IS_CONFIGURATION` for an [`ArgumentProbe`] whose type cannot be
/// deserialized as a bean's configuration.
pub trait NoConfiguration {
    /// Always `false`, because the argument is not the bean's configuration.
    const IS_CONFIGURATION: bool = false;
}

impl<T> NoBean for ArgumentProbe<T> {}
impl<T> NoConfiguration for ArgumentProbe<T> {}

/// The result of [`ArgumentProbe`], encoded as a type: whether a constructor argument is a bean or
/// configuration.
#[derive(Debug)]
pub enum BeanArgumentKind<const IS_BEAN: bool, const IS_CONFIGURATION: bool> {}

/// Chooses how a constructor argument is supplied, by mapping its [`BeanArgumentKind`] to the
/// marker type that selects a [`ConstructorArgument`] implementation.
pub trait SelectBeanVia {
    /// The marker type that selects the `ConstructorArgument` implementation for the argument.
    type Via;
}

impl SelectBeanVia for BeanArgumentKind<true, false> {
    type Via = via::Bean;
}

impl SelectBeanVia for BeanArgumentKind<false, true> {
    type Via = via::Configuration;
}

impl SelectBeanVia for BeanArgumentKind<false, false> {
    type Via = via::Neither;
}

/// Maps a constructor's return type, either `T` or `Result<T, E>`, to the bean type `T`.
pub trait ConstructorOutput<const IS_RESULT: bool> {
    /// The bean type.
    type Bean;
}

impl<T> ConstructorOutput<false> for T {
    type Bean = T;
}

impl<T, E> ConstructorOutput<true> for Result<T, E> {
    type Bean = T;
}

/// Valid return types of a bean constructor: `T` or `Result<T, E>`.
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not a valid return type for this `#[corriere::bean]` constructor",
    label = "expected the bean type `T`, or `Result<T, E>` where `E: std::error::Error + Send + Sync + 'static`"
)]
pub trait IntoBean<T> {
    /// Converts the return value into a bean.
    ///
    /// # Errors
    /// Returns [`BeanBuildError::Constructor`] if the constructor failed.
    fn into_bean(self) -> Result<Bean<T>, BeanBuildError>;
}

impl<T> IntoBean<T> for T {
    fn into_bean(self) -> Result<Bean<T>, BeanBuildError> {
        Ok(Bean::new(self))
    }
}

impl<T, E> IntoBean<T> for Result<T, E>
where
    E: Into<Box<dyn StdError + Send + Sync>>,
{
    fn into_bean(self) -> Result<Bean<T>, BeanBuildError> {
        self.map(Bean::new)
            .map_err(|error| BeanBuildError::Constructor(error.into()))
    }
}
