//! Type-erased bean instances.

use std::any::{Any, type_name};
use std::fmt;
use std::sync::Arc;

use corriere_templates::MessageConverter;
use futures_core::future::BoxFuture;

use super::close::Closer;
use super::{Bean, BeanRequest, CloseKind, CloseResult};
use crate::internal::BeanInternals;

/// A type-erased bean. Holds a `Bean<T>` handle for each type `T` that the bean can be injected as.
pub struct BeanInstance {
    type_name: &'static str,
    handles: Vec<TypedHandle>,
    closer: Option<Closer>,
}

struct TypedHandle {
    request: BeanRequest,
    /// The type-erased [`Bean`] handle. `request` identifies the bean's type.
    bean: Box<dyn Any + Send + Sync>,
    /// Downcasts `bean` and borrows its value. Returns `None` for a trait object.
    value: fn(&dyn Any) -> Option<&dyn Any>,
}

impl BeanInstance {
    /// Creates an instance that can be injected as `T`.
    pub fn new<T: Send + Sync + 'static>(bean: Bean<T>) -> Self {
        Self {
            type_name: type_name::<T>(),
            handles: Vec::new(),
            closer: None,
        }
        .and(bean)
    }

    /// Registers `bean` as the handle to use when this bean is injected as the additional type `T`.
    #[must_use]
    pub fn and<T: Send + Sync + 'static>(mut self, bean: Bean<T>) -> Self {
        self.handles.push(TypedHandle {
            request: BeanRequest::of::<T>(),
            bean: Box::new(bean),
            value: value::<T>,
        });
        self
    }

    /// Creates an instance that can be injected only as `dyn MessageConverter`.
    pub fn converter(converter: Bean<dyn MessageConverter>) -> Self {
        let request = BeanRequest::of::<dyn MessageConverter>();
        let handle = TypedHandle {
            request,
            bean: Box::new(converter),
            value: |_| None,
        };
        Self {
            type_name: (request.type_name)(),
            handles: vec![handle],
            closer: None,
        }
    }

    /// Allows the bean to be injected as the trait object `I`, in addition to its concrete type.
    /// Does nothing if `upcast` is `None`.
    #[must_use]
    pub fn and_interface<T, I: ?Sized + Send + Sync + 'static>(
        mut self,
        bean: &Bean<T>,
        upcast: Option<UpcastFn<T, I>>,
    ) -> Self {
        if let Some(upcast) = upcast {
            let bean = Box::new(Bean::from(upcast(bean.clone().into_arc())));
            self.handles.push(TypedHandle {
                request: BeanRequest::of::<I>(),
                bean,
                value: |_| None,
            });
        }
        self
    }

    /// Sets the function that closes the bean at shutdown.
    #[must_use]
    pub fn closed_by<T: Send + Sync + 'static>(
        mut self,
        bean: Bean<T>,
        kind: CloseKind,
        close: fn(Bean<T>) -> BoxFuture<'static, CloseResult>,
    ) -> Self {
        self.closer = Some(Closer::new(bean, kind, close));
        self
    }

    pub(crate) fn type_name(&self) -> &'static str {
        self.type_name
    }

    /// Returns the types that the bean can be injected as.
    pub(crate) fn provided_types(&self) -> impl Iterator<Item = BeanRequest> {
        self.handles.iter().map(|handle| handle.request)
    }

    pub(crate) fn downcast<T: ?Sized + 'static>(&self) -> Option<Bean<T>> {
        self.handles
            .iter()
            .find_map(|handle| handle.bean.downcast_ref::<Bean<T>>())
            .cloned()
    }

    /// Returns a clone of the bean's value, or a shared handle if `T` is `Bean<_>`. Returns `None`
    /// if the bean has a different type.
    #[must_use]
    pub fn cloned<T: Clone + 'static>(&self) -> Option<T> {
        let shared = self
            .handles
            .iter()
            .find_map(|handle| handle.bean.downcast_ref::<T>());
        let mut values = self
            .handles
            .iter()
            .filter_map(|handle| (handle.value)(&*handle.bean));
        shared
            .or_else(|| values.find_map(|value| value.downcast_ref::<T>()))
            .cloned()
    }

    pub(super) fn closer(&self) -> Option<&Closer> {
        self.closer.as_ref()
    }
}

/// Borrows the value inside a type-erased `Bean<T>`.
fn value<T: 'static>(bean: &dyn Any) -> Option<&dyn Any> {
    let bean: &T = bean.downcast_ref::<Bean<T>>()?;
    Some(bean)
}

impl fmt::Debug for BeanInstance {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("BeanInstance")
            .field(&self.type_name)
            .finish()
    }
}

/// A function that converts a bean of type `T` to the trait object type `I`. See
/// [`Upcast::upcast`](super::Upcast::upcast).
pub type UpcastFn<T, I> = fn(Arc<T>) -> Arc<I>;
