//! Beans: singletons that are injected into listeners and other beans, by type or by name.
//!
//! `graph` resolves dependencies and the creation order, `instantiate` calls the constructors, and
//! `registry` owns the instances. A bean is created after its dependencies, and is closed and
//! dropped before them.

mod argument;
mod bean_type;
mod close;
mod constructor;
mod error;
mod graph;
mod instance;
mod instantiate;
mod names;
pub(crate) mod registry;
mod settings;
mod settings_error;
mod settings_reader;
mod wiring_error;

use std::any::{TypeId, type_name};
use std::fmt;
use std::ops::Deref;
use std::sync::Arc;

use easy_ext::ext;

pub use argument::BeanArgument;
pub use bean_type::{BeanType, InterfaceProbe, NoInterface, Upcast};
pub use close::{
    CloseError, CloseKind, CloseOutput, CloseProbe, CloseResult, IntoCloseResult, NotAsync,
    SyncClose,
};
pub use constructor::{
    ArgumentBeans, ArgumentProbe, BeanArgumentKind, BeanConstructor, ConstructorArgument,
    ConstructorOutput, IntoBean, NoBean, NoConfiguration, SelectBeanVia, via,
};
pub use error::{BeanBuildError, BeanError};
pub(crate) use graph::{Dependency, Dependent, Node, Wiring, wire};
pub use instance::{BeanInstance, UpcastFn};
pub(crate) use instantiate::{BeanDefinition, Source, instantiate, prepare};
pub(crate) use names::default_bean_name;
pub use registry::{BeanName, Beans};
pub use wiring_error::{BeanOwner, InjectionPoint, WiringError, WiringStep};

pub use settings::BeanSettings;

/// A handle to a *bean*: a value that the application shares, such as a database pool or a mailer.
///
/// The handle dereferences to the value. All clones of a handle refer to the same value.
///
/// A `Bean<T>` argument of a listener or bean constructor is resolved by type at startup. If
/// several beans have that type, the bean with the same name as the argument is used. Put
/// `#[bean("name")]` on the argument to select a bean explicitly. Message converters are also
/// available as `Bean<dyn MessageConverter>`.
///
/// ```
/// use corriere::prelude::*;
///
/// struct Prices {
///     per_item: u64,
/// }
///
/// #[corriere::main]
/// async fn main() -> Result<(), Error> {
///     let quote = ListenerDef::new("quote", async |items: u64, prices: Bean<Prices>| {
///         items * prices.per_item
///     });
///     let builder = Application::without_config().bean(Prices { per_item: 5 });
///     let app = builder.add_listener(quote.queue("quotes")).start().await?;
///
///     let total: u64 = app
///         .template()?
///         .to("quotes")
///         .convert_send_and_receive(&3)
///         .await?;
///     assert_eq!(total, 15);
///     Ok(())
/// }
/// ```
pub struct Bean<T: ?Sized>(Arc<T>);

impl<T> Bean<T> {
    /// Wraps a value in a bean handle.
    #[must_use]
    pub fn new(value: T) -> Self {
        Self(Arc::new(value))
    }
}

/// The methods of [`Bean`] that only Corriere's own crates call.
#[ext(BeanInternals)]
#[doc(hidden)]
pub impl<T: ?Sized> Bean<T> {
    fn into_arc(self) -> Arc<T> {
        self.0
    }
}

impl<T: ?Sized> From<Arc<T>> for Bean<T> {
    fn from(value: Arc<T>) -> Self {
        Self(value)
    }
}

impl<T: ?Sized> Clone for Bean<T> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<T: ?Sized> Deref for Bean<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

impl<T: ?Sized + fmt::Debug> fmt::Debug for Bean<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Bean").field(&&*self.0).finish()
    }
}

impl<T: ?Sized + fmt::Display> fmt::Display for Bean<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The type of a requested bean, used to validate dependencies at startup.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct BeanRequest {
    /// Returns the type name, for error messages.
    pub type_name: fn() -> &'static str,
    /// A function that returns the `TypeId` of the requested bean type.
    pub type_id: fn() -> TypeId,
}

impl BeanRequest {
    /// Creates a request for a `Bean<T>`.
    #[must_use]
    pub const fn of<T: ?Sized + 'static>() -> Self {
        Self {
            type_name: type_name::<T>,
            type_id: TypeId::of::<T>,
        }
    }
}

impl PartialEq for BeanRequest {
    fn eq(&self, other: &Self) -> bool {
        (self.type_id)() == (other.type_id)()
    }
}

impl Eq for BeanRequest {}
