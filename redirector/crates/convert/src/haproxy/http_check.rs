//! Converts `option httpchk` and the rules of `http-check`.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use super::checks::{Check, Expectation, SECRET_REASON, expectation, has_secret, is_text, names_role};
use crate::render::{list, string};
use crate::site::Keys;
use crate::statement::Statement;
use crate::values::{is_domain, is_request_path};

/// The statuses of final responses.
const STATUSES: RangeInclusive<u16> = 200..=599;

/// Most headers of a request. Each server of each section may get a copy.
const HEADERS_MAX: usize = 32;

struct Request<'a> {
    /// The last line that has changed it.
    line: &'a Statement,
    method: &'a str,
    path: &'a str,
    headers: Vec<(&'a str, &'a str)>,
}

pub(super) fn read(option: &Statement, rules: &[&Statement]) -> Option<Check> {
    let mut check = Check::new("http", Keys::new());
    let mut request = Request::of_option(option)?;
    let mut statuses: Option<BTreeSet<u16>> = None;
    let mut body = None;
    for rule in rules {
        match (rule.word(1), expectation(rule)) {
            ("connect", _) => check.connect(rule)?,
            ("send", _) if statuses.is_some() || body.is_some() => return rule.lose("a probe sends one request"),
            ("send", _) => request.change(rule)?,
            ("expect", Some(Expectation { is_negated, kind: kind @ ("status" | "rstatus"), pattern })) => {
                let listed = if kind == "status" { status_ranges(pattern) } else { status_classes(pattern) };
                let listed = listed.or_else(|| rule.lose("a probe has a list of statuses, and no pattern"))?;
                let is_listed = |status: &u16| listed.iter().any(|range| range.contains(status));
                let accepted = statuses.get_or_insert_with(|| STATUSES.collect());
                accepted.retain(|status| is_listed(status) != is_negated);
                if accepted.is_empty() {
                    return rule.lose("no status passes");
                }
            }
            ("expect", Some(Expectation { is_negated: false, kind, pattern }))
                if body.is_none() && is_plain_text(kind, pattern) =>
            {
                body = Some(pattern);
            }
            _ => return rule.lose("a probe tests the status, and searches the body for one plain text"),
        }
    }

    request.add_to(&mut check)?;
    // With an `expect` of its own, HAProxy no longer requires 2xx or 3xx.
    let statuses = statuses.or_else(|| body.map(|_| STATUSES.collect()));
    check.keys.extend(statuses.map(|statuses| ("status", status_list(&statuses))));
    check.keys.extend(body.map(|text| ("body", string(text))));
    check.selects_role |= body.is_some_and(names_role);
    Some(check)
}

impl<'a> Request<'a> {
    /// Reads `option httpchk [[METHOD] PATH [VERSION [HOST]]]`. Old files have headers behind the version.
    fn of_option(line: &'a Statement) -> Option<Self> {
        let (method, path) = match line.words.len() {
            ..=2 => ("OPTIONS", "/"),
            3 => ("OPTIONS", line.word(2)),
            _ => (line.word(2), line.word(3)),
        };
        let mut request = Self { line, method, path, headers: Vec::new() };
        for header in line.word(4).lines().skip(1).filter(|header| !header.is_empty()).take(HEADERS_MAX + 1) {
            let (name, value) = header.split_once(':').or_else(|| line.lose("a probe sends headers, but no body"))?;
            request.headers.push((name, value.trim()));
        }
        // An unescaped space ends the word, and HAProxy 3.1 has the host there.
        request.headers.retain(|(_, value)| !value.is_empty());
        request.headers.extend(line.words.get(5).map(|host| ("Host", host.as_str())));
        Some(request)
    }

