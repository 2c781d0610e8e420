//! What a client has seen of one request.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

/// Time limit for a response. It is too short for a repeated SYN.
pub const RESPONSE_TIMEOUT: Duration = Duration::from_millis(900);
/// A client retransmits its SYN twice before it gives up.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_millis(3_500);
/// An open connection without a response for this time is broken. TCP repeats ever more rarely during a fault.
pub const CONNECTION_TIMEOUT: Duration = Duration::from_secs(40);

/// Kinds of traffic. The names say which protocol's pattern of flows each has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Pattern {
    /// A new TCP connection for each request.
    Web,
    /// A new UDP port for each query.
    Dns,
    /// A UDP flow that never ends.
    Sip,
    /// A TCP connection that sends all the time.
    Busy,
    /// A TCP connection that sends only when it is woken.
    Idle,
}

#[derive(Clone, Debug)]
pub struct Observation {
    pub pattern: Pattern,
    pub target: SocketAddr,
    pub sent: Instant,
    pub took: Duration,
    /// `None` for the first request of a flow.
    pub flow: Option<Flow>,
    /// The backend that responded.
    pub result: Result<String, Failure>,
}

/// A flow that has had a response.
#[derive(Clone, Debug)]
pub struct Flow {
    pub backend: String,
    /// When that backend first responded.
    pub opened: Instant,
    /// The address that source NAT has given a connection.
    pub snat_address: Option<IpAddr>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Failure {
    /// A connection still waits. It reports so after each [`RESPONSE_TIMEOUT`], until it has a final result.
    Pending,
    /// The response belongs to another client's request.
    Astray,
    Error(String),
}

impl Pattern {
    /// Returns whether TCP repeats its requests on an open connection, so that an outage only delays them.
    pub(crate) fn is_connection(self) -> bool {
        matches!(self, Self::Busy | Self::Idle)
    }
}

impl Observation {
    pub(crate) fn ended(&self) -> Instant {
        self.sent + self.took
    }

    /// Returns whether it is a new request or a datagram without a response.
    pub(crate) fn is_lost(&self) -> bool {
        !self.pattern.is_connection() && self.result.is_err()
    }
}

impl Failure {
    pub(super) fn of(error: anyhow::Error) -> Self {
        error.downcast().unwrap_or_else(|error| Self::Error(format!("{error:#}")))
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Pending => "no response yet",
            Self::Astray => "the response belongs to another request",
            Self::Error(text) => text,
        })
    }
}

impl std::error::Error for Failure {}
