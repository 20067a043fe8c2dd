//! The protocol of ActiveMQ's `amq.js` script. A `POST` carries commands, and a `GET` polls for
//! messages.
//!
//! The protocol has no acknowledgements, so each response with messages sets a cookie with a
//! receipt. The next poll acknowledges those messages if it returns the receipt, and releases them
//! otherwise. A client that cannot use cookies passes the parameters `session` and `receipt`
//! instead.
//!
//! A cookie proves only that the headers have arrived. A large response therefore also has the
//! receipt as its `ETag`. A browser caches a response only if it is complete, and returns the tag
//! in its next request for the same URL. `amq.js` makes the URL of each poll unique, so the broker
//! redirects it to one that stays the same.

mod format;
mod session;

use std::sync::Arc;
use std::time::Duration;

use axum::Extension;
use axum::body::{Body, HttpBody};
use axum::extract::RawQuery;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{AppendHeaders, IntoResponse, Response};
use axum::routing::{MethodRouter, get};
use corriere_broker_net::SMALL_FRAME_BYTES;
use corriere_broker_net::driver::Meter;
use corriere_core::internal::SelectorInternals;
use corriere_core::{Clock, Selector};

pub use self::format::fuzz_ajax;
use self::format::{Command, Verb};
use self::session::{IDLE_TIMEOUT, SessionKey, Sessions};
use crate::caller::{Caller, Context};
use crate::error::{Error, Result};
use crate::parameters::Parameters;
use crate::registry::random_id;
use crate::{body, browser, message};

/// The default and the maximum time for which a poll waits, as in ActiveMQ.
const MAX_WAIT: Duration = Duration::from_secs(25);
/// The time for which a poll without a session waits. The page's next poll may have the cookie of
/// its first command.
const MAX_WAIT_WITHOUT_SESSION: Duration = Duration::from_secs(1);
/// The size of the largest form that the broker reads before it checks a permission. `amq.js` sends
/// all commands that have accumulated in one form, and sends nothing more after an error.
const MAX_FORM_BYTES: usize = 1024 * 1024;
const MAX_FORM_FIELDS: usize = 30_000;
/// The memory that a waiting command takes in addition to its text and the name of its destination.
const COMMAND_BYTES: usize = 256;
const SESSION_COOKIE: &str = "amq-session";
const COOKIE_ATTRIBUTES: &str = "HttpOnly; SameSite=Strict";
/// The size up to which a response travels in one packet with its headers, so that its cookie
/// proves its arrival.
const SINGLE_PACKET_BYTES: usize = 1024;
/// A browser also stores the cookie of a larger response that breaks off after its headers.
/// `amq.js` then waits five seconds before it polls again, by which time the cookie must have
/// expired. This cookie serves the clients that have no cache.
const SHORT_RECEIPT_LIFETIME: Duration = Duration::from_secs(4);

pub(crate) fn routes(clock: Clock) -> MethodRouter<Arc<Context>> {
    get(poll)
        .post(execute)
        .layer(Extension(Sessions::start(clock)))
}

