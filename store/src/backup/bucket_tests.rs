//! The S3 client against a loopback mock, for behaviour that the real test server lacks: Object Lock, proxies, timeouts.

use super::bucket::{Bucket, Retry, variable};
use super::files::{Files, read_checked};
use super::tests::{all, contents, put, until};
use super::{Backup, BackupPlace, Name};
use crate::{Kv, Store, StoreOptions};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use firefly_types::lock;
use md5::{Digest as _, Md5};
use std::collections::{BTreeMap, VecDeque};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// Only the minimum number of attempts.
const QUICK: Retry = Retry {
    before_contact: Duration::ZERO,
    after_contact: Duration::ZERO,
    idle_timeout: Duration::from_secs(2),
};

#[derive(Clone)]
enum Fault {
    Respond(u16, String),
    /// Status 200 with this `Content-Range`.
    Range(&'static str),
    /// No response until the client gives up.
    Stall,
    /// The connection closes in the middle of the body, with or without a `Content-Length`.
    Truncate {
        with_length: bool,
    },
}

fn s3_error(status: u16, code: &str, message: &str) -> Fault {
    Fault::Respond(status, format!("<Error><Code>{code}</Code><Message>{message}</Message></Error>"))
}

#[derive(Default)]
struct Server {
    objects: BTreeMap<String, Vec<u8>>,
    /// For the next requests.
    faults: VecDeque<Fault>,
    refused_deletes: usize,
}

impl Server {
    /// A bucket with Object Lock and a policy against deletion. It lists two objects per page.
    fn handle(
        &mut self,
        method: &str,
        url: &url::Url,
        checksum: Option<&str>,
        body: Vec<u8>,
    ) -> (u16, Vec<u8>) {
        let key = url.path().trim_start_matches("/bucket").trim_start_matches('/').to_owned();
        let query: BTreeMap<_, _> = url.query_pairs().collect();
        let error = |status, code: &str| (status, format!("<Error><Code>{code}</Code></Error>").into_bytes());
        match method {
            "PUT" if checksum != Some(&BASE64_STANDARD.encode(Md5::digest(&body))) => {
                error(400, "InvalidRequest")
            }
            "PUT" => {
                self.objects.insert(key, body);
                (200, Vec::new())
            }
            "DELETE" => {
                self.refused_deletes += 1;
                error(403, "AccessDenied")
            }
            _ if key.is_empty() => {
                let after =
                    query.get("continuation-token").or(query.get("start-after")).map_or("", |after| after);
                let page: Vec<_> =
                    self.objects.iter().filter(|(key, _)| key.as_str() > after).take(2).collect();
                let mut xml =
                    r#"<ListBucketResult xmlns="http://s3.amazonaws.com/doc/2006-03-01/">"#.to_owned();
                for (key, bytes) in &page {
                    xml += &format!("<Contents><Key>{key}</Key><Size>{}</Size></Contents>", bytes.len());
                }
                if let [_, (last, _)] = page[..] {
                    xml += &format!("<NextContinuationToken>{last}</NextContinuationToken>");
                }
                (200, (xml + "</ListBucketResult>").into_bytes())
            }
            _ => self.objects.get(&key).map_or(error(404, "NoSuchKey"), |bytes| (200, bytes.clone())),
        }
    }
}

fn serve(mut stream: TcpStream, server: &Mutex<Server>) -> io::Result<()> {
    let mut reader = BufReader::new(stream.try_clone()?);
    let head: Vec<String> =
        reader.by_ref().lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
    let header = |name: &str| head.iter().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "));
    let mut body = vec![0; header("content-length").map_or(0, |length| length.parse().unwrap())];
    reader.read_exact(&mut body)?;
    let [method, target, _] = head[0].split(' ').collect::<Vec<_>>()[..] else { panic!("{head:?}") };
    let url = format!("http://mock{target}").parse().unwrap();
    let fault = lock(server).faults.pop_front();
    let (status, body) = match &fault {
        Some(Fault::Stall) => return reader.read(&mut [0]).map(drop),
        Some(Fault::Range(range)) => {
            let head = format!("HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-range: bytes {range}");
            return write!(stream, "{head}\r\ncontent-length: 2\r\n\r\ncd");
        }
        Some(Fault::Respond(status, body)) => (*status, body.clone().into_bytes()),
        _ => lock(server).handle(method, &url, header("content-md5"), body),
    };
    let length = format!("content-length: {}\r\n", body.len());
    let (length, sent) = match fault {
        // At the end of an XML element, where the rest of a listing is least missed.
        Some(Fault::Truncate { with_length }) => {
            let end =
                body.windows(11).position(|tag| tag == b"</Contents>").map_or(body.len() / 2, |at| at + 11);
            (if with_length { length.as_str() } else { "" }, &body[..end])
        }
        _ => (length.as_str(), &body[..]),
    };
    stream.write_all(
        &[format!("HTTP/1.1 {status} Mock\r\nconnection: close\r\n{length}\r\n").as_bytes(), sent].concat(),
    )
}

struct Mock {
    server: Arc<Mutex<Server>>,
    dir: tempfile::TempDir,
}

impl Mock {
    fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mock = Self { server: Arc::default(), dir: tempfile::tempdir().unwrap() };
        let address = listener.local_addr().unwrap();
        std::fs::write(
            mock.keys(),
            format!("aws_access_key_id=a\naws_secret_access_key=b\nendpoint_url=http://{address}"),
        )
        .unwrap();
        let server = mock.server.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let server = server.clone();
                std::thread::spawn(move || serve(stream, &server));
            }
        });
        mock
    }

    fn keys(&self) -> PathBuf {
        self.dir.path().join("keys")
    }

    fn location(&self) -> BackupPlace {
        "s3://bucket/role".parse::<BackupPlace>().unwrap().with_keys(&self.keys())
    }

    fn bucket(&self, retry: Retry) -> Bucket {
        Bucket::new("bucket".into(), "role", Some(self.keys()), retry)
    }

    fn inject(&self, fault: &Fault, times: usize) {
        lock(&self.server).faults = vec![fault.clone(); times].into();
    }

    fn open_store(&self) -> Arc<Store> {
        let options = StoreOptions {
            backup: Some((self.location(), super::tests::secret())),
            ..StoreOptions::default()
        };
        Store::open(&self.dir.path().join("store"), options).unwrap()
    }
}

