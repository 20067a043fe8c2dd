//! Reads the URLs that RabbitMQ's own clients use.

use crate::user_info;

/// Rewrites `amqp[s]://USER:PASSWORD@HOST/VHOST?OPTIONS` as a `rabbitmq[+ssl]:` URL.
///
/// The credentials are moved into options, because errors and logs never quote the options that
/// hold credentials. Returns `None` for the URL of another broker.
pub(crate) fn normalize(url: &str) -> Option<String> {
    let (scheme, rest) = url.split_once("://")?;
    let scheme = match scheme.to_ascii_lowercase().as_str() {
        "amqp" | "rabbitmq" => "rabbitmq",
        "amqps" | "rabbitmq+ssl" => "rabbitmq+ssl",
        "failover:(amqp" | "failover:(amqps" => {
            return Some(
                url.replace("amqp://", "rabbitmq://")
                    .replace("amqps://", "rabbitmq+ssl://"),
            );
        }
        _ => return None,
    };

    let (login, rest) = user_info::split_user_info(rest, &['/', '?']);
    let (address, query) = rest.split_once('?').unwrap_or((rest, ""));

    let mut options = Vec::new();
    for option in query.split('&').filter(|option| !option.is_empty()) {
        let (name, value) = option.split_once('=').unwrap_or((option, ""));
        options.push(match name {
            "cacertfile" => format!("tls.ca={value}"),
            "certfile" => format!("tls.certificate={value}"),
            "keyfile" => format!("tls.privateKey={value}"),
            _ if name.contains('.') => option.to_owned(),
            _ => format!("rabbitmq.{option}"),
        });
    }

    let names = ["jms.userName", "jms.password"];
    options.extend(user_info::to_options(login.unwrap_or_default(), names));

    Some(format!("{scheme}://{address}?{}", options.join("&")))
}
