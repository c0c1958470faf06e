//! A backup location on S3 or a compatible server. No message shows its secrets.
//!
//! The library bridges short failures. It repeats neither a `400 RequestTimeout` nor a listing that is cut short, and
//! does not report its retries, so [`S3::request`] repeats whole operations. All are idempotent.

use std::error::Error;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use bytes::Bytes;
use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey as Key, Checksum};
use object_store::client::HttpError;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{ClientConfigKey, ObjectStore, ObjectStoreExt, RetryConfig, RetryError};

use super::{Entry, Location, Reply};
use crate::line::escaped;
use crate::reporter::Reporter;
use crate::repository::{FILE_BYTES_MAX, Full, too_large};

/// The environment variables whose values no message may show.
const SECRETS: [&str; 4] = ["AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN", "AWS_TOKEN", "AWS_ACCESS_KEY_ID"];
/// An operation that has failed for this long is not repeated.
const OUTAGE_MAX: Duration = Duration::from_secs(300);
/// The time for the library's own retries within an attempt, and the pause between two attempts.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

pub struct S3 {
    store: PrefixStore<AmazonS3>,
    reporter: Arc<dyn Reporter>,
    /// The time limit of a first attempt: `AWS_TIMEOUT`, or the library's default of 30 s.
    timeout: Duration,
    /// Whether a request has succeeded, which shows that the settings are right.
    was_reached: AtomicBool,
    /// Whether the present outage has been reported.
    has_warned: AtomicBool,
}

/// Opens `BUCKET/PREFIX` with the settings of the environment.
pub fn open(path: &str, reporter: Arc<dyn Reporter>) -> anyhow::Result<S3> {
    let (bucket, prefix) = path.split_once('/').unwrap_or((path, ""));
    if bucket.is_empty() || !bucket.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte)) {
        bail!("{bucket:?} is no bucket name; give the location as s3://BUCKET/PREFIX");
    }
    let retry = RetryConfig { retry_timeout: RETRY_INTERVAL, ..RetryConfig::default() };
    // Not every server has the bulk delete, and each request deletes only one file anyway.
    let mut builder =
        AmazonS3Builder::from_env().with_bucket_name(bucket).with_retry(retry).with_disable_bulk_delete(true);
    // Object Lock requires checksums. The variable is that of the AWS tools, for servers that refuse them.
    let omits_checksum =
        std::env::var("AWS_REQUEST_CHECKSUM_CALCULATION").is_ok_and(|it| it.eq_ignore_ascii_case("when_required"));
    if !omits_checksum && builder.get_config_value(&Key::Checksum).is_none() {
        builder = builder.with_checksum_algorithm(Checksum::SHA256);
    }
    // `S3::request` enforces the timeout in the library's place.
    let timeout_key = Key::Client(ClientConfigKey::Timeout);
    let timeout = humantime::parse_duration(&builder.get_config_value(&timeout_key).unwrap_or_default());
    let timeout = timeout.context("AWS_TIMEOUT is malformed; give a duration such as 30s")?;
    builder = builder.with_config(timeout_key, "1d");
    // The library panics on a setting that fits into no URL or HTTP header.
    for key in [Key::AccessKeyId, Key::Token, Key::Region, Key::Endpoint, Key::S3Endpoint] {
        let Some(value) = builder.get_config_value(&key) else { continue };
        let is_url = || {
            let has_host = |url: reqwest::Url| url.scheme().starts_with("http") && url.password().is_none();
            reqwest::Url::parse(&value).is_ok_and(has_host) && value.parse::<hyper::Uri>().is_ok()
        };
        let is_valid = match key {
            Key::Endpoint | Key::S3Endpoint => is_url(),
            Key::Region => value.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte)),
            _ => value.bytes().all(|byte| byte.is_ascii_graphic()),
        };
        if !is_valid {
            let name = key.as_ref().to_uppercase();
            bail!("{name} is malformed; remove any white space, and give an endpoint as https://HOST:PORT");
        }
    }
    #[expect(deprecated, reason = "ring has no post-quantum key exchange, but it is the only provider in the build")]
    let _already_installed = rustls::crypto::ring::default_provider().install_default();
    let store = match builder.build() {
        Ok(store) => PrefixStore::new(store, prefix),
        Err(error) => bail!("cannot open s3://{path}: {}; check the AWS_ variables", describe(&error)),
    };
    Ok(S3 { store, reporter, timeout, was_reached: false.into(), has_warned: false.into() })
}

