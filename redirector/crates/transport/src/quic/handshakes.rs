//! Limits the handshakes at a port, so that strangers cannot take the places of members.
//!
//! A few places are open to all. When those are taken, a client must prove its address (RFC 9000, section 8.1). Then each
//! member's address has places of its own, and all other addresses share the rest.

use std::net::IpAddr;
use std::sync::{Arc, Weak};

/// Places for clients whose address may be forged.
const UNPROVEN_MAX: usize = 16;

/// Places for one proven address. A node dials with its agent, and with a supervisor for each standby group.
const PER_ADDRESS_MAX: usize = 8;

/// Places for all proven addresses that are not those of members. A member may dial from another address too.
const STRANGERS_MAX: usize = 48;

/// The handshakes in progress at one port.
#[derive(Debug, Default)]
pub struct Handshakes(Vec<Weak<Client>>);

/// The place of a handshake. Dropping it frees the place.
#[derive(Debug)]
pub struct Place {
    _client: Arc<Client>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Client {
    Unproven,
    Member(IpAddr),
    Stranger(IpAddr),
}

impl Handshakes {
    /// Returns a connection attempt with its place. Without a place, it refuses the client or asks it to prove its address.
    pub fn admit(
        &mut self,
        incoming: quinn::Incoming,
        is_member: impl FnOnce(IpAddr) -> bool,
    ) -> Option<(quinn::Incoming, Place)> {
        let address = incoming.remote_address().ip().to_canonical();
        let client = if !incoming.remote_address_validated() {
            Client::Unproven
        } else if is_member(address) {
            Client::Member(address)
        } else {
            Client::Stranger(address)
        };
        match self.acquire_permit(client) {
            Some(place) => return Some((incoming, place)),
            // A retry fails only for proven addresses.
            None if client == Client::Unproven => drop(incoming.retry()),
            None => incoming.refuse(),
        }
        None
    }

    fn acquire_permit(&mut self, client: Client) -> Option<Place> {
        self.0.retain(|other| other.strong_count() > 0);
        let others = self.0.iter().filter_map(Weak::upgrade);
        let alike = others.clone().filter(|other| **other == client).count();
        let strangers = others.filter(|other| matches!(**other, Client::Stranger(_))).count();
        let has_room = match client {
            Client::Unproven => alike < UNPROVEN_MAX,
            Client::Member(_) => alike < PER_ADDRESS_MAX,
            Client::Stranger(_) => alike < PER_ADDRESS_MAX && strangers < STRANGERS_MAX,
        };
        if !has_room {
            return None;
        }
        let client = Arc::new(client);
        self.0.push(Arc::downgrade(&client));
        Some(Place { _client: client })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_flood_takes_the_places_of_a_member() {
        let address = |last: u8| IpAddr::from([192, 0, 2, last]);
        let mut handshakes = Handshakes::default();
        let flood =
            (10..=255).flat_map(|last| [Client::Unproven, Client::Stranger(address(last)), Client::Member(address(1))]);
        let places: Vec<Place> = flood.filter_map(|client| handshakes.acquire_permit(client)).collect();
        assert_eq!(places.len(), UNPROVEN_MAX + STRANGERS_MAX + PER_ADDRESS_MAX);
        assert!(handshakes.acquire_permit(Client::Member(address(2))).is_some());

        drop(places);
        assert!(handshakes.acquire_permit(Client::Stranger(address(10))).is_some());
    }
}
