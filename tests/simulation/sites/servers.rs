//! The servers, and how they behave.

use std::collections::BTreeMap;

use super::layout::ServerId;

/// How a server behaves.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Health {
    #[default]
    Up,
    /// It serves, and tells its probe that it is at its limit.
    Busy,
    /// It serves, but fails its probe.
    FailsProbe,
    /// It serves, but the port of its probe is closed.
    RefusesProbe,
    /// It serves, but its firewall drops all checks.
    Filtered,
    /// It refuses the service with this index, and serves the others.
    Closed(usize),
    /// It refuses all services.
    Refusing,
    /// It does not respond.
    Dead,
}

impl Health {
    /// Returns whether clients of a service get responses.
    pub(super) fn serves(self, service: usize) -> bool {
        match self {
            Self::Up | Self::Busy | Self::FailsProbe | Self::RefusesProbe | Self::Filtered => true,
            Self::Closed(closed) => closed != service,
            Self::Refusing | Self::Dead => false,
        }
    }

    /// Returns whether the checks for a service succeed.
    pub(super) fn passes(self, service: usize) -> bool {
        !matches!(self, Self::FailsProbe | Self::RefusesProbe | Self::Filtered) && self.serves(service)
    }
}

/// The health of the servers that are not up.
#[derive(Default)]
pub(super) struct Servers(BTreeMap<ServerId, Health>);

impl Servers {
    pub(super) fn set(&mut self, server: ServerId, health: Health) {
        self.0.insert(server, health);
        self.0.retain(|_, health| *health != Health::Up);
    }

    pub(super) fn health(&self, server: ServerId) -> Health {
        self.0.get(&server).copied().unwrap_or_default()
    }

    pub(super) fn faulty(&self) -> Vec<ServerId> {
        self.0.keys().copied().collect()
    }
}
