//! AMQP 1.0 acceptor for Corriere.
