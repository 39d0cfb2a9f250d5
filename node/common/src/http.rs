//! The HTTP client that talks to nodes.

use crate::{CliError, files};
use reqwest::header::{AUTHORIZATION, HeaderMap, HeaderValue};
use std::path::Path;
use std::sync::Arc;
use zeroize::Zeroizing;

/// A client that takes no proxy from the environment and reads no system certificates.
pub fn plain() -> reqwest::ClientBuilder {
    let builder = reqwest::Client::builder().no_proxy();
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    match rustls::ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
    {
        Ok(config) => {
            let none = rustls::RootCertStore::empty();
            let config = config.with_root_certificates(none).with_no_client_auth();
            builder.tls_backend_preconfigured(config)
        }
        Err(_) => builder,
    }
}

/// A [`plain`] client that sends the key in this file with every request.
pub fn with_key(file: Option<&Path>) -> Result<reqwest::Client, CliError> {
    let mut headers = HeaderMap::new();
    if let Some(file) = file {
        let bearer = Zeroizing::new(format!("Bearer {}", read_key(file)?.as_str()));
        let mut value = HeaderValue::from_str(&bearer)
            .map_err(|error| CliError::new(error, "check the key file"))?;
        value.set_sensitive(true);
        headers.insert(AUTHORIZATION, value);
    }
    plain().default_headers(headers).build().map_err(CliError::bug)
}

fn read_key(file: &Path) -> Result<Zeroizing<String>, CliError> {
    let help = "name a file that holds the key and nothing else";
    match files::read_secret(file) {
        Ok(key) if !key.contains(char::is_control) => Ok(key),
        Ok(_) => Err(CliError::new(format!("{} has more than one line", file.display()), help)),
        Err(error) => Err(CliError::new(format!("cannot read {}: {error}", file.display()), help)),
    }
}
