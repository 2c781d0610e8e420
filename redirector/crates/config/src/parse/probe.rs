//! Reads `[pool.probe]`, and the probes of backends and floating VIPs, which have the same fields.

use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

use clap::ValueEnum;

use super::reader::{Item, Reader};
use super::values::{self, InvalidValue};
use crate::{
    Bytes, ProbeConfig, ProbeKind, ProbeLogin, ProbeTarget, QueryType, ResponseCode, StatusRange, Statuses, TcpStep,
};

/// Range of probe intervals. Faster probes would load the backend; path heartbeats are the tool for that.
const INTERVAL: RangeInclusive<Duration> = Duration::from_millis(50)..=Duration::from_secs(3600);

const TIMEOUT: RangeInclusive<Duration> = Duration::from_millis(10)..=Duration::from_secs(60);

/// Statuses of HTTP and SIP.
const STATUS: RangeInclusive<u16> = 100..=699;

/// Largest text that is sent, or searched for in a response, in bytes.
const TEXT_MAX: usize = 1024;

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

pub(crate) fn probe(r: &mut Reader<'_>) -> Option<ProbeConfig> {
    let kind = r.choice("kind");
    let fix = "add kind = \"tcp\", \"http\", \"https\", \"grpc\", \"mysql\", \"postgres\", \"redis\", \"ldap\", \"icmp\", \
               \"udp\", \"dns\", \"sip\", \"neighbour\" or \"command\"";
    r.require("kind", fix);

    // The timing is read without a valid kind too, so that all errors are reported at once.
    let login = kind.map(|kind| login(r, kind)).unwrap_or_default();
    let default = ProbeConfig::new(kind.map_or(ProbeKind::Icmp, |kind| request(r, kind, &login)));
    let interval = r.duration("interval", INTERVAL).unwrap_or(default.interval);
    let timeout = r.duration("timeout", TIMEOUT).unwrap_or(interval.min(*TIMEOUT.end()));
    if timeout > interval {
        let timeout = humantime::format_duration(timeout);
        let interval = humantime::format_duration(interval);
        let message = format!("the timeout of {timeout} is longer than the interval of {interval}");
        r.report("timeout", message, format!("write a timeout of at most \"{interval}\", or a longer interval"));
    }

    let rise = r.number("rise", 1..=100).unwrap_or(default.rise);
    let fall = r.number("fall", 1..=100).unwrap_or(default.fall);
    let target = r.choice("target").unwrap_or_default();
    if kind.is_some() && target == ProbeTarget::Vip && default.request.port().is_none() {
        let message = format!("a probe of kind {:?} cannot go to the VIP", default.kind());
        let fix = "remove `target`, or write a kind with a port, as in kind = \"tcp\"";
        r.report("target", message, fix);
    }
    kind.map(|_| ProbeConfig { login, request: default.request, target, interval, timeout, rise, fall })
}

/// Reads the table `probe` of a check that goes to this host itself.
pub(crate) fn local(r: &mut Reader<'_>) -> Option<ProbeConfig> {
    let local = r.table("probe", probe).flatten()?;
    if local.target == ProbeTarget::Vip {
        r.report("probe", "a local check goes to this host itself", "remove `target`");
    } else if local.request == ProbeKind::Neighbour {
        let fix = "write kind = \"command\" with a program that checks the router";
        r.report("probe", "a local check has no next hop", fix);
    }
    Some(local)
}

/// Reads the keys for TLS and credentials, as far as this kind has them.
fn login(r: &mut Reader<'_>, kind: Kind) -> ProbeLogin {
    if matches!(kind, Kind::Icmp | Kind::Udp | Kind::Dns | Kind::Sip | Kind::Neighbour | Kind::Command) {
        return ProbeLogin::default();
    }
    let tls = r.flag("tls").unwrap_or(kind == Kind::Https);
    let ca = r.parsed("ca", ca);
    let host = r.parsed("host", domain);
    if ca.is_some() && !tls {
        r.report("ca", "the probe does not use TLS", "add tls = true");
    }
    if kind == Kind::Tcp {
        return ProbeLogin { tls, ca, host, user: None, password_file: None };
    }

    let user = r.parsed("user", plain);
    let password_file = r.parsed("password_file", password_file);
    if user.is_some() && !matches!(kind, Kind::Mysql | Kind::Postgres) {
        r.require("password_file", "add the file with the user's password, or remove `user`");
    }
    if password_file.is_some() && kind == Kind::Ldap {
        r.require("user", "add the DN to bind as, as in user = \"cn=probe,dc=example,dc=org\"");
    }
    ProbeLogin { tls, ca, host, user, password_file }
}

fn ca(text: &str) -> Result<PathBuf, InvalidValue> {
    if text == ProbeLogin::NO_CA { Ok(text.into()) } else { absolute(text) }
}

