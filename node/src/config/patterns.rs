//! The hosts and origins that the HTTP listener serves.

use common::address::Address;
use serde::Deserialize;

/// An entry of `http.allowed_hosts`: a name, `*.domain` or `*`. Ports are not compared.
#[derive(Deserialize, Debug, Clone, PartialEq)]
#[serde(try_from = "String")]
pub(crate) struct HostPattern(String);

impl TryFrom<String> for HostPattern {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        if text.rsplit_once('/').is_some_and(|(_, bits)| bits.trim().parse::<u8>().is_ok()) {
            return Err(format!("{text:?} is a range; list the hosts that clients put into URLs"));
        }
        Address::parse(&text).ok().as_ref().and_then(Self::of).ok_or_else(|| {
            format!("{text:?} is not a host such as llm.example.com, *.example.com or *")
        })
    }
}

impl HostPattern {
    fn of(address: &Address) -> Option<Self> {
        let host = host_name(address);
        let plain = |c: char| c.is_ascii_alphanumeric() || "-_[:]".contains(c);
        let label = |label: &str| !label.is_empty() && label.chars().all(plain);
        let valid = host == "*" || host.strip_prefix("*.").unwrap_or(&host).split('.').all(label);
        valid.then_some(Self(host))
    }

    pub(crate) fn matches(&self, address: &Address) -> bool {
        let host = host_name(address);
        self.0.strip_prefix('*').map_or(host == self.0, |domain| host.ends_with(domain))
    }
}

/// An entry of `http.allowed_origins`.
#[derive(Deserialize, Debug, Clone, PartialEq)]
#[serde(try_from = "String")]
pub(crate) enum OriginPattern {
    /// `*`, which includes the origin `null` of local files and sandboxed pages.
    Any,
    /// `SCHEME://HOST[:PORT]`. `port` is `None` for `:*`, and for schemes without ports.
    Site { scheme: String, host: HostPattern, port: Option<u16> },
}

impl TryFrom<String> for OriginPattern {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let text = common::files::unquote(&text);
        if text == "*" {
            return Ok(Self::Any);
        }
        let site = || {
            let any_port = text.strip_suffix(":*");
            let address = Address::parse(any_port.unwrap_or(text)).ok()?;
            Some(Self::Site {
                scheme: address.scheme()?.to_owned(),
                host: HostPattern::of(&address)?,
                port: address.port().ok().filter(|_| any_port.is_none()),
            })
        };
        site().ok_or_else(|| {
            format!("{text:?} is not an origin such as http://localhost:3000, https://*.example.com or *")
        })
    }
}

impl OriginPattern {
    pub(crate) fn matches(&self, origin: &str) -> bool {
        let Self::Site { scheme, host, port } = self else { return true };
        Address::parse(origin).is_ok_and(|origin| {
            origin.scheme() == Some(scheme)
                && host.matches(&origin)
                && port.is_none_or(|port| origin.port() == Ok(port))
        })
    }
}

/// The host without the final dot of a fully qualified name.
pub(crate) fn host_name(address: &Address) -> String {
    address.host().trim_end_matches('.').to_owned()
}