async fn poll(
    caller: Caller,
    Extension(sessions): Extension<Arc<Sessions>>,
    RawQuery(query): RawQuery,
    headers: HeaderMap,
) -> Result<Response> {
    let mut parameters = Parameters::from_query(query.as_deref())?;
    let (id, client_id) = take_session(&mut parameters, &headers)?;
    let wait = parameters
        .take_duration("timeout")?
        .unwrap_or(MAX_WAIT)
        .min(MAX_WAIT);
    let receipt = parameters.take("receipt");
    let is_redirected = parameters.take_flag("redirected")?;
    // The script adds the date and a random number to bypass caches.
    parameters.take("d");
    let has_unique_url = parameters.take("r").is_some();
    parameters.finish()?;

    let (registry, mut meter) = (&caller.context.registry, caller.output_meter());
    // Only a command starts a session. A page's first poll and first command overlap, so their
    // cookies would race.
    let Some(id) = id else {
        tokio::time::sleep(wait.min(MAX_WAIT_WITHOUT_SESSION)).await;
        return Ok(respond(None, " listeners='0'", "", meter));
    };
    let session = sessions.open((caller.user.clone(), id, client_id), registry)?;
    if has_unique_url && receipt.is_none() && browser::is_browser(&headers) {
        *session.redirected_wait.lock() = wait;
        return Ok(redirect_to_constant_url(
            query.as_deref().unwrap_or_default(),
        ));
    }
    let wait = if is_redirected {
        *session.redirected_wait.lock()
    } else {
        wait
    };
    let returned = match receipt.as_deref() {
        Some(receipt) => vec![receipt],
        None => cookie(&headers, &session.receipt_cookie)
            .into_iter()
            .chain(cached_tag(&headers))
            .collect(),
    };
    let (elements, receipt) = tokio::select! {
        polled = Box::pin(session.poll(&returned, wait, &mut meter)) => polled?,
        reason = caller.user.lapsed() => return Err(Error::new(StatusCode::UNAUTHORIZED, reason)),
    };
    let is_large = elements.len() > SINGLE_PACKET_BYTES;
    let mut new_cookie = None;
    if !elements.is_empty() {
        let lifetime = if is_large {
            SHORT_RECEIPT_LIFETIME
        } else {
            IDLE_TIMEOUT
        };
        new_cookie = Some(format!(
            "{}={receipt}; Max-Age={}",
            session.receipt_cookie,
            lifetime.as_secs()
        ));
    }
    let attributes = format!(
        " receipt='{receipt}' listeners='{}'",
        session.listener_count()
    );
    let response = respond(new_cookie, &attributes, &elements, meter);
    if is_large && is_redirected {
        // With a strong tag, a browser would also keep an incomplete response, in order to resume
        // it.
        let tag = [(header::ETAG, format!("W/\"{receipt}\""))];
        return Ok((
            tag,
            [(header::CACHE_CONTROL, "private, no-cache, must-revalidate")],
            response,
        )
            .into_response());
    }
    Ok(response)
}

/// Removes the parameters that differ between a page's polls. The location has no path, which a
/// proxy may have changed.
fn redirect_to_constant_url(query: &str) -> Response {
    let varies = |pair: &str| matches!(pair.split('=').next(), Some("d" | "r" | "timeout"));
    let mut pairs: Vec<&str> = query.split('&').filter(|pair| !varies(pair)).collect();
    pairs.push("redirected=true");
    (
        StatusCode::TEMPORARY_REDIRECT,
        [(header::LOCATION, format!("?{}", pairs.join("&")))],
    )
        .into_response()
}

/// Returns the `ETag` of the response in the browser's cache, without its quotes.
fn cached_tag(headers: &HeaderMap) -> Option<&str> {
    headers
        .get(header::IF_NONE_MATCH)?
        .to_str()
        .ok()?
        .split('"')
        .nth(1)
}

