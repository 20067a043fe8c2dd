//! The bean registry.

use std::any::type_name;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use corriere_core::nearest::nearest;
use corriere_core::panic::catch_panic_sync;
use easy_ext::ext;
use tokio::time::{Instant, timeout};

use super::argument::{Choice, choose};
use super::{Bean, BeanArgument, BeanError, BeanInstance};

/// The name of a bean.
pub type BeanName = Arc<str>;

/// The minimum time that each bean's close method is given, even if the timeout for closing all
/// beans has already expired.
const MIN_CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// The registry of an application's beans.
///
/// Beans are dropped in reverse creation order, so each bean outlives its dependents.
#[derive(Default)]
pub struct Beans {
    entries: Vec<Entry>,
}

struct Entry {
    name: BeanName,
    bean: Arc<BeanInstance>,
}

impl Beans {
    /// Creates an empty registry.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Registers a bean under the given name.
    ///
    /// # Errors
    /// Returns [`BeanError::NameInUse`] if another bean has the same name.
    pub fn add<T: Send + Sync + 'static>(
        &mut self,
        name: impl Into<Arc<str>>,
        bean: Bean<T>,
    ) -> Result<(), BeanError> {
        let name = name.into();
        if let Some(existing) = self.entries.iter().find(|entry| entry.name == name) {
            return Err(BeanError::NameInUse {
                name: name.to_string(),
                type_name: existing.bean.type_name(),
            });
        }

        self.push(name, Arc::new(BeanInstance::new(bean)));
        Ok(())
    }

    /// Adds a bean without checking for a duplicate name, and returns its index.
    pub(super) fn push(&mut self, name: BeanName, bean: Arc<BeanInstance>) -> usize {
        self.entries.push(Entry { name, bean });
        self.entries.len() - 1
    }

    /// Returns the names and instances of all beans, in creation order.
    pub(crate) fn instances(&self) -> impl Iterator<Item = (&str, &Arc<BeanInstance>)> {
        self.entries.iter().map(|entry| (&*entry.name, &entry.bean))
    }

    pub(super) fn at(&self, index: usize) -> Option<Arc<BeanInstance>> {
        self.entries.get(index).map(|entry| Arc::clone(&entry.bean))
    }

    /// Returns the only bean of type `T`.
    ///
    /// # Errors
    /// Returns [`BeanError::NoSuchType`] if no bean has that type, or [`BeanError::Ambiguous`] if
    /// several do.
    pub fn get<T: ?Sized + Send + Sync + 'static>(&self) -> Result<Bean<T>, BeanError> {
        self.for_argument(None)
    }

    /// Returns the bean with the given name.
    ///
    /// # Errors
    /// Returns [`BeanError::NoSuchName`] if the bean does not exist, or [`BeanError::TypeMismatch`]
    /// if it is not a `T`.
    pub fn named<T: ?Sized + Send + Sync + 'static>(
        &self,
        name: &str,
    ) -> Result<Bean<T>, BeanError> {
        let entry = self.existing(name)?;
        entry
            .bean
            .downcast::<T>()
            .ok_or_else(|| entry.type_mismatch(type_name::<T>()))
    }

    /// Returns a clone of the named bean, or a shared handle if `T` is `Bean<_>`.
    ///
    /// # Errors
    /// See [`Beans::named`].
    pub(crate) fn cloned<T: Clone + 'static>(&self, name: &str) -> Result<T, BeanError> {
        let entry = self.existing(name)?;
        entry
            .bean
            .cloned::<T>()
            .ok_or_else(|| entry.type_mismatch(inner_type_name::<T>()))
    }

    /// Returns a clone of the only bean of type `T`, or a shared handle if `T` is `Bean<_>`.
    ///
    /// # Errors
    /// See [`Beans::get`].
    pub(crate) fn cloned_by_type<T: Clone + 'static>(&self) -> Result<T, BeanError> {
        self.select(None, inner_type_name::<T>(), BeanInstance::cloned::<T>)
    }

    /// Returns `name: type` for every bean, in creation order.
    #[must_use]
    pub(crate) fn descriptions(&self) -> Vec<String> {
        self.entries
            .iter()
            .map(|entry| format!("`{}: {}`", entry.name, entry.bean.type_name()))
            .collect()
    }

    /// Closes the beans one at a time, in reverse creation order. If a close method fails, panics
    /// or times out, the failure is logged and the remaining beans are still closed.
    pub(crate) async fn close(&self, total_timeout: Duration) {
        let deadline = Instant::now() + total_timeout;
        for Entry { name, bean } in self.entries.iter().rev() {
            let Some(closer) = bean.closer() else {
                continue;
            };
            let left = deadline
                .saturating_duration_since(Instant::now())
                .max(MIN_CLOSE_TIMEOUT);
            let type_name = bean.type_name();

            match timeout(left, closer.close()).await {
                Ok(Ok(Ok(()))) => tracing::debug!(bean = %name, type_name, "bean closed"),
                Ok(Ok(Err(error))) => {
                    tracing::error!(bean = %name, type_name, error, "failed to close bean");
                }
                Ok(Err(panic)) => {
                    tracing::error!(bean = %name, type_name, panic, "bean panicked on close");
                }
                Err(_) => {
                    tracing::error!(bean = %name, type_name, timeout = ?left, "timed out closing bean");
                }
            }
        }
    }

    #[inline]
    fn select<R>(
        &self,
        argument: Option<&str>,
        type_name: &'static str,
        extract: impl Fn(&BeanInstance) -> Option<R>,
    ) -> Result<R, BeanError> {
        let matching = self
            .entries
            .iter()
            .filter_map(|entry| Some((&*entry.name, extract(&entry.bean)?)));
        match choose(argument, matching) {
            Choice::One(bean) => Ok(bean),
            Choice::None => Err(BeanError::NoSuchType {
                type_name,
                known: self.descriptions(),
                missing_file: None,
            }),
            Choice::Ambiguous(names) => Err(BeanError::Ambiguous { type_name, names }),
        }
    }

    fn existing(&self, name: &str) -> Result<&Entry, BeanError> {
        let found = self.entries.iter().find(|entry| &*entry.name == name);
        found.ok_or_else(|| BeanError::NoSuchName {
            name: name.to_owned(),
            nearest: nearest(name, self.entries.iter().map(|entry| &*entry.name))
                .map(str::to_owned),
            known: self.descriptions(),
            missing_file: None,
        })
    }
}

