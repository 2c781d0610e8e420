//! Converts keepalived's checks of real servers to probes.
//!
//! keepalived allows several checks per real server, but a backend has one probe. A check that cannot be converted gives
//! `None`, and its statement is marked with the reason for the report.

use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::time::Duration;

use super::scripts;
use crate::render::{list, string};
use crate::site::{Keys, Pool, Probe, ProbeRequest, Timing};
use crate::statement::Statement;
use crate::values::{TEXT_BYTES_MAX, is_domain, is_request_path};

const CHECKS: &str = "TCP_CHECK|HTTP_GET|SSL_GET|SMTP_CHECK|DNS_CHECK|MISC_CHECK|PING_CHECK|UDP_CHECK";
/// Settings that checks inherit from their real server and virtual server.
const INHERITED: &str = "delay_loop|connect_timeout|retry|nb_get_retry|virtualhost";

/// The status codes that a probe accepts.
const STATUS_CODES: RangeInclusive<u16> = 100..=699;

/// A `real_server`, with the blocks around it.
#[derive(Clone, Copy)]
pub(crate) struct RealServer<'a> {
    pub(crate) node: &'a Statement,
    pub(crate) virtual_server: &'a Statement,
    pub(crate) block: &'a Statement,
    pub(crate) address: IpAddr,
    /// 0 if neither it nor its virtual server has one.
    pub(crate) port: u16,
}

