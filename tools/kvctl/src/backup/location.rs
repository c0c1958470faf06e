//! Opens the directory or the S3 prefix that a command names, and keeps the S3 secrets out of all messages.

use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt;
use std::sync::Arc;

use anyhow::{Context, anyhow, bail};
use object_store::ObjectStore;
use object_store::local::LocalFileSystem;

use super::repository::Repository;

/// The environment variables whose values no message may show.
const SECRETS: [&str; 4] = ["AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN", "AWS_TOKEN", "AWS_ACCESS_KEY_ID"];

/// Opens `location`. If `may_create`, a missing directory is created, and only its owner can read it.
pub fn open(location: &str, may_create: bool) -> anyhow::Result<Repository> {
    let store: Arc<dyn ObjectStore> = match location.split_once("://") {
        // These messages do not repeat the location, because a URL may contain a password.
        Some(("s3", path)) if path.contains(['@', ':', '?']) => bail!(
            "an S3 location has the form s3://BUCKET/PREFIX; pass the keys and the server in AWS_ACCESS_KEY_ID, \
             AWS_SECRET_ACCESS_KEY and AWS_ENDPOINT"
        ),
        Some(("s3", path)) => open_s3(path)?,
        Some(_) => bail!("the location is no directory and no S3 URL; give a path or s3://BUCKET/PREFIX"),
        None => {
            if may_create {
                let created = DirBuilder::new().recursive(true).mode(0o700).create(location);
                created.with_context(|| format!("cannot create the directory {location}"))?;
            }
            std::fs::read_dir(location).with_context(|| format!("cannot open the directory {location}"))?;
            Arc::new(LocalFileSystem::new_with_prefix(location)?.with_fsync(true).with_automatic_cleanup(true))
        }
    };
    Ok(Repository::new(store))
}

#[cfg(feature = "s3")]
fn open_s3(path: &str) -> anyhow::Result<Arc<dyn ObjectStore>> {
    use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey as Key};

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
    Ok(Arc::new(object_store::prefix::PrefixStore::new(store, prefix)))
}

#[cfg(not(feature = "s3"))]
fn open_s3(_path: &str) -> anyhow::Result<Arc<dyn ObjectStore>> {
    bail!("this kvctl was built without S3; build it with the feature `s3`, or use a directory")
}

/// Returns the error for a failed `action` on the file `name`.
pub fn explain(action: &str, name: &str, error: &object_store::Error) -> anyhow::Error {
    let mut text = error.to_string();
    // Only the last cause tells why a request was not sent.
    let causes = std::iter::successors(std::error::Error::source(error), |cause| cause.source());
    if let Some(cause) = causes.last().map(ToString::to_string).filter(|cause| !text.contains(cause)) {
        text = format!("{text}: {cause}");
    }
    let text = redact(&text, SECRETS.iter().filter_map(|name| std::env::var(name).ok()));
    let remedy = match text.contains("S3") || text.contains("http") {
        true => {
            "check the bucket, AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_REGION, AWS_ENDPOINT and AWS_ALLOW_HTTP"
        }
        false => "check the permissions and the free space of the location",
    };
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
            assert!(open(location, true).is_err_and(|error| !format!("{error:#}").contains("hunter2")));
        }
    }
}