fn password_file(text: &str) -> Result<PathBuf, InvalidValue> {
    let file = values::file(text)?;
    if ProbeLogin::is_password_file(&file) {
        return Ok(file);
    }
    let directory = ProbeLogin::PASSWORD_DIRECTORY;
    Err(InvalidValue::new(
        format!("probes read passwords only from {directory}"),
        format!("put the file there on every node, and write its path, as in \"{directory}/db\""),
    ))
}

fn request(r: &mut Reader<'_>, kind: Kind, login: &ProbeLogin) -> ProbeKind {
    match kind {
        Kind::Tcp => ProbeKind::Tcp { port: port(r, None), steps: r.tables("steps", step) },
        Kind::Http | Kind::Https => http(r, if login.tls { 443 } else { 80 }),
        Kind::Grpc => {
            let port = port(r, None);
            ProbeKind::Grpc { port, service: r.parsed("service", plain).unwrap_or_default(), headers: headers(r) }
        }
        Kind::Mysql => ProbeKind::Mysql { port: port(r, Some(3306)), query: query(r), receive: query_result(r) },
        Kind::Postgres => ProbeKind::Postgres {
            port: port(r, Some(5432)),
            name: r.parsed("name", plain),
            query: query(r),
            receive: query_result(r),
        },
        Kind::Redis => ProbeKind::Redis { port: port(r, Some(6379)), query: query(r), receive: query_result(r) },
        Kind::Ldap => ProbeKind::Ldap { port: port(r, Some(if login.tls { 636 } else { 389 })) },
        Kind::Icmp => ProbeKind::Icmp,
        Kind::Udp => {
            let fix = "add the datagram in hexadecimal, as in send = \"70696e67\"";
            let send = r.required("send", bytes, fix).unwrap_or_default();
            let receive = r.parsed("receive", bytes).unwrap_or_default();
            ProbeKind::Udp { port: port(r, None), send, receive }
        }
        Kind::Dns => {
            let fix = "add a name to resolve, as in name = \"example.org\"";
            let name = r.required("name", domain_or_root, fix).unwrap_or_default();
            let query_type = r.choice("query_type").unwrap_or(QueryType::A);
            let fix = "write a list of accepted codes, as in response_codes = [\"NOERROR\", \"REFUSED\"]";
            let codes = r.item("response_codes").and_then(|item| item.list(fix, Item::choice));
            let response_codes = codes.unwrap_or_else(|| vec![ResponseCode::NoError]);
            ProbeKind::Dns { port: port(r, Some(53)), name, query_type, response_codes }
        }
        Kind::Sip => {
            // A working server challenges the probe, or knows neither its user nor its method.
            let default = [200, 401, 404, 405, 407, 501].map(|status| StatusRange { first: status, last: status });
            ProbeKind::Sip { port: port(r, Some(5060)), status: statuses(r, &default) }
        }
        Kind::Neighbour => ProbeKind::Neighbour,
        Kind::Command => ProbeKind::Command { command: command(r) },
    }
}

fn query(r: &mut Reader<'_>) -> Option<String> {
    r.parsed("query", plain)
}

fn query_result(r: &mut Reader<'_>) -> Option<String> {
    let result = r.parsed("receive", plain)?;
    r.require("query", "add the query whose result `receive` is");
    Some(result)
}

fn step(r: &mut Reader<'_>) -> TcpStep {
    if !r.has("send") {
        r.require("expect", "add `send`, `expect` or both, as in { send = \"PING\\r\\n\", expect = \"+PONG\" }");
    }
    TcpStep { send: r.parsed("send", step_text), expect: r.parsed("expect", step_text) }
}

/// Reads `command`: a program and its arguments.
pub(crate) fn command(r: &mut Reader<'_>) -> Vec<String> {
    let fix = "write an absolute path and arguments, as in command = [\"/usr/local/bin/check\", \"web\"]";
    r.require("command", fix);
    let Some(words) = r.item("command").and_then(|item| command_words(&item, fix)) else { return Vec::new() };
    if !words.first().is_some_and(|first| first.starts_with('/')) {
        r.report("command", "the command does not begin with an absolute path", fix);
    }
    words
}

/// Reads a program and its arguments. A single text is a program without any.
pub(super) fn command_words(item: &Item<'_>, fix: &str) -> Option<Vec<String>> {
    let words = item.list(fix, |word| word.parsed(plain))?;
    // No shell splits the text, so the whole of it would be taken for the path of the program.
    if item.is_text() && words.first()?.contains(char::is_whitespace) {
        return item.report(InvalidValue::new("a command with arguments must be a list", fix));
    }
    Some(words)
}

