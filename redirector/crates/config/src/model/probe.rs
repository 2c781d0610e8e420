//! Probes: active checks of paths to backends that do not respond to heartbeats.

use std::fmt;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

use clap::ValueEnum;
use serde::{Deserialize, Serialize};

use super::text_form;
use crate::parse::reader::{Item, Reader};
use crate::parse::values;
use crate::parse::values::InvalidValue;

/// The settings of `[pool.probe]`.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ProbeConfig {
    /// The kind of probe.
    #[serde(flatten)]
    pub request: ProbeKind,
    /// Where it goes.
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
#[expect(missing_docs, reason = "the fields are those of the file, which `example.toml` explains")]
#[serde(deny_unknown_fields)]
pub enum ProbeKind {
    /// The backend accepts a connection, and responds to each step as expected.
    Tcp { port: u16, steps: Vec<TcpStep> },
    /// The response has this status, and its body contains the text.
    Http { port: u16, path: String, host: Option<String>, status: Statuses, body: Option<String> },
    /// The same over TLS. Without `ca`, any certificate is accepted.
    Https { port: u16, path: String, host: Option<String>, status: Statuses, body: Option<String>, ca: Option<PathBuf> },
    /// `grpc.health.v1.Health/Check` returns `SERVING`.
    Grpc { port: u16, service: String },
    /// MySQL or MariaDB accepts or denies a login without a password.
    Mysql { port: u16, user: String },
    /// PostgreSQL accepts connections, as `pg_isready` finds out.
    Postgres { port: u16, user: String },
    /// Redis responds to `PING`, or asks for a password.
    Redis { port: u16 },
    /// An LDAP server accepts or denies an anonymous bind.
    Ldap { port: u16 },
    /// The backend responds to an echo request.
    Icmp,
    /// The backend responds to a datagram with one that begins with `receive`.
    Udp { port: u16, send: Bytes, receive: Bytes },
    /// The backend responds to a query with an accepted code, by UDP. With `NOERROR`, the answer has a record.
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

/// Accepted statuses.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Statuses(pub Vec<StatusRange>);

/// Range of accepted statuses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct StatusRange {
    /// The lowest.
    pub first: u16,
    /// The highest.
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
#[expect(missing_docs, reason = "the names are those of the DNS")]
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
#[expect(missing_docs, reason = "the names are those of the DNS")]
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
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Bytes(pub Vec<u8>);

impl fmt::Display for Bytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

text_form::implement!(Bytes, |text| if text.is_empty() { Ok(Self(Vec::new())) } else { bytes(text) });

/// The values of `kind` in the file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Kind {
    Tcp,
    Http,
    Https,
    Grpc,
    Mysql,
    Postgres,
    Redis,
    Ldap,
    Icmp,
    Udp,
    Dns,
    Sip,
    Neighbour,
    Command,
}

impl ProbeKind {
    /// Returns the destination port, if the probe has one.
    pub fn port(&self) -> Option<u16> {
        match *self {
            Self::Tcp { port, .. }
            | Self::Http { port, .. }
            | Self::Https { port, .. }
            | Self::Grpc { port, .. }
            | Self::Mysql { port, .. }
            | Self::Postgres { port, .. }
            | Self::Redis { port }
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
            | Self::Https { port, .. }
            | Self::Grpc { port, .. }
            | Self::Mysql { port, .. }
            | Self::Postgres { port, .. }
            | Self::Redis { port }
            | Self::Ldap { port }
            | Self::Udp { port, .. }
            | Self::Dns { port, .. }
            | Self::Sip { port, .. } => *port = to,
            Self::Icmp | Self::Neighbour | Self::Command { .. } => {}
        }
    }

    /// Returns whether it uses TCP.
    pub fn is_tcp(&self) -> bool {
        matches!(
            self,
            Self::Tcp { .. }
                | Self::Http { .. }
                | Self::Https { .. }
                | Self::Grpc { .. }
                | Self::Mysql { .. }
                | Self::Postgres { .. }
                | Self::Redis { .. }
                | Self::Ldap { .. }
        )
    }

