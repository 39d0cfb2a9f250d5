//! The API keys and the TLS certificate, which are read again when their files change.

use crate::config::{Config, HttpConfig};
use crate::events::{Event, Events};
use crate::http::keys::KeyFile;
use crate::http::tls::Certificate;
use crate::outdated::{Outdated, Part};
use common::CliError;
use frontend::Keys;
use protocol::id::TenantId;
use std::sync::Arc;
use tokio_rustls::TlsAcceptor;

pub(crate) struct Credentials {
    pub(crate) keys: Arc<Keys>,
    key_file: Option<KeyFile>,
    certificate: Option<Certificate>,
}

impl Credentials {
    pub(crate) fn read(config: &Config) -> Result<Self, CliError> {
        let (http, keys, mut key_file) = (&config.http, Arc::new(Keys::open()), None);
        keys.configure(http.has_keys(), false);
        if let Some(path) = &http.keys {
            key_file.insert(KeyFile::default()).refresh(path, &keys)?;
            // A mistyped name leaves a tenant without its share or its maximum age.
            let shares = config.placement.shares.keys().map(|name| ("placement.shares", name));
            let named = shares.chain(config.kv.tenants.keys().map(|name| ("kv.tenants", name)));
            for (key, name) in named.filter(|(_, name)| keys.lacks(&TenantId((*name).clone()))) {
                tracing::warn!(
                    "{key} names the tenant {name:?}, which has no key in http.keys; check its spelling"
                );
            }
        }
        let files = http.tls_cert.as_ref().zip(http.tls_key.as_ref());
        let certificate = files.map(|(chain, key)| Certificate::open(chain, key)).transpose()?;
        Ok(Self { keys, key_file, certificate })
    }

    pub(super) fn acceptor(&self) -> Result<Option<TlsAcceptor>, CliError> {
        self.certificate.as_ref().map(Certificate::acceptor).transpose()
    }

    /// Reads the files that `config` names now. What was read earlier stays in use while they are wrong.
    pub(super) fn refresh(&mut self, config: &HttpConfig, outdated: &Outdated, events: &Events) {
        let warning = |what, error: CliError| format!("{what}: {}", error.line());
        self.keys.configure(config.has_keys(), config.keys.is_some());
        self.key_file.take_if(|_| config.keys.is_none());
        let keys = config.keys.as_ref();
        let keys = keys.map(|path| self.key_file.get_or_insert_default().refresh(path, &self.keys));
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
