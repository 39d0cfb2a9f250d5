//! `[bucket]`: the object store, and the client for it.

use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreScheme, RetryConfig};
use serde::Deserialize;
use std::collections::BTreeMap;

/// `[bucket]`
#[derive(Deserialize, Debug, Clone)]
#[serde(deny_unknown_fields, default)]
pub struct Config {
    /// A URL or a folder; empty is none.
    pub url: String,
    /// Objects are deleted so long after they were written.
    pub keep_days: u32,
    /// Settings of the `object_store` crate, over those of the environment.
    pub options: BTreeMap<String, String>,
}

impl Default for Config {
    fn default() -> Self {
        Self { url: String::new(), keep_days: 7, options: BTreeMap::new() }
    }
}

type Opened = (Box<dyn ObjectStore>, Path);

/// Objects are encrypted and requests are signed, so naming such an endpoint is enough to allow it.
fn is_plain_http(endpoint: &str) -> Result<bool, &'static str> {
    if endpoint.contains(char::is_whitespace) {
        return Err("the endpoint has a space in it");
    }
    if !["http://", "https://"].iter().any(|it| endpoint.to_lowercase().starts_with(it)) {
        return Err("the endpoint must begin with http:// or https://");
    }
    let url =
        reqwest::Url::parse(endpoint).map_err(|_| "the endpoint's host or port is not valid")?;
    match url.password() {
        Some(_) => Err("the endpoint has a password; credentials belong in the environment"),
        None => Ok(url.scheme() == "http"),
    }
}

impl Config {
    /// The folder that the URL names, if it is local.
    pub fn folder(&self) -> Option<&str> {
        if let Some(folder) = self.url.strip_prefix("file://") {
            return Some(folder).filter(|it| !it.is_empty());
        }
        // A mistyped URL must not become a folder, whose blocks would end with the machine.
        let (first, rest) = self.url.split_once('/').unwrap_or((&self.url, ""));
        let is_url = first.ends_with(':')
            || self.url.contains("://")
            || matches!(first, "s3" | "gs" | "az") && rest.starts_with('/')
            || self.options.keys().any(|key| key.ends_with("endpoint"));
        (!self.url.is_empty() && !is_url).then_some(&self.url)
    }

    /// What is wrong with it. Nothing is sent or created.
    pub fn check(&self) -> Result<(), String> {
        match self.url.is_empty() || self.folder().is_some() && self.keep_days > 0 {
            true => Ok(()),
            false => self.client(0).map(drop).map_err(|error| error.to_string()),
        }
    }

    /// The store and the path in it. Nothing is sent yet. A request that is throttled or times out is repeated
    /// so many times, after growing pauses.
    pub(crate) fn client(&self, max_retries: usize) -> Result<Opened, Box<dyn std::error::Error>> {
        if self.keep_days == 0 {
            return Err("keep_days is 0".into());
        }
        if let Some(folder) = self.folder() {
            std::fs::create_dir_all(folder).map_err(|error| format!("{folder}: {error}"))?;
            let store = object_store::local::LocalFileSystem::new_with_prefix(folder)?;
            return Ok((Box::new(store), Path::default()));
        }
        let url = reqwest::Url::parse(&self.url).ok().filter(reqwest::Url::has_host);
        let url =
            url.ok_or("url does not begin with a scheme and ://, and the name of a bucket")?;
        if url.password().is_some() || url.query().is_some() {
            return Err(
                "the URL has a password or a query; credentials belong in the environment".into()
            );
        }
        let (scheme, path) = ObjectStoreScheme::parse(&url)?;
        let _installed = rustls::crypto::ring::default_provider().install_default();
        let retry = RetryConfig { max_retries, ..RetryConfig::default() };
        macro_rules! build {
            ($builder:ty) => {{
                let mut builder = <$builder>::from_env().with_url(url).with_retry(retry);
                for (key, value) in &self.options {
                    builder = builder.with_config(key.parse()?, value.trim());
                }
                let endpoint =
                    "endpoint".parse().ok().and_then(|key| builder.get_config_value(&key));
                if endpoint.as_deref().map(is_plain_http).transpose()? == Some(true) {
                    builder = builder.with_config("allow_http".parse()?, "true");
                }
                Ok((Box::new(builder.build()?), path))
            }};
        }
        match scheme {
            ObjectStoreScheme::AmazonS3 => build!(object_store::aws::AmazonS3Builder),
            ObjectStoreScheme::GoogleCloudStorage => {
                build!(object_store::gcp::GoogleCloudStorageBuilder)
            }
            ObjectStoreScheme::MicrosoftAzure => build!(object_store::azure::MicrosoftAzureBuilder),
            _ => Err(format!("{} is none of S3, GCS and Azure", self.url).into()),
        }
    }
}