    /// Returns its `kind` in the file.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Tcp { .. } => "tcp",
            Self::Http { .. } => "http",
            Self::Https { .. } => "https",
            Self::Grpc { .. } => "grpc",
            Self::Mysql { .. } => "mysql",
            Self::Postgres { .. } => "postgres",
            Self::Redis { .. } => "redis",
            Self::Ldap { .. } => "ldap",
            Self::Icmp => "icmp",
            Self::Udp { .. } => "udp",
            Self::Dns { .. } => "dns",
            Self::Sip { .. } => "sip",
            Self::Neighbour => "neighbour",
            Self::Command { .. } => "command",
        }
    }
}

/// Range of intervals. Faster probes would load the backend. Heartbeats detect failures faster.
const INTERVAL: RangeInclusive<Duration> = Duration::from_millis(50)..=Duration::from_secs(3600);
const TIMEOUT: RangeInclusive<Duration> = Duration::from_millis(10)..=Duration::from_secs(60);
/// Statuses of HTTP and SIP.
const STATUS: RangeInclusive<u16> = 100..=699;
/// Largest text that is sent, or searched for in a response, in bytes.
const TEXT_MAX: usize = 1024;

/// Reads `[pool.probe]`.
pub(crate) fn probe(mut r: Reader<'_>) -> Option<ProbeConfig> {
    let kind = r.choice("kind");
    let fix = "add kind = \"tcp\", \"http\", \"https\", \"grpc\", \"mysql\", \"postgres\", \"redis\", \"ldap\", \"icmp\", \
               \"udp\", \"dns\", \"sip\", \"neighbour\" or \"command\"";
    if kind.is_none() {
        r.must("kind", None, (), fix);
    }
    let interval = r.duration("interval", INTERVAL).unwrap_or(Duration::from_secs(2));
    let timeout = r.duration("timeout", TIMEOUT).unwrap_or(interval.min(Duration::from_secs(1)));
    if timeout > interval {
        let timeout = humantime::format_duration(timeout);
        let interval = humantime::format_duration(interval);
        let message = format!("the timeout of {timeout} is longer than the interval of {interval}");
        r.wrong(
            "timeout",
            InvalidValue::new(message, format!("write a timeout of at most \"{interval}\", or a longer interval")),
        );
    }
    let rise = r.number("rise", 1..=100).unwrap_or(2);
    let fall = r.number("fall", 1..=100).unwrap_or(3);
    let target = r.choice("target").unwrap_or_default();
    let request = kind.map(|kind| request(&mut r, kind));
    if let Some(request) = request.as_ref().filter(|request| target == ProbeTarget::Vip && request.port().is_none()) {
        let message = format!("a probe of kind {:?} cannot go to the VIP", request.name());
        let fix = "remove `target`, or write a kind with a port, as in kind = \"tcp\"";
        r.wrong("target", InvalidValue::new(message, fix));
    }
    r.done();
    Some(ProbeConfig { request: request?, target, interval, timeout, rise, fall })
}

/// Reads the table `probe` of a check that goes to this host itself.
pub(crate) fn local(r: &mut Reader<'_>) -> Option<ProbeConfig> {
    let local = r.table("probe").and_then(probe)?;
    if local.target == ProbeTarget::Vip {
        r.wrong("probe", InvalidValue::new("a local check goes to this host itself", "remove `target`"));
    } else if local.request == ProbeKind::Neighbour {
        let fix = "write kind = \"command\" with a program that checks the router";
        r.wrong("probe", InvalidValue::new("a local check has no next hop", fix));
    }
    Some(local)
}