impl S3 {
    /// Repeats `attempt`, which is an `action` on the file `name`, while it fails for a cause that may pass.
    async fn request<T, F>(&self, action: &str, name: &str, attempt: impl Fn(Path) -> F) -> anyhow::Result<T>
    where
        F: Future<Output = object_store::Result<T>>,
    {
        let started = Instant::now();
        let mut timeout = self.timeout;
        loop {
            let (cause, text) = match tokio::time::timeout(timeout, attempt(Path::from(name))).await {
                Ok(Ok(value)) => {
                    self.was_reached.store(true, Relaxed);
                    self.has_warned.store(false, Relaxed);
                    return Ok(value);
                }
                Ok(Err(error)) => (classify(&error, self.was_reached.load(Relaxed)), describe(&error)),
                Err(_) => {
                    // The link may just be too slow for the file.
                    timeout = timeout.saturating_mul(2).max(RETRY_INTERVAL);
                    (Cause::Outage, "the S3 request has timed out".to_owned())
                }
            };
            let problem = format!("cannot {action} {name}: {text}");
            match cause {
                Cause::Full => bail!(Full(problem)),
                Cause::Setting(setting) => bail!("{problem}; check {setting}"),
                Cause::Outage if started.elapsed() >= OUTAGE_MAX => {
                    bail!("{problem}; gave up after {OUTAGE_MAX:?}, so check the S3 server and AWS_ENDPOINT")
                }
                Cause::Outage => {}
            }
            if !self.has_warned.swap(true, Relaxed) {
                self.reporter
                    .warn(&format!("{problem}; retrying for {OUTAGE_MAX:?}; check the S3 server and AWS_ENDPOINT"));
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }
}

impl Location for S3 {
    fn put<'a>(&'a self, name: &'a str, body: Bytes) -> Reply<'a, ()> {
        Box::pin(self.request("write", name, move |path| {
            let payload = body.clone().into();
            async move { self.store.put(&path, payload).await.map(drop) }
        }))
    }

    fn get<'a>(&'a self, name: &'a str) -> Reply<'a, Option<Bytes>> {
        let read = move |path| async move {
            Ok(match unless_missing(self.store.get(&path).await)? {
                Some(file) if file.meta.size > FILE_BYTES_MAX => Err(too_large(name)),
                Some(file) => Ok(Some(file.bytes().await?)),
                None => Ok(None),
            })
        };
        Box::pin(async move { self.request("read", name, read).await? })
    }

    fn delete<'a>(&'a self, name: &'a str) -> Reply<'a, ()> {
        let delete = move |path| async move { unless_missing(self.store.delete(&path).await).map(drop) };
        Box::pin(self.request("delete", name, delete))
    }

    fn list<'a>(&'a self, folder: &'a str) -> Reply<'a, Vec<Entry>> {
        Box::pin(async move {
            let list = |path| async move { self.store.list_with_delimiter(Some(&path)).await };
            let listed = self.request("list", folder, list).await?;
            let entry = |path: &Path, bytes| Some(Entry { name: path.filename()?.to_owned(), bytes });
            let files = listed.objects.iter().filter_map(|file| entry(&file.location, Some(file.size)));
            Ok(files.chain(listed.common_prefixes.iter().filter_map(|path| entry(path, None))).collect())
        })
    }
}

/// Returns `None` for a missing file. A missing bucket and a gateway without a route have the status 404 too.
fn unless_missing<T>(result: object_store::Result<T>) -> object_store::Result<Option<T>> {
    match result {
        Err(error) if response(&error) == Some((404, "NoSuchKey")) => Ok(None),
        other => other.map(Some),
    }
}

/// Returns the HTTP status of a failed request, and its S3 error code, which is empty if the reply has none.
fn response(error: &object_store::Error) -> Option<(u16, &str)> {
    let failure = sources(error).find_map(|cause| cause.downcast_ref::<RetryError>())?;
    let code = failure.body().and_then(|document| field(document, "Code>"));
    Some((failure.status()?.as_u16(), code.unwrap_or_default()))
}

/// Returns the text after `tag` in an S3 error document.
fn field<'a>(document: &'a str, tag: &str) -> Option<&'a str> {
    document.split_once(tag)?.1.split('<').next()
}