fn http(r: &mut Reader<'_>, default_port: u16) -> ProbeKind {
    let port = port(r, Some(default_port));
    let path = r.parsed("path", |text| {
        if text.starts_with('/') && text.chars().all(|c| c.is_ascii_graphic()) {
            plain(text)
        } else {
            Err(InvalidValue::new(format!("{text:?} is not the path of a request"), "write a path as in \"/health\""))
        }
    });
    let path = path.unwrap_or_else(|| "/".to_owned());
    let status = statuses(r, &[StatusRange { first: 200, last: 399 }]);
    let body = r.parsed("body", plain);
    ProbeKind::Http { port, path, headers: headers(r), status, body }
}

const HEADERS_FIX: &str = "write a list as in headers = [\"X-Forwarded-Proto: https\"]";

fn headers(r: &mut Reader<'_>) -> Vec<(String, String)> {
    r.parsed_list("headers", header, HEADERS_FIX)
}

/// Parses a header into its name and its value (RFC 9110, section 5).
fn header(text: &str) -> Result<(String, String), InvalidValue> {
    let line = plain(text)?;
    let (name, value) = line.split_once(':').unwrap_or_default();
    let is_token = name.chars().all(|c| c.is_ascii_alphanumeric() || "!#$%&'*+-.^_`|~".contains(c));
    if name.is_empty() || !is_token || value.contains(char::is_control) {
        return Err(InvalidValue::new(format!("{text:?} is not an HTTP header"), HEADERS_FIX));
    }
    Ok((name.to_owned(), value.trim().to_owned()))
}

/// Reads `port`. Returns 0 if there is neither a port nor a default; the backend's own port replaces it later.
fn port(r: &mut Reader<'_>, default: Option<u16>) -> u16 {
    r.number("port", 1..=u16::MAX).or(default).unwrap_or(0)
}

/// Reads a status, a range of statuses, or a list of these.
fn statuses(r: &mut Reader<'_>, default: &[StatusRange]) -> Statuses {
    let fix = "write a status, a range or a list of these, as in status = [200, \"400-499\"]";
    let ranges = r.item("status").and_then(|item| item.list(fix, status_item));
    Statuses(ranges.unwrap_or_else(|| default.to_vec()))
}

fn status_item(item: &Item<'_>) -> Option<StatusRange> {
    if item.is_text() {
        item.parsed(status_range)
    } else {
        item.number(STATUS).map(|status| StatusRange { first: status, last: status })
    }
}

/// Parses what [`Statuses`] prints.
pub(crate) fn status_list(text: &str) -> Result<Statuses, InvalidValue> {
    text.split(',').map(status_range).collect::<Result<_, _>>().map(Statuses)
}

fn status_range(text: &str) -> Result<StatusRange, InvalidValue> {
    let fix = "write a status or a range from 100 to 699, as in \"200\" or \"200-299\"";
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let [first, last] = [first, last].map(|text| text.trim().parse().ok().filter(|status| STATUS.contains(status)));
    match (first, last) {
        (Some(first), Some(last)) if first <= last => Ok(StatusRange { first, last }),
        (Some(first), Some(last)) => {
            Err(InvalidValue::new(format!("{text:?} ends before it begins"), format!("write \"{last}-{first}\"")))
        }
        _ => Err(InvalidValue::new(format!("{text:?} is neither a status nor a range of statuses"), fix)),
    }
}

/// Parses the text of a step. It may have NUL bytes, which binary protocols such as PostgreSQL's need.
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

pub(crate) fn absolute(text: &str) -> Result<PathBuf, InvalidValue> {
    if text.starts_with('/') {
        values::file(text)
    } else {
        Err(InvalidValue::new(
            format!("{text:?} is not an absolute path"),
            "write a path that starts with /, the same on every node",
        ))
    }
}

fn domain_or_root(text: &str) -> Result<String, InvalidValue> {
    if text == "." { Ok(text.to_owned()) } else { domain(text) }
}

/// Parses a host name, with or without its last dot.
fn domain(text: &str) -> Result<String, InvalidValue> {
    let name = text.strip_suffix('.').unwrap_or(text);
    if values::is_domain(name) {
        Ok(name.to_owned())
    } else {
        Err(InvalidValue::new(format!("{text:?} is not a host name"), "write a name as in \"example.org\""))
    }
}

pub(crate) fn bytes(text: &str) -> Result<Bytes, InvalidValue> {
    let fix = format!("write 1 to {TEXT_MAX} bytes in hexadecimal, two digits each, as in \"70696e67\"");
    let invalid = InvalidValue::new(format!("{text:?} is not a sequence of bytes in hexadecimal"), fix);
    if !text.is_ascii() || !text.len().is_multiple_of(2) || !(2..=2 * TEXT_MAX).contains(&text.len()) {
        return Err(invalid);
    }
    let bytes = (0..text.len()).step_by(2).map(|at| u8::from_str_radix(&text[at..at + 2], 16));
    bytes.collect::<Result<_, _>>().map(Bytes).map_err(|_| invalid)
}
