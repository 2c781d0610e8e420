//! Probes: active checks of paths to backends that do not respond to heartbeats.

use std::fmt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::ValueEnum;
use serde::{Deserialize, Serialize};

use super::text_form;
use crate::parse::probe::{bytes, status_list};

/// The settings of `[pool.probe]`.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ProbeConfig {
    /// TLS and credentials. It precedes `request`, which rejects all fields that are left when it is deserialised.
    #[serde(flatten)]
    pub login: ProbeLogin,
    /// The kind of probe.
    #[serde(flatten)]
    pub request: ProbeKind,
    /// Whether the probe goes to the backend's own address or to the VIP.
    pub target: ProbeTarget,
    /// Time from the start of one probe to the next.
    #[serde(with = "text_form::duration")]
    pub interval: Duration,
    /// Longest time that a probe may take.
    #[serde(with = "text_form::duration")]
    pub timeout: Duration,
    /// Consecutive successes after which a failed path is healthy.
    pub rise: u32,
    /// Consecutive failures after which a path is unhealthy.
    pub fall: u32,
}

impl ProbeConfig {
    /// Random shift of each probe, in per cent of the interval. It keeps nodes from probing a backend in step.
    pub const JITTER: u8 = 10;

    /// Returns a probe with the default settings.
    pub fn new(request: ProbeKind) -> Self {
        Self {
            login: ProbeLogin::default(),
            request,
            target: ProbeTarget::Backend,
            interval: Duration::from_secs(2),
            timeout: Duration::from_secs(2),
            rise: 2,
            fall: 3,
        }
    }

    /// Returns its `kind` in the file.
    pub fn kind(&self) -> &'static str {
        match self.request {
            ProbeKind::Http { .. } if self.login.tls => "https",
            ProbeKind::Tcp { .. } => "tcp",
            ProbeKind::Http { .. } => "http",
            ProbeKind::Grpc { .. } => "grpc",
            ProbeKind::Mysql { .. } => "mysql",
            ProbeKind::Postgres { .. } => "postgres",
            ProbeKind::Redis { .. } => "redis",
            ProbeKind::Ldap { .. } => "ldap",
            ProbeKind::Icmp => "icmp",
            ProbeKind::Udp { .. } => "udp",
            ProbeKind::Dns { .. } => "dns",
            ProbeKind::Sip { .. } => "sip",
            ProbeKind::Neighbour => "neighbour",
            ProbeKind::Command { .. } => "command",
        }
    }
}

/// How a probe over TCP secures its connection, and logs in.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ProbeLogin {
    /// Whether it uses TLS.
    pub tls: bool,
    /// The file with the CA of the server's certificate, or [`Self::NO_CA`]. Read it by [`Self::ca_file`].
    pub ca: Option<PathBuf>,
    /// The server's name, for TLS and HTTP.
    pub host: Option<String>,
    /// The user, if it is not the default of the probe's kind.
    pub user: Option<String>,
    /// The file from which each node reads the password.
    pub password_file: Option<PathBuf>,
}

impl ProbeLogin {
    /// The only directory with passwords. If a configuration could name any file, it could send a node's keys to a backend.
    pub const PASSWORD_DIRECTORY: &str = "/etc/redirector/passwords";

    /// The value of `ca` by which an operator accepts any certificate.
    pub const NO_CA: &str = "none";

    /// Returns the file with the CA of the server's certificate. Without one, any certificate is accepted.
    pub fn ca_file(&self) -> Option<&Path> {
        self.ca.as_deref().filter(|ca| *ca != Path::new(Self::NO_CA))
    }

    /// Returns whether it sends a password over TLS to any server, although no operator has asked for that.
    pub fn exposes_password(&self) -> bool {
        self.tls && self.password_file.is_some() && self.ca.is_none()
    }

    /// Returns whether a probe may send the content of this file.
    pub fn is_password_file(file: &Path) -> bool {
        file.parent() == Some(Path::new(Self::PASSWORD_DIRECTORY)) && file.file_name().is_some()
    }
}

/// The address that a probe goes to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum ProbeTarget {
    /// The end of the path: the backend's own address.
    #[default]
    Backend,
    /// The VIPs of the pool's services, through the path.
    Vip,
}