/// The methods of [`Beans`] that only Corriere's own crates call.
#[ext(BeansInternals)]
pub impl Beans {
    /// Returns all beans of type `T`, in creation order.
    fn all<T: ?Sized + 'static>(&self) -> impl Iterator<Item = Bean<T>> {
        self.entries
            .iter()
            .filter_map(|entry| entry.bean.downcast())
    }

    /// Returns all beans of type `T` with their names, in creation order.
    fn all_named<T: ?Sized + 'static>(&self) -> impl Iterator<Item = (&str, Bean<T>)> {
        self.entries
            .iter()
            .filter_map(|entry| Some((&*entry.name, entry.bean.downcast()?)))
    }

    /// Returns the bean to inject into an argument of type `Bean<T>`. If several beans have type
    /// `T`, selects the bean whose name equals `argument`.
    ///
    /// # Errors
    /// Returns [`BeanError::NoSuchType`] if no bean has type `T`, or [`BeanError::Ambiguous`] if
    /// several do and none has the argument's name.
    fn for_argument<T: ?Sized + Send + Sync + 'static>(
        &self,
        argument: Option<&str>,
    ) -> Result<Bean<T>, BeanError> {
        self.select(argument, type_name::<T>(), BeanInstance::downcast::<T>)
    }

    /// Checks that the beans requested by `argument` can be resolved.
    ///
    /// # Errors
    /// See [`Beans::named`] for requests by name, and [`Beans::for_argument`] otherwise.
    fn check(&self, argument: &BeanArgument) -> Result<(), BeanError> {
        for request in argument.requests {
            let type_name = (request.type_name)();
            let provides = |bean: &BeanInstance| {
                bean.provided_types()
                    .any(|provided| provided == *request)
                    .then_some(())
            };

            match argument.bean {
                Some(name) => {
                    let entry = self.existing(name)?;
                    provides(&entry.bean).ok_or_else(|| entry.type_mismatch(type_name))?;
                }
                None => self.select(argument.name, type_name, provides)?,
            }
        }

        Ok(())
    }
}