/// Executes the commands of a form in order, and stops at the first that fails.
async fn execute(
    caller: Caller,
    Extension(sessions): Extension<Arc<Sessions>>,
    RawQuery(query): RawQuery,
    headers: HeaderMap,
    body: Body,
) -> Result<Response> {
    let Context {
        broker,
        options,
        registry,
        ..
    } = &*caller.context;
    let content_type = headers
        .get(header::CONTENT_TYPE)
        .and_then(|value| value.to_str().ok());
    if !message::is_form(content_type) {
        return Err(Error::bad_request(
            "expected the content type `application/x-www-form-urlencoded`",
        ));
    }
    let mut parameters = Parameters::from_query(query.as_deref())?;
    let (mut max_bytes, declared) = (
        options.max_body_bytes.min(MAX_FORM_BYTES),
        body.size_hint().lower(),
    );
    // Only a user who may send can make the broker read a larger form.
    match parameters.clone().take("destination") {
        Some(name) if declared > SMALL_FRAME_BYTES as u64 => {
            caller.check_write(&format::destination(&name)?).await?;
            max_bytes = options.max_body_bytes;
        }
        None if declared > MAX_FORM_BYTES as u64 => {
            let reason = format!(
                "a form of more than {MAX_FORM_BYTES} bytes needs `destination` in the URL"
            );
            return Err(Error::new(StatusCode::PAYLOAD_TOO_LARGE, reason));
        }
        _ => {}
    }
    let mut meter = caller.meter();
    let form = body::read(body, max_bytes, &mut meter).await?;
    parameters.add_form_up_to(&form, content_type, MAX_FORM_FIELDS)?;
    drop(form);
    let (id, client_id) = take_session(&mut parameters, &headers)?;
    let (is_new, id) = (id.is_none(), id.unwrap_or_else(random_id));
    let new_cookie = is_new.then(|| format!("{SESSION_COOKIE}={id}"));
    let key: SessionKey = (caller.user.clone(), id, client_id);
    let selector = parameters
        .take_or_header("selector", &headers)
        .unwrap_or_default();
    let selector = Selector::parse_converting(&selector).map_err(Error::bad_request)?;
    let commands = format::take_commands(&mut parameters)?;

    // A send can block, and the later messages stay charged to the user meanwhile.
    let size =
        |command: &Command| COMMAND_BYTES + command.destination.name().len() + command.text.len();
    let mut waiting_bytes = commands.iter().map(size).sum::<usize>();
    meter.set_buffered(waiting_bytes + parameters.size());
    meter.release();
    for command in commands {
        waiting_bytes -= size(&command);
        let Command {
            verb,
            destination,
            text,
        } = command;
        match verb {
            Verb::Send => {
                // Decoding a large map or stream is expensive.
                if text.len() > SMALL_FRAME_BYTES {
                    caller.check_write(&destination).await?;
                }
                let now = broker.provider.clock().now();
                let mut message = message::decode(parameters.clone(), None, text.as_bytes(), now)?;
                drop(text);
                message.headers_mut().destination = Some(destination);
                meter.set_buffered(waiting_bytes + parameters.size());
                caller.send(message, caller.meter()).await?;
            }
            Verb::Listen => {
                let session = sessions.open(key.clone(), registry)?;
                session
                    .listen(&caller, &text, destination, selector.clone())
                    .await?;
            }
            Verb::Unlisten => sessions.unlisten(&key, &destination),
        }
    }
    Ok(respond(new_cookie, "", "", caller.output_meter()))
}

/// Returns the session id of a request, if it has one, and its `clientId`.
fn take_session(
    parameters: &mut Parameters,
    headers: &HeaderMap,
) -> Result<(Option<String>, String)> {
    let id = parameters
        .take("session")
        .or_else(|| cookie(headers, SESSION_COOKIE).map(str::to_owned));
    let client_id = parameters.take("clientId").unwrap_or_default();
    format::check_id("session", id.as_deref().unwrap_or_default())?;
    format::check_id("clientId", &client_id)?;
    Ok((id, client_id))
}

fn cookie<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    // The site's other cookies may contain any bytes.
    let pairs = headers
        .get_all(header::COOKIE)
        .into_iter()
        .flat_map(|list| list.as_bytes().split(|it| *it == b';'));
    pairs
        .filter_map(|pair| str::from_utf8(pair).ok())
        .find_map(|pair| pair.trim().strip_prefix(name)?.strip_prefix('='))
}

fn respond(new_cookie: Option<String>, attributes: &str, elements: &str, meter: Meter) -> Response {
    let set_cookie =
        new_cookie.map(|cookie| (header::SET_COOKIE, format!("{cookie}; {COOKIE_ATTRIBUTES}")));
    let document = format!("<ajax-response{attributes}>{elements}</ajax-response>");
    let document = body::charged(document.into_bytes(), meter);
    (
        [(header::CONTENT_TYPE, "text/xml; charset=utf-8")],
        AppendHeaders(set_cookie),
        document,
    )
        .into_response()
}
