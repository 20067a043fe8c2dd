//! The static files of the web console.

use std::future::ready;

use axum::Router;
use axum::response::Html;
use axum::routing::get;
use corriere_web::{Asset, asset_router, embed};

const FILES: &[Asset] = embed!(
    "../console",
    [
        "actions.js",
        "charts.js",
        "main.js",
        "messages.js",
        "pages/clients.js",
        "pages/dead-letters.js",
        "pages/destinations.js",
        "pages/members.js",
        "pages/mqtt.js",
        "pages/overview.js",
        "pages/scheduled.js",
        "pages/subscriptions.js",
        "pages/transactions.js",
        "permissions.js",
        "states.js",
    ]
);

pub(crate) fn router() -> Router {
    asset_router(FILES).route(
        "/",
        get(|| ready(Html(include_str!("../console/index.html")))),
    )
}
