//! Reads the instances of a saga from outside its methods.

use std::fmt::{self, Display};
use std::marker::PhantomData;

use super::store::{SagaStore, Status};

use super::state::{SagaState, read_state};
use corriere_container::beans::{Bean, Beans};
use corriere_container::internal::BeansInternals;

/// A cloneable handle that reads the instances of the saga `S`, for example in an HTTP handler.
///
/// ```
/// // Needs Corriere's `postgres`, `mysql` or `sqlite` feature.
/// use corriere::Application;
/// use corriere::sql::{SagaError, SagaState, Sagas};
///
/// async fn is_done<S: SagaState>(
///     app: &Application,
///     order_id: u64,
/// ) -> Result<bool, SagaError> {
///     let instance = Sagas::<S>::new(app.beans())?.find(order_id).await?;
///     Ok(instance.is_some_and(|instance| instance.is_completed))
/// }
/// ```
pub struct Sagas<S> {
    store: Bean<SagaStore>,
    state: PhantomData<fn() -> S>,
}

/// A snapshot of a saga's instance, as of its last committed change.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct SagaSnapshot<S> {
    /// The state of the instance. An instance that has ended keeps its final state.
    pub state: S,
    /// Whether a method has completed the instance.
    pub is_completed: bool,
    /// Whether an operator has aborted the instance.
    pub is_aborted: bool,
}

/// The reason why an instance of a saga cannot be read.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SagaError {
    /// None of the saga's listeners is registered with the application. The value is the name of
    /// the saga.
    #[error("saga `{0}` was not started; pass its `DEFS` to `.listeners(…)`")]
    NotStarted(&'static str),
    /// The database is unavailable.
    #[error("cannot read the saga's instance")]
    Database(#[from] sqlx::Error),
    /// The stored state cannot be deserialized as the saga's type or as one of its former types.
    #[error("{0}")]
    State(String),
}

impl From<SagaError> for corriere_container::application::Error {
    fn from(error: SagaError) -> Self {
        Self::Database(error.into())
    }
}

impl<S: SagaState> Sagas<S> {
    /// Creates a handle from the beans of an application.
    ///
    /// # Errors
    /// Returns [`SagaError::NotStarted`] if the application does not have the saga.
    pub fn new(beans: &Beans) -> Result<Self, SagaError> {
        let has_saga =
            |store: &Bean<SagaStore>| store.sagas().iter().any(|(name, _)| *name == S::NAME);
        let store = beans
            .all::<SagaStore>()
            .find(has_saga)
            .ok_or(SagaError::NotStarted(S::NAME))?;
        Ok(Self {
            store,
            state: PhantomData,
        })
    }

    /// Reads the instance with the given `key`, without locking it.
    ///
    /// Returns `None` if the instance has not started, or if it has been deleted after the data
    /// source's `inbox_retention`. This method is cancel safe.
    ///
    /// # Errors
    /// Fails if the database is unavailable, or if this program cannot read the state.
    pub async fn find(&self, key: impl Display) -> Result<Option<SagaSnapshot<S>>, SagaError> {
        let key = key.to_string();
        let instance = match self.store.find(S::NAME, &key).await? {
            Some(instance) if instance.version > 0 => instance,
            _ => return Ok(None),
        };

        Ok(Some(SagaSnapshot {
            state: read_state(&instance).map_err(|error| SagaError::State(error.into_reason()))?,
            is_completed: instance.record.ending == Some(Status::Completed),
            is_aborted: instance.record.ending == Some(Status::Aborted),
        }))
    }
}

// Derived implementations would require the same traits of `S`.
impl<S> Clone for Sagas<S> {
    fn clone(&self) -> Self {
        Self {
            store: self.store.clone(),
            state: PhantomData,
        }
    }
}

impl<S> fmt::Debug for Sagas<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sagas").finish_non_exhaustive()
    }
}
