//! Errors on gRPC: a [`WireError`] as a `tonic::Status` and back, without losing its kind.

use firefly_types::{ErrorKind, WireError};
use std::error::Error;
use tonic::{Code, Status};

/// Carries the exact kind beside gRPC's coarser code.
const KIND_HEADER: &str = "firefly-error-kind";

/// As a gRPC status.
pub fn to_status(error: &WireError) -> Status {
    let code = match error.kind {
        ErrorKind::InvalidArgument
        | ErrorKind::NameTooLong
        | ErrorKind::NotDirectory
        | ErrorKind::IsDirectory => Code::InvalidArgument,
        ErrorKind::NotFound | ErrorKind::NoAttribute => Code::NotFound,
        ErrorKind::AlreadyExists => Code::AlreadyExists,
        ErrorKind::PermissionDenied | ErrorKind::AccessDenied => Code::PermissionDenied,
        ErrorKind::Unauthenticated => Code::Unauthenticated,
        ErrorKind::NoSpace | ErrorKind::QuotaExceeded | ErrorKind::TooLarge | ErrorKind::TooManyLinks => {
            Code::ResourceExhausted
        }
        ErrorKind::Unavailable | ErrorKind::Disconnected => Code::Unavailable,
        ErrorKind::Timeout => Code::DeadlineExceeded,
        ErrorKind::Stale | ErrorKind::Conflict => Code::Aborted,
        ErrorKind::Corrupt => Code::DataLoss,
        ErrorKind::NotEmpty
        | ErrorKind::Loop
        | ErrorKind::Busy
        | ErrorKind::CrossDevice
        | ErrorKind::ReadOnly => Code::FailedPrecondition,
        ErrorKind::Unsupported => Code::Unimplemented,
        ErrorKind::Cancelled => Code::Cancelled,
        _ => Code::Internal,
    };
    let mut status = Status::new(code, error.message.clone());
    status.metadata_mut().insert(KIND_HEADER, error.kind.code().into());
    status
}

/// From a gRPC status, ours or the transport's own.
pub fn from_status(status: &Status) -> WireError {
    let exact = status.metadata().get(KIND_HEADER).and_then(|v| v.to_str().ok()?.parse().ok());
    // Only the transport's own errors have a cause.
    let causes = || std::iter::successors(status.source(), |error| Error::source(*error));
    let cause = causes().last().map(ToString::to_string);
    let message = match &cause {
        Some(cause) if !status.message().contains(cause) => format!("{}: {cause}", status.message()),
        _ => status.message().to_owned(),
    };
    let is_timeout = causes().any(<dyn Error>::is::<tonic::TimeoutExpired>);
    if status.code() == Code::Cancelled && cause.is_some() && !is_timeout {
        let why =
            "the connection closed before the server replied; the server may be overloaded or restarting";
        return WireError::new(ErrorKind::Unavailable, format!("{why} ({message})"));
    }
    let kind = match exact {
        Some(code) => ErrorKind::from_code(code),
        None => match status.code() {
            Code::InvalidArgument | Code::OutOfRange => ErrorKind::InvalidArgument,
            Code::NotFound => ErrorKind::NotFound,
            Code::AlreadyExists => ErrorKind::AlreadyExists,
            Code::PermissionDenied => ErrorKind::PermissionDenied,
            Code::Unauthenticated => ErrorKind::Unauthenticated,
            Code::ResourceExhausted => ErrorKind::TooLarge,
            Code::Unavailable | Code::Unknown => ErrorKind::Unavailable,
            Code::DeadlineExceeded => ErrorKind::Timeout,
            Code::Aborted => ErrorKind::Conflict,
            Code::DataLoss => ErrorKind::Corrupt,
            Code::Unimplemented => ErrorKind::Unsupported,
            Code::Cancelled => ErrorKind::Cancelled,
            _ => ErrorKind::Internal,
        },
    };
    WireError::new(kind, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_closed_connection_is_named_and_retried() {
        let mut status = Status::cancelled("operation was canceled");
        assert_eq!(from_status(&status).kind, ErrorKind::Cancelled);
        status.set_source(std::sync::Arc::new(std::io::Error::other("connection closed")));
        let error = from_status(&status);
        assert!(error.kind.is_retryable() && error.message.contains("the connection closed"), "{error}");
        assert!(error.message.ends_with("(operation was canceled: connection closed)"), "{error}");
    }

    #[test]
    fn the_kind_survives_the_trip() {
        for code in 1..=25 {
            let error = WireError::new(ErrorKind::from_code(code), "because");
            assert_eq!(from_status(&to_status(&error)), error);
        }
    }
}