#[tokio::test]
async fn a_bucket_with_object_lock_that_refuses_deletes_holds_a_healthy_backup() {
    let mock = Mock::start();
    for value in [b"1", b"2"] {
        put(&mock.open_store(), b"key", Some(value)).await;
    }
    let store = mock.open_store();
    until("a refused deletion", async || lock(&mock.server).refused_deletes > 0).await;
    until("a healthy backup", async || store.backup().unwrap().is_healthy()).await;
    assert_eq!(contents(Backup::find(&mock.location()).unwrap()).await.unwrap(), all(&store));
}

fn proxy_faults() -> [Fault; 4] {
    let page = "<html><body>Maintenance</body></html>";
    [(404, "404 page not found"), (404, page), (200, page), (502, page)]
        .map(|(status, body)| Fault::Respond(status, body.into()))
}

#[test]
fn a_proxys_response_is_neither_an_empty_location_nor_a_missing_file_nor_a_stored_one() {
    let mock = Mock::start();
    let bucket = mock.bucket(QUICK);
    for fault in proxy_faults() {
        mock.inject(&fault, usize::from(u8::MAX));
        let errors = [bucket.list("").err(), bucket.read("a").err(), bucket.write("a", b"1").err()];
        for error in errors.map(Option::unwrap) {
            assert!(error.kind() == io::ErrorKind::Other && error.to_string().contains("proxy"), "{error}");
        }
    }
    mock.inject(&s3_error(404, "NoSuchKey", "The specified key does not exist."), 2);
    assert!(Backup::find(&mock.location()).is_err());
    assert_eq!(bucket.read("a").unwrap_err().kind(), io::ErrorKind::NotFound);
    assert!(Backup::find(&mock.location()).unwrap().is_none());
}

#[tokio::test]
async fn requests_are_repeated_after_timeouts_and_truncated_bodies() {
    let mock = Mock::start();
    put(&mock.open_store(), b"key", Some(b"value")).await;
    let bucket = mock.bucket(QUICK);
    let entries = bucket.list("").unwrap();
    let name = entries.iter().find_map(|entry| Name::parse(&entry.name)).unwrap();
    let truncated = [true, false].map(|with_length| Fault::Truncate { with_length });
    for fault in truncated.into_iter().chain(proxy_faults()) {
        mock.inject(&fault, 1);
        assert_eq!(bucket.list("").unwrap().len(), entries.len());
        mock.inject(&fault, 1);
        assert!(read_checked(&bucket, name).is_ok());
    }
    mock.inject(&Fault::Stall, 1);
    assert!(read_checked(&bucket, name).is_ok());

    // Throttling proves that the endpoint is right, so the long limit applies from the first request.
    let slow_down = s3_error(503, "SlowDown", "Please reduce your request rate.");
    mock.inject(&slow_down, 4);
    assert!(bucket.list("").is_err());
    mock.inject(&slow_down, 4);
    mock.bucket(Retry { after_contact: Retry::RESTORE.after_contact, ..QUICK }).list("").unwrap();
}

#[test]
fn a_range_with_status_200_counts_only_if_it_is_the_requested_one() {
    let mock = Mock::start();
    mock.inject(&Fault::Range("2-3/9"), usize::from(u8::MAX));
    assert_eq!(mock.bucket(QUICK).read_range("a", 2, 2).unwrap(), b"cd");
    assert!(mock.bucket(QUICK).read_range("a", 4, 2).is_err());
}

#[test]
fn a_wrong_clock_is_not_blamed_on_the_keys() {
    let mock = Mock::start();
    for (message, advice) in [
        ("Request has expired", "clocks"),
        ("Request is not yet valid", "clocks"),
        ("Access Denied", "rights"),
    ] {
        mock.inject(&s3_error(403, "AccessDenied", message), 1);
        let error = mock.bucket(QUICK).list("").err().unwrap().to_string();
        assert!(error.contains(advice) && error.contains(message), "{error}");
    }
}

#[test]
fn the_home_directory_is_found_without_the_variable() {
    if std::env::var_os("HOME").is_none() {
        return assert!(variable("HOME").is_some_and(|home| home.starts_with('/')));
    }
    let mut again = std::process::Command::new(std::env::current_exe().unwrap());
    let output = again.env_remove("HOME").arg("the_home_directory_is_found").output().unwrap();
    assert!(String::from_utf8_lossy(&output.stdout).contains("1 passed"), "{output:?}");
}
