//! Delivery of notifications to webhooks and to the site's mail command.

use crate::logs::JobLogs;
use firefly_types::{AttemptEpoch, JobId};
use std::process::Stdio;
use std::sync::{Arc, LazyLock};
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::sync::mpsc;
use ureq::Agent;
use ureq::http::Uri;
use ureq::tls::{Certificate, RootCerts, TlsConfig, TlsProvider};

const TIMEOUT: Duration = Duration::from_secs(10);
/// The delays before the tries of a webhook.
const DELAYS: [Duration; 3] = [Duration::ZERO, Duration::from_secs(2), Duration::from_secs(10)];

pub(super) struct Notification {
    /// The job whose log reports a failed delivery.
    pub(super) job: JobId,
    pub(super) epoch: AttemptEpoch,
    /// The URL and the JSON body.
    pub(super) webhook: Option<(String, String)>,
    /// The command and its input.
    pub(super) mail: Option<(Vec<String>, String)>,
}

/// The scheme, host and port of an HTTP URL. Unlike the path, they are not secret.
pub(super) fn origin(url: &str) -> Option<String> {
    let uri: Uri = url.parse().ok()?;
    let scheme = uri.scheme_str()?;
    let default_port = [("http", 80), ("https", 443)].into_iter().find(|(name, _)| *name == scheme)?.1;
    Some(format!(
        "{scheme}://{}:{}",
        uri.host()?.to_ascii_lowercase(),
        uri.port_u16().unwrap_or(default_port)
    ))
}

/// Delivers notifications in order.
pub(super) async fn run(mut notifications: mpsc::Receiver<Notification>, logs: Arc<JobLogs>) {
    while let Some(Notification { job, epoch, webhook, mail }) = notifications.recv().await {
        if let Some((command, text)) = mail
            && let Err(cause) = send_mail(&command, &text).await
        {
            logs.note(job, epoch, &format!("cannot send a notification by mail: {cause}"));
        }
        if let Some((url, body)) = webhook
            && let Err(cause) = post(&url, &body).await
        {
            let server = origin(&url).unwrap_or_default();
            logs.note(job, epoch, &format!("cannot send a notification to the webhook at {server}: {cause}"));
        }
    }
}

async fn send_mail(command: &[String], text: &str) -> Result<(), String> {
    let (program, arguments) = command.split_first().ok_or("the mail command is empty")?;
    let run = async {
        let mut command = tokio::process::Command::new(program);
        command.args(arguments).stdin(Stdio::piped()).stdout(Stdio::null()).kill_on_drop(true);
        let mut child = command.spawn()?;
        if let Some(mut input) = child.stdin.take() {
            // Some mail commands read only their arguments.
            let _ = input.write_all(text.as_bytes()).await;
        }
        child.wait().await
    };
    match tokio::time::timeout(TIMEOUT, run).await {
        Ok(Ok(status)) if status.success() => Ok(()),
        Ok(Ok(status)) => Err(format!("{program} failed ({status})")),
        Ok(Err(error)) => Err(format!("cannot run {program}: {error}")),
        Err(_) => Err(format!("{program} did not finish within {} s", TIMEOUT.as_secs())),
    }
}

static AGENT: LazyLock<Agent> = LazyLock::new(|| {
    let found = rustls_native_certs::load_native_certs();
    let roots = found.certs.iter().map(|certificate| Certificate::from_der(certificate).to_owned());
    let tls = TlsConfig::builder()
        .provider(TlsProvider::Rustls)
        .unversioned_rustls_crypto_provider(firefly_tls::provider())
        .root_certs(RootCerts::Specific(Arc::new(roots.collect())));
    let config = Agent::config_builder()
        .http_status_as_error(false)
        // A redirect could lead to an origin that the policy does not allow.
        .max_redirects(0)
        .timeout_global(Some(TIMEOUT))
        .user_agent(concat!("firefly/", env!("CARGO_PKG_VERSION")))
        .tls_config(tls.build());
    config.build().new_agent()
});

async fn post(url: &str, body: &str) -> Result<(), String> {
    let mut cause = String::new();
    for delay in DELAYS {
        tokio::time::sleep(delay).await;
        let (url, body, (done, sent)) = (url.to_owned(), body.to_owned(), tokio::sync::oneshot::channel());
        // A detached thread, because the runtime waits for its blocking tasks when the scheduler stops.
        std::thread::spawn(move || {
            done.send(AGENT.post(url).content_type("application/json").send(body).map(|reply| reply.status()))
        });
        cause = match sent.await.map_err(|error| error.to_string())? {
            Ok(status) if status.is_success() => return Ok(()),
            Ok(status) if status.is_server_error() || status.as_u16() == 429 => {
                format!("it answered {status}")
            }
            Ok(status) => return Err(format!("it answered {status}")),
            Err(ureq::Error::Io(error)) => error.to_string(),
            Err(ureq::Error::Timeout(_)) => format!("no answer within {} s", TIMEOUT.as_secs()),
            // Other errors may quote the URL.
            Err(_) => "the connection failed".to_owned(),
        };
    }
    Err(cause)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_origin_ignores_the_path_and_cannot_be_disguised() {
        assert_eq!(origin("https://Hooks.example.org/a?b"), origin("https://hooks.example.org:443"));
        for other in
            ["http://hooks.example.org", "https://hooks.example.org.test", "https://hooks.example.org@x.test"]
        {
            assert_ne!(origin(other), origin("https://hooks.example.org"), "{other}");
        }
        assert_eq!(origin("file:///etc/passwd").or(origin("hooks.example.org")), None);
    }
}
