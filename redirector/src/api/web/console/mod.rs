//! The console: one page that polls the views. Browsers load these files as they are, so there is nothing to build.

use axum::Router;
use axum::http::header;
use axum::routing::get;

const HTML: &str = "text/html; charset=utf-8";
const CSS: &str = "text/css; charset=utf-8";
const SCRIPT: &str = "text/javascript; charset=utf-8";

/// Path, content type and text.
const FILES: [(&str, &str, &str); 15] = [
    ("/", HTML, include_str!("index.html")),
    ("/console/style.css", CSS, include_str!("style.css")),
    ("/console/address.js", SCRIPT, include_str!("address.js")),
    ("/console/dom.js", SCRIPT, include_str!("dom.js")),
    ("/console/feeds.js", SCRIPT, include_str!("feeds.js")),
    ("/console/groups.js", SCRIPT, include_str!("groups.js")),
    ("/console/incidents.js", SCRIPT, include_str!("incidents.js")),
    ("/console/main.js", SCRIPT, include_str!("main.js")),
    ("/console/model.js", SCRIPT, include_str!("model.js")),
    ("/console/picture.js", SCRIPT, include_str!("picture.js")),
    ("/console/plots.js", SCRIPT, include_str!("plots.js")),
    ("/console/search.js", SCRIPT, include_str!("search.js")),
    ("/console/status.js", SCRIPT, include_str!("status.js")),
    ("/console/tables.js", SCRIPT, include_str!("tables.js")),
    ("/console/why.js", SCRIPT, include_str!("why.js")),
];

pub(super) fn routes() -> Router {
    FILES.into_iter().fold(Router::new(), |routes, (path, kind, text)| {
        routes.route(path, get(async move || ([(header::CONTENT_TYPE, kind)], text)))
    })
}
