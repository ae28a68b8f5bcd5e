//! The style sheet, scripts and icon, which are part of the binary.

use std::{
    hash::{DefaultHasher, Hash as _, Hasher as _},
    sync::LazyLock,
};

use axum::{Router, routing::get};
use http::header::{CACHE_CONTROL, CONTENT_TYPE};

const SCRIPT: &str = "text/javascript; charset=utf-8";

/// The name, media type and content of each file.
const FILES: [(&str, &str, &str); 4] = [
    (
        "console.css",
        "text/css; charset=utf-8",
        include_str!("../assets/console.css"),
    ),
    ("console.js", SCRIPT, include_str!("../assets/console.js")),
    (
        "vendor/idiomorph.js",
        SCRIPT,
        include_str!("../assets/vendor/idiomorph.js"),
    ),
    (
        "icon.svg",
        "image/svg+xml",
        include_str!("../assets/icon.svg"),
    ),
];

/// The URL prefix of the assets. It contains a hash of their content, so a browser may cache them forever.
pub(crate) static BASE: LazyLock<String> = LazyLock::new(|| {
    let mut hasher = DefaultHasher::new();
    FILES.hash(&mut hasher);
    format!("/assets/{:016x}", hasher.finish())
});

pub(crate) fn router() -> Router {
    FILES
        .into_iter()
        .fold(Router::new(), |router, (name, kind, content)| {
            let headers = [
                (CONTENT_TYPE, kind),
                (CACHE_CONTROL, "max-age=31536000, immutable"),
            ];
            router.route(
                &format!("{}/{name}", *BASE),
                get(move || std::future::ready((headers, content))),
            )
        })
}
