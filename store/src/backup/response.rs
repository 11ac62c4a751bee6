//! Classification of the responses of an S3 server, and of the proxies in front of it.

use super::files::MAX_FILE_BYTES;
use std::io::{self, ErrorKind};
use ureq::Body;
use ureq::http::{Response, StatusCode};

/// A response with a success status and a complete body.
pub(super) struct Reply {
    pub(super) body: Vec<u8>,
    pub(super) has_etag: bool,
    pub(super) is_versioned: bool,
}

pub(super) enum Failure {
    /// Another attempt may succeed.
    Transient(String),
    /// The same, and the response came from an S3 server.
    Throttled(String),
    /// `NotFound`: S3 says that the object does not exist. `InvalidData`: it exists and cannot be downloaded.
    Permanent(io::Error),
}

impl Failure {
    pub(super) fn not_s3() -> Self {
        Self::Transient("the response is not an S3 response: check the endpoint and any proxy".into())
    }
}

pub(super) fn receive(sent: Result<Response<Body>, ureq::Error>) -> Result<Reply, Failure> {
    let transient = |error: ureq::Error| Failure::Transient(error.to_string());
    let mut response = sent.map_err(transient)?;
    let body = response.body_mut().with_config().limit(MAX_FILE_BYTES).read_to_vec().map_err(transient)?;
    if !response.status().is_success() {
        return Err(classify(response.status(), &String::from_utf8_lossy(&body)));
    }
    let headers = response.headers();
    let is_versioned = headers.get("x-amz-version-id").is_some_and(|version| version != "null");
    Ok(Reply { body, has_etag: headers.contains_key("etag"), is_versioned })
}

/// The text of an XML element.
fn element<'a>(xml: &'a str, name: &str) -> Option<&'a str> {
    let (_, rest) = xml.split_once(&format!("<{name}>"))?;
    Some(rest.split_once(&format!("</{name}>"))?.0)
}

/// The next step for an S3 error.
fn advice(code: &str, message: &str) -> Option<&'static str> {
    // For a presigned URL, a wrong clock is reported as `AccessDenied`; only the message tells.
    let is_skew = ["request has expired", "not yet valid", "not valid yet"]
        .iter()
        .any(|phrase| message.to_lowercase().contains(phrase));
    Some(match code {
        "SignatureDoesNotMatch" => "the secret key is not the one that belongs to the access key",
        "InvalidAccessKeyId" => "the server does not know the access key",
        "ExpiredToken" | "InvalidToken" => "the keys have expired: get new ones",
        _ if is_skew || code == "RequestTimeTooSkewed" => {
            "the clocks of this machine and of the server differ by minutes: synchronize them"
        }
        "AccessDenied" => "the keys need the rights to list, read, write and remove objects in the bucket",
        "NoSuchBucket" => "there is no such bucket: create it first",
        "InvalidObjectState" => "the object is archived: exclude the backup from lifecycle transitions",
        "PermanentRedirect"
        | "TemporaryRedirect"
        | "AuthorizationHeaderMalformed"
        | "IllegalLocationConstraintException" => {
            "the bucket is in another region: set AWS_REGION, or `region` beside the keys"
        }
        _ => return None,
    })
}

fn classify(status: StatusCode, body: &str) -> Failure {
    let Some(code) = element(body, "Code") else {
        // Not from S3. A proxy may answer 404 while the server behind it is down.
        let why = format!("HTTP status {status} without an S3 error code: check the endpoint and any proxy");
        return match status.as_u16() {
            404 | 408 | 429 | 500.. => Failure::Transient(why),
            _ => Failure::Permanent(io::Error::other(why)),
        };
    };
    let message = element(body, "Message").unwrap_or("no message");
    let time = element(body, "ServerTime").map(|time| format!(", server time {time}")).unwrap_or_default();
    let why = match advice(code, message) {
        Some(advice) => format!("{advice} ({code}: {message}{time})"),
        None => format!("{message} ({code})"),
    };
    match (status.as_u16(), code) {
        (_, "SlowDown") => Failure::Throttled(why),
        (408 | 429 | 500.., _)
        | (_, "RequestTimeout" | "BadDigest" | "IncompleteBody" | "OperationAborted") => {
            Failure::Transient(why)
        }
        (404, "NoSuchKey") => Failure::Permanent(io::Error::new(ErrorKind::NotFound, why)),
        (_, "InvalidObjectState") => Failure::Permanent(io::Error::new(ErrorKind::InvalidData, why)),
        _ => Failure::Permanent(io::Error::other(why)),
    }
}
