//! Serves the static files of a console. They contain no data, so they need no authentication.

use std::future::ready;

use axum::Router;
use axum::http::header;
use axum::routing::get;

/// The relative path and the content of a file.
pub type Asset = (&'static str, &'static str);

/// Embeds files as a slice of [`Asset`]s. `$directory` is relative to the calling file.
#[macro_export]
macro_rules! embed {
    ($directory:literal, [$($name:literal,)*]) => {
        &[$(($name, include_str!(concat!($directory, "/", $name)))),*]
    };
}

const SHARED: &[Asset] = embed!(
    "../assets",
    [
        "api.js",
        "charts.js",
        "dom.js",
        "download.js",
        "format.js",
        "icon.svg",
        "message.js",
        "shell.js",
        "style.css",
        "table.js",
        "vendor/uplot/LICENSE",
        "vendor/uplot/uPlot.iife.min.js",
        "vendor/uplot/uPlot.min.css",
        "widgets.js",
    ]
);

/// Returns a router with the files of one console below `/assets`, and the shared ones below
/// `/assets/shared`.
pub fn asset_router(own: &[Asset]) -> Router {
    let mut router = Router::new();
    for (directory, assets) in [("/assets", own), ("/assets/shared", SHARED)] {
        for &(name, content) in assets {
            let response = ([(header::CONTENT_TYPE, media_type(name))], content);
            router = router.route(
                &format!("{directory}/{name}"),
                get(move || ready(response.clone())),
            );
        }
    }
    router
}

fn media_type(name: &str) -> &'static str {
    match name.rsplit('.').next() {
        Some("js") => "text/javascript; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        Some("svg") => "image/svg+xml",
        _ => "text/plain; charset=utf-8",
    }
}