/// The kind of probe, and the condition for success.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "lowercase")]
#[serde(deny_unknown_fields)]
pub enum ProbeKind {
    /// The backend accepts a connection, and responds to each step as expected.
    Tcp { port: u16, steps: Vec<TcpStep> },
    /// The response has this status, and its body contains the text.
    Http { port: u16, path: String, headers: Vec<(String, String)>, status: Statuses, body: Option<String> },
    /// `grpc.health.v1.Health/Check` returns `SERVING`.
    Grpc { port: u16, service: String, headers: Vec<(String, String)> },
    /// MySQL or MariaDB responds to a login, and any query returns `receive`.
    Mysql { port: u16, query: Option<String>, receive: Option<String> },
    /// The same for PostgreSQL, in the database `name`.
    Postgres { port: u16, name: Option<String>, query: Option<String>, receive: Option<String> },
    /// Redis responds to `PING`, and the reply to any query has the line `receive`.
    Redis { port: u16, query: Option<String>, receive: Option<String> },
    /// An LDAP server responds to a bind.
    Ldap { port: u16 },
    /// The backend responds to an echo request.
    Icmp,
    /// The backend responds to a datagram with one that begins with `receive`.
    Udp { port: u16, send: Bytes, receive: Bytes },
    /// The backend responds to a query with an accepted code, by UDP. With `NOERROR`, the answer has a record.
    /// Without codes, any response passes.
    Dns { port: u16, name: String, query_type: QueryType, response_codes: Vec<ResponseCode> },
    /// The backend responds to `OPTIONS` with this status, by UDP.
    Sip { port: u16, status: Statuses },
    /// The next hop answers ARP or neighbour discovery.
    Neighbour,
    /// The program exits with status 0.
    Command { command: Vec<String> },
}

/// One step of a `tcp` probe. It has at least one of the two texts.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TcpStep {
    /// The text that the probe sends.
    pub send: Option<String>,
    /// The text that it then waits for. It may be anywhere after the text of the step before.
    pub expect: Option<String>,
}

/// The HTTP or SIP status codes that a probe accepts.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Statuses(pub Vec<StatusRange>);

/// Range of accepted statuses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct StatusRange {
    /// The lowest accepted status code.
    pub first: u16,
    /// The highest accepted status code.
    pub last: u16,
}

impl Statuses {
    /// Returns whether a status is accepted.
    pub fn contains(&self, status: u16) -> bool {
        self.0.iter().any(|range| (range.first..=range.last).contains(&status))
    }
}

impl fmt::Display for Statuses {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ranges: Vec<String> = self.0.iter().map(StatusRange::to_string).collect();
        f.write_str(&ranges.join(", "))
    }
}

impl fmt::Display for StatusRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self { first, last } if first == last => write!(f, "{first}"),
            Self { first, last } => write!(f, "{first}-{last}"),
        }
    }
}

text_form::implement!(Statuses, status_list);

/// Type of the records that a DNS query asks for, with its number on the wire.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "UPPERCASE")]
#[value(rename_all = "UPPER")]
pub enum QueryType {
    A = 1,
    Ns = 2,
    Cname = 5,
    Soa = 6,
    Ptr = 12,
    Mx = 15,
    Txt = 16,
    Aaaa = 28,
    Srv = 33,
    Naptr = 35,
}

/// Response code of a DNS server, with its number on the wire.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "UPPERCASE")]
#[value(rename_all = "UPPER")]
pub enum ResponseCode {
    NoError = 0,
    FormErr = 1,
    ServFail = 2,
    NxDomain = 3,
    NotImp = 4,
    Refused = 5,
}

impl fmt::Display for ResponseCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&format!("{self:?}").to_uppercase())
    }
}

/// Bytes, written in hexadecimal.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Bytes(pub Vec<u8>);

impl fmt::Display for Bytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

text_form::implement!(Bytes, |text| if text.is_empty() { Ok(Self(Vec::new())) } else { bytes(text) });

impl ProbeKind {
    /// Returns the destination port, if the probe has one.
    pub fn port(&self) -> Option<u16> {
        match *self {
            Self::Tcp { port, .. }
            | Self::Http { port, .. }
            | Self::Grpc { port, .. }
            | Self::Mysql { port, .. }
            | Self::Postgres { port, .. }
            | Self::Redis { port, .. }
            | Self::Ldap { port }
            | Self::Udp { port, .. }
            | Self::Dns { port, .. }
            | Self::Sip { port, .. } => Some(port),
            Self::Icmp | Self::Neighbour | Self::Command { .. } => None,
        }
    }

    /// Replaces the destination port, if the probe has one.
    pub(crate) fn set_port(&mut self, to: u16) {
        match self {
            Self::Tcp { port, .. }
            | Self::Http { port, .. }
            | Self::Grpc { port, .. }
            | Self::Mysql { port, .. }
            | Self::Postgres { port, .. }
            | Self::Redis { port, .. }
            | Self::Ldap { port }
            | Self::Udp { port, .. }
            | Self::Dns { port, .. }
            | Self::Sip { port, .. } => *port = to,
            Self::Icmp | Self::Neighbour | Self::Command { .. } => {}
        }
    }

    /// Returns whether it uses TCP.
    pub fn is_tcp(&self) -> bool {
        self.port().is_some() && !matches!(self, Self::Udp { .. } | Self::Dns { .. } | Self::Sip { .. })
    }

    /// Returns the query of a database probe.
    pub fn query(&self) -> Option<&str> {
        match self {
            Self::Mysql { query, .. } | Self::Postgres { query, .. } | Self::Redis { query, .. } => query.as_deref(),
            _ => None,
        }
    }
}