fn request(r: &mut Reader<'_>, kind: Kind) -> ProbeKind {
    match kind {
        Kind::Tcp => ProbeKind::Tcp { port: port(r, None), steps: r.tables("steps").into_iter().map(step).collect() },
        Kind::Http => {
            let port = port(r, Some(80));
            let (path, host, status, body) = http(r);
            ProbeKind::Http { port, path, host, status, body }
        }
        Kind::Https => {
            let port = port(r, Some(443));
            let (path, host, status, body) = http(r);
            ProbeKind::Https { port, path, host, status, body, ca: r.parsed("ca", absolute) }
        }
        Kind::Grpc => {
            let port = port(r, None);
            ProbeKind::Grpc { port, service: r.parsed("service", plain).unwrap_or_default() }
        }
        Kind::Mysql => {
            let user = r.parsed("user", plain).unwrap_or_else(|| "redirector".to_owned());
            ProbeKind::Mysql { port: port(r, Some(3306)), user }
        }
        Kind::Postgres => {
            let user = r.parsed("user", plain).unwrap_or_else(|| "postgres".to_owned());
            ProbeKind::Postgres { port: port(r, Some(5432)), user }
        }
        Kind::Redis => ProbeKind::Redis { port: port(r, Some(6379)) },
        Kind::Ldap => ProbeKind::Ldap { port: port(r, Some(389)) },
        Kind::Icmp => ProbeKind::Icmp,
        Kind::Udp => {
            let send = r.parsed("send", bytes);
            let receive = r.parsed("receive", bytes);
            let send =
                r.must("send", send, Bytes(Vec::new()), "add the datagram in hexadecimal, as in send = \"70696e67\"");
            ProbeKind::Udp { port: port(r, None), send, receive: receive.unwrap_or(Bytes(Vec::new())) }
        }
        Kind::Dns => {
            let name = r.parsed("name", domain);
            let name = r.must("name", name, String::new(), "add a name to resolve, as in name = \"example.org\"");
            let query_type = r.choice("query_type").unwrap_or(QueryType::A);
            let fix = "write a list of accepted codes, as in response_codes = [\"NOERROR\", \"REFUSED\"]";
            let codes = r.item("response_codes").and_then(|item| item.list(fix, Item::choice));
            let response_codes = codes.unwrap_or_else(|| vec![ResponseCode::NoError]);
            ProbeKind::Dns { port: port(r, Some(53)), name, query_type, response_codes }
        }
        // A server that serves calls may know neither the user nor the method.
        Kind::Sip => {
            let default = [200, 404, 405, 501].map(|status| StatusRange { first: status, last: status });
            ProbeKind::Sip { port: port(r, Some(5060)), status: statuses(r, &default) }
        }
        Kind::Neighbour => ProbeKind::Neighbour,
        Kind::Command => ProbeKind::Command { command: command(r) },
    }
}

fn step(mut r: Reader<'_>) -> TcpStep {
    let step = TcpStep { send: r.parsed("send", step_text), expect: r.parsed("expect", step_text) };
    if !r.has("send") {
        r.must("expect", None, (), "add `send`, `expect` or both, as in { send = \"PING\\r\\n\", expect = \"+PONG\" }");
    }
    r.done();
    step
}

/// Reads `command`: a program and its arguments.
pub(super) fn command(r: &mut Reader<'_>) -> Vec<String> {
    let fix = "write an absolute path and arguments, as in command = [\"/usr/local/bin/check\", \"web\"]";
    let words = r.item("command").and_then(|item| item.elements(fix));
    let words: Vec<String> = words.iter().flatten().filter_map(|word| word.parsed(plain)).collect();
    if !words.first().is_some_and(|first| first.starts_with('/')) {
        if r.has("command") {
            r.wrong("command", InvalidValue::new("the command does not begin with an absolute path", fix))
        } else {
            r.must("command", None, (), fix)
        }
    }
    words
}

type Http = (String, Option<String>, Statuses, Option<String>);

fn http(r: &mut Reader<'_>) -> Http {
    let path = r.parsed("path", |text| {
        if text.starts_with('/') && text.chars().all(|c| c.is_ascii_graphic()) {
            plain(text)
        } else {
            Err(InvalidValue::new(format!("{text:?} is not the path of a request"), "write a path as in \"/health\""))
        }
    });
    let host = r.parsed("host", domain);
    let status = statuses(r, &[StatusRange { first: 200, last: 399 }]);
    (path.unwrap_or_else(|| "/".to_owned()), host, status, r.parsed("body", plain))
}

