//! `[otlp]`

use reqwest::Url;
use serde::Deserialize;
use std::path::PathBuf;
use zeroize::Zeroizing;

const PATH: &str = "/v1/traces";

#[derive(Deserialize, Debug, Clone)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct OtlpConfig {
    /// Empty exports nothing.
    pub(crate) endpoint: String,
    pub(crate) key_file: PathBuf,
    pub(crate) sample_percent: f64,
}

impl Default for OtlpConfig {
    fn default() -> Self {
        Self { endpoint: String::new(), key_file: PathBuf::new(), sample_percent: 100.0 }
    }
}

impl OtlpConfig {
    /// Where traces are posted.
    pub(crate) fn url(&self) -> Result<Url, String> {
        let given = self.endpoint.trim().trim_end_matches('/');
        let scheme = if given.contains("://") { "" } else { "http://" };
        let url =
            Url::parse(&format!("{scheme}{}{PATH}", given.strip_suffix(PATH).unwrap_or(given)));
        match url.ok().filter(|it| {
            !given.is_empty()
                && matches!(it.scheme(), "http" | "https")
                && it.path().ends_with(PATH)
        }) {
            Some(url) if url.username().is_empty() && url.password().is_none() => Ok(url),
            Some(_) => {
                Err("otlp.endpoint has a user or a password; put a token in otlp.key_file instead"
                    .into())
            }
            None => Err("otlp.endpoint is not an HTTP address".into()),
        }
    }

    /// Reads its file.
    pub(crate) fn key(&self) -> Result<Option<Zeroizing<String>>, String> {
        let file = Some(&self.key_file).filter(|it| !it.as_os_str().is_empty());
        let unread =
            |error| format!("cannot read otlp.key_file {}: {error}", self.key_file.display());
        file.map(|it| common::files::read_secret(it).map_err(unread)).transpose()
    }

    pub(super) fn check(&self) -> Result<(), String> {
        if !(0.0..=100.0).contains(&self.sample_percent) {
            return Err("otlp.sample_percent must be from 0 to 100".into());
        }
        if self.endpoint.is_empty() { Ok(()) } else { self.url().and(self.key()).map(drop) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoints_are_read_as_people_write_them() {
        let url = |text: &str| {
            OtlpConfig { endpoint: text.into(), ..OtlpConfig::default() }.url().map(String::from)
        };
        for text in ["otel:4318", "http://otel:4318/", " http://otel:4318/v1/traces/"] {
            assert_eq!(url(text).as_deref(), Ok("http://otel:4318/v1/traces"));
        }
        for text in ["grpc://otel:4317", "http://me:secret@otel", "http://otel?a=b", "a b"] {
            assert!(url(text).is_err_and(|why| !why.contains("secret")), "{text}");
        }
    }
}
