//! Converts the health check of a section: `option …-check`, and the rules of `tcp-check`.
//!
//! A check is carried over whole or not at all. With a part missing, it could fail on every server.

use redirector_config::ProbeLogin;

use super::http_check;
use super::proxies::{Key, Proxy};
use super::values;
use crate::render::string;
use crate::site::Keys;
use crate::statement::Statement;
use crate::values::{TEXT_BYTES_MAX, is_domain};

/// Most rules of a check. Each server of each section may get a copy.
const RULES_MAX: usize = 32;

/// The last word of a path or an expected text by which a check finds a database's primary or its replicas, as with
/// Patroni's `/primary` and Redis's `role:master`.
const ROLES: [&str; 7] = ["master", "primary", "leader", "read-write", "replica", "slave", "standby"];

/// Parts of a request that has credentials, in lower case.
const SECRETS: [&str; 10] =
    ["auth ", "authorization", "pass ", "password", "login ", "token", "secret", "cookie", "-key", "key="];

/// What a check asks of each server.
#[derive(Default)]
pub(super) struct Check {
    pub(super) kind: &'static str,
    pub(super) keys: Keys,
    pub(super) port: Option<u16>,
    pub(super) has_tls: bool,
    pub(super) host: Option<String>,
    pub(super) selects_role: bool,
}

impl Check {
    pub(super) fn new(kind: &'static str, keys: Keys) -> Self {
        Self { kind, keys, ..Self::default() }
    }

    pub(super) fn only_connects(&self) -> bool {
        self.kind == "tcp" && self.keys.is_empty()
    }

    /// Reads the options of `tcp-check connect` or `http-check connect`.
    pub(super) fn connect(&mut self, rule: &Statement) -> Option<()> {
        let mut words = rule.words[2..].iter().map(String::as_str);
        while let Some(word) = words.next() {
            match word {
                "default" | "linger" => {}
                "ssl" => self.has_tls = true,
                "port" => self.port = Some(values::port(rule, words.next().unwrap_or_default())?),
                "sni" => self.host = words.next().filter(|name| is_domain(name)).map(str::to_owned),
                "comment" | "alpn" | "proto" => _ = words.next(),
                _ => return rule.lose("a probe connects directly to the backend, and sends no PROXY header"),
            }
        }
        Some(())
    }
}

/// Returns the check of a section, whose pool has the name `pool`. `None` if no probe can stand for it.
pub(super) fn read(proxy: &Proxy<'_>, pool: &str) -> Option<Check> {
    let is_checked = proxy.servers.iter().any(|server| server.options.is_on(Key::Check));
    let Some(option) = proxy.settings.get(Key::CheckKind).filter(|_| is_checked) else {
        return Some(Check::new("tcp", Keys::new()));
    };
    let check = match option.word(1) {
        "httpchk" => with_rules(proxy, "http-check", |rules| http_check::read(option, rules)),
        "tcp-check" => with_rules(proxy, "tcp-check", |rules| dialogue(rules, pool)),
        "mysql-check" => Some(Check::new("mysql", user(option))),
        "pgsql-check" => Some(Check::new("postgres", user(option))),
        "redis-check" => Some(Check::new("redis", vec![("query", string("PING"))])),
        "ldap-check" => Some(Check::new("ldap", Keys::new())),
        "smtpchk" => Some(smtp(option)),
        "ssl-hello-chk" => {
            option.mark_changed("the probe completes a handshake, with TLS 1.2 or newer");
            Some(Check { has_tls: true, ..Check::new("tcp", Keys::new()) })
        }
        "external-check" => option.lose("write a `command` probe: it gets other arguments and variables"),
        _ => option.lose("no probe speaks this protocol"),
    };
    match check {
        Some(_) => option.mark_used(),
        None => option.mark_lost("a rule of this check has no counterpart, so its servers get only L4 checks"),
    }
    check
}

/// Passes the rules with a keyword to `convert`, and marks them as used if it succeeds.
fn with_rules(proxy: &Proxy<'_>, keyword: &str, convert: impl FnOnce(&[&Statement]) -> Option<Check>) -> Option<Check> {
    let all = &proxy.check_rules;
    if all.have_gap {
        return None;
    }
    if let Some(surplus) = all.lines.get(RULES_MAX) {
        return surplus.lose(format!("a check has up to {RULES_MAX} rules"));
    }
    // These rules change neither the request nor which responses pass.
    let is_step = |rule: &&Statement| !["comment", "send-state", "disable-on-404"].contains(&rule.word(1));
    let rules: Vec<&Statement> =
        all.lines.iter().copied().filter(|rule| rule.word(0) == keyword).filter(is_step).collect();
    if let Some(again) = rules.iter().skip(1).find(|rule| rule.word(1) == "connect") {
        return again.lose("a probe opens one connection");
    }
    let check = convert(&rules)?;
    rules.iter().for_each(|rule| rule.mark_used());
    Some(check)
}

fn user(option: &Statement) -> Keys {
    let name = option.option("user").filter(|name| is_text(name));
    name.map(|name| ("user", string(name))).into_iter().collect()
}

fn smtp(option: &Statement) -> Check {
    let verb = if option.word(2) == "EHLO" { "EHLO" } else { "HELO" };
    let domain = Some(option.word(3)).filter(|name| is_domain(name)).unwrap_or("localhost");
    let hello = format!("{verb} {domain}\r\n");
    let steps =
        [Step::Expect("220".into()), Step::Send(hello), Step::Expect("250".into()), Step::Send("QUIT\r\n".into())];
    Check::new("tcp", step_keys(&steps))
}

enum Step {
    Send(String),
    Expect(String),
}

