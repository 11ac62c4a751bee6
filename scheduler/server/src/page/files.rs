//! The web UI's static files. All are embedded in the binary.

use axum::body::{Body, Bytes};
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::Response;
use flate2::Compression;
use flate2::write::GzEncoder;
use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::Write;
use std::sync::LazyLock;

struct File {
    name: &'static str,
    kind: &'static str,
    text: &'static str,
}

impl File {
    /// A script's comment lines would slow the first load. They become empty, so that line numbers stay.
    fn served(&self) -> String {
        if !self.name.ends_with(".js") {
            return self.text.into();
        }
        let mut is_in_comment = false;
        let code = self.text.lines().map(|line| {
            let text = line.trim();
            let is_comment = is_in_comment || text.starts_with("/**");
            let (code_after, is_closed) = text.split_once("*/").map_or(("", false), |(_, rest)| (rest, true));
            is_in_comment = is_comment && !is_closed;
            if is_comment {
                code_after
            } else if text.starts_with("//") {
                ""
            } else {
                line
            }
        });
        code.flat_map(|line| [line, "\n"]).collect()
    }
}

macro_rules! file {
    ($name:literal, $kind:literal) => {
        File { name: $name, kind: $kind, text: include_str!(concat!("../../page/", $name)) }
    };
}

const INDEX: File = file!("index.html", "text/html; charset=utf-8");

const FILES: &[File] = &[
    file!("style.css", "text/css; charset=utf-8"),
    file!("icon.svg", "image/svg+xml"),
    file!("app.js", "text/javascript; charset=utf-8"),
    file!("parts.js", "text/javascript; charset=utf-8"),
    file!("overview.js", "text/javascript; charset=utf-8"),
    file!("jobs.js", "text/javascript; charset=utf-8"),
    file!("job.js", "text/javascript; charset=utf-8"),
    file!("actions.js", "text/javascript; charset=utf-8"),
    file!("summary.js", "text/javascript; charset=utf-8"),
    file!("chart.js", "text/javascript; charset=utf-8"),
    file!("metrics.js", "text/javascript; charset=utf-8"),
    file!("redraw.js", "text/javascript; charset=utf-8"),
    file!("lanes.js", "text/javascript; charset=utf-8"),
    file!("output.js", "text/javascript; charset=utf-8"),
    file!("queue.js", "text/javascript; charset=utf-8"),
    file!("nodes.js", "text/javascript; charset=utf-8"),
    file!("files.js", "text/javascript; charset=utf-8"),
    file!("records.js", "text/javascript; charset=utf-8"),
    file!("goodput.js", "text/javascript; charset=utf-8"),
    file!("array.js", "text/javascript; charset=utf-8"),
    file!("incidents.js", "text/javascript; charset=utf-8"),
];

/// A hash of all files, which lets an open tab detect an upgrade.
pub(super) static ASSET_VERSION: LazyLock<String> = LazyLock::new(|| {
    let mut hasher = DefaultHasher::new();
    FILES.iter().chain([&INDEX]).for_each(|file| file.text.hash(&mut hasher));
    format!("\"{:016x}\"", hasher.finish())
});

/// The gzip-compressed files, a third of the size. This matters on mobile connections.
static COMPRESSED: LazyLock<HashMap<&str, Bytes>> = LazyLock::new(|| {
    let compressed = |file: &'static File| Some((file.name, gzip(&file.served(), Compression::best())?));
    FILES.iter().chain([&INDEX]).filter_map(compressed).collect()
});

pub(super) fn gzip(text: &str, level: Compression) -> Option<Bytes> {
    let mut encoder = GzEncoder::new(Vec::new(), level);
    encoder.write_all(text.as_bytes()).ok()?;
    Some(encoder.finish().ok()?.into())
}

pub(super) fn accepts_gzip(request_headers: &HeaderMap) -> bool {
    let all = request_headers.get(header::ACCEPT_ENCODING).and_then(|all| all.to_str().ok());
    all.is_some_and(|all| all.split(',').any(|encoding| encoding.trim() == "gzip"))
}

/// The content security policy: only our own files, and no user text as markup.
pub(super) const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
     base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'";

/// Serves a static file. Any other path gets the index page, which does its own routing.
pub(super) fn at(path: &str, request_headers: &HeaderMap) -> Response {
    let file = match path.strip_prefix("/page/") {
        None => Some(&INDEX),
        Some(name) => FILES.iter().find(|file| file.name == name),
    };
    let Some(file) = file else {
        return with_status(StatusCode::NOT_FOUND, Body::from("no such file"));
    };
    let is_known = request_headers.get(header::IF_NONE_MATCH).is_some_and(|known| *known == **ASSET_VERSION);
    let compressed = COMPRESSED.get(file.name).filter(|_| accepts_gzip(request_headers));
    let mut response = match compressed {
        _ if is_known => with_status(StatusCode::NOT_MODIFIED, Body::empty()),
        Some(compressed) => with_status(StatusCode::OK, Body::from(compressed.clone())),
        None => with_status(StatusCode::OK, Body::from(file.served())),
    };
    let headers = response.headers_mut();
    headers.insert(header::VARY, HeaderValue::from_static("accept-encoding"));
    if compressed.is_some() {
        headers.insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    }
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(file.kind));
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-cache"));
    if let Ok(edition) = HeaderValue::from_str(&ASSET_VERSION) {
        headers.insert(header::ETAG, edition);
    }
    response
}

pub(super) fn with_status(status: StatusCode, body: Body) -> Response {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    response
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Read;

    #[tokio::test]
    async fn files_are_compressed_if_the_client_accepts_gzip() {
        for (accepts, is_packed) in [("gzip, deflate, br", true), ("identity", false), ("", false)] {
            let request_headers =
                HeaderMap::from_iter([(header::ACCEPT_ENCODING, HeaderValue::from_static(accepts))]);
            let response = at("/page/app.js", &request_headers);
            assert_eq!(response.headers().contains_key(header::CONTENT_ENCODING), is_packed, "{accepts}");
            let body = axum::body::to_bytes(response.into_body(), usize::MAX).await.unwrap();
            let mut text = String::new();
            match is_packed {
                true => _ = flate2::read::GzDecoder::new(&*body).read_to_string(&mut text).unwrap(),
                false => text = String::from_utf8(body.into()).unwrap(),
            }
            assert_eq!(text, file!("app.js", "").served());
        }
    }

    #[test]
    fn scripts_are_served_without_comment_lines() {
        let text = "// a\n/**\n * b\n */\n  /** c */ one(/** d */ 1);\n  two(\"//\", \"*/\"); // e\n";
        let served = File { name: "a.js", kind: "", text }.served();
        assert_eq!(served, "\n\n\n\n one(/** d */ 1);\n  two(\"//\", \"*/\"); // e\n");
    }

    #[test]
    fn no_external_resources_and_no_text_as_markup() {
        for file in FILES.iter().chain([&INDEX]) {
            for word in [
                "innerHTML",
                "outerHTML",
                "insertAdjacentHTML",
                "document.write",
                "eval(",
                "style=",
                "onclick=",
            ] {
                assert!(!file.text.contains(word), "{} has {word}", file.name);
            }
            let links = file.text.replace("http://www.w3.org/2000/svg", "");
            assert!(!links.contains("http://") && !links.contains("https://"), "{}", file.name);
        }
        let bytes: usize = COMPRESSED.values().map(Bytes::len).sum();
        assert!(bytes < 50_000, "{bytes} compressed bytes exceed a quarter of the limit for a first load");
    }
}
