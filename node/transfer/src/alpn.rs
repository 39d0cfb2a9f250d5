//! The protocols of the port.

/// A protocol, as the TLS handshake names it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Alpn {
    /// Placed requests and their streams, between members.
    Serve,
    /// Blocks, between members.
    Blocks,
    /// Blocks on a TCP connection of their own, between members.
    Bulk,
    /// Bytes named by their content, between members.
    Blobs,
    /// Orders for the block manager, purges and usage, between members.
    Kv,
    /// Uplinks and pipes, between members.
    Relay,
    /// A stranger asks to join.
    Join,
    /// A member that the other does not know, or no longer, shows its certificate.
    Rejoin,
}

impl Alpn {
    /// All, in the order in which the server prefers them.
    pub const ALL: [Self; 8] = [
        Self::Serve,
        Self::Blocks,
        Self::Bulk,
        Self::Blobs,
        Self::Kv,
        Self::Relay,
        Self::Join,
        Self::Rejoin,
    ];

    /// The name on the wire.
    pub const fn name(self) -> &'static [u8] {
        match self {
            Self::Serve => b"dn-serve/1",
            Self::Blocks => b"dn-blocks/1",
            Self::Bulk => b"dn-bulk/1",
            Self::Blobs => b"dn-blobs/1",
            Self::Kv => b"dn-kv/1",
            Self::Relay => b"dn-relay/1",
            Self::Join => b"dn-join/1",
            Self::Rejoin => b"dn-rejoin/1",
        }
    }

    /// The protocol with this name.
    pub fn from_name(name: &[u8]) -> Option<Self> {
        Self::ALL.into_iter().find(|alpn| alpn.name() == name)
    }
}
