//! SQL message store, transactional outbox and inbox for Corriere.
