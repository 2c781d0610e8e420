//! Limits concurrent handshakes on a port, so that a flood cannot lock members out.
//!
//! A few permits are open to all. When those are in use, a client must validate its address (RFC 9000, section 8.1).
//! Then each member's address has its own permits, and all other addresses share the rest.

use std::net::IpAddr;
use std::sync::{Arc, Weak};

/// Permits for clients whose address may be spoofed.
const UNVALIDATED_MAX: usize = 16;

/// Permits for one validated address. A node dials with its agent, and with a supervisor for each standby group.
const PER_ADDRESS_MAX: usize = 8;

/// Permits for all validated addresses of non-members. A member may dial from such an address too.
const NON_MEMBERS_MAX: usize = 48;

/// The handshakes in progress at one port.
#[derive(Debug, Default)]
pub struct Handshakes(Vec<Weak<Client>>);

/// Allows one handshake. Dropping it releases the permit.
#[derive(Debug)]
pub struct HandshakePermit {
    _client: Arc<Client>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Client {
    Unvalidated,
    Member(IpAddr),
    NonMember(IpAddr),
}

impl Handshakes {
    /// Returns a connection attempt with its permit. If none is free, the client is rejected or gets a QUIC Retry.
    pub fn admit(
        &mut self,
        incoming: quinn::Incoming,
        is_member: impl FnOnce(IpAddr) -> bool,
    ) -> Option<(quinn::Incoming, HandshakePermit)> {
        let address = incoming.remote_address().ip().to_canonical();
        let client = if !incoming.remote_address_validated() {
            Client::Unvalidated
        } else if is_member(address) {
            Client::Member(address)
        } else {
            Client::NonMember(address)
        };
        match self.acquire_permit(client) {
            Some(permit) => return Some((incoming, permit)),
            // `retry` fails only for a validated address.
            None if client == Client::Unvalidated => drop(incoming.retry()),
            None => incoming.refuse(),
        }
        None
    }

    fn acquire_permit(&mut self, client: Client) -> Option<HandshakePermit> {
        self.0.retain(|other| other.strong_count() > 0);
        let others = self.0.iter().filter_map(Weak::upgrade);
        let from_same_client = others.clone().filter(|other| **other == client).count();
        let non_members = others.filter(|other| matches!(**other, Client::NonMember(_))).count();
        let has_room = match client {
            Client::Unvalidated => from_same_client < UNVALIDATED_MAX,
            Client::Member(_) => from_same_client < PER_ADDRESS_MAX,
            Client::NonMember(_) => from_same_client < PER_ADDRESS_MAX && non_members < NON_MEMBERS_MAX,
        };
        if !has_room {
            return None;
        }
        let client = Arc::new(client);
        self.0.push(Arc::downgrade(&client));
        Some(HandshakePermit { _client: client })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_flood_takes_the_places_of_a_member() {
        let address = |last: u8| IpAddr::from([192, 0, 2, last]);
        let mut handshakes = Handshakes::default();
        let flood = (10..=255)
            .flat_map(|last| [Client::Unvalidated, Client::NonMember(address(last)), Client::Member(address(1))]);
        let places: Vec<HandshakePermit> = flood.filter_map(|client| handshakes.acquire_permit(client)).collect();
        assert_eq!(places.len(), UNVALIDATED_MAX + NON_MEMBERS_MAX + PER_ADDRESS_MAX);
        assert!(handshakes.acquire_permit(Client::Member(address(2))).is_some());

        drop(places);
        assert!(handshakes.acquire_permit(Client::NonMember(address(10))).is_some());
    }
}
