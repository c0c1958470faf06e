//! A backup location on S3 or a compatible server. No message shows its secrets.

use anyhow::{anyhow, bail};
use bytes::Bytes;
use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey as Key};
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{ObjectStore, ObjectStoreExt};

use super::{Entry, Location, Reply};
use crate::repository::{FILE_BYTES_MAX, too_large};

/// The environment variables whose values no message may show.
const SECRETS: [&str; 4] = ["AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN", "AWS_TOKEN", "AWS_ACCESS_KEY_ID"];

pub struct S3(PrefixStore<AmazonS3>);

/// Opens `BUCKET/PREFIX` with the settings of the environment.
pub fn open(path: &str) -> anyhow::Result<S3> {
    let (bucket, prefix) = path.split_once('/').unwrap_or((path, ""));
    if bucket.is_empty() || !bucket.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte)) {
        bail!("{bucket:?} is no bucket name; give the location as s3://BUCKET/PREFIX");
    }
    let builder = AmazonS3Builder::from_env().with_bucket_name(bucket);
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
    let store = builder.build().map_err(|error| explain("open", &format!("s3://{path}"), &error))?;
    Ok(S3(PrefixStore::new(store, prefix)))
}

impl Location for S3 {
    fn put<'a>(&'a self, name: &'a str, body: Bytes) -> Reply<'a, ()> {
        Box::pin(async move {
            self.0.put(&Path::from(name), body.into()).await.map(drop).map_err(|error| explain("write", name, &error))
        })
    }

    fn get<'a>(&'a self, name: &'a str) -> Reply<'a, Option<Bytes>> {
        Box::pin(async move {
            match self.0.get(&Path::from(name)).await {
                Ok(file) if file.meta.size > FILE_BYTES_MAX => Err(too_large(name)),
                Ok(file) => file.bytes().await.map(Some).map_err(|error| explain("read", name, &error)),
                Err(object_store::Error::NotFound { .. }) => Ok(None),
                Err(error) => Err(explain("read", name, &error)),
            }
        })
    }

    fn delete<'a>(&'a self, name: &'a str) -> Reply<'a, ()> {
        Box::pin(async move {
            match self.0.delete(&Path::from(name)).await {
                Ok(()) | Err(object_store::Error::NotFound { .. }) => Ok(()),
                Err(error) => Err(explain("delete", name, &error)),
            }
        })
    }

    fn list<'a>(&'a self, folder: &'a str) -> Reply<'a, Vec<Entry>> {
        Box::pin(async move {
            let listed = self.0.list_with_delimiter(Some(&Path::from(folder))).await;
            let listed = listed.map_err(|error| explain("list", folder, &error))?;
            let entry = |path: &Path, bytes| Some(Entry { name: path.filename()?.to_owned(), bytes });
            let files = listed.objects.iter().filter_map(|file| entry(&file.location, Some(file.size)));
            Ok(files.chain(listed.common_prefixes.iter().filter_map(|path| entry(path, None))).collect())
        })
    }
}

/// Returns the error for a failed `action` on the file `name`.
fn explain(action: &str, name: &str, error: &object_store::Error) -> anyhow::Error {
    let mut text = error.to_string();
    // Only the last cause tells why a request was not sent.
    let causes = std::iter::successors(std::error::Error::source(error), |cause| cause.source());
    if let Some(cause) = causes.last().map(ToString::to_string).filter(|cause| !text.contains(cause)) {
        text = format!("{text}: {cause}");
    }
    let text = redact(&text, SECRETS.iter().filter_map(|name| std::env::var(name).ok()));
    // Amazon S3 has no limit. These are the codes of MinIO and Ceph.
    if ["StorageFull", "QuotaExceeded", "507 Insufficient Storage"].iter().any(|code| text.contains(code)) {
        return crate::repository::Full(format!("cannot {action} {name}: {text}")).into();
    }
    let remedy =
        "check the bucket, AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_REGION, AWS_ENDPOINT and AWS_ALLOW_HTTP";
    anyhow!("cannot {action} {name}: {text}; {remedy}")
}

/// Removes `secrets` from a message. Of an S3 error document only the code stays, because the rest may repeat the
/// signed request with its session token, also in hexadecimal.
fn redact(text: &str, secrets: impl Iterator<Item = String>) -> String {
    let (head, document) = text.split_once('<').unwrap_or((text, ""));
    let code = document.split_once("Code>").and_then(|(_, rest)| rest.split('<').next());
    let text = format!("{head}{}", code.unwrap_or_default());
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
