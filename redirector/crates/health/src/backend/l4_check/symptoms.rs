//! Symptoms: misconfigurations of a DSR backend that L4 checks detect on the side. Such a backend looks dead although
//! it is up, or healthy although clients fail. `status` reports symptoms, but they never mark a backend down.
//!
//! | request | response | symptom |
//! |---|---|---|
//! | a SYN to the host's own address, while a VIP is unreachable | any | it lacks the VIP |
//! | an ARP or ND probe for a VIP, to the host alone | any | it attracts the VIP's clients |
//! | the empty datagram of a UDP check | from another address | clients drop its replies |

use std::collections::{BTreeMap, HashMap};
use std::net::{IpAddr, SocketAddr};

use parking_lot::Mutex;
use redirector_tables::desired::checks::CheckedHost;
use redirector_types::time::Time;

/// A mistake in the setup of a backend.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Symptom {
    /// It responds at its own address, and not at this VIP.
    UnreachableAt(IpAddr),
    /// It answers ARP or ND for this VIP, or sends ARP requests in its name.
    Claims(IpAddr),
    /// A UDP reply comes from this address, which is no VIP.
    WrongSource(SocketAddr),
}

/// The symptoms of all hosts, each with the time until which it counts. Healthy hosts have no entry.
#[derive(Debug, Default)]
pub(super) struct Symptoms(Mutex<HashMap<CheckedHost, BTreeMap<Symptom, Time>>>);

impl Symptoms {
    pub(super) fn note(&self, host: &CheckedHost, symptom: Symptom, until: Time) {
        let mut hosts = self.0.lock();
        hosts.entry(host.clone()).or_default().insert(symptom, until);
    }

    /// Returns the symptoms that still count, and forgets the others.
    pub(super) fn present(&self, now: Time) -> HashMap<CheckedHost, Vec<Symptom>> {
        let mut hosts = self.0.lock();
        hosts.retain(|_, symptoms| {
            symptoms.retain(|_, until| now < *until);
            !symptoms.is_empty()
        });
        hosts.iter().map(|(host, symptoms)| (host.clone(), symptoms.keys().copied().collect())).collect()
    }
}