fn dialogue(rules: &[&Statement], pool: &str) -> Option<Check> {
    let mut check = Check::new("tcp", Keys::new());
    let mut steps = Vec::new();
    let mut with_secret = None;
    for rule in rules {
        match (rule.word(1), expectation(rule)) {
            ("connect", _) => check.connect(rule)?,
            ("send" | "send-binary", _) => {
                let text = step_text(rule, rule.word(1), rule.word(2))?;
                with_secret = with_secret.or(has_secret(&text).then_some(rule));
                steps.push(Step::Send(text));
            }
            ("expect", Some(Expectation { is_negated: false, kind: kind @ ("string" | "binary"), pattern })) => {
                if matches!(steps.last(), Some(Step::Expect(_))) {
                    rule.mark_changed("this text must follow that of the rule before it");
                }
                check.selects_role |= names_role(pattern);
                steps.push(Step::Expect(step_text(rule, kind, pattern)?));
            }
            _ => return rule.lose("a step sends or expects plain text: no pattern, negation or variable"),
        }
    }
    let Some(rule) = with_secret else { return Some(Check { keys: step_keys(&steps), ..check }) };
    let keys = redis_login(&steps, pool).or_else(|| rule.lose(SECRET_REASON))?;
    rule.mark_changed("it becomes a `redis` probe, which reads the password from its `password_file`");
    Some(Check { kind: "redis", keys, ..check })
}

pub(super) const SECRET_REASON: &str =
    "it seems to have a password, which the configuration must not store: write a probe with `password_file`";

/// Returns the keys of a `redis` probe, if the steps log in to Redis.
fn redis_login(steps: &[Step], pool: &str) -> Option<Keys> {
    let Some(Step::Send(first)) = steps.first() else { return None };
    let words: Vec<&str> = first.lines().next()?.split_ascii_whitespace().collect();
    let mut keys = match words[..] {
        [command, ..] if !command.eq_ignore_ascii_case("AUTH") => return None,
        [_, _password] => Keys::new(),
        [_, user, _password] if is_text(user) => vec![("user", string(user))],
        _ => return None,
    };
    keys.push(("password_file", string(&format!("{}/redis-{pool}", ProbeLogin::PASSWORD_DIRECTORY))));

    // Besides `+OK` and `+PONG`, a dialogue expects lines of INFO, such as `role:master`.
    let mut wanted = steps.iter().filter_map(|step| match step {
        Step::Expect(text) if !["OK", "PONG"].contains(&text.trim().trim_start_matches('+')) => Some(text.trim()),
        _ => None,
    });
    match (wanted.next(), wanted.next()) {
        (None, _) => keys.push(("query", string("PING"))),
        (Some(line), None) if line.contains(':') && is_text(line) => {
            keys.extend([("query", string("INFO")), ("receive", string(line))]);
        }
        _ => return None,
    }
    Some(keys)
}

/// Returns the text of a step. If the `keyword` says so, `word` is in hexadecimal.
fn step_text(rule: &Statement, keyword: &str, word: &str) -> Option<String> {
    let text = if keyword.ends_with("binary") {
        let bytes = (0..word.len()).step_by(2).map(|at| u8::from_str_radix(word.get(at..at + 2)?, 16).ok());
        bytes.collect::<Option<Vec<u8>>>().and_then(|bytes| String::from_utf8(bytes).ok())
    } else {
        Some(word.to_owned()).filter(|text| !text.contains(char::REPLACEMENT_CHARACTER))
    };
    text.filter(|text| (1..=TEXT_BYTES_MAX).contains(&text.len()))
        .or_else(|| rule.lose(format!("a step has 1 to {TEXT_BYTES_MAX} bytes of UTF-8")))
}

fn step_keys(steps: &[Step]) -> Keys {
    let line = |step: &Step| match step {
        Step::Send(text) => format!("    {{ send = {} }},\n", string(text)),
        Step::Expect(text) => format!("    {{ expect = {} }},\n", string(text)),
    };
    let lines: String = steps.iter().map(line).collect();
    (!steps.is_empty()).then(|| ("steps", format!("[\n{lines}]"))).into_iter().collect()
}

/// The end of `expect [OPTION VALUE]... [!] KIND PATTERN`.
pub(super) struct Expectation<'a> {
    pub(super) is_negated: bool,
    pub(super) kind: &'a str,
    pub(super) pattern: &'a str,
}

pub(super) fn expectation(rule: &Statement) -> Option<Expectation<'_>> {
    const OPTIONS: [&str; 8] =
        ["comment", "min-recv", "ok-status", "error-status", "tout-status", "on-success", "on-error", "status-code"];

    let mut words = rule.words.iter().skip(2).map(String::as_str);
    let mut is_negated = false;
    loop {
        let word = words.next()?;
        is_negated ^= word.starts_with('!');
        match word.trim_start_matches('!') {
            "" => {}
            option if OPTIONS.contains(&option) => _ = words.next(),
            kind => return Some(Expectation { is_negated, kind, pattern: words.next()? }),
        }
    }
}

/// Returns whether a probe accepts a text as the value of a key.
pub(super) fn is_text(text: &str) -> bool {
    (1..=TEXT_BYTES_MAX).contains(&text.len()) && !text.contains(['\0', char::REPLACEMENT_CHARACTER])
}

pub(super) fn has_secret(text: &str) -> bool {
    let text = text.to_lowercase();
    SECRETS.iter().any(|secret| text.contains(secret))
}

pub(super) fn names_role(text: &str) -> bool {
    text.trim().rsplit(['/', ':', ' ']).next().is_some_and(|word| ROLES.contains(&word))
}