impl Entry {
    fn type_mismatch(&self, expected: &'static str) -> BeanError {
        BeanError::TypeMismatch {
            name: self.name.to_string(),
            expected,
            found: self.bean.type_name(),
        }
    }
}

/// Returns the type name of `T` without any `Bean<_>` wrapper.
fn inner_type_name<T>() -> &'static str {
    let full_name = type_name::<T>();
    let inner = full_name
        .strip_prefix("corriere_container::beans::Bean<")
        .and_then(|rest| rest.strip_suffix('>'));
    inner.unwrap_or(full_name)
}

impl Drop for Beans {
    fn drop(&mut self) {
        while let Some(Entry { name, bean }) = self.entries.pop() {
            let type_name = bean.type_name();
            // Keep dropping the remaining beans after a panic.
            if let Err(panic) = catch_panic_sync(|| drop(bean)) {
                tracing::error!(bean = %name, type_name, panic, "bean panicked on drop");
            }
        }
    }
}

impl fmt::Debug for Beans {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let entries = self
            .entries
            .iter()
            .map(|entry| (&entry.name, entry.bean.type_name()));
        f.debug_map().entries(entries).finish()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use super::*;

    #[derive(Debug)]
    struct Mailer {
        host: &'static str,
    }

    #[derive(Clone, Debug, PartialEq)]
    struct Template(u8);

    fn beans() -> Beans {
        let mut beans = Beans::new();
        beans
            .add("mailer", Bean::new(Mailer { host: "smtp" }))
            .unwrap();
        beans.add("orders", Bean::new(Template(1))).unwrap();
        beans.add("emails", Bean::new(Template(2))).unwrap();
        beans
    }

    #[test]
    fn beans_can_be_looked_up_by_type_and_by_name() {
        let beans = beans();
        assert_eq!(beans.get::<Mailer>().unwrap().host, "smtp");
        assert_eq!(*beans.named::<Template>("emails").unwrap(), Template(2));
        assert_eq!(beans.cloned::<Template>("orders").unwrap(), Template(1));
        assert_eq!(beans.cloned::<Bean<Mailer>>("mailer").unwrap().host, "smtp");
    }

    #[test]
    fn lookup_errors_list_available_beans() {
        let beans = beans();
        let text = |error: BeanError| {
            error
                .to_string()
                .replace("corriere_container::beans::registry::tests::", "")
        };
        assert_eq!(
            text(beans.get::<u64>().unwrap_err()),
            "no bean of type `u64`; available: `mailer: Mailer`, `orders: Template`, `emails: Template`"
        );
        assert_eq!(
            text(beans.get::<Template>().unwrap_err()),
            "2 beans have type `Template`: `orders`, `emails`; select one by name"
        );
        assert_eq!(
            text(beans.named::<Mailer>("maler").unwrap_err()),
            "no bean named `maler` (did you mean `mailer`?); available: `mailer: Mailer`, `orders: \
             Template`, `emails: Template`"
        );
        assert_eq!(
            text(beans.cloned::<String>("mailer").unwrap_err()),
            "bean `mailer` has type `Mailer`, expected `alloc::string::String`"
        );
    }

    #[test]
    fn adding_a_bean_with_a_duplicate_name_fails() {
        let error = beans().add("mailer", Bean::new(1_u8)).unwrap_err();
        assert!(matches!(error, BeanError::NameInUse { name, .. } if name == "mailer"));
    }

    #[test]
    fn beans_are_dropped_in_reverse_registration_order() {
        struct DropRecorder(u8, Arc<Mutex<Vec<u8>>>);
        impl Drop for DropRecorder {
            fn drop(&mut self) {
                self.1.lock().unwrap().push(self.0);
            }
        }
        let dropped = Arc::new(Mutex::new(Vec::new()));
        let mut beans = Beans::new();
        for number in 1..=3 {
            beans
                .add(
                    number.to_string(),
                    Bean::new(DropRecorder(number, dropped.clone())),
                )
                .unwrap();
        }
        drop(beans);
        assert_eq!(*dropped.lock().unwrap(), [3, 2, 1]);
    }
}