/// Returns 0 without a port or a default. The backend must have a port then.
fn port(r: &mut Reader<'_>, default: Option<u16>) -> u16 {
    r.number("port", 1..=u16::MAX).or(default).unwrap_or(0)
}

/// Reads a status, a range of statuses, or a list of these.
fn statuses(r: &mut Reader<'_>, default: &[StatusRange]) -> Statuses {
    let fix = "write a status, a range or a list of these, as in status = [200, \"400-499\"]";
    let range = |item: &Item<'_>| {
        if item.is_text() {
            item.parsed(status_range)
        } else {
            item.number(STATUS).map(|status| StatusRange { first: status, last: status })
        }
    };
    let ranges = r
        .item("status")
        .and_then(|item| if item.is_list() { item.list(fix, range) } else { range(&item).map(|range| vec![range]) });
    Statuses(ranges.unwrap_or_else(|| default.to_vec()))
}

/// Parses what [`Statuses`] prints.
fn status_list(text: &str) -> Result<Statuses, InvalidValue> {
    text.split(',').map(status_range).collect::<Result<_, _>>().map(Statuses)
}

fn status_range(text: &str) -> Result<StatusRange, InvalidValue> {
    let fix = "write a status or a range from 100 to 699, as in \"200\" or \"200-299\"";
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let number = |text: &str| text.trim().parse().ok().filter(|status| STATUS.contains(status));
    match (number(first), number(last)) {
        (Some(first), Some(last)) if first <= last => Ok(StatusRange { first, last }),
        (Some(first), Some(last)) => {
            Err(InvalidValue::new(format!("{text:?} ends before it begins"), format!("write \"{last}-{first}\"")))
        }
        _ => Err(InvalidValue::new(format!("{text:?} is neither a status nor a range of statuses"), fix)),
    }
}

/// A step may have NUL bytes, which binary protocols such as that of PostgreSQL need.
fn step_text(text: &str) -> Result<String, InvalidValue> {
    if (1..=TEXT_MAX).contains(&text.len()) {
        Ok(text.to_owned())
    } else {
        Err(InvalidValue::new("the text is empty or too long", format!("write 1 to {TEXT_MAX} bytes")))
    }
}

pub(crate) fn plain(text: &str) -> Result<String, InvalidValue> {
    if (1..=TEXT_MAX).contains(&text.len()) && !text.contains('\0') {
        Ok(text.to_owned())
    } else {
        Err(InvalidValue::new(
            "the text is empty, too long or contains a NUL byte",
            format!("write 1 to {TEXT_MAX} bytes"),
        ))
    }
}

pub(super) fn absolute(text: &str) -> Result<PathBuf, InvalidValue> {
    if text.starts_with('/') {
        values::file(text)
    } else {
        Err(InvalidValue::new(
            format!("{text:?} is not an absolute path"),
            "write a path that starts with /, the same on every node",
        ))
    }
}

/// Parses a DNS name (RFC 1035, section 2.3.4): labels of 1 to 63 bytes, 253 in all.
fn domain(text: &str) -> Result<String, InvalidValue> {
    let name = text.strip_suffix('.').unwrap_or(text);
    let fits = |label: &str| {
        (1..=63).contains(&label.len()) && label.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_".contains(&b))
    };
    if name.len() <= 253 && name.split('.').all(fits) {
        Ok(name.to_owned())
    } else {
        Err(InvalidValue::new(format!("{text:?} is not a host name"), "write a name as in \"example.org\""))
    }
}

fn bytes(text: &str) -> Result<Bytes, InvalidValue> {
    let fix = format!("write 1 to {TEXT_MAX} bytes in hexadecimal, two digits each, as in \"70696e67\"");
    let wrong = || InvalidValue::new(format!("{text:?} is not a sequence of bytes in hexadecimal"), &fix);
    let fits = text.is_ascii() && text.len().is_multiple_of(2) && (2..=2 * TEXT_MAX).contains(&text.len());
    if !fits {
        return Err(wrong());
    }
    let bytes = (0..text.len()).step_by(2).map(|at| u8::from_str_radix(&text[at..at + 2], 16));
    bytes.collect::<Result<_, _>>().map(Bytes).map_err(|_| wrong())
}
