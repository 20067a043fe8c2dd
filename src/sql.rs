//! Send messages in a database transaction with the outbox ([`SendInTransaction`]), and process each message once
//! with the [`Inbox`]. A [`saga`](macro@crate::saga) builds on both.

#[cfg(feature = "postgres")]
pub use corriere_sql::UsePgPool;
pub use corriere_sql::saga::{
    Deadline, Saga, SagaError, SagaSend, SagaSnapshot, SagaState, SagaTimeout, Sagas,
};
pub use corriere_sql::{
    BeginWrite, Dialect, Driver, Inbox, Outbox, OutboxStatus, SendInTransaction, SendStatement,
    SqlConnection, sqlx,
};
