//! Addresses as users write them: `HOST:PORT`, `:PORT`, `PORT`, `[IPv6]:PORT` or a URL.

use crate::files::unquote;
use reqwest::Url;
use std::net::{IpAddr, Ipv6Addr, SocketAddr, ToSocketAddrs};

/// Default port of the HTTP listener.
pub const HTTP_PORT: u16 = 8000;
/// Default port of the cluster listener.
pub const CLUSTER_PORT: u16 = 7600;

const FORMS: &str = "write HOST:PORT, [IPv6]:PORT, or only PORT for 127.0.0.1";
/// Stands in where the user wrote no scheme. Unlike `http`, it implies no port.
const NO_SCHEME: &str = "tcp";

/// An address whose host has not been looked up yet.
#[derive(Debug)]
pub struct Address {
    url: Url,
    /// The interface number of a link-local IPv6 address, which a URL cannot hold.
    scope: u32,
}

impl Address {
    /// Reads any of the forms. The error says which are accepted.
    pub fn parse(text: &str) -> Result<Self, String> {
        let text = unquote(text);
        let (scheme, rest) = text.split_once("://").unwrap_or((NO_SCHEME, text));
        let port = rest.strip_prefix(':').unwrap_or(rest);
        let (rest, scope) = if let Ok(SocketAddr::V6(v6)) = rest.parse() {
            (format!("[{}]:{}", v6.ip(), v6.port()), v6.scope_id())
        } else if rest.parse::<Ipv6Addr>().is_ok() {
            (format!("[{rest}]"), 0)
        } else if !port.is_empty() && port.bytes().all(|byte| byte.is_ascii_digit()) {
            (format!("127.0.0.1:{port}"), 0)
        } else {
            (rest.to_owned(), 0)
        };
        match Url::parse(&format!("{scheme}://{rest}")) {
            Ok(url) if url.has_host() => Ok(Self { url, scope }),
            Ok(_) => Err(format!("the host is missing; {FORMS}")),
            Err(error) => Err(format!("{error}; {FORMS}")),
        }
    }

    /// The scheme, if one was written.
    pub fn scheme(&self) -> Option<&str> {
        Some(self.url.scheme()).filter(|scheme| *scheme != NO_SCHEME)
    }

    /// The host in lower case; an IPv6 address has brackets.
    pub fn host(&self) -> String {
        self.url.host_str().unwrap_or_default().to_ascii_lowercase()
    }

    /// The host, if it is an IP address.
    pub fn ip(&self) -> Option<IpAddr> {
        self.url.host_str()?.trim_matches(['[', ']']).parse().ok()
    }

    /// The port that was written, or else that of the scheme.
    pub fn port(&self) -> Result<u16, String> {
        self.url.port_or_known_default().ok_or_else(|| format!("the port is missing; {FORMS}"))
    }

    /// All its socket addresses: loopback last, otherwise IPv4 first. Blocks to look up a name.
    pub fn resolve(&self) -> Result<Vec<SocketAddr>, String> {
        let (host, port) = (self.host(), self.port()?);
        if let Some(ip) = self.ip() {
            let mut address = SocketAddr::new(ip, port);
            if let SocketAddr::V6(v6) = &mut address {
                v6.set_scope_id(self.scope);
            }
            return Ok(vec![address]);
        }
        let found = (host.as_str(), port).to_socket_addrs();
        let mut found: Vec<_> =
            found.map_err(|error| format!("cannot look up {host}: {error}"))?.collect();
        found.sort_by_key(|address| (address.ip().is_loopback(), address.is_ipv6()));
        Ok(found)
    }
}

/// The address to listen on or to advertise.
pub fn socket(text: &str) -> Result<SocketAddr, String> {
    let address = Address::parse(text)?;
    if address.scheme() == Some("https") {
        return Err(format!("https:// does not turn on TLS (http.tls_cert does); {FORMS}"));
    }
    // The resolver would take the typing error 10.0.1 for 10.0.0.1, and * for localhost.
    let host = address.host();
    if address.ip().is_none() && !host.contains(char::is_alphabetic) {
        return Err(format!("{host} is not an IP address (0.0.0.0 means all); {FORMS}"));
    }
    address.resolve()?.first().copied().ok_or_else(|| format!("{host} has no address"))
}

/// The URL of `path` at the HTTP listener that `text` names.
pub fn http_url(text: &str, path: &str) -> Result<Url, String> {
    let address = Address::parse(text)?;
    let mut url = match address.scheme() {
        Some("http" | "https") => address.url.clone(),
        Some(other) => return Err(format!("{other}:// is not HTTP; {FORMS}")),
        None => {
            let port = address.port().unwrap_or(HTTP_PORT);
            Address::parse(&format!("http://{}:{port}", address.host()))?.url
        }
    };
    if let Some(ip) = address.ip() {
        // Fails only for URLs without a host.
        let _ = url.set_ip_host(connectable(ip));
    }
    // The base URLs of SDKs end in /v1, and a copied one may go on.
    let written = format!("{}/", address.url.path());
    let prefix = written.split("/v1/").next().unwrap_or_default().trim_end_matches('/');
    url.set_path(&format!("{prefix}{path}"));
    Ok(url)
}

/// Where a client on this machine reaches a listener that is bound to `ip`.
pub fn connectable(ip: IpAddr) -> IpAddr {
    match ip {
        IpAddr::V4(v4) if v4.is_unspecified() => [127, 0, 0, 1].into(),
        IpAddr::V6(v6) if v6.is_unspecified() => Ipv6Addr::LOCALHOST.into(),
        ip => ip,
    }
}

#[cfg(test)]
mod tests;
