//! Socket types and their compatibility rules.

use std::fmt;

macro_rules! socket_types {
    ($($(#[$doc:meta])* $name:ident = $wire:literal,)*) => {
        /// The type a socket announces in its handshake.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
        #[non_exhaustive]
        pub enum SocketType {
            $($(#[$doc])* $name,)*
        }

        impl SocketType {
            /// Every type, stable ones first.
            pub const ALL: &'static [Self] = &[$(Self::$name,)*];

            /// The name on the wire.
            #[must_use]
            pub const fn as_str(self) -> &'static str {
                match self { $(Self::$name => $wire,)* }
            }
        }
    };
}

socket_types! {
    /// Sends a request, then receives its reply.
    Req = "REQ",
    /// Receives a request, then sends its reply.
    Rep = "REP",
    /// Sends round-robin and receives in any order.
    Dealer = "DEALER",
    /// Addresses each message to a peer by routing ID.
    Router = "ROUTER",
    /// Publisher.
    Pub = "PUB",
    /// Subscriber.
    Sub = "SUB",
    /// Publisher that passes subscriptions to the application.
    XPub = "XPUB",
    /// Subscriber that subscribes by sending messages.
    XSub = "XSUB",
    /// Work distributor.
    Push = "PUSH",
    /// Work receiver.
    Pull = "PULL",
    /// Exclusive pair.
    Pair = "PAIR",
    /// Draft: exchanges single-frame messages with SERVER peers.
    Client = "CLIENT",
    /// Draft: exchanges single-frame messages with CLIENT peers.
    Server = "SERVER",
    /// Draft: group publisher.
    Radio = "RADIO",
    /// Draft: group subscriber.
    Dish = "DISH",
    /// Draft: single-frame work distributor.
    Scatter = "SCATTER",
    /// Draft: single-frame work receiver.
    Gather = "GATHER",
    /// Draft: peer to peer.
    Peer = "PEER",
    /// Draft: single-frame pair.
    Channel = "CHANNEL",
}

impl SocketType {
    /// Parses a case-sensitive wire name.
    #[must_use]
    pub fn parse(name: &[u8]) -> Option<Self> {
        Self::ALL
            .iter()
            .copied()
            .find(|kind| kind.as_str().as_bytes() == name)
    }

    /// Returns whether this socket type is compatible with `peer`.
    #[must_use]
    pub const fn accepts(self, peer: Self) -> bool {
        matches!(
            (self, peer),
            (Self::Req, Self::Rep | Self::Router)
                | (Self::Rep, Self::Req | Self::Dealer)
                | (Self::Dealer, Self::Rep | Self::Dealer | Self::Router)
                | (Self::Router, Self::Req | Self::Dealer | Self::Router)
                | (Self::Pub | Self::XPub, Self::Sub | Self::XSub)
                | (Self::Sub | Self::XSub, Self::Pub | Self::XPub)
                | (Self::Push, Self::Pull)
                | (Self::Pull, Self::Push)
                | (Self::Pair, Self::Pair)
                | (Self::Client, Self::Server)
                | (Self::Server, Self::Client)
                | (Self::Radio, Self::Dish)
                | (Self::Dish, Self::Radio)
                | (Self::Scatter, Self::Gather)
                | (Self::Gather, Self::Scatter)
                | (Self::Peer, Self::Peer)
                | (Self::Channel, Self::Channel)
        )
    }

    /// Returns whether this type announces a routing ID.
    #[must_use]
    pub const fn has_identity(self) -> bool {
        matches!(self, Self::Req | Self::Dealer | Self::Router)
    }

    /// Returns whether this type addresses each outgoing message to a peer.
    #[must_use]
    pub const fn addresses_peers(self) -> bool {
        matches!(self, Self::Router | Self::Server | Self::Peer)
    }

    /// Returns whether messages of this type have exactly one frame.
    #[must_use]
    pub const fn is_single_frame(self) -> bool {
        matches!(
            self,
            Self::Client | Self::Server | Self::Scatter | Self::Gather | Self::Peer | Self::Channel
        )
    }

    /// Returns whether this type receives SUBSCRIBE and CANCEL.
    #[must_use]
    pub const fn is_publisher(self) -> bool {
        matches!(self, Self::Pub | Self::XPub)
    }

    /// Returns whether this type sends SUBSCRIBE and CANCEL.
    #[must_use]
    pub const fn is_subscriber(self) -> bool {
        matches!(self, Self::Sub | Self::XSub)
    }
}

impl fmt::Display for SocketType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn compatibility_matches_the_rfc() {
        // Rows and columns: REQ REP DEALER ROUTER PUB SUB XPUB XSUB PUSH PULL PAIR.
        let rows = [
            ("REQ", ".x.x......."),
            ("REP", "x.x........"),
            ("DEALER", ".xxx......."),
            ("ROUTER", "x.xx......."),
            ("PUB", ".....x.x..."),
            ("SUB", "....x.x...."),
            ("XPUB", ".....x.x..."),
            ("XSUB", "....x.x...."),
            ("PUSH", ".........x."),
            ("PULL", "........x.."),
            ("PAIR", "..........x"),
        ];
        let names: Vec<_> = rows.iter().map(|(name, _)| *name).collect();
        for (ours, row) in rows {
            for (theirs, cell) in names.iter().zip(row.chars()) {
                let ours = SocketType::parse(ours.as_bytes()).unwrap();
                let theirs = SocketType::parse(theirs.as_bytes()).unwrap();
                assert_eq!(ours.accepts(theirs), cell == 'x', "{ours} with {theirs}");
                assert_eq!(
                    ours.accepts(theirs),
                    theirs.accepts(ours),
                    "{ours} with {theirs}"
                );
            }
        }
    }

    #[test]
    fn names_are_exact() {
        assert_eq!(SocketType::parse(b"sub"), None);
        assert_eq!(SocketType::parse(b"SUB "), None);
        assert_eq!(SocketType::parse(b"STREAM"), None);
        for kind in SocketType::ALL {
            assert_eq!(SocketType::parse(kind.as_str().as_bytes()), Some(*kind));
        }
    }
}
