//! Adapts the options of a database URL to the driver. The driver itself would ignore unknown
//! options and log their values.

use crate::dialect::Dialect;
use crate::error::SqlError;

const POSTGRES_OPTIONS: &str = "sslmode, ssl-mode, sslrootcert, ssl-root-cert, ssl-ca, sslcert, ssl-cert, sslkey, \
    ssl-key, statement-cache-capacity, host, hostaddr, port, dbname, user, password, application_name, options";
const MYSQL_OPTIONS: &str = "sslmode, ssl-mode, sslca, ssl-ca, sslcert, ssl-cert, sslkey, ssl-key, \
    tls-sni-servername, statement-cache-capacity, charset, collation, socket, timezone, time-zone";
/// The tuning options of other PostgreSQL clients. They come from `libpq` and from the URLs of
/// hosted services.
const POSTGRES_TUNING: &str = "connect_timeout, keepalives, keepalives_idle, keepalives_interval, keepalives_count, \
    tcp_user_timeout, fallback_application_name, client_encoding, load_balance_hosts, sslcompression, sslsni, \
    sslnegotiation, uselibpqcompat, pgbouncer, connection_limit, pool_timeout, supa";

/// The options for the driver.
#[derive(Debug, Default)]
pub(crate) struct Adapted {
    pub(crate) options: Vec<(String, String)>,
    /// Descriptions of how `options` differs from the options in the given URL.
    pub(crate) changes: Vec<String>,
}

enum OptionAction {
    Pass,
    Ignore,
    /// The option protects against an impostor server.
    ///
    /// It is replaced by verifying the server's certificate and name, which serves the same
    /// purpose.
    VerifyServer,
    /// The option is refused, and the text says what to use instead.
    Refuse(&'static str),
    Unknown,
}

pub(crate) fn adapt(dialect: Dialect, given: &[(String, String)]) -> Result<Adapted, SqlError> {
    let mut adapted = Adapted::default();
    let mut verifies_server = false;

    for (index, (name, value)) in given.iter().enumerate() {
        match action_for(dialect, name, value) {
            OptionAction::Pass => adapted.options.push((name.clone(), value.clone())),
            OptionAction::Ignore => adapted.changes.push(format!("`{name}` is ignored")),
            OptionAction::VerifyServer => {
                verifies_server = true;
                adapted.changes.push(format!(
                    "`{name}={value}` is replaced by `sslmode=verify-full`, so a private CA needs `sslrootcert`"
                ));
            }
            OptionAction::Refuse(remedy) => {
                return Err(SqlError::InvalidUrl(format!(
                    "option `{name}` cannot be honoured; {remedy}"
                )));
            }
            OptionAction::Unknown => {
                // If the password contains an unescaped `&`, the rest of the password looks like an
                // option name. The error therefore identifies any option after `password` by its
                // position.
                let may_be_secret = given[..index].iter().any(|(name, _)| name == "password");
                let option = if may_be_secret {
                    format!("number {}", index + 1)
                } else {
                    format!("`{name}`")
                };
                let expected = supported(dialect);
                return Err(SqlError::InvalidUrl(format!(
                    "option {option} is unknown; expected one of: {expected}"
                )));
            }
        }
    }

    if verifies_server {
        adapted
            .options
            .retain(|(name, _)| name != "sslmode" && name != "ssl-mode");
        adapted
            .options
            .push(("sslmode".to_owned(), "verify-full".to_owned()));
    }

    Ok(adapted)
}

fn supported(dialect: Dialect) -> &'static str {
    if dialect == Dialect::Postgres {
        POSTGRES_OPTIONS
    } else {
        MYSQL_OPTIONS
    }
}

fn action_for(dialect: Dialect, name: &str, value: &str) -> OptionAction {
    let is_in = |list: &str| list.split(", ").any(|option| option == name);
    if dialect != Dialect::Postgres {
        return if is_in(MYSQL_OPTIONS) {
            OptionAction::Pass
        } else {
            OptionAction::Unknown
        };
    }

    match (name, value) {
        ("channel_binding", "require") | ("sslrootcert", "system") | ("ssl", "true") => {
            OptionAction::VerifyServer
        }
        // These values ask for the behaviour that the connection has anyway, so the options can be
        // ignored.
        ("channel_binding" | "gssencmode", "prefer" | "disable")
        | ("target_session_attrs", "any" | "read-write" | "primary")
        | ("ssl_min_protocol_version", "TLSv1" | "TLSv1.1" | "TLSv1.2")
        | ("schema", "public") => OptionAction::Ignore,
        (
            "channel_binding" | "gssencmode" | "krbsrvname" | "require_auth" | "requirepeer"
            | "requiressl" | "ssl" | "sslcertmode" | "sslcrl" | "sslcrldir",
            _,
        ) => OptionAction::Refuse("use `sslmode=verify-full`, with `sslrootcert` for a private CA"),
        ("ssl_min_protocol_version" | "ssl_max_protocol_version", _) => {
            OptionAction::Refuse("set it on the server")
        }
        ("sslpassword", _) => OptionAction::Refuse("use an `sslkey` that is not encrypted"),
        ("passfile", _) => OptionAction::Refuse("set the environment variable `PGPASSFILE`"),
        ("target_session_attrs", _) => OptionAction::Refuse("connect to the primary"),
        ("schema" | "currentSchema", _) => OptionAction::Refuse("use `options[search_path]`"),
        _ if is_in(POSTGRES_OPTIONS) || (name.starts_with("options[") && name.ends_with(']')) => {
            OptionAction::Pass
        }
        _ if is_in(POSTGRES_TUNING) => OptionAction::Ignore,
        _ => OptionAction::Unknown,
    }
}