    /// Reads `http-check send`.
    fn change(&mut self, rule: &'a Statement) -> Option<()> {
        self.line = rule;
        let mut words = rule.words[2..].iter().map(String::as_str);
        while let Some(keyword) = words.next() {
            match (keyword, words.next()) {
                ("meth", Some(method)) => self.method = method,
                ("uri", Some(path)) => self.path = path,
                ("hdr", Some(name)) => self.headers.push((name, words.next().unwrap_or_default())),
                ("ver" | "comment", _) => {}
                _ => return rule.lose("a probe sends a fixed path and headers, but no body"),
            }
        }
        Some(())
    }

    fn add_to(self, check: &mut Check) -> Option<()> {
        let Self { line, method, path, headers } = self;
        if !is_request_path(path) {
            return line.lose("the path of a probe starts with a slash, and has no spaces");
        }
        if headers.len() > HEADERS_MAX {
            return line.lose(format!("a check has up to {HEADERS_MAX} headers"));
        }
        let (resource, query) = path.split_once('?').unwrap_or((path, ""));
        let mut others = Vec::new();
        for (name, value) in headers {
            let host = value.split(':').next().filter(|host| name.eq_ignore_ascii_case("Host") && is_domain(host));
            match host {
                Some(host) => check.host = Some(host.to_owned()),
                None => others.push(header(name, value).or_else(|| line.lose("a probe sends only fixed headers"))?),
            }
        }
        if has_secret(query) || others.iter().any(|header| has_secret(header)) {
            return line.lose(SECRET_REASON);
        }
        if method != "GET" {
            line.mark_changed("the probe's method is GET");
        }
        check.selects_role = names_role(resource);
        check.keys.push(("path", string(path)));
        check.keys.extend((!others.is_empty()).then(|| ("headers", list(others))));
        Some(())
    }
}

fn header(name: &str, value: &str) -> Option<String> {
    let is_name = !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || "-_".contains(c));
    let is_fixed = !value.contains(char::is_control) && !value.contains("%[");
    Some(format!("{name}: {value}")).filter(|header| is_name && is_fixed && is_text(header))
}

fn is_plain_text(kind: &str, pattern: &str) -> bool {
    let has_operator = pattern.contains(|c| "\\^$.|?*+()[]{}".contains(c));
    is_text(pattern) && (kind == "string" || (kind == "rstring" && !has_operator))
}

/// Parses a list such as `200,300-310`.
fn status_ranges(text: &str) -> Option<Vec<RangeInclusive<u16>>> {
    let range = |text: &str| {
        let (first, last) = text.split_once('-').unwrap_or((text, text));
        Some(first.parse().ok()?..=last.parse().ok()?)
    };
    is_text(text).then(|| text.split(',').map(range).collect())?
}

/// Parses the regular expressions that only choose the first digit, such as `^5` and `(2|3)[0-9][0-9]`.
fn status_classes(pattern: &str) -> Option<Vec<RangeInclusive<u16>>> {
    let text = pattern.trim_start_matches('^').trim_end_matches('$');
    let head = ["[0-9][0-9]", "[0-9]{2}", ".."].iter().find_map(|rest| text.strip_suffix(rest));
    let head = head.or(pattern.strip_prefix('^'))?;
    let digits: Vec<&str> = match head.as_bytes() {
        [b'(', .., b')'] => head[1..head.len() - 1].split('|').collect(),
        [b'[', .., b']'] => head[1..head.len() - 1].split_inclusive(|_| true).collect(),
        _ => vec![head],
    };
    let class = |digit: &str| digit.parse::<u16>().ok().filter(|digit| *digit < 6).map(|n| n * 100..=n * 100 + 99);
    is_text(pattern).then(|| digits.into_iter().map(class).collect())?
}

/// Returns statuses as a TOML list of ranges.
fn status_list(statuses: &BTreeSet<u16>) -> String {
    let statuses: Vec<u16> = statuses.iter().copied().collect();
    list(statuses.chunk_by(|one, next| one + 1 == *next).map(|run| match run {
        [first, .., last] => format!("{first}-{last}"),
        _ => run[0].to_string(),
    }))
}
