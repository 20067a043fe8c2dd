//! The admin API and web console of the Corriere broker.
