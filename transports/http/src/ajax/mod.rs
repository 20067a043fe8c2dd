//! The protocol of ActiveMQ's `amq.js` script. A `POST` carries commands, and a `GET` polls for messages.
//!
//! The protocol has no acknowledgements, so each response with messages sets a short-lived cookie with a receipt.
//! The next poll acknowledges those messages if it returns the receipt, and releases them otherwise. A client that
//! cannot use cookies passes the parameters `session` and `receipt` instead.

mod format;
mod session;

use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, HttpBody};
use axum::extract::RawQuery;
use axum::http::{HeaderMap, HeaderName, StatusCode, header};
use axum::response::{AppendHeaders, IntoResponse, Response};
use axum::routing::{MethodRouter, get};
use corriere_core::Selector;
use corriere_net::SMALL_FRAME_BYTES;

pub use self::format::fuzz_ajax;
use self::format::{Command, Verb};
use self::session::SessionKey;
pub(crate) use self::session::Sessions;
use crate::caller::{Caller, Context};
use crate::error::{Error, Result};
use crate::parameters::Parameters;
use crate::registry::random_id;
use crate::{body, message};

/// The default and the maximum time for which a poll waits, as in ActiveMQ.
const MAX_WAIT: Duration = Duration::from_secs(25);
const SESSION_COOKIE: &str = "amq-session";
const COOKIE_ATTRIBUTES: &str = "HttpOnly; SameSite=Strict";
/// A browser also stores the cookie of a response that breaks off after its headers. `amq.js` then waits five seconds
/// before it polls again, by which time the cookie must have expired.
const RECEIPT_COOKIE_SECS: u32 = 4;

type Cookies = Vec<(HeaderName, String)>;

pub(crate) fn routes() -> MethodRouter<Arc<Context>> {
    get(poll).post(execute)
}

async fn poll(caller: Caller, RawQuery(query): RawQuery, headers: HeaderMap) -> Result<Response> {
    let mut parameters = Parameters::from_query(query.as_deref())?;
    let (key, mut cookies) = take_session(&caller, &mut parameters, &headers)?;
    let wait = parameters.take_duration("timeout")?.unwrap_or(MAX_WAIT).min(MAX_WAIT);
    let receipt = parameters.take("receipt");
    // The script adds the date and a random number to bypass caches.
    parameters.take("d");
    parameters.take("r");
    parameters.finish()?;

    let registry = &caller.context.registry;
    let session = registry.ajax.open(key, registry)?;
    let receipt = receipt.as_deref().or_else(|| cookie(&headers, &session.receipt_cookie));
    let (elements, receipt) = tokio::select! {
        polled = Box::pin(session.poll(receipt, wait)) => polled?,
        reason = caller.user.lapsed() => return Err(Error::new(StatusCode::UNAUTHORIZED, reason)),
    };
    if !elements.is_empty() {
        let name = &session.receipt_cookie;
        let value = format!("{name}={receipt}; Max-Age={RECEIPT_COOKIE_SECS}; {COOKIE_ATTRIBUTES}");
        cookies.push((header::SET_COOKIE, value));
    }
    let attributes = format!(" receipt='{receipt}' listeners='{}'", session.listener_count());
    Ok(respond(cookies, &attributes, &elements))
}

/// Executes the commands of a form in order, and stops at the first that fails.
async fn execute(
    caller: Caller,
    RawQuery(query): RawQuery,
    headers: HeaderMap,
    body: Body,
) -> Result<Response> {
    let Context { broker, options, registry, .. } = &*caller.context;
    if !message::is_form(headers.get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok())) {
        return Err(Error::bad_request("expected the content type `application/x-www-form-urlencoded`"));
    }
    let mut parameters = Parameters::from_query(query.as_deref())?;
    let mut max_bytes = SMALL_FRAME_BYTES;
    if body.size_hint().lower() > SMALL_FRAME_BYTES as u64 {
        // Only a user who may send can make the broker read a large form.
        let Some(name) = parameters.clone().take("destination") else {
            let reason =
                format!("a form of more than {SMALL_FRAME_BYTES} bytes needs `destination` in the URL");
            return Err(Error::new(StatusCode::PAYLOAD_TOO_LARGE, reason));
        };
        caller.check_write(&format::destination(&name)?).await?;
        max_bytes = options.max_body_bytes;
    }
    let mut meter = caller.meter();
    let form = body::read(body, max_bytes, &mut meter).await?;
    parameters.add_form(&form)?;
    drop(form);
    let (key, cookies) = take_session(&caller, &mut parameters, &headers)?;
    let selector = parameters.take_or_header("selector", &headers).unwrap_or_default();
    let selector = Selector::parse_converting(&selector).map_err(Error::bad_request)?;
    let commands = format::take_commands(&mut parameters)?;

    // A send can block, and the later messages stay charged to the user meanwhile.
    let mut waiting_bytes = commands.iter().map(|command| command.text.len()).sum::<usize>();
    meter.set_buffered(waiting_bytes + parameters.size());
    meter.release();
    for Command { verb, destination, text } in commands {
        waiting_bytes -= text.len();
        match verb {
            Verb::Send => {
                let now = broker.provider.clock().now();
                let mut message = message::decode(parameters.clone(), None, text.as_bytes(), now)?;
                drop(text);
                message.headers_mut().destination = Some(destination);
                meter.set_buffered(waiting_bytes + parameters.size());
                caller.send(message, caller.meter()).await?;
            }
            Verb::Listen => {
                let session = registry.ajax.open(key.clone(), registry)?;
                session.listen(&caller, &text, destination, selector.clone()).await?;
            }
            Verb::Unlisten => registry.ajax.unlisten(&key, &destination),
        }
    }
    Ok(respond(cookies, "", ""))
}

/// Returns the session of a request, and the cookie to set if the session is new.
fn take_session(
    caller: &Caller,
    parameters: &mut Parameters,
    headers: &HeaderMap,
) -> Result<(SessionKey, Cookies)> {
    let mut cookies = Cookies::new();
    let id = match (parameters.take("session"), cookie(headers, SESSION_COOKIE)) {
        (Some(id), _) => id,
        (None, Some(id)) => id.to_owned(),
        (None, None) => {
            let id = random_id();
            cookies.push((header::SET_COOKIE, format!("{SESSION_COOKIE}={id}; {COOKIE_ATTRIBUTES}")));
            id
        }
    };
    let client_id = parameters.take("clientId").unwrap_or_default();
    format::check_id("session", &id)?;
    format::check_id("clientId", &client_id)?;
    Ok(((caller.user.clone(), id, client_id), cookies))
}

fn cookie<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    // The site's other cookies may contain any bytes.
    let pairs =
        headers.get_all(header::COOKIE).into_iter().flat_map(|list| list.as_bytes().split(|it| *it == b';'));
    pairs
        .filter_map(|pair| str::from_utf8(pair).ok())
        .find_map(|pair| pair.trim().strip_prefix(name)?.strip_prefix('='))
}

fn respond(cookies: Cookies, attributes: &str, elements: &str) -> Response {
    let document = format!("<ajax-response{attributes}>{elements}</ajax-response>");
    ([(header::CONTENT_TYPE, "text/xml; charset=utf-8")], AppendHeaders(cookies), document).into_response()
}
