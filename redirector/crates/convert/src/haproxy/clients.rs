//! Converts the rules of a frontend that allow only some clients to the `clients` of its services.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;

use redirector_config::Prefix;

use crate::source::{Include, Source};
use crate::statement::Statement;

/// HAProxy runs the rules of each phase on their own: `accept` ends only its phase.
const PHASES: [&str; 3] = ["connection", "session", "content"];

const NO_DENY_LIST: &str = "there is no deny list, so these clients can connect: `clients` can only allow";

/// A set of clients in a condition.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Acl<'a> {
    Named(&'a str),
    /// The words between braces.
    Inline(&'a [String]),
}

/// What a rule does to the clients in its ACLs.
enum Rule<'a> {
    Accept(Vec<Acl<'a>>),
    Reject,
    RejectAllBut(Vec<Acl<'a>>),
}

/// Returns the prefixes of the allowed clients. `None` if there is no such list, or if it cannot be read.
pub(super) fn allowed(section: &Statement, include: Include<'_>) -> Option<BTreeSet<Prefix>> {
    PHASES.iter().find_map(|phase| allowed_in(section, phase, include))
}

fn allowed_in(section: &Statement, phase: &str, include: Include<'_>) -> Option<BTreeSet<Prefix>> {
    let mut lines = Vec::new();
    let mut acls = BTreeSet::new();
    for line in section.all("tcp-request").into_iter().filter(|line| line.word(1) == phase && line.loss().is_none()) {
        match rule(line) {
            None => {}
            Some(Rule::Reject) => line.mark_lost(NO_DENY_LIST),
            Some(Rule::Accept(accepted)) => {
                lines.push(line);
                acls.extend(accepted);
            }
            Some(Rule::RejectAllBut(accepted)) => {
                lines.push(line);
                acls.extend(accepted);
                let prefixes = resolve(section, &acls, include, &mut lines).map_err(|cause| {
                    line.mark_lost(format!("{cause}, so ALL clients can connect: write them in `clients`"));
                });
                let prefixes = prefixes.ok()?;
                line.mark_changed("other clients get no response, instead of a closed connection");
                lines.iter().for_each(|line| line.mark_used());
                return Some(prefixes);
            }
        }
    }
    None
}

/// Reads `tcp-request PHASE ACTION [if|unless CONDITION]`. `None` if it has another action, or a mixed condition.
fn rule(line: &Statement) -> Option<Rule<'_>> {
    let is_reject = ["reject", "silent-drop"].contains(&line.word(2));
    let Some(condition) = line.words.get(4..) else { return is_reject.then_some(Rule::RejectAllBut(Vec::new())) };
    let (acls, are_matched) = union(condition)?;
    let applies_to_them = match line.word(3) {
        "if" => are_matched,
        "unless" => !are_matched,
        _ => return None,
    };
    match (line.word(2), applies_to_them) {
        ("accept", true) => Some(Rule::Accept(acls)),
        (_, true) if is_reject => Some(Rule::Reject),
        (_, false) if is_reject => Some(Rule::RejectAllBut(acls)),
        _ => None,
    }
}

/// Reads `a || b`, which matches the clients of the ACLs, or `!a !b`, which matches all others.
fn union(mut words: &[String]) -> Option<(Vec<Acl<'_>>, bool)> {
    let mut acls = Vec::new();
    let mut negations = 0;
    let mut alternatives = 1;
    while let Some((word, rest)) = words.split_first() {
        words = rest;
        negations += usize::from(word.starts_with('!'));
        match word.strip_prefix('!').unwrap_or(word) {
            "" => {}
            "||" | "or" => alternatives += 1,
            "{" => {
                let end = words.iter().position(|word| word == "}")?;
                acls.push(Acl::Inline(&words[..end]));
                words = &words[end + 1..];
            }
            name => acls.push(Acl::Named(name)),
        }
    }
    let are_matched = negations == 0 && alternatives == acls.len();
    let are_excluded = negations == acls.len() && alternatives == 1;
    (are_matched || are_excluded).then_some((acls, are_matched))
}

/// Returns the prefixes of ACLs, or why they are unknown. Adds the `acl` lines that it has read to `lines`.
fn resolve<'a>(
    section: &'a Statement,
    acls: &BTreeSet<Acl<'_>>,
    include: Include<'_>,
    lines: &mut Vec<&'a Statement>,
) -> Result<BTreeSet<Prefix>, String> {
    let mut definitions = BTreeMap::<&str, Vec<&Statement>>::new();
    for line in section.all("acl") {
        definitions.entry(line.word(1)).or_default().push(line);
    }
    let directory = Path::new(&*section.location.file).parent().unwrap_or(Path::new(""));
    let read_file = |path: &str| include(&directory.join(path));

    let mut prefixes = BTreeSet::new();
    for acl in acls {
        match acl {
            Acl::Inline(words) => prefixes.extend(sources(words, &read_file)?),
            Acl::Named(name) => {
                for line in definitions.get(name).ok_or_else(|| format!("the section has no acl {name}"))? {
                    line.loss().map_or(Ok(()), Err)?;
                    prefixes.extend(sources(line.words.get(2..).unwrap_or_default(), &read_file)?);
                    lines.push(line);
                }
            }
        }
    }
    Ok(prefixes)
}

/// Reads `src [-f FILE]... [PREFIX]...`.
fn sources(words: &[String], read_file: &dyn Fn(&str) -> Result<Vec<Source>, String>) -> Result<Vec<Prefix>, String> {
    let mut words = words.iter().map(String::as_str);
    if words.next() != Some("src") {
        return Err("the condition tests more than `src`".to_owned());
    }
    let mut prefixes = Vec::new();
    while let Some(word) = words.next() {
        match word {
            "-n" | "--" => {}
            "-f" => {
                for Source { path, text } in read_file(words.next().unwrap_or_default())? {
                    let lines = text.trim_start_matches('\u{feff}').lines().map(str::trim).zip(1..);
                    for (line, number) in lines.filter(|(line, _)| !line.is_empty() && !line.starts_with('#')) {
                        prefixes.push(prefix(line).ok_or_else(|| format!("{}:{number} is no prefix", path.display()))?);
                    }
                }
            }
            _ => prefixes.push(prefix(word).ok_or_else(|| format!("{word:?} is no prefix"))?),
        }
    }
    Ok(prefixes)
}

/// Parses an address with an optional length or dotted mask. HAProxy ignores the bits of the host.
fn prefix(text: &str) -> Option<Prefix> {
    let Some((address, mask)) = text.split_once('/') else { return text.parse::<IpAddr>().ok().map(Prefix::from) };
    let address: IpAddr = address.parse().ok()?;
    let length = match mask.parse::<Ipv4Addr>().map(Ipv4Addr::to_bits) {
        Ok(bits) if bits.leading_ones() == bits.count_ones() => bits.count_ones() as u8,
        _ => mask.parse().ok()?,
    };
    Some(Prefix::around(address, length)).filter(|prefix| prefix.length() == length)
}