/// The reason why a request has failed.
#[derive(Clone, Copy)]
enum Cause {
    /// The same request may succeed later.
    Outage,
    Full,
    /// The user must check what this text names.
    Setting(&'static str),
}

/// The advice for an error that has no more specific one, such as `NoSuchBucket` or `PermanentRedirect`.
const WRONG_BUCKET: Cause = Cause::Setting("the bucket's name and settings, AWS_REGION and AWS_ENDPOINT");

/// Returns the cause of an error reply. The codes are those of "Error responses" in the Amazon S3 API reference.
fn classify_response(status: u16, code: &str, was_reached: bool) -> Cause {
    // Amazon S3 has no limit. MinIO and Ceph have several codes for theirs.
    if status == 507 || code.contains("StorageFull") || code.contains("QuotaExceeded") {
        return Cause::Full;
    }
    Cause::Setting(match (status, code) {
        (501, _) => "whether the server needs AWS_REQUEST_CHECKSUM_CALCULATION=when_required",
        (307 | 408 | 429 | 500.., _)
        | (_, "RequestTimeout" | "IncompleteBody" | "BadDigest" | "XAmzContentSHA256Mismatch")
        | (_, "OperationAborted" | "KMS.ThrottlingException") => return Cause::Outage,
        // A gateway has lost its route to the server.
        (404, "") if was_reached => return Cause::Outage,
        (_, "RequestTimeTooSkewed") => "this machine's clock",
        (_, "InvalidObjectState") => "the bucket's lifecycle rules, and bring the file back from its archive class",
        (_, "AccountProblem" | "AllAccessDisabled" | "InvalidPayer" | "NotSignedUp") => "the state of the S3 account",
        (_, "AccessDenied") => "that the policies allow s3:ListBucket, s3:GetObject, s3:PutObject and s3:DeleteObject",
        _ if code.starts_with("KMS.") => "the KMS key that encrypts the bucket",
        (413, _) | (_, "EntityTooLarge") => "the size limit for uploads of the server and its gateway",
        (401 | 403, _) | (_, "InvalidToken" | "ExpiredToken" | "TokenRefreshRequired") => {
            "AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and AWS_SESSION_TOKEN"
        }
        _ => return WRONG_BUCKET,
    })
}

fn classify(error: &object_store::Error, was_reached: bool) -> Cause {
    let text = error.to_string();
    // Without keys, the library asks the metadata service for those of an instance role.
    if !was_reached && (text.contains("/latest/api/token") || text.contains("/latest/meta-data/")) {
        return Cause::Setting("AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or the machine's instance role");
    }
    // A refused connection is an outage even at the first request, because a scheduled run can start during one.
    let is_invalid_url = sources(error).filter_map(|cause| cause.downcast_ref()).any(reqwest::Error::is_builder);
    let is_tls_mismatch = ["corrupt message", "peer certificate"].iter().any(|part| describe(error).contains(part));
    if !was_reached && (is_invalid_url || is_tls_mismatch) {
        return Cause::Setting("AWS_ENDPOINT, the server's certificate, and AWS_ALLOW_HTTP if it has no TLS");
    }
    if sources(error).any(|cause| cause.is::<HttpError>()) {
        return Cause::Outage;
    }
    response(error).map_or(WRONG_BUCKET, |(status, code)| classify_response(status, code, was_reached))
}

fn sources(error: &object_store::Error) -> impl Iterator<Item = &(dyn Error + 'static)> {
    std::iter::successors(error.source(), |&cause| cause.source())
}

/// Returns the text of `error` on one line, without secrets.
fn describe(error: &object_store::Error) -> String {
    let mut text = error.to_string();
    // Only the last cause tells why a request was not sent.
    if let Some(cause) = sources(error).last().map(ToString::to_string).filter(|cause| !text.contains(cause)) {
        text = format!("{text}: {cause}");
    }
    escaped(redact(&text, SECRETS.iter().filter_map(|name| std::env::var(name).ok())).as_bytes())
}

/// Removes `secrets` from a message. Of an S3 error document only the code and the explanation stay, because the rest
/// may repeat the signed request with its session token, also in hexadecimal.
fn redact(text: &str, secrets: impl Iterator<Item = String>) -> String {
    let (head, document) = text.split_once('<').unwrap_or((text, ""));
    let fields = ["Code>", "Message>"].iter().filter_map(|tag| field(document, tag));
    let text = format!("{head}{}", Vec::from_iter(fields).join(": "));
    secrets.filter(|secret| !secret.is_empty()).fold(text, |text, secret| text.replace(&secret, "(hidden)"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_show_no_secret() {
        let reply = "403 for hunter2: <?xml?><Error><Code>SignatureDoesNotMatch</Code><Bytes>68 75 6e</Bytes></Error>";
        let secrets = [String::new(), "hunter2".to_owned()];
        assert_eq!(redact(reply, secrets.into_iter()), "403 for (hidden): SignatureDoesNotMatch");
        for location in ["s3://key:hunter2@bucket/a", "https://key:hunter2@host/a"] {
            assert!(
                crate::location::open(location, true).is_err_and(|error| !format!("{error:#}").contains("hunter2"))
            );
        }
    }
}
