//! TLS of the API listener: a certificate that is read again when it changes.

use arc_swap::ArcSwap;
use common::CliError;
use common::files::{self, check_owner_only};
use std::path::Path;
use std::sync::Arc;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::rustls::crypto::{CryptoProvider, ring};
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::server::{ClientHello, ResolvesServerCert};
use tokio_rustls::rustls::sign::CertifiedKey;
use zeroize::Zeroizing;

/// The certificate of now.
#[derive(Debug)]
struct Current(ArcSwap<CertifiedKey>);

impl ResolvesServerCert for Current {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.0.load_full())
    }
}

/// A certificate chain and its key, in two PEM files.
pub(super) struct Certificate {
    seen: blake3::Hash,
    current: Arc<Current>,
}

impl Certificate {
    /// Reads both files for the first time.
    ///
    /// # Errors
    /// One cannot be read, holds nothing of its kind, or they do not belong together; others may
    /// read the key.
    pub(super) fn open(chain: &Path, key: &Path) -> Result<Self, CliError> {
        let (seen, certified) = read(chain, key)?;
        let current = Arc::new(Current(ArcSwap::from_pointee(certified)));
        Ok(Self { seen, current })
    }

    /// Accepts connections under it; HTTP/1.1 is all that is offered.
    pub(super) fn acceptor(&self) -> Result<TlsAcceptor, CliError> {
        let config = ServerConfig::builder_with_provider(Arc::new(ring::default_provider()))
            .with_safe_default_protocol_versions()
            .map_err(|error| CliError::new(error, "TLS cannot be set up"))?;
        let mut config = config.with_no_client_auth().with_cert_resolver(self.current.clone());
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        Ok(TlsAcceptor::from(Arc::new(config)))
    }

    /// Reads both files again. After an error the earlier certificate stays in use.
    pub(super) fn refresh(&mut self, chain: &Path, key: &Path) -> Result<(), CliError> {
        let (seen, certified) = read(chain, key)?;
        if seen != self.seen {
            self.current.0.store(Arc::new(certified));
            self.seen = seen;
            tracing::info!("TLS certificate reloaded");
        }
        Ok(())
    }
}

/// A PEM file without the indentation that pasting leaves.
fn read_pem(path: &Path) -> std::io::Result<Zeroizing<Vec<u8>>> {
    let bytes = Zeroizing::new(files::read(path, files::TEXT_MAX)?);
    let lines: Vec<_> = bytes.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii).collect();
    Ok(Zeroizing::new(lines.join(&b'\n')))
}

fn read(chain: &Path, key: &Path) -> Result<(blake3::Hash, CertifiedKey), CliError> {
    const HELP: &str = "set http.tls_cert to a PEM file with the certificate chain and http.tls_key to a PEM \
         file with its private key";
    check_owner_only(key, "the TLS key")?;
    let wrong =
        |path: &Path, why: String| CliError::new(format!("{}: {why}", path.display()), HELP);
    let mut hash = blake3::Hasher::new();
    let mut certificates = Vec::new();
    let pem = |path| {
        read_pem(path).map_err(|error| match error.kind() {
            std::io::ErrorKind::InvalidData => {
                wrong(path, "it is not PEM text; convert DER or PKCS #12 with openssl".into())
            }
            _ => wrong(path, error.to_string()),
        })
    };
    for certificate in CertificateDer::pem_slice_iter(&pem(chain)?) {
        let certificate = certificate.map_err(|error| wrong(chain, error.to_string()))?;
        hash.update(&certificate);
        certificates.push(certificate);
    }
    if certificates.is_empty() {
        return Err(wrong(chain, "the file contains no certificate in PEM form".into()));
    }
    // The parser's own errors can quote the file.
    let secret = PrivateKeyDer::from_pem_slice(&pem(key)?).map_err(|_| {
        wrong(key, "the file contains no unencrypted private key in PEM form".into())
    })?;
    hash.update(secret.secret_der());
    let provider: CryptoProvider = ring::default_provider();
    let certified = CertifiedKey::from_der(certificates, secret, &provider).map_err(|error| {
        let why = match error {
            rustls::Error::InconsistentKeys(_) => {
                format!("the key does not match {}", chain.display())
            }
            _ => "the key must be RSA of 2048 to 4096 bits, P-256, P-384 or Ed25519".to_owned(),
        };
        wrong(key, format!("{why}: {error}"))
    })?;
    Ok((hash.finalize(), certified))
}
