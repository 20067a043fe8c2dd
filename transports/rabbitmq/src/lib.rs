//! RabbitMQ provider for Corriere.
