//! Errors about a Cargo feature of `corriere` that the program was built without.

/// Returns the part of an error message that says that `feature` is required.
///
/// The text includes the line to add to `Cargo.toml`. The caller supplies the subject of the
/// sentence.
#[must_use]
pub fn required(feature: &str) -> String {
    format!(
        "requires the `{feature}` feature; add it in Cargo.toml: \
         corriere = {{ git = \"REPOSITORY_URL\", features = [\"{feature}\"] }}"
    )
}

/// Returns the feature that adds the provider for the URL scheme `scheme`, which must be in lower
/// case.
pub(crate) fn of_scheme(scheme: &str) -> Option<&'static str> {
    Some(match scheme {
        "vm" => "embedded",
        "tcp" | "nio" => "activemq",
        "ssl" | "nio+ssl" => "activemq-tls",
        "discovery" => "broker-discovery",
        "kafka" | "kafka+ssl" => "kafka",
        "nats" | "nats+ssl" => "nats",
        "postgres" | "postgresql" => "postgres",
        "rabbitmq" | "rabbitmq+ssl" | "amqp" | "amqps" => "rabbitmq",
        _ => return None,
    })
}

/// Returns the feature that a database URL most likely needs.
#[must_use]
pub fn of_database_url(url: &str) -> &'static str {
    match url.split(':').next() {
        Some("sqlite") => "sqlite",
        Some("mysql" | "mariadb") => "mysql",
        _ => "postgres",
    }
}