impl<'a> RealServer<'a> {
    /// Returns a setting of a check, or the one that it inherits.
    fn setting(&self, check: &'a Statement, keywords: &str) -> Option<&'a Statement> {
        check.take(keywords).or_else(|| self.block.take(keywords)).or_else(|| self.virtual_server.take(keywords))
    }
}

/// Gives a pool the probe that all its real servers have, or else each backend its own.
pub(crate) fn add_probes(pool: &mut Pool, servers: &[RealServer<'_>], check_user: &mut Option<String>) {
    let probes: Vec<Option<Probe>> = servers.iter().map(|server| first_check(server, check_user)).collect();
    for block in servers.iter().flat_map(|server| [server.block, server.virtual_server]) {
        for unused in block.all(INHERITED).into_iter().filter(|line| line.outcome().is_none()) {
            unused.mark_unneeded("no probe uses it");
        }
    }
    pool.set_probes(probes);
}

/// Converts one check of a real server. It prefers a check that tests more than the L4 check does.
fn first_check(server: &RealServer<'_>, check_user: &mut Option<String>) -> Option<Probe> {
    let mut checks = server.block.all(CHECKS);
    checks.sort_by_key(|check| ["TCP_CHECK", "PING_CHECK"].contains(&check.word(0)));
    let mut first = None;
    for check in checks {
        match first {
            None => first = convert(server, check, check_user),
            Some(_) => check.mark_lost("a backend has one probe, beside its L4 check"),
        }
    }
    first
}

fn convert(server: &RealServer<'_>, check: &Statement, check_user: &mut Option<String>) -> Option<Probe> {
    if check.value::<IpAddr>("connect_ip").is_some_and(|address| address != server.address) {
        return check.lose("a probe goes to the backend's own address");
    }
    let network = |kind, keys: Keys| match check.value("connect_port").unwrap_or(server.port) {
        0 => check.lose("it has no port"),
        port => Some(ProbeRequest::Network(kind, [vec![("port", port.to_string())], keys].concat())),
    };
    let (request, default_retries) = match check.word(0) {
        "HTTP_GET" => (network("http", http(server, check)?)?, 1),
        "SSL_GET" => (network("https", http(server, check)?)?, 1),
        "SMTP_CHECK" => (network("tcp", vec![("steps", SMTP_STEPS.to_owned())])?, 1),
        "DNS_CHECK" => (network("dns", dns(check)?)?, 3),
        "UDP_CHECK" => (network("udp", udp(check)?)?, 1),
        "MISC_CHECK" => (command(server, check, check_user)?, 0),
        "PING_CHECK" => (ProbeRequest::Network("icmp", Vec::new()), 1),
        _ => (network("tcp", Vec::new())?, 1),
    };
    check.mark_used();
    let retries: u32 =
        server.setting(check, "retry|nb_get_retry").and_then(Statement::argument).unwrap_or(default_retries);
    let (default_timeout, timeout) = match request {
        ProbeRequest::Command(_) => (Duration::MAX, check.take("misc_timeout")),
        ProbeRequest::Network(..) => (Duration::from_secs(5), server.setting(check, "connect_timeout")),
    };
    // keepalived counts the retries after the first failure; `fall` counts all failures.
    let fall = retries.saturating_add(1);
    let defaults = Timing { interval: Duration::from_secs(60), timeout: default_timeout, rise: 1, fall };
    let timing = scripts::timing(server.setting(check, "delay_loop"), timeout, defaults);
    if retries > 0
        && let Some(delay) = default_retry_delay(server, check).filter(|delay| *delay != timing.interval)
    {
        check.mark_changed(format!("a failed probe is repeated after its interval, and not after {delay:?}"));
    }
    Some(Probe { request, timing })
}

/// Returns how long keepalived waits before a retry, unless the file sets that or it is the interval.
fn default_retry_delay(server: &RealServer<'_>, check: &Statement) -> Option<Duration> {
    let is_set =
        [check, server.block, server.virtual_server].iter().any(|block| !block.all("delay_before_retry").is_empty());
    match check.word(0) {
        _ if is_set => None,
        "DNS_CHECK" => None,
        "HTTP_GET" | "SSL_GET" => Some(Duration::from_secs(3)),
        _ => Some(Duration::from_secs(1)),
    }
}

/// The dialogue of `SMTP_CHECK`.
const SMTP_STEPS: &str =
    r#"[{ expect = "220" }, { send = "HELO smtpchecker.keepalived.org\r\n", expect = "250" }, { send = "QUIT\r\n" }]"#;

fn http(server: &RealServer<'_>, check: &Statement) -> Option<Keys> {
    let (urls, without_path): (Vec<_>, Vec<_>) =
        check.all("url").into_iter().partition(|url| !url.all("path").is_empty());
    without_path.iter().for_each(|url| url.mark_all_unneeded("keepalived ignores a `url` without a `path`"));
    let Some((url, further)) = urls.split_first() else { return check.lose("it has no `url` with a `path`") };
    further.iter().for_each(|url| url.mark_lost("a probe asks for one path"));
    url.mark_used();
    let path = url.value::<String>("path").or_else(|| check.lose("its `path` is not valid"))?;
    if !is_request_path(&path) {
        return check.lose(format!("{path:?} is not the path of a request"));
    }
    let mut keys = vec![("path", string(&path))];
    let host = url.take("virtualhost").or_else(|| server.setting(check, "virtualhost"));
    keys.extend(host.and_then(domain).map(|host| ("host", string(&host))));
    keys.push(("status", url.take("status_code").and_then(statuses).unwrap_or_else(|| string("200-299"))));
    // A probe matches literal text, so a regex with metacharacters, options or negation would change its meaning.
    let is_text = |regex: &String| {
        (1..=TEXT_BYTES_MAX).contains(&regex.len()) && !regex.contains(|c| "\\^$.|?*+()[]{}".contains(c))
    };
    if let [regex] = url.all("regex|regex_no_match|regex_options")[..]
        && regex.word(0) == "regex"
        && let Some(text) = regex.argument().filter(is_text)
    {
        regex.mark_used();
        keys.push(("body", string(&text)));
    }
    Some(keys)
}

fn statuses(line: &Statement) -> Option<String> {
    let status = |text: &str| text.parse::<u16>().ok().filter(|status| STATUS_CODES.contains(status));
    let is_range = |text: &String| {
        let (first, last) = text.split_once('-').unwrap_or((text, text));
        status(first).zip(status(last)).is_some_and(|(first, last)| first <= last)
    };
    match &line.words[1..] {
        ranges if !ranges.is_empty() && ranges.iter().all(is_range) => Some(list(ranges)),
        _ => line.lose("the value is not valid"),
    }
}

fn domain(line: &Statement) -> Option<String> {
    let name: String = line.argument()?;
    if is_domain(&name) { Some(name) } else { line.lose("this is not a host name") }
}

fn dns(check: &Statement) -> Option<Keys> {
    let Some(name) = check.take("name").and_then(domain) else {
        return check.lose("a `dns` probe needs a name other than the root");
    };
    let query_type = check.value::<String>("type").map_or_else(|| "SOA".to_owned(), |name| name.to_uppercase());
    if !["A", "NS", "CNAME", "SOA", "MX", "TXT", "AAAA"].contains(&query_type.as_str()) {
        return check.lose("its `type` is not valid");
    }
    check.mark_changed("the DNS answer must have a record");
    Some(vec![("name", string(&name)), ("query_type", string(&query_type))])
}

fn udp(check: &Statement) -> Option<Keys> {
    let Some(reply) = check.take("require_reply") else {
        check.mark_all_unneeded("the L4 check notices a closed UDP port");
        return None;
    };
    let send = check.take("payload").map_or(Some("00".to_owned()), hexadecimal);
    let receive = hexadecimal(reply);
    let Some((send, receive)) = send.filter(|send| !send.is_empty()).zip(receive) else {
        return check.lose("a `udp` probe needs whole bytes in hexadecimal, without wildcards");
    };
    let mut keys = vec![("send", string(&send))];
    keys.extend((!receive.is_empty()).then(|| ("receive", string(&receive))));
    Some(keys)
}

fn hexadecimal(line: &Statement) -> Option<String> {
    let is_bytes = |word: &String| word.len().is_multiple_of(2) && word.chars().all(|c| c.is_ascii_hexdigit());
    Some(line.words[1..].concat()).filter(|all| all.len() <= 2 * TEXT_BYTES_MAX && line.words[1..].iter().all(is_bytes))
}

/// Converts a `MISC_CHECK`. The backend's address becomes a variable, so that all backends have the same command.
fn command(server: &RealServer<'_>, check: &Statement, check_user: &mut Option<String>) -> Option<ProbeRequest> {
    let Some(script) = check.take("misc_path").and_then(scripts::only_script) else {
        return check.lose("it has no valid `misc_path`");
    };
    scripts::choose_user(server.node, check, check_user);
    let address = server.address.to_string();
    if !script.contains(&address) {
        return Some(ProbeRequest::Command(scripts::probe_command(script)));
    }
    let variable =
        |word: &String| if *word == address { "$REDIRECTOR_ADDRESS".to_owned() } else { scripts::shell_word(word) };
    let words: Vec<String> = script.iter().map(variable).collect();
    Some(ProbeRequest::Command(scripts::in_shell(&words.join(" "))))
}
