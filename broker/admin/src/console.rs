//! The static files of the web console. They contain no broker data, so they are served without authentication.

use std::future::ready;

use axum::Router;
use axum::http::header;
use axum::response::Html;
use axum::routing::get;

macro_rules! embed {
    ($($name:literal,)*) => {
        &[$((concat!("/console/", $name), include_str!(concat!("../console/", $name)))),*]
    };
}

/// The URL path and the content of each file.
const FILES: &[(&str, &str)] = embed![
    "actions.js",
    "api.js",
    "charts.js",
    "dom.js",
    "format.js",
    "icon.svg",
    "main.js",
    "messages.js",
    "pages/clients.js",
    "pages/dead-letters.js",
    "pages/destinations.js",
    "pages/members.js",
    "pages/mqtt.js",
    "pages/overview.js",
    "pages/sagas.js",
    "pages/scheduled.js",
    "pages/subscriptions.js",
    "pages/transactions.js",
    "style.css",
    "table.js",
    "vendor/uplot/LICENSE",
    "vendor/uplot/uPlot.iife.min.js",
    "vendor/uplot/uPlot.min.css",
    "widgets.js",
];

pub(crate) fn router() -> Router {
    let index = Router::new().route("/", get(|| ready(Html(include_str!("../console/index.html")))));
    FILES.iter().fold(index, |router, &(path, content)| {
        let media_type = match path.rsplit('.').next() {
            Some("js") => "text/javascript; charset=utf-8",
            Some("css") => "text/css; charset=utf-8",
            Some("svg") => "image/svg+xml",
            _ => "text/plain; charset=utf-8",
        };
        router.route(path, get(move || ready(([(header::CONTENT_TYPE, media_type)], content))))
    })
}
