//! The API keys and the TLS certificate, which are read again when their files change.

use crate::config::{Config, HttpConfig};
use crate::events::{Event, Events};
use crate::http::keys::KeyFile;
use crate::http::tls::Certificate;
use crate::outdated::{Outdated, Part};
use common::CliError;
use frontend::Keys;
use std::sync::Arc;
use tokio_rustls::TlsAcceptor;

pub(crate) struct Credentials {
    keys: Option<KeyFile>,
    certificate: Option<Certificate>,
}

impl Credentials {
    pub(crate) fn read(config: &Config) -> Result<Self, CliError> {
        let (http, mut keys) = (&config.http, None);
        if let Some(path) = &http.keys {
            let file = keys.insert(KeyFile::new());
            file.refresh(path)?;
            // A mistyped name leaves a tenant without its share or its maximum age.
            let shares = config.placement.shares.keys().map(|name| ("placement.shares", name));
            let named = shares.chain(config.kv.tenants.keys().map(|name| ("kv.tenants", name)));
            for (key, name) in named.filter(|(_, name)| file.keys.lacks(name)) {
                tracing::warn!(
                    "{key} names the tenant {name:?}, which has no key in http.keys; check its spelling"
                );
            }
        }
        let files = http.tls_cert.as_ref().zip(http.tls_key.as_ref());
        let certificate = files.map(|(chain, key)| Certificate::open(chain, key)).transpose()?;
        Ok(Self { keys, certificate })
    }

    pub(super) fn keys(&self) -> Arc<Keys> {
        self.keys.as_ref().map_or_else(|| Arc::new(Keys::open()), |file| file.keys.clone())
    }

    pub(super) fn acceptor(&self) -> Result<Option<TlsAcceptor>, CliError> {
        self.certificate.as_ref().map(Certificate::acceptor).transpose()
    }

    /// Reads the files that `config` names now. What was read earlier stays in use while they are wrong.
    pub(super) fn refresh(&mut self, config: &HttpConfig, outdated: &Outdated, events: &Events) {
        let warning = |what, error: CliError| format!("{what}: {}", error.line());
        self.keys.take_if(|_| config.keys.is_none());
        let keys = config
            .keys
            .as_ref()
            .map(|path| self.keys.get_or_insert_with(KeyFile::new).refresh(path));
        if let Some(Ok(Some(tenants))) = keys {
            events.publish(Event::KeysReloaded { tenants });
        }
        let what = "the API keys could not be reloaded; the previous keys remain valid";
        outdated.set(Part::Keys, keys.and_then(Result::err).map(|error| warning(what, error)));
        if let (Some(certificate), Some(chain), Some(key)) =
            (&mut self.certificate, &config.tls_cert, &config.tls_key)
        {
            let what = "the TLS certificate could not be reloaded; the previous one stays in use";
            let error = certificate.refresh(chain, key).err();
            outdated.set(Part::Certificate, error.map(|error| warning(what, error)));
        }
    }
}
