//! Reads the files of HAProxy into sections.
//!
//! A section's block has its lines. The block of a `bind` or a server has its options, so that each gets its own mark.

use std::rc::Rc;

use super::conditions::Conditions;
use super::words::{self, Variables};
use crate::source::{Environment, Source};
use crate::statement::{Location, Statement};

const SECTIONS: &str = "global defaults frontend backend listen resolvers peers userlist mailers program cache ring \
                        http-errors fcgi-app log-forward log-profile crt-store traces acme";

/// The options of `bind` and `server` that have no value, besides those with one of the [`FLAG_PREFIXES`].
const FLAGS: &str = "check backup disabled enabled ssl stick non-stick tfo agent-check check-ssl check-send-proxy \
                     check-via-socks4 check-reuse-pool check-sni-auto sni-auto strict-maxconn allow-0rtt ssl-reuse \
                     tls-tickets renegotiate accept-proxy defer-accept transparent v4v6 v6only strict-sni \
                     prefer-client-ciphers generate-certificates";
const FLAG_PREFIXES: [&str; 3] = ["no-", "force-", "send-proxy"];

/// All files, one after the other, as `haproxy -f FIRST -f SECOND` reads them.
#[derive(Default)]
pub(crate) struct Parsed {
    pub(super) sections: Vec<Statement>,
    /// Lines that belong to no section, such as `.if`.
    pub(super) directives: Vec<Statement>,
}

/// Returns whether the first keyword of a file starts a section of HAProxy.
pub fn is_of_haproxy(source: &Source) -> bool {
    let mut lines = lines(source).map(|(line, _)| line.trim_start());
    let first = lines.find(|line| line.starts_with(|c: char| c.is_ascii_alphabetic()));
    first.and_then(|line| line.split([' ', '\t', '#']).next()).is_some_and(is_section)
}

pub(crate) fn parse(sources: &[Source], environment: Environment<'_>) -> Parsed {
    let mut parsed = Parsed::default();
    let mut variables = Variables::new(environment);
    for source in sources {
        let file: Rc<str> = source.path.display().to_string().into();
        let mut conditions = Conditions::default();
        let mut section: Option<Statement> = None;
        for (text, number) in lines(source) {
            let line = words::read(text, Location { file: Rc::clone(&file), line: number }, &mut variables);
            if line.word(0).starts_with('.') {
                conditions.read(&line, &variables);
                parsed.directives.push(line);
            } else if line.words.is_empty() || !conditions.hold() {
                continue;
            } else if is_section(line.word(0)) {
                parsed.sections.extend(section.replace(with_old_bind(line)));
            } else if let Some(section) = &mut section {
                set_variable(&line, &mut variables);
                section.last_line = number;
                section.block.push(with_options(line));
            } else {
                line.mark_lost("it is in no section");
                parsed.directives.push(line);
            }
        }
        parsed.sections.extend(section);
    }
    parsed
}

/// Returns the lines of a file with their numbers. A carriage return ends a line too.
fn lines(source: &Source) -> impl Iterator<Item = (&str, usize)> {
    let lines = source.text.trim_start_matches('\u{feff}').lines().zip(1..);
    lines.flat_map(|(line, number)| line.split('\r').map(move |part| (part, number)))
}

fn is_section(keyword: &str) -> bool {
    SECTIONS.split(' ').any(|known| known == keyword)
}

fn set_variable(line: &Statement, variables: &mut Variables<'_>) {
    let name = line.word(1);
    let applies = line.word(0) == "setenv" || (line.word(0) == "presetenv" && !variables.is_set(name));
    if applies && line.loss().is_none() {
        variables.set(name, line.word(2));
    }
}

/// Turns the address in `listen NAME ADDRESS`, which HAProxy accepted before 1.6, into a `bind`.
fn with_old_bind(mut section: Statement) -> Statement {
    if ["listen", "frontend"].contains(&section.word(0)) && section.word(2).contains(':') {
        let words = vec!["bind".to_owned(), section.word(2).to_owned()];
        section.block.push(Statement::new(section.location.clone(), words));
    }
    section
}

/// Moves the options of a line into its block.
fn with_options(mut line: Statement) -> Statement {
    let head = match line.word(0) {
        "default-server" => 1,
        "bind" => 2,
        "server" => 3,
        "server-template" => 4,
        _ => return line,
    };
    let mut words = line.words.split_off(head.min(line.words.len())).into_iter();
    while let Some(keyword) = words.next() {
        let is_flag = FLAGS.split(' ').any(|flag| flag == keyword)
            || FLAG_PREFIXES.iter().any(|prefix| keyword.starts_with(prefix));
        let value = if is_flag { None } else { words.next() };
        line.block.push(Statement::new(line.location.clone(), [keyword].into_iter().chain(value).collect()));
    }
    line
}
