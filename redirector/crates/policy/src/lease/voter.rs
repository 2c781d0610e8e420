//! The server side of the [lease protocol](super): each Raft voter grants the lease of a standby group to one fencing
//! token at a time. It stores nothing on disk.

use std::collections::{BTreeMap, BTreeSet};

use redirector_types::node::NodeId;
use redirector_types::time::Time;

use super::message::Renewal;
use super::token::Token;
use super::view::View;

/// What a voter has promised.
#[derive(Debug)]
pub struct Voter {
    voters: BTreeSet<NodeId>,
    /// When it started, or the voters changed. A lease from before may depend on its last run, or on other voters.
    changed_at: Time,
    /// By group. A removed group stays: it may come back while its lease runs.
    promises: BTreeMap<String, Promise>,
}

#[derive(Debug, Default)]
struct Promise {
    /// The last token that it has granted, and until when.
    granted_token: Token,
    granted_until: Time,
    /// The newest token that it knows, and when it last heard that holder or learned of it.
    newest_token: Token,
    renewed_at: Time,
}

impl Voter {
    /// Creates a voter that has just started.
    pub fn new(now: Time) -> Self {
        Self { voters: BTreeSet::new(), changed_at: now, promises: BTreeMap::new() }
    }

    /// Takes the voters of the committed state.
    pub fn set_voters(&mut self, voters: BTreeSet<NodeId>, now: Time) {
        if voters != self.voters {
            self.voters = voters;
            self.changed_at = now;
        }
    }

    /// Returns whether it grants a renewal. The view must be as new as any that this voter had before its start.
    pub fn grants(&mut self, group: &str, view: &View, from: NodeId, renewal: Renewal, now: Time) -> bool {
        let Renewal { token, lease, is_established, .. } = renewal;
        let longest = view.record.longest_lease();
        if token != view.record.token || view.record.holder_node() != Some(from) || lease > longest {
            return false;
        }
        let promise = self.promises.entry(group.to_owned()).or_default();
        promise.newest_token = token;
        promise.renewed_at = now;
        let last = promise.granted_token;
        let is_free = last == token || last == view.record.released || now >= promise.granted_until;
        // Grants from before a restart or a change of the voters are unknown here. So a new holder waits for the
        // longest lease, or two leases could overlap.
        let grants = is_established || (is_free && now >= self.changed_at + longest);
        if grants {
            promise.granted_token = token;
            // A renewal with a shorter lease must not cut short an earlier grant, on which the holder still relies.
            promise.granted_until = promise.granted_until.max(now + lease);
        }
        grants
    }

    /// Returns whether the present holder has a grant from it that has not expired.
    pub fn has_granted(&self, group: &str, view: &View, now: Time) -> bool {
        self.promises
            .get(group)
            .is_some_and(|promise| promise.granted_token == view.record.token && now < promise.granted_until)
    }

    /// Returns whether it has not heard the holder for a whole lease.
    pub fn is_holder_unreachable(&mut self, group: &str, view: &View, now: Time) -> bool {
        let promise = self.promises.entry(group.to_owned()).or_default();
        // A new holder gets a whole lease for its first renewal, or it would inherit its predecessor's timeout.
        if promise.newest_token != view.record.token {
            promise.newest_token = view.record.token;
            promise.renewed_at = now;
        }
        now - promise.renewed_at >= view.lease
    }
}
